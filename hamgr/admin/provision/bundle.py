"""The join bundle: a JSON file with the configuration and the secrets that all nodes share."""

import os
from pathlib import Path

import msgspec

from hamgr.adapters.recovery_state import load_recovery
from hamgr.adapters.store import load_seen_revision
from hamgr.admin.provision import files, zookeeper
from hamgr.admin.provision.files import PRIVATE, PUBLIC, Changes, ProvisionError
from hamgr.config.apps.application import KEY_FILE as APPS_KEY
from hamgr.config.apps.application import ROOT as APPS_ROOT
from hamgr.config.schema import Config, Fence, Job, Service
from hamgr.options.secrets import WEB_DIRECTORY, read_private

FORMAT = 1
DEFAULT_FILE = "hamgr.bundle"
_BYTES_MAX = 16 << 20
_REMEDY = "create one with `hamgr bundle` on a node of the cluster"


class PendingJoin(msgspec.Struct, frozen=True):
    """What `hamgr join` has to finish for the node that `hamgr node` has changed."""

    node: str
    revision: int
    """The revision of the bundle's configuration."""
    votes: bool
    """The node is to become a voter."""
    is_witness: bool


class Bundle(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a machine needs to become a node."""

    hamgr_bundle: int
    """The version of the format."""
    configuration: str
    files: dict[str, str]
    """The text of each shared file, by absolute path."""
    admission: PendingJoin | None = None
    cluster_id: str = ""
    """Empty if the bundle was written before the cluster first started."""
    replaced_ids: tuple[str, ...] = ()
    """The IDs of the clusters that `hamgr recover` has replaced."""


def saved_cluster_id(node: Changes) -> str:
    """Return the ID of the cluster whose state the node has, or "". Raises ProvisionError."""
    try:
        return load_seen_revision(node.locate(files.APPLIED).parent).cluster_id
    except OSError as error:
        raise ProvisionError(str(error)) from None


def _replaced_ids(node: Changes) -> tuple[str, ...]:
    try:
        recovery = load_recovery(node.locate(files.APPLIED).parent)
    except OSError as error:
        raise ProvisionError(str(error)) from None
    return recovery.replaced_ids if recovery else ()


def required_files(config: Config) -> dict[str, int]:
    """Return the path and mode of each shared file without which an agent cannot connect.

    systemd credentials are omitted, because their source is not known.
    """
    access = config.zookeeper
    modes = {
        access.ca_file: PUBLIC,
        access.cert_file: PUBLIC,
        access.key_file: PRIVATE,
        access.password_file: PRIVATE,
        config.cluster.key_file: PRIVATE,
    }
    if zookeeper.is_managed(config):
        modes.pop(files.NODE_IDENTITY, None)
        modes[files.CA_KEY] = PRIVATE
    return {path: mode for path, mode in modes.items() if path and path.startswith("/")}


def shared_files(config: Config) -> dict[str, int]:
    """Return the required files and the secrets that all nodes share, with their modes."""
    services = (service for group in config.group.values() for service in group.service)
    users: list[Fence | Service | Job] = [*config.fence.values(), *services]
    users += (job for group in config.group.values() for job in group.job)
    secrets = [path for user in users for path in user.secrets.values()]
    # A node generates an application's secrets from the revision, and needs only their key.
    secrets = [path for path in secrets if not path.startswith(f"{APPS_ROOT}/")]
    secrets += [APPS_KEY] if config.stored.key else []
    of_web = (config.alerts.urls_file, config.web.password_file)
    secrets += (path for path in of_web if Path(path).parent == WEB_DIRECTORY)
    return {path: PRIVATE for path in secrets if path.startswith("/")} | required_files(config)


def collect(
    node: Changes, configuration: str, config: Config, admission: PendingJoin | None = None
) -> Bundle:
    """Return a bundle with the files of a node. Raises ProvisionError if one is missing."""
    for path in required_files(config):
        node.require(path)
    texts = {path: text for path in shared_files(config) if (text := node.read(path)) is not None}
    return Bundle(
        hamgr_bundle=FORMAT,
        configuration=configuration,
        files=texts,
        admission=admission,
        cluster_id=saved_cluster_id(node),
        replaced_ids=_replaced_ids(node),
    )


def encode(bundle: Bundle) -> str:
    """Return the text of a bundle file."""
    return msgspec.json.format(msgspec.json.encode(bundle)).decode() + "\n"


def read(location: Path) -> bytes:
    """Return a bundle file. Raises SecretFileError if another user could read or change it."""
    return read_private(location, _REMEDY, _BYTES_MAX)


def decode(data: bytes | str, source: str) -> Bundle:
    """Parse a bundle file. `source` names it in messages. Raises ProvisionError."""
    try:
        bundle = msgspec.json.decode(data, type=Bundle)
    except (msgspec.MsgspecError, UnicodeError, RecursionError):
        raise ProvisionError(f"{source}: is not a complete join bundle", f"{_REMEDY}") from None
    if bundle.hamgr_bundle != FORMAT:
        raise ProvisionError(
            f"{source}: was written by another version of hamgr", "install the same version here"
        )
    return bundle


def check_destination(location: Path) -> None:
    """Raise ProvisionError unless a bundle can be written without destroying another file."""
    if not os.access(location.parent, os.W_OK):
        raise ProvisionError(
            f"{location}: its directory is missing or not writable",
            "choose another path for the bundle",
        )
    if os.path.lexists(location):
        try:
            decode(files.read_text(location) if location.is_file() else "", str(location))
        except ProvisionError:
            raise ProvisionError(
                f"{location}: exists and is not a join bundle", "choose another path for the bundle"
            ) from None


def save(bundle: Bundle, location: Path) -> None:
    """Write a bundle with mode 0600, replacing an earlier one. Raises ProvisionError."""
    check_destination(location)
    files.write_file(location, files.File(encode(bundle), PRIVATE))
