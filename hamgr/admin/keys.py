"""Key rotation on the local node: add the new key, sign with it, then drop the old key.

Each step edits the local key file and makes the agent reload it. A step is refused if heartbeats
show that a reachable node has not completed the preceding step, because the two nodes would then
reject each other's heartbeats. Repeating a step has no effect. Keys are identified by fingerprint.

A step first updates the CAs of a managed ZooKeeper, and restarts the local server.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from hamgr import systemctl
from hamgr.admin.provision import files, host
from hamgr.admin.provision.zookeeper import is_managed, server_id
from hamgr.client import agent
from hamgr.client.agent import AgentError
from hamgr.config.apps import application
from hamgr.config.keys import add_key, drop_other_key, read_keys, use_other_key
from hamgr.config.load import load
from hamgr.control import AgentStatus
from hamgr.model.codec import fingerprint
from hamgr.model.errors import HamgrError
from hamgr.model.types import NodeName
from hamgr.options.issues import ConfigError
from hamgr.options.secrets import SecretFileError
from hamgr.status.peers import peer_keys
from hamgr.waiting import poll

RELOAD_TIMEOUT_S = 5.0
POLL_S = 0.05
_PROXY_RELOAD_S = 3.0
"""A proxy looks for new certificates once a second, and then loads them."""

Fingerprints = tuple[str, ...]
"""The keys of a node. The first signs; all are accepted."""


class RotationRefused(HamgrError):
    """The step is unsafe or a file is unusable. The key file was not changed."""


class ReloadUnconfirmed(HamgrError):
    """The key file was changed, but the agent has not confirmed that it uses the new keys."""


class PeerReadiness(NamedTuple):
    """The other nodes, divided by whether they have completed a rotation step."""

    ready: tuple[NodeName, ...]
    behind: tuple[NodeName, ...]
    unreachable: tuple[NodeName, ...]


def peers_accepting(status: AgentStatus, key: str) -> PeerReadiness:
    """Return which other nodes accept `key`."""
    return _readiness(status, lambda keys: key in keys)


def peers_not_signing_with(status: AgentStatus, key: str) -> PeerReadiness:
    """Return which other nodes sign with a key other than `key`."""
    return _readiness(status, lambda keys: keys[0] != key)


def describe_keys(keys: Fingerprints) -> str:
    """Return a node's keys as text, for example "5f0c1a2b (signing), 77d0e3c4 (accepted)"."""
    return ", ".join([f"{keys[0]} (signing)", *(f"{key} (accepted)" for key in keys[1:])])


