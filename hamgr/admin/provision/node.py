"""Decides which files a node needs when it creates or joins a cluster, or renews its certificate.

The functions only add to a `Changes` object, so an error leaves the machine untouched. They raise
ProvisionError.

Every node keeps the key of the cluster's CA and issues its own certificate. No node is therefore
special, and no node's private key is ever copied. See docs/developer/threat-model.md for leaks.
"""

import secrets
import tomllib
from datetime import timedelta

import msgspec

from hamgr.adapters import certificates
from hamgr.adapters.recovery_state import GUIDE, RETIRED_FILE
from hamgr.adapters.store import StoredConfiguration, load_configuration
from hamgr.admin.provision import authority, files, zookeeper
from hamgr.admin.provision.bundle import Bundle, required_files, saved_cluster_id, shared_files
from hamgr.admin.provision.config_text import validated
from hamgr.admin.provision.files import PRIVATE, PUBLIC, Changes, ProvisionError
from hamgr.config.apps.application import KEY_FILE as APPS_KEY
from hamgr.config.keys import KEY_BYTES_MIN, parse_keys
from hamgr.config.load import digest, parse
from hamgr.config.schema import Config
from hamgr.model.types import NodeName
from hamgr.options.secrets import SecretFileError, parse_password

_START_OVER = 'to discard this node\'s cluster, see "Start over" in docs/how-to/install.md'


def installed(node: Changes) -> tuple[str, Config]:
    """Return the text and the value of the node's configuration file."""
    text = node.read(files.CONFIG)
    if text is None:
        raise ProvisionError(
            f"{node.locate(files.CONFIG)} does not exist", "run `hamgr init` or `hamgr join` first"
        )
    return text, validated(text, str(node.locate(files.CONFIG)))


def in_use(node: Changes) -> Config:
    """Return the configuration that the node's agent has last applied, or else that of its file."""
    return parse(_saved(node).document, placeholders=True).config or installed(node)[1]


def _saved(node: Changes) -> StoredConfiguration:
    try:
        return load_configuration(node.locate(files.APPLIED).parent)
    except OSError as error:
        raise ProvisionError(str(error)) from None


def create_cluster(
    node: Changes, name: NodeName, text: str, config: Config, *, in_place: bool
) -> None:
    """Add the files of the first node, creating the secrets that do not exist yet.

    `in_place` means that `text` is the completed form of the node's own configuration file.
    """
    is_new = node.read(files.CONFIG) is None
    if not is_new and not in_place and digest(installed(node)[1]) != digest(config):
        raise ProvisionError(
            f"{node.locate(files.CONFIG)} exists and describes a different configuration, so "
            "nothing was changed",
            f"to change the cluster, edit that file and run `hamgr config apply`; {_START_OVER}",
        )
    # A new secret on a node that has been set up would differ from that of its peers.
    if is_new or (in_place and not _has_been_set_up(node, config)):
        if refusals := parse(text).refusals:
            raise ProvisionError("\n".join(map(str, refusals)))
        if node.read(config.cluster.key_file) is None and (
            _saved(node).revision or saved_cluster_id(node)
        ):
            raise ProvisionError(
                f"{node.locate(files.APPLIED).parent} has the state of an earlier cluster, which "
                "the agent would use, so nothing was changed",
                f"to return to that cluster, run `hamgr join`; {_START_OVER}",
            )
        _create_secrets(node, config)
    _add_local_files(node, name, config)
    (node.replace if in_place else node.create)(files.CONFIG, text, PUBLIC)


