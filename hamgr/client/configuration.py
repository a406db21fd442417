"""What is applied, who goes by it, and what the plan says: from the agent here, or ZooKeeper."""

from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import msgspec
from msgspec import Struct

from hamgr.client import agent
from hamgr.client.agent import AgentAccessDenied, AgentDown, call, decode, stream
from hamgr.config.keys import INVALID_SIGNATURE, has_valid_signature, read_keys, sign_config
from hamgr.config.load import ParseResult, load, parse
from hamgr.config.schema import Config
from hamgr.control import Attribute
from hamgr.model.records import ConfigRecord, Plan, Request
from hamgr.model.types import NodeName
from hamgr.options.issues import ConfigError
from hamgr.options.secrets import SecretFileError

Say = Callable[[str], None]


class CannotTell(Exception):
    """Nobody can be asked, or nobody knows; the message says why."""


class Applied(Struct, frozen=True, kw_only=True):
    """What is applied, as it was known at one moment."""

    source: str
    """agent or zookeeper."""
    asked: str
    """In words, who was asked, and why not a better one."""
    config: ConfigRecord
    reading: ParseResult
    """Of that document; of what the agent here goes by, where that document counts nowhere."""
    own: Config | None
    """What the agent here goes by; from ZooKeeper None."""
    refused: str
    """Why the agent here does not go by what is applied, or none will that has this node's keys."""
    plan: Plan
    digests: Mapping[NodeName, str]
    """What each living agent goes by; from ZooKeeper the digests are not known, and empty."""
    clearing: tuple[NodeName, ...] = ()
    """Who still has something to stop that the configuration has no more, as far as agents say."""


class _Configuration(Struct):
    """The agent's answer to `configuration`."""

    applied: ConfigRecord | None
    own: ConfigRecord
    refused: str


class _Attributes(Struct):
    attributes: tuple[Attribute, ...]


class Through:
    """Where the command goes: to the agent of this run directory, else to ZooKeeper."""

    def __init__(self, run_dir: Path, config: Path) -> None:
        """config: names the servers of ZooKeeper, used when no agent answers."""
        self._run_dir, self._config = run_dir, config
        self._down = ""
        """Why the agent is not asked."""

    def look(self) -> Applied:
        """Return what is applied. Raises CannotTell, and AgentRefused if the agent does so."""
        if not self._down:
            try:
                return self._from_agent()
            except AgentAccessDenied as error:
                raise CannotTell(str(error)) from None
            except AgentDown as error:
                self._down = str(error)
        return self._from_zookeeper()

    def attributes(self, nodes: Collection[NodeName]) -> dict[NodeName, dict[str, str]]:
        """Return what the agent here knows to be set of each of these; nothing without an agent.

        Raises CannotTell, and AgentRefused.
        """
        if self._down:
            return {}
        try:
            found = {
                node: decode(
                    call(self._run_dir, {"do": "attributes", "node": node}), _Attributes
                ).attributes
                for node in nodes
            }
        except AgentDown as error:
            raise CannotTell(str(error)) from None
        return {
            node: {
                one.name: one.value
                for one in sorted(known, key=lambda one: one.kept)
                if one.kept in ("forever", "reboot")
            }
            for node, known in found.items()
        }

    def apply(self, config: ConfigRecord, say: Say) -> str:
        """Put a document in the place of the one before it; return why not, if it was not done.

        Raises CannotTell, and AgentRefused with the words of the agent that does not do it.
        """
        if not self._down:
            order = {"do": "apply", "config": msgspec.to_builtins(config)}
            try:
                for answer in stream(self._run_dir, order, answer_s=30.0):
                    if "answer" in answer:
                        return ""
                    say(answer["progress"])
            except AgentDown as error:
                raise CannotTell(str(error)) from None
            raise CannotTell("the agent here went away before the end")
        from hamgr.client import zookeeper

        try:
            document = self._document()
            done = zookeeper.write_config(
                document, sign_config(config, read_keys(document.cluster.key_file)[0])
            )
        except (zookeeper.ZooKeeperUnavailable, SecretFileError) as error:
            raise CannotTell(str(error)) from None
        return (
            ""
            if done
            else ("meanwhile another document was applied; see hamgr config diff, and apply again")
        )

    def request(self, request: Request, say: Say, within_s: float) -> Request | None:
        """Put a request before the leader; return it as answered, None if it was not in time.

        Raises CannotTell, and AgentRefused.
        """
        if not self._down:
            order = {"do": "request", "request": msgspec.to_builtins(request), "within_s": within_s}
            try:
                for answer in stream(self._run_dir, order, answer_s=within_s + 5):
                    if "answer" in answer:
                        return msgspec.convert(answer["answer"], type=Request | None)
                    say(answer["progress"])
            except AgentDown as error:
                raise CannotTell(str(error)) from None
            raise CannotTell("the agent here went away before the end")
        from hamgr.client import zookeeper

        try:
            return zookeeper.submit_request(self._document(), request, say, within_s)
        except zookeeper.ZooKeeperUnavailable as error:
            raise CannotTell(str(error)) from None

    def _from_agent(self) -> Applied:
        status = agent.status(self._run_dir)
        answer = decode(call(self._run_dir, {"do": "configuration"}), _Configuration)
        config = answer.applied
        snapshot = status.snapshot
        if snapshot is None or snapshot.plan is None or config is None:
            reason = status.process.reason or (
                snapshot.zookeeper_reason if snapshot is not None else ""
            )
            raise CannotTell(
                f"the agent on {status.node} has not read what is applied yet"
                f"{f': {reason}' if reason else ''}"
            )
        detection = snapshot.plan.times.failure_timeout
        heard = [
            peer
            for peer in snapshot.peers
            if peer.last_seen_ago is not None and peer.last_seen_ago <= detection
        ]
        clearing = [
            *([status.node] if snapshot.has_orphans else ()),
            *(peer.node for peer in heard if peer.has_orphans),
        ]
        own = parse(answer.own.document)
        unsealed = own.document is not None and _unsealed(config, own.document)
        return Applied(
            source="agent",
            asked=f"the agent on {status.node}",
            config=config,
            reading=own if unsealed else parse(config.document),
            own=own.document,
            refused=INVALID_SIGNATURE if unsealed else answer.refused,
            plan=snapshot.plan,
            digests={
                status.node: status.process.config_digest,
                **{peer.node: peer.config for peer in heard},
            },
            clearing=tuple(sorted(clearing)),
        )

    def _from_zookeeper(self) -> Applied:
        from hamgr.client import zookeeper

        document = self._document()
        try:
            config, plan, sessions = zookeeper.read_applied(document)
        except zookeeper.ZooKeeperUnavailable as error:
            raise CannotTell(f"{self._down}; {error}") from None
        if config is None or plan is None:
            raise CannotTell(f"{self._down}; ZooKeeper has no configuration of the cluster yet")
        return Applied(
            source="zookeeper",
            asked=f"ZooKeeper, since {self._down}",
            config=config,
            reading=parse(config.document),
            own=None,
            plan=plan,
            refused=INVALID_SIGNATURE if _unsealed(config, document) else "",
            digests=dict.fromkeys(sessions, ""),
        )

    def _document(self) -> Config:
        try:
            return load(self._config)
        except ConfigError as error:
            raise CannotTell(f"{self._down}; ZooKeeper cannot be asked: {error}") from None


def _unsealed(config: ConfigRecord, by: Config) -> bool:
    """Tell whether a record lacks the seal of this node's keys; False where they cannot be read."""
    try:
        return not has_valid_signature(config, read_keys(by.cluster.key_file))
    except SecretFileError:
        return False
