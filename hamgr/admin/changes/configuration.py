"""Read and replace the applied configuration, through the local agent or ZooKeeper."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import replace

from hamgr.client import agent
from hamgr.client.agent import AgentAccessDenied, AgentDown, AgentError, AgentRefused, Progress
from hamgr.client.operator_requests import submit_to_agent
from hamgr.config.diff import (
    added_services,
    changes_during_maintenance,
    conflicts_with_plan,
    grantees,
    in_maintenance,
    moved_services,
    unconfirmed_stops,
    unsupported_changes,
)
from hamgr.config.load import ParseResult, load, parse
from hamgr.config.schema import Config
from hamgr.control import ErrorCode
from hamgr.model.errors import HamgrError
from hamgr.model.records import CONFIG, ConfigRecord, Plan, Request
from hamgr.model.types import NodeName
from hamgr.options.issues import ConfigError
from hamgr.status.inputs import StatusInputs
from hamgr.status.peers import reachable_peers
from hamgr.status.rejected_records import describe_rejection
from hamgr.waiting import attempts

WRITE_TIMEOUT_S = 30.0


class StateUnknown(HamgrError):
    """The applied configuration, or the result of changing it, cannot be determined."""


class ChangeRefused(HamgrError):
    """The cluster rejected a step of a configuration change. Earlier steps remain in effect."""


class AppliedConfig(Struct, frozen=True, kw_only=True):
    """The applied configuration and the state of its rollout."""

    source: Literal["agent", "zookeeper"]
    source_detail: str
    """Description of the source, including the reason if the agent was not used."""
    node: NodeName = ""
    """The node of the local agent; empty if the source is ZooKeeper."""
    record: ConfigRecord
    parsed: ParseResult
    in_use: Config | None
    """The configuration that the local agent uses; None if the source is ZooKeeper."""
    rejection: str
    """The reason why this node does not accept the record; empty if it does."""
    plan: Plan
    digests: Mapping[NodeName, str]
    """Digest of the configuration in use on each live node; empty strings if read from
    ZooKeeper."""
    stopping_orphans: tuple[NodeName, ...] = ()
    """Nodes that are still stopping services that were removed from the configuration."""
    can_verify: bool = False
    """The local agent runs, and its version supports proposals and trials."""

    def forbidden_changes(self, new: Config) -> Iterator[str]:
        """Yield why the running cluster cannot change to `new`."""
        old = self.parsed.config
        assert old is not None, "the caller has checked the applied configuration"
        in_use = self.in_use or old
        running = {*self.digests, *grantees(self.plan)}
        yield from map(str, unsupported_changes(in_use, new, running))
        yield from map(str, moved_services(in_use, new))
        yield from map(str, changes_during_maintenance(in_use, new, in_maintenance(self.plan)))
        yield from conflicts_with_plan(self.plan, new)
        for node, group in unconfirmed_stops(self.plan).items():
            if node in old.node and node not in new.node:
                yield (
                    f"node.{node}: {group} may still run there, and a removed node cannot be "
                    f"fenced; if it is off, run `hamgr fence --confirm {node}` first"
                )
        # An added service may be a removed one under a new name, and would then run twice.
        if self.stopping_orphans and (added := added_services(old, new)):
            yield (
                f"cannot add {', '.join(added)} while removed services are still stopping on "
                f"{', '.join(self.stopping_orphans)}; wait until `hamgr status` no longer lists "
                "them"
            )


class ConfigClient:
    """Access to the applied configuration.

    Once `read` finds the agent down, all further calls go directly to ZooKeeper.
    """

    def __init__(self, run_dir: Path, config_file: Path, operation: str = "") -> None:
        """`config_file` provides the ZooKeeper servers and the key file if the agent is down.

        `operation` is the ID of the operation that writes, if any (rule 35.5).
        """
        self._sender = {"operation": operation} if operation else {}
        self._run_dir = run_dir
        self._config_file = config_file
        self._agent_error = ""
        self._parse = lru_cache(maxsize=4)(parse)

    def read(self) -> AppliedConfig:
        """Return the applied configuration. Raises StateUnknown or AgentRefused."""
        if not self._agent_error:
            try:
                return self._read_from_agent()
            except AgentAccessDenied as error:
                raise StateUnknown(str(error)) from None
            except AgentDown as error:
                self._agent_error = str(error)
        return self._read_from_zookeeper()

    def read_from_agent(self) -> AppliedConfig:
        """Like `read`, but raise StateUnknown instead of using ZooKeeper if the agent is down."""
        try:
            return self._read_from_agent()
        except AgentDown as error:
            raise StateUnknown(str(error)) from None

    def inputs(self) -> StatusInputs:
        """Return the status of all agents that answer. Raises StateUnknown or AgentRefused."""
        try:
            return StatusInputs.from_agent(agent.status(self._run_dir, peers=True))
        except AgentDown as error:
            raise StateUnknown(str(error)) from None

    def amend(self, stored: ConfigRecord, **fields: Any) -> ConfigRecord:
        """Change fields of the record through the agent, and return the new record.

        Raises ChangeRefused if the record is no longer `stored`, or StateUnknown.
        """
        record = replace(stored, serial=stored.serial + 1, **fields)
        self.write(record, lambda step: None)
        return record

    def attributes(self, nodes: Collection[NodeName]) -> dict[NodeName, dict[str, str]]:
        """Return the attributes set at run time on each node; empty if the agent is down.

        A value that lasts until reboot overrides a permanent one. Raises StateUnknown or
        AgentRefused.
        """
        if self._agent_error:
            return {}
        try:
            by_node = {node: agent.attributes(self._run_dir, node) for node in nodes}
        except AgentDown as error:
            raise StateUnknown(str(error)) from None
        return {
            node: {
                attribute.name: attribute.value
                for lifetime in ("forever", "reboot")
                for attribute in attributes
                if attribute.kept == lifetime
            }
            for node, attributes in by_node.items()
        }

    def write(self, record: ConfigRecord, progress: Progress) -> None:
        """Replace the preceding revision with `record`. Raises ChangeRefused or StateUnknown."""
        if not self._agent_error:
            message = {"do": "apply", "config": record, **self._sender}
            try:
                agent.run(self._run_dir, message, progress, WRITE_TIMEOUT_S)
                self._wait_until_read(record)
            except AgentRefused as error:
                if error.code == ErrorCode.OUTCOME_UNKNOWN:
                    raise StateUnknown(str(error)) from None
                raise ChangeRefused(str(error)) from None
            except AgentDown as error:
                raise StateUnknown(str(error)) from None
            return
        from hamgr.client import zookeeper

        try:
            written = zookeeper.write_config(self._local_config(), record)
        except zookeeper.ZooKeeperUnavailable as error:
            raise StateUnknown(str(error)) from None
        if not written:
            raise ChangeRefused(
                "another configuration was applied in the meantime",
                "review `hamgr config diff` and apply again",
            )

    def submit(self, request: Request, progress: Progress, timeout_s: float) -> Request | None:
        """Submit a request to the leader; return the completed request, or None on timeout.

        Raises StateUnknown or AgentRefused.
        """
        if not self._agent_error:
            try:
                return submit_to_agent(request, self._run_dir, timeout_s, progress)
            except AgentDown as error:
                raise StateUnknown(str(error)) from None
        from hamgr.client import zookeeper

        try:
            return zookeeper.submit_request(self._local_config(), request, progress, timeout_s)
        except zookeeper.ZooKeeperUnavailable as error:
            raise StateUnknown(str(error)) from None

    def _wait_until_read(self, written: ConfigRecord) -> None:
        for _ in attempts(WRITE_TIMEOUT_S, 0.05):
            with suppress(AgentError):
                read = agent.configuration(self._run_dir).applied
                if read and (read.revision, read.serial) >= (written.revision, written.serial):
                    return
        raise StateUnknown("the agent has not read the stored change", "see `hamgr config history`")

    def _read_from_agent(self) -> AppliedConfig:
        status = agent.status(self._run_dir)
        response = agent.configuration(self._run_dir)
        record = response.applied
        snapshot = status.snapshot
        if record is None and CONFIG in status.rejected_records:
            raise StateUnknown(describe_rejection(CONFIG, status.rejected_records[CONFIG]))
        if snapshot is None or snapshot.plan is None or record is None:
            cause = status.process.reason or (
                snapshot.zookeeper_reason if snapshot is not None else ""
            )
            raise StateUnknown(
                f"the agent on {status.node} has not read the applied configuration yet"
                + (f": {cause}" if cause else "")
            )
        peers = reachable_peers(status, snapshot.plan.times)
        stopping_orphans = [peer.node for peer in peers if peer.has_orphans]
        if snapshot.has_orphans:
            stopping_orphans.append(status.node)
        in_use = self._parse(response.own.document)
        return AppliedConfig(
            source="agent",
            source_detail=f"agent on {status.node}",
            node=status.node,
            record=record,
            parsed=self._parse(record.document),
            in_use=in_use.config,
            rejection=response.refused,
            plan=snapshot.plan,
            digests={
                status.node: status.process.config_digest,
                **{peer.node: peer.config for peer in peers},
            },
            stopping_orphans=tuple(sorted(stopping_orphans)),
            can_verify=status.process.config_change is not None,
        )

    def _read_from_zookeeper(self) -> AppliedConfig:
        from hamgr.client import zookeeper

        local = self._local_config()
        try:
            record, plan, sessions = zookeeper.read_applied(local)
        except zookeeper.ZooKeeperUnavailable as error:
            raise StateUnknown(f"{self._agent_error}; {error}") from None
        if record is None or plan is None:
            raise StateUnknown(
                f"{self._agent_error}; ZooKeeper holds no configuration for this cluster yet"
            )
        return AppliedConfig(
            source="zookeeper",
            source_detail=f"ZooKeeper, because {self._agent_error}",
            record=record,
            parsed=parse(record.document),
            in_use=None,
            plan=plan,
            rejection="",
            digests=dict.fromkeys(sessions, ""),
        )

    def _local_config(self) -> Config:
        try:
            return load(self._config_file)
        except ConfigError as error:
            raise StateUnknown(f"{self._agent_error}; cannot query ZooKeeper: {error}") from None
