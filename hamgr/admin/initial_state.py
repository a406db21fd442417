"""Reads the initial state for `hamgr simulate` from the agent, ZooKeeper or a saved file."""

import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from hamgr.client import agent
from hamgr.client.agent import AgentAccessDenied, AgentDown, AgentRefused
from hamgr.config.load import cluster_spec, load, parse
from hamgr.config.schema import Config
from hamgr.config.specs import server_nodes
from hamgr.control import AgentStatus
from hamgr.model.reasons import text
from hamgr.model.records import MemberRecord, Plan
from hamgr.model.snapshot import Snapshot
from hamgr.model.spec import ClusterSpec
from hamgr.model.timing import timing_violations
from hamgr.model.types import MILLISECOND, NodeName
from hamgr.options.issues import ConfigError
from hamgr.status.build import build_status
from hamgr.status.initial_state import SCHEMA, ActionDuration, IneligibleNode, InitialState
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ClusterStatus
from hamgr.status.rejected_records import describe_rejection

SERVERS = 3
"""The number of ZooKeeper servers to assume if the configuration cannot be parsed."""


class StateUnavailable(Exception):
    """The initial state cannot be read or saved. The message is meant for the operator."""


def read_live(run_dir: Path, config_file: Path) -> InitialState:
    """Return the state of the live cluster, from the agent or else from ZooKeeper.

    Raises `StateUnavailable` if neither can provide it.
    """
    try:
        status = agent.status(run_dir)
        own = agent.configuration(run_dir).own
    except (AgentAccessDenied, AgentRefused) as error:
        raise StateUnavailable(str(error)) from None
    except AgentDown as error:
        return _from_zookeeper(str(error), config_file)
    snapshot = status.snapshot
    if snapshot is None or snapshot.plan is None:
        reason = status.process.reason or "it has not read the plan yet"
        raise StateUnavailable(
            f"the agent on {status.node} does not know the cluster state: {reason}; "
            "run the command on another node"
        )
    return _build_state(
        build_status(StatusInputs.from_agent(status)),
        status.spec,
        snapshot.plan,
        snapshot.members,
        source=f"the agent on {status.node}",
        zookeeper=snapshot.zookeeper,
        config=parse(own.document).config,
        ineligible=tuple(_ineligible_nodes(status, snapshot)),
        durations=tuple(_action_durations(status)),
        notes=tuple(_notes(status, snapshot)),
    )


def _from_zookeeper(reason: str, config_file: Path) -> InitialState:
    try:
        config = load(config_file)
    except ConfigError as error:
        raise StateUnavailable(f"{reason}; cannot query ZooKeeper either: {error}") from None
    from hamgr.client import zookeeper as direct

    try:
        records = direct.read_records(config)
    except direct.ZooKeeperUnavailable as error:
        raise StateUnavailable(f"{reason}; {error}") from None
    if records.plan is None:
        raise StateUnavailable(
            f"{reason}; ZooKeeper has no plan for this cluster"
            + "".join(f"; {describe_rejection(*item)}" for item in records.rejected.items())
        )
    applied = parse(records.config.document).config if records.config is not None else None
    config = applied or config
    spec = cluster_spec(config)
    status = build_status(StatusInputs(spec=spec, records=records, agent_error=reason))
    return _build_state(
        status,
        spec,
        records.plan,
        dict(records.members),
        zookeeper=True,
        config=config,
        source=f"ZooKeeper ({reason})",
        notes=("service and link failures are ignored, because only an agent reports them",),
    )


def _build_state(
    status: ClusterStatus,
    spec: ClusterSpec,
    plan: Plan,
    members: dict[NodeName, MemberRecord],
    *,
    source: str,
    zookeeper: bool,
    config: Config | None,
    ineligible: tuple[IneligibleNode, ...] = (),
    durations: tuple[ActionDuration, ...] = (),
    notes: tuple[str, ...] = (),
) -> InitialState:
    """Build the initial state, adding a note for each condition that is not simulated."""
    more = [f"a pending request is not simulated: {request}" for request in status.requests]
    if plan.voters.outgoing or plan.voters.pending:
        more.append("a change of the voter set is in progress; its completion is not simulated")
    return InitialState(
        schema=SCHEMA,
        cluster=spec.name,
        source=source,
        spec=spec,
        plan=plan,
        leader=status.leader or "",
        at=time.strftime("%Y-%m-%dT%H:%M:%S%z"),
        up=tuple(node.name for node in status.nodes if node.alive),
        members=dict(members),
        active={group.name: group.active or () for group in status.groups},
        zookeeper=zookeeper,
        servers=server_nodes(config) if config is not None else ("",) * SERVERS,
        ineligible=ineligible,
        durations=durations,
        notes=(*notes, *more),
    )