def join(node: Changes, name: NodeName, bundle: Bundle, config: Config) -> Config:
    """Add the files of a joining node. Return its configuration.

    An existing file decides that configuration, unless `hamgr node` wrote the bundle for this node.
    """
    if missing := required_files(config).keys() - bundle.files.keys():
        raise ProvisionError(
            f"the bundle lacks {', '.join(sorted(missing))}", "create a new one with `hamgr bundle`"
        )
    is_retired = node.locate(files.APPLIED).with_name(RETIRED_FILE).exists()
    if is_retired or saved_cluster_id(node) in bundle.replaced_ids:
        raise ProvisionError(
            "this machine has its state from before `hamgr recover`, so nothing was changed",
            f"to use it again, see {GUIDE}",
        )
    kept = config if node.read(files.CONFIG) is None else installed(node)[1]
    if kept.cluster.name != config.cluster.name or name not in kept.node:
        raise ProvisionError(
            f"{node.locate(files.CONFIG)} does not describe node {name} of cluster "
            f"{config.cluster.name}, so nothing was changed",
            f"{_START_OVER}",
        )
    key_file = config.cluster.key_file
    offered = _keys(key_file, bundle.files[key_file])
    own = node.read(key_file)
    ca_key = bundle.files.get(files.CA_KEY)
    if ca_key is not None and node.read(files.CA_KEY) not in (None, ca_key):
        raise ProvisionError(
            "this machine belongs to another cluster than the bundle, so nothing was changed",
            f"{_START_OVER}",
        )
    # Without a secret to compare, only the cluster ID shows where the node's state belongs.
    has_secret = own is not None or (ca_key is not None and node.read(files.CA_KEY) is not None)
    if not has_secret and saved_cluster_id(node) not in ("", bundle.cluster_id):
        raise ProvisionError(
            f"{node.locate(files.APPLIED).parent} has state that may belong to another cluster "
            "than the bundle, so nothing was changed",
            "if this node is returning to its cluster, "
            f"create a current bundle with `hamgr bundle`; {_START_OVER}",
        )
    if own is not None and not offered <= _keys(key_file, own):
        raise ProvisionError(
            f"{node.locate(key_file)} lacks a key of the bundle, so nothing was changed",
            "if the "
            "key has been rotated and the bundle is the newer one, move that file away and "
            "repeat this command; otherwise create a current bundle with `hamgr bundle`",
        )
    if own is not None and offered != _keys(key_file, own):
        raise ProvisionError(
            f"{node.locate(key_file)} has a key that the bundle lacks, so nothing was changed",
            "if "
            "the cluster has dropped that key, move the file away and repeat this command; "
            "otherwise create a current bundle with `hamgr bundle`",
        )
    _add_shared_files(node, bundle, config)
    if own is None and zookeeper.is_managed(kept):
        identity = node.read(files.NODE_IDENTITY)
        if identity and not certificates.is_issued_for(identity, authority.issuer(node, kept), ()):
            renew(node, name, kept, certificates.NODE_LIFETIME)
    if bundle.admission is not None and bundle.admission.node == name:
        kept = _catch_up(node, bundle.admission.revision, bundle.configuration, config)
        _update_identity(node, name, kept)
    _add_local_files(node, name, kept)
    node.create(files.CONFIG, bundle.configuration, PUBLIC)
    return kept


def _add_shared_files(node: Changes, bundle: Bundle, config: Config) -> None:
    # A node that gets the cluster key again may have missed a rotation, which changes these files.
    lacks_key = node.read(config.cluster.key_file) is None
    outdated = (files.CA_CERTIFICATE, APPS_KEY) if lacks_key else ()
    for path, mode in shared_files(config).items():
        if path in bundle.files:
            (node.replace if path in outdated else node.create)(path, bundle.files[path], mode)


def _catch_up(node: Changes, revision: int, text: str, config: Config) -> Config:
    """Install a revision unless the node has applied it or a later one. Return the newer one."""
    saved = _saved(node)
    own = node.read(files.CONFIG)
    if saved.revision >= revision:
        return in_use(node)
    if own is not None and own != text:
        node.replace(f"{files.CONFIG}.old", own, PRIVATE)
        node.replace(files.CONFIG, text, PUBLIC)
    if saved.revision:
        # The agent cannot reach the cluster with its former addresses to fetch the revision.
        newer = StoredConfiguration(revision, text, (*saved.former, saved.document))
        node.replace(files.APPLIED, msgspec.json.encode(newer).decode() + "\n", PRIVATE)
    return config


def _update_identity(node: Changes, name: NodeName, config: Config) -> None:
    """Replace a certificate for other addresses, and the ID of a former ZooKeeper server."""
    if number := zookeeper.server_id(config, name):
        node.replace(files.MYID, f"{number}\n", PUBLIC)
    if zookeeper.is_managed(config) and (identity := node.read(files.NODE_IDENTITY)):
        issuer = authority.issuer(node, config)
        if not certificates.is_issued_for(identity, issuer, _addresses(config, name)):
            renew(node, name, config, certificates.NODE_LIFETIME)


