"""The certificate authorities (CAs) of the managed ZooKeeper, which follow the cluster keys.

The CA of the first cluster key has the key in CA_KEY. `hamgr key add` derives a further CA from the
new cluster key, and records that by adding its certificate to CA_CERTIFICATE. A node trusts the CA
of each of its keys, and has a certificate from that of the signing key. Every port of ZooKeeper
requires a certificate, so a complete rotation locks out whoever has only the former files (rule
29.8). The functions raise HamgrError.
"""

import fcntl
import hmac
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

from msgspec.structs import replace

from hamgr.adapters import certificates
from hamgr.admin.provision import files, host, zookeeper
from hamgr.admin.provision.files import PRIVATE, PUBLIC, Changes, ProvisionError
from hamgr.config.keys import parse_keys
from hamgr.config.schema import Config
from hamgr.model.types import NodeName
from hamgr.options.values import ZooKeeperAddress
from hamgr.waiting import wait_until

_REJOIN_S = 60.0


@contextmanager
def locked(node: Changes, config: Config) -> Iterator[None]:
    """Exclude other changes of the node's TLS files.

    A renewal that has read them before a step of a rotation would write the former CAs back.
    """
    if not zookeeper.is_managed(config):
        yield
        return
    node.require(files.CA_KEY)
    file = node.locate(files.CA_KEY)  # Only root can open it, and a rotation does not replace it.
    with file.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def issuer(node: Changes, config: Config) -> certificates.KeyPair:
    """Return the key of the CA that issues the node's certificate, and all trusted certificates."""
    return certificates.KeyPair(_present_keys(node, config)[0], node.require(files.CA_CERTIFICATE))


def renew(node: Changes, config: Config, valid_from: datetime | None = None) -> None:
    """Replace the certificates of the CAs that the node trusts. This never adds a CA."""
    trusted = node.require(files.CA_CERTIFICATE)
    keys = [key for key in _present_keys(node, config) if certificates.has_key(trusted, key)]
    if not keys:
        raise ProvisionError(
            f"{files.CA_CERTIFICATE} does not belong to the cluster key",
            "copy it from another node",
        )
    node.replace(files.CA_CERTIFICATE, _certificates(keys, valid_from), PUBLIC)


def follow_keys(node: Changes, name: NodeName, config: Config, keys: Sequence[bytes]) -> None:
    """Add the TLS files that the node needs before its key file changes to `keys`."""
    trusted = node.require(files.CA_CERTIFICATE)
    identity = node.require(files.NODE_IDENTITY)
    wanted = _authority_keys(node, keys, added={*keys} - {*_cluster_keys(node, config)})
    signer = certificates.KeyPair(wanted[0], trusted)
    # The validity begins when it did before, in case this node's clock is ahead.
    text = _certificates(wanted, certificates.validity(trusted).start)
    has_same_trust = certificates.public_keys(text) == certificates.public_keys(trusted)
    if has_same_trust and certificates.is_issued_for(identity, signer, ()):
        return
    addresses = map(str, config.node[name].addresses)
    own = certificates.issue(
        signer, name, addresses, valid_from=certificates.validity(identity).start
    )
    # Each change replaces the node's certificate, and does so first, because only that file has a
    # copy from which `install` can tell that the server is outdated.
    node.replace(files.NODE_IDENTITY, own.combined, PRIVATE)
    node.replace(files.CA_CERTIFICATE, text, PUBLIC)


def install(node: Changes, config: Config, server: int | None, keys: Sequence[bytes]) -> None:
    """Write the files of `follow_keys`, and restart the node's server, if it has a running one.

    The restart also ends the connections that a former CA has authenticated. Nothing is written
    if it would cost the ensemble its quorum. The call can be repeated.
    """
    from hamgr.client.zookeeper import with_restart_lock

    def restart(number: int) -> None:
        host.check_restart_is_safe(config, number)
        serving = _write_if_accepted(node, config)
        if not host.restart_server(config, number):
            raise ProvisionError(
                f"{zookeeper.UNIT} is not in a quorum after its restart",
                "read its journal, and repeat this step before you continue on another node",
            )
        # The next node would refuse its restart until all servers follow the new leader.
        wait_until(lambda: serving <= host.serving(config), _REJOIN_S, 0.5)

    was_active = bool(server) and host.is_active(zookeeper.UNIT)
    if not was_active:
        _write_if_accepted(node, config)
    # Ask again, because systemd may have started the server with the former files meanwhile.
    is_active = was_active or (server and host.is_active(zookeeper.UNIT))
    if server and is_active and _may_be_outdated(node, config, keys):
        with_restart_lock(config, lambda: restart(server))


def _may_be_outdated(node: Changes, config: Config, keys: Sequence[bytes]) -> bool:
    # A server that has started between the two writes has the new certificate and the former CAs.
    # Only the key file, which is written last, proves that a restart has followed both.
    if tuple(keys) != _cluster_keys(node, config):
        return True
    return files.read_text(node.locate(zookeeper.KEY_STORE)) != node.require(files.NODE_IDENTITY)


def _write_if_accepted(node: Changes, config: Config) -> set[ZooKeeperAddress]:
    """Write the files if TLS with them works to each server that is serving. Return those servers.

    Heartbeats do not prove that: a server can run on a node whose agent is down.
    """
    serving = host.serving(config)
    with tempfile.TemporaryDirectory(dir=node.locate(files.NODE_IDENTITY).parent) as directory:
        ca_file = f"{directory}/ca.pem"
        own = f"{directory}/node.pem"
        for copy, path in ((ca_file, files.CA_CERTIFICATE), (own, files.NODE_IDENTITY)):
            files.write_file(Path(copy), files.File(node.require(path), PRIVATE))
        access = replace(config.zookeeper, ca_file=ca_file, cert_file=own, key_file=own)
        lost = serving - host.serving(replace(config, zookeeper=access))
    if lost:
        raise ProvisionError(
            f"this node would lose its access to ZooKeeper at {', '.join(sorted(map(str, lost)))}",
            "finish the preceding step of the rotation there",
        )
    list(node.write())
    return serving


def _cluster_keys(node: Changes, config: Config) -> tuple[bytes, ...]:
    return parse_keys(config.cluster.key_file, node.require(config.cluster.key_file))


def _present_keys(node: Changes, config: Config) -> list[str]:
    return _authority_keys(node, _cluster_keys(node, config), added=set())


def _authority_keys(node: Changes, keys: Sequence[bytes], added: set[bytes]) -> list[str]:
    """Return the private keys of the CAs that belong to the cluster `keys`, in their order."""
    first = node.require(files.CA_KEY)
    trusted = node.require(files.CA_CERTIFICATE)
    purpose = f"hamgr zookeeper authority {first.strip()}".encode()
    found = []
    for key in keys:
        derived = certificates.derive_key(hmac.digest(key, purpose, "sha256"))
        found.append(derived if key in added or certificates.has_key(trusted, derived) else first)
    return [*dict.fromkeys(found)]


def _certificates(keys: Sequence[str], valid_from: datetime | None) -> str:
    return "".join(certificates.authority(key, valid_from=valid_from).certificate for key in keys)