def _ineligible_nodes(status: AgentStatus, snapshot: Snapshot) -> Iterator[IneligibleNode]:
    for group in snapshot.groups:
        spec = status.spec.group(group.name)
        if spec is not None and status.node in spec.nodes and not group.eligible:
            yield IneligibleNode(
                group=group.name,
                node=status.node,
                reason=text(group.ineligible_reason),
                failed=group.failed_lately,
            )
    for peer in snapshot.peers:
        for report in peer.reports:
            spec = status.spec.group(report.group)
            if spec is not None and peer.node in spec.nodes and not report.eligible:
                yield IneligibleNode(
                    group=report.group,
                    node=peer.node,
                    failed=report.failed,
                    reason=text(report.reason) or "it reports that it is not eligible",
                )


def _action_durations(status: AgentStatus) -> Iterator[ActionDuration]:
    """Yield the last duration of each promote and demote action in the local flight recorder."""
    from hamgr.agent.recorder import read

    started_at: dict[int, int] = {}
    durations: dict[tuple[str, str, str], ActionDuration] = {}
    names = {
        (group.name, service.name) for group in status.spec.groups for service in group.services
    }
    try:
        for entry in read(Path(status.process.state_dir), about=b"mote") if names else ():
            fields = entry.fields
            if (
                entry.event == "ServiceAnswered"
                and fields.get("ok")
                and fields["run"] in started_at
            ):
                key = fields["group"], fields["service"], fields["action"]
                if key[:2] in names and key[2] in ("promote", "demote"):
                    elapsed_ms = (entry.at - started_at[fields["run"]]) // MILLISECOND
                    durations[key] = ActionDuration(
                        group=key[0], service=key[1], action=key[2], ms=elapsed_ms
                    )
            started_at |= {
                effect["run"]: entry.at for name, effect in entry.effects if name == "RunService"
            }
    except (OSError, LookupError):
        return  # measurements are optional; the output lists the assumed durations
    yield from durations.values()


def _notes(status: AgentStatus, snapshot: Snapshot) -> Iterator[str]:
    for group in snapshot.groups:
        for service in group.services:
            if count := service.failures:
                yield (
                    f"{service.name} of {group.name} has {count} recent "
                    f"{'failure' if count == 1 else 'failures'} on {status.node}; "
                    "no further failure is simulated"
                )


def save(state: InitialState, file: Path) -> None:
    """Write the state to a JSON file. Raises `StateUnavailable` if that fails."""
    try:
        file.write_bytes(msgspec.json.format(msgspec.json.encode(state), indent=2) + b"\n")
    except OSError as error:
        raise StateUnavailable(f"cannot write {file}: {error.strerror}") from None


def load_saved(file: Path) -> InitialState:
    """Return the state saved in a file. Raises `StateUnavailable` if the file is unusable."""
    try:
        text = file.read_bytes()
        schema = msgspec.json.decode(text, type=_Header).schema
        if schema != SCHEMA:
            raise StateUnavailable(
                f"{file} has schema {schema}, but this version of hamgr reads schema {SCHEMA}; "
                "save the state again or use the version that wrote the file"
            )
        state = msgspec.json.decode(text, type=InitialState)
        problem = next(_inconsistencies(state), "")
    except OSError as error:
        raise StateUnavailable(f"cannot read {file}: {error.strerror}") from None
    except msgspec.MsgspecError as error:
        raise StateUnavailable(_unusable(file, str(error))) from None
    if problem:
        raise StateUnavailable(_unusable(file, problem))
    return state


class _Header(msgspec.Struct):
    """The schema number, which is decoded first because it determines the other fields."""

    schema: int


def _unusable(file: Path, reason: str) -> str:
    return (
        f"{file} is not a valid saved state: "
        f"{reason.replace('`$.', '`').replace('`$`', 'the top level')}; "
        "correct it, or create a new one with `hamgr simulate --save FILE`"
    )


def _inconsistencies(state: InitialState) -> Iterator[str]:
    """Yield a message for each inconsistency in a saved state, naming the key."""
    nodes = [node.name for node in state.spec.nodes]
    named = [
        ("up", state.up),
        ("plan.voters.names", state.plan.voters.names),
        *((f"active.{name}", names) for name, names in state.active.items()),
        *((f"spec.groups, nodes of {group.name}", group.nodes) for group in state.spec.groups),
        *(
            (f"plan.groups.{name}", tuple(grant.node for grant in group.grants))
            for name, group in state.plan.groups.items()
        ),
        ("servers", tuple(host for host in state.servers if host)),
    ]
    yield from (
        f"`{key}` names {node}, which is not in `spec.nodes`"
        for key, names in named
        for node in names
        if node not in nodes
    )
    yield from (
        f"`plan.times.{name}`: {problem}" for name, problem in timing_violations(state.plan.times)
    )
    for key, names in (
        ("spec.nodes", nodes),
        ("plan.voters.names", state.plan.voters.names),
        ("servers", state.servers),
    ):
        if not names:
            yield f"`{key}` is empty"
    yield from (
        f"`durations`: {duration.action} of {duration.service} has a negative duration"
        for duration in state.durations
        if duration.ms < 0
    )