def become_only_server(node: Changes, name: NodeName, config: Config) -> None:
    """Add the files with which a survivor runs ZooKeeper alone, even if it had no server before."""
    # The former agents know this server's address, and would write their records to it.
    node.replace(
        config.zookeeper.password_file or files.PASSWORD, zookeeper.new_password() + "\n", PRIVATE
    )
    _create_secrets(node, config)
    _update_identity(node, name, config)
    _add_local_files(node, name, config)


def renew(node: Changes, name: NodeName, config: Config, lifetime: timedelta) -> None:
    """Replace the node's key and certificate, and its copy of the CA's certificate."""
    if not zookeeper.is_managed(config):
        raise ProvisionError(
            "hamgr did not issue the certificates of this cluster",
            "obtain new ones from their CA, and replace the files that [zookeeper] names",
        )
    current = authority.issuer(node, config)
    identity = certificates.issue(current, name, _addresses(config, name), lifetime)
    authority.renew(node, config)
    node.replace(files.NODE_IDENTITY, identity.combined, PRIVATE)


def _has_been_set_up(node: Changes, config: Config) -> bool:
    """Return whether the configuration file belongs to a cluster that already has secrets."""
    if zookeeper.is_managed(config):
        return node.read(files.NODE_IDENTITY) is not None
    return "key_file" in tomllib.loads(node.require(files.CONFIG)).get("cluster", {})


def _create_secrets(node: Changes, config: Config) -> None:
    node.create(config.cluster.key_file, secrets.token_hex(KEY_BYTES_MIN) + "\n", PRIVATE)
    if zookeeper.is_managed(config):
        node.create(files.PASSWORD, zookeeper.new_password() + "\n", PRIVATE)
        node.create(files.CA_KEY, certificates.new_key(), PRIVATE)
        first = certificates.authority(node.require(files.CA_KEY))
        node.create(files.CA_CERTIFICATE, first.certificate, PUBLIC)


def _add_local_files(node: Changes, name: NodeName, config: Config) -> None:
    """Add the files that differ between nodes. They follow from the shared ones."""
    for path, mode in required_files(config).items():
        node.require(path)
        if mode == PRIVATE:
            node.require_private(path)
    _keys(config.cluster.key_file, node.require(config.cluster.key_file))
    if not zookeeper.is_managed(config):
        return
    issuer = authority.issuer(node, config)
    addresses = _addresses(config, name)
    node.create(files.NODE_IDENTITY, certificates.issue(issuer, name, addresses).combined, PRIVATE)
    if not certificates.is_issued_for(node.require(files.NODE_IDENTITY), issuer, addresses):
        raise ProvisionError(
            f"{node.locate(files.NODE_IDENTITY)} is not this cluster's certificate for the "
            f"addresses of {name}",
            "check the node name, or run `hamgr certificate renew`",
        )
    number = zookeeper.server_id(config, name)
    if number is not None:
        _add_server(node, config, number)


def _add_server(node: Changes, config: Config, number: int) -> None:
    access = config.zookeeper
    if access.user is None or access.password_file is None:
        raise ProvisionError(
            "the ZooKeeper servers on the nodes require a login",
            "set user and password_file in [zookeeper]",
        )
    node.create(files.MYID, f"{number}\n", PUBLIC)
    if (former := node.require(files.MYID).strip()) != str(number):
        raise ProvisionError(
            f"this machine is ZooKeeper server {former}, but the configuration gives it the ID "
            f"{number}",
            "restore the order of cluster.zookeeper, or use the bundle of `hamgr node`",
        )
    try:
        password = parse_password(access.password_file, node.require(access.password_file).encode())
    except SecretFileError as error:
        raise ProvisionError(str(error)) from None
    node.replace(files.JAAS, zookeeper.jaas(access.user, password), PRIVATE)
    node.replace(files.ZOO_CFG, zookeeper.zoo_cfg(config, number, node.read(files.ZOO_CFG)), PUBLIC)


def _addresses(config: Config, name: NodeName) -> list[str]:
    return [str(address) for address in config.node[name].addresses]


def _keys(path: str, text: str) -> set[bytes]:
    try:
        return set(parse_keys(path, text))
    except SecretFileError as error:
        raise ProvisionError(str(error)) from None