class KeyRotation:
    """The local key file and agent. The constructor and every step can raise RotationRefused."""

    def __init__(self, run_dir: Path, config_file: Path) -> None:
        """Read the key file named in the agent's configuration, or else in `config_file`."""
        self._run_dir = run_dir
        self.status: AgentStatus | None = None
        """The agent's latest status; None if the agent is down."""
        self.agent_error = ""
        try:
            self.status = agent.status(run_dir)
            config_file = Path(self.status.process.config)
        except AgentError as error:
            self.agent_error = str(error)
        with _refuse_on_file_error():
            self._config = load(config_file)
            self.file = Path(self._config.cluster.key_file)
            self._secrets = read_keys(self.file)
            self.keys: Fingerprints = tuple(map(fingerprint, self._secrets))
            """The keys that the file contained before the step."""

    def add(self, new_key_file: Path) -> str:
        """Accept the key in `new_key_file` in addition to the current one; return its fingerprint.

        Raises ReloadUnconfirmed if the agent does not load the key.
        """
        with _refuse_on_file_error():
            secret, *extra = read_keys(new_key_file)
        if extra:
            raise RotationRefused(
                f"{new_key_file} contains two keys; it must have only the new one"
            )
        key = fingerprint(secret)
        if key not in self.keys:
            if len(self.keys) > 1:
                raise RotationRefused(
                    f"{self.file} already contains two keys, {' and '.join(self.keys)}",
                    "finish that rotation with `hamgr key use` and `hamgr key drop` first",
                )
            with self._step((*self._secrets, secret)):
                add_key(self.file, secret)
        self._reload_until(lambda keys: key in keys)
        return key

    def use(self, key: str, confirm: Callable[[str], None]) -> None:
        """Sign with `key` from now on.

        If some nodes cannot be checked, `confirm` receives a warning and may raise to cancel.
        Raises ReloadUnconfirmed if the agent does not switch keys.
        """
        if key not in self.keys:
            raise RotationRefused(
                f"{self.file} does not contain key {key}, only {describe_keys(self.keys)}",
                "run `hamgr key add` first",
            )
        if key != self.keys[0]:
            if self.status is not None and (behind := peers_accepting(self.status, key).behind):
                raise RotationRefused(
                    f"key {key} is missing on {', '.join(behind)}, where this node's heartbeats "
                    "would be rejected",
                    "run `hamgr key add` there first",
                )
            self._confirm_unchecked_nodes(key, confirm)
            with self._step(self._secrets[::-1]):
                use_other_key(self.file)
        self._reload_until(lambda keys: keys[0] == key)

    def drop(self, key: str, confirm: Callable[[str], None]) -> None:
        """Sign the ZooKeeper records with the other key, and then stop accepting `key`.

        `confirm` and the errors are as for `use`.
        """
        if key == self.keys[0]:
            raise RotationRefused(
                f"this node signs with key {key}", "run `hamgr key use` with the new key first"
            )
        if key in self.keys:
            if self.status is not None and (
                behind := peers_not_signing_with(self.status, key).behind
            ):
                raise RotationRefused(
                    f"key {key} is still the signing key on {', '.join(behind)}, whose heartbeats "
                    "this node would reject",
                    "run `hamgr key use` there first",
                )
            self._confirm_unchecked_nodes(key, confirm)
            self._sign_records_again(key)
            with self._step(self._secrets[:1]):
                drop_other_key(self.file)
        else:  # The key may have been removed with an editor, which leaves its CA trusted.
            with ExitStack() as locks:
                self._update_zookeeper(self._secrets, locks)
        self._reload_until(lambda keys: key not in keys)

    @contextmanager
    def _step(self, keys: Sequence[bytes]) -> Iterator[None]:
        """Surround the change of the key file to `keys`. No certificate is renewed meanwhile."""
        with ExitStack() as locks, _refuse_on_file_error():
            self._update_zookeeper(keys, locks)
            yield

    def _update_zookeeper(self, keys: Sequence[bytes], locks: ExitStack) -> None:
        """Change to the CAs of `keys`. This precedes the key file, which is proof of the step."""
        if not is_managed(self._config):
            return
        from hamgr.admin.provision import authority
        from hamgr.admin.provision.node import in_use

        node = files.Changes(Path("/"))
        try:
            config = in_use(node)
            name = self.status.node if self.status else host.local_node(config, None)
            locks.enter_context(authority.locked(node, config))
            authority.follow_keys(node, name, config, keys)
            authority.install(node, config, server_id(config, name), keys)
        except (HamgrError, OSError) as error:
            raise RotationRefused(
                f"ZooKeeper's certificates cannot follow the key: {error}"
            ) from None

    def _sign_records_again(self, old: str) -> None:
        from hamgr.client import zookeeper

        try:
            zookeeper.sign_again(self._config)
        except zookeeper.ZooKeeperUnavailable as error:
            raise RotationRefused(
                f"records in ZooKeeper may still be signed with key {old} and cannot be signed "
                f"again ({error})",
                "repeat this step when ZooKeeper is usable",
            ) from None

    def _confirm_unchecked_nodes(self, key: str, confirm: Callable[[str], None]) -> None:
        if self.status is None:
            confirm(f"Cannot check the keys of the other nodes: {self.agent_error}.")
        elif unreachable := peers_accepting(self.status, key).unreachable:
            confirm(
                f"Unreachable: {', '.join(unreachable)}. Such a node cannot rejoin until it has "
                "the new files; see docs/how-to/secrets.md."
            )

    def _update_applications(self) -> None:
        """Replace the certificates between an application's nodes, which follow from the keys."""
        if not Path(application.KEY_FILE).exists():
            return
        if not systemctl.attempt("restart", application.UNIT).ok:
            raise ReloadUnconfirmed(
                f"{self.file} was changed, but the applications still have their old certificates",
                f"read `journalctl -u {application.UNIT}`, and repeat this step",
            )
        time.sleep(_PROXY_RELOAD_S)

    def _reload_until(self, is_loaded: Callable[[Fingerprints], bool]) -> None:
        """If the agent is running, make it reload the file and wait until its keys have changed."""
        # This comes first, because the other nodes take the agent's keys as proof of the step.
        self._update_applications()
        if self.status is None:
            return
        try:
            messages = agent.reload(self._run_dir)
            self.status = poll(
                lambda: agent.status(self._run_dir),
                lambda status: is_loaded(status.keys[status.node]),
                RELOAD_TIMEOUT_S,
                POLL_S,
            )
            keys = self.status.keys[self.status.node]
            if is_loaded(keys):
                return
            cause = "; ".join([f"the agent still uses {describe_keys(keys)}", *messages])
        except AgentError as error:
            cause = str(error)
        raise ReloadUnconfirmed(
            f"{self.file} was changed, but {cause}", "run `systemctl reload hamgr` to load it"
        )


def _readiness(status: AgentStatus, is_ready: Callable[[Fingerprints], bool]) -> PeerReadiness:
    keys = peer_keys(status)
    others = [node.name for node in status.spec.nodes if node.name != status.node]
    return PeerReadiness(
        ready=tuple(node for node in others if node in keys and is_ready(keys[node])),
        behind=tuple(node for node in others if node in keys and not is_ready(keys[node])),
        unreachable=tuple(node for node in others if node not in keys),
    )


@contextmanager
def _refuse_on_file_error() -> Iterator[None]:
    try:
        yield
    except (ConfigError, SecretFileError) as error:
        raise RotationRefused(str(error)) from None
