"""Predicts how a cluster in a given state would react to failures and operator actions."""

from collections.abc import Iterator, Sequence

from msgspec import Struct

from hamgr.model.records import Request
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    MILLISECOND,
    SECOND,
    Duration,
    GroupName,
    Instant,
    Maintenance,
    NodeName,
)
from hamgr.simulation.disk import Disk
from hamgr.simulation.prediction_world import (
    ASSUMED_ACTION_DURATION,
    PredictedStep,
    PredictionWorld,
    action_durations,
)
from hamgr.simulation.staging import build_world, snapshots
from hamgr.status.initial_state import InitialState

QUIET: Duration = 8 * SECOND
"""A stage ends after this long without a step. It exceeds any election, lease or retry delay."""
STAGE_MAX: Duration = 180 * SECOND
TICK: Duration = 1 * MILLISECOND

EVENTS = {
    "crash": "{node} loses power",
    "isolate": "{node} is isolated from all nodes and clients",
    "stop": "the agent on {node} shuts down cleanly",
    "standby": "an operator puts {node} into standby",
    "switchover": "an operator requests a switchover to {node}",
    "kill-agent": "the agent on {node} is killed and does not return",
    "kill-service": "the processes of {service} on {node} are killed",
    "zookeeper-down": "all ZooKeeper servers stop",
}
"""The description of each kind of event."""


class InjectedEvent(Struct, frozen=True, kw_only=True):
    """A failure or operator action to simulate."""

    kind: str
    node: NodeName = ""
    group: GroupName = ""
    """For `kill-service` and `switchover`."""
    service: str = ""

    @property
    def text(self) -> str:
        """The description shown to the operator."""
        return EVENTS[self.kind].format(node=self.node or "the successor", service=self.service)


class GroupResult(Struct, frozen=True, kw_only=True):
    """The predicted result for one group."""

    name: GroupName
    before: str
    """The node that served the group initially, or "". For a clone, all such nodes."""
    after: str
    clone: bool = False
    successor: NodeName = ""
    downtime: Duration = 0
    """The total length of the outages that ended during the simulation."""
    reason: str = ""
    """The reason why the group is down at the end, if it is."""

    @property
    def stays(self) -> bool:
        """Whether the group was served throughout, and by the same node unless it is a clone."""
        return (
            bool(self.before and self.after)
            and not self.downtime
            and (self.clone or self.before == self.after)
        )


class Stage(Struct, frozen=True, kw_only=True):
    """One round of a prediction: failures or actions injected together, and the timeline that
    follows.

    Times are relative to the injection.
    """

    events: tuple[InjectedEvent, ...]
    steps: tuple[PredictedStep, ...]


class Prediction(Struct, frozen=True, kw_only=True):
    """What the simulator expects the cluster to do after the given events."""

    differences: tuple[str, ...]
    """Differences between the live and the simulated initial state. Empty if they match."""
    stages: tuple[Stage, ...]
    groups: tuple[GroupResult, ...]
    assumptions: tuple[str, ...]
    error: str = ""
    """The failed assertion that aborted the simulation, if any. It indicates a bug in hamgr."""

    @property
    def outcome(self) -> str:
        """The overall result: `stays`, `moves`, `down` or `unknown`."""
        if self.error or self.differences:
            return "unknown"
        if any(not result.after for result in self.groups):
            return "down"
        return "stays" if all(result.stays for result in self.groups) else "moves"


def predict(state: InitialState, stages: Sequence[Sequence[InjectedEvent]]) -> Prediction:
    """Simulate each set of simultaneous failures or actions in turn, and return the prediction.

    The cluster settles after each set.
    """
    try:
        world, differences = build_world(state)
    except AssertionError as cause:
        return Prediction(
            differences=(),
            stages=(),
            groups=(),
            assumptions=(),
            error=str(cause) or type(cause).__name__,
        )
    before = {group.name: _served_by(world, group) for group in world.spec.groups}
    played, downtime, error = [], _Downtime(world), ""
    try:
        for events in stages:
            played.append(_run_stage(world, events))
    except AssertionError as cause:
        error = str(cause) or type(cause).__name__
    groups = tuple(
        _group_result(world, group, before[group.name], downtime) for group in world.spec.groups
    )
    return Prediction(
        differences=differences,
        stages=tuple(played),
        groups=groups,
        error=error,
        assumptions=tuple(_assumptions(world, stages)),
    )


class _Downtime:
    """Sums the downtime of each group from the time at which this object is created."""

    def __init__(self, world: PredictionWorld) -> None:
        self._world, self._first, self._since = world, len(world.steps), world.now

    def total(self, group: GroupName) -> Duration:
        total, since = 0, None if self._world.tracker.served.get(group) else self._world.now
        for step in self._world.steps[self._first :]:
            if step.group == group and step.kind == "down":
                since = step.at
            elif step.group == group and step.kind == "served" and since is not None:
                total, since = total + step.at - since, None
        return total


def _run_stage(world: PredictionWorld, events: Sequence[InjectedEvent]) -> Stage:
    _wait_for_mid_interval(world, events)
    began, first = world.now, len(world.steps)
    for event in events:
        _inject_event(world, event)
    longest = max(action_durations(world.state).values(), default=0)
    # A dead service causes no step until its monitor has failed often enough.
    unnoticed = [
        service.monitor_interval * service.monitor_fall
        for group in world.spec.groups
        for service in group.services
        if any((event.group, event.service) == (group.name, service.name) for event in events)
    ]
    _settle(world, began, QUIET + longest + sum(unnoticed))
    return Stage(
        events=tuple(events),
        steps=tuple(
            PredictedStep(
                at=step.at - began,
                nodes=tuple(name for name in world.hosts if name in step.nodes),
                group=step.group,
                kind=step.kind,
                text=step.text,
            )
            for step in world.steps[first:]
        ),
    )


def _wait_for_mid_interval(world: PredictionWorld, events: Sequence[InjectedEvent]) -> None:
    """Advance the simulation to midway between two heartbeats of the first node that is about to
    fail.

    A failure at that moment gives the average detection time.
    """
    node = next((event.node for event in events if event.node in world.tracker.last_sent), "")
    interval = world.spec.timing.interval
    for _ in range(2 * interval // TICK if node else 0):
        since = world.now - world.tracker.last_sent[node]
        if interval // 2 <= since < interval // 2 + 2 * TICK:
            return
        world.scheduler.run_until(world.now + TICK)


def _inject_event(world: PredictionWorld, event: InjectedEvent) -> None:
    """Inject a failure or operator action and add it to the predicted timeline.

    If it can have no effect, the timeline entry explains why.
    """
    host = world.hosts.get(event.node)
    obstacle = ""
    if host is not None and (not host.powered or host.name in world.isolated):
        obstacle = ": no effect, because the node is already down or isolated"
    elif event.kind == "standby" and world.ensemble.leader is None:
        obstacle = ": the request fails, because ZooKeeper is unavailable"
    world.add_step(PredictedStep(at=world.now, kind="injected", text=event.text + obstacle))
    if obstacle:
        return
    if event.kind in ("crash", "isolate"):
        _assume_zookeeper_leader(world, event.node)
    _apply(world, event)


def _apply(world: PredictionWorld, event: InjectedEvent) -> None:
    match event.kind:
        case "crash":
            world.hosts[event.node].crash()
            world.hosts[event.node].disk = Disk()
        case "isolate":
            world.isolate(event.node)
        case "stop":
            if (agent := world.hosts[event.node].agent) is not None:
                agent.stop()
        case "kill-agent":
            world.hosts[event.node].kill_agent()
        case "kill-service":
            world.hosts[event.node].crash_service(event.group, event.service)
        case "standby" | "switchover":
            group = event.group if event.kind == "switchover" else ""
            world.operator.submit(Request(id="", kind=event.kind, group=group, node=event.node))
        case "zookeeper-down":
            world.stop_zookeeper()


def _assume_zookeeper_leader(world: PredictionWorld, node: NodeName) -> None:
    """Assume the slower case, in which the failing node's server is the ZooKeeper leader."""
    for server in world.ensemble.servers:
        if node and server.host == node and world.ensemble.leader is not None and server.in_quorum:
            world.ensemble.leader = server


def _settle(world: PredictionWorld, began: Instant, quiet: Duration) -> None:
    """Run the simulation until nothing has happened for `quiet`, or for at most `STAGE_MAX`."""
    while world.now < began + STAGE_MAX:
        count, since = len(world.steps), world.steps[-1].at if world.steps else began
        world.scheduler.run_until(max(since + quiet, world.now + SECOND))
        if len(world.steps) == count:
            return


def _served_by(world: PredictionWorld, group: GroupSpec) -> str:
    if group.clone:
        return " and ".join(world.tracker.serving_nodes(group.name))
    return world.tracker.served.get(group.name, "")


def _group_result(
    world: PredictionWorld, group: GroupSpec, before: str, downtime: _Downtime
) -> GroupResult:
    after = _served_by(world, group)
    plan = world.plan()
    planned = plan.groups.get(group.name) if plan is not None else None
    successor = (
        planned.successor.node if planned is not None and planned.successor is not None else ""
    )
    living = [name for name in snapshots(world) if name not in world.isolated]
    return GroupResult(
        name=group.name,
        before=before,
        after=after,
        clone=group.clone,
        downtime=downtime.total(group.name),
        successor=successor if after and successor in living and successor != after else "",
        reason="" if after else _down_reason(world, group.name),
    )


def _down_reason(world: PredictionWorld, group: GroupName) -> str:
    plan, spec = world.plan(), world.spec.group(group)
    assert plan is not None and spec is not None, f"{group} has no plan or configuration"
    planned = plan.groups.get(group)
    if planned is not None and planned.maintenance is not Maintenance.OFF:
        return "it is in maintenance, so no other node takes over"
    obstacles = {node: _obstacle(world, node, group) for node in spec.nodes}
    if all(obstacles.values()):
        return "none of its nodes can run it: " + ", ".join(
            f"{node} {obstacle}" for node, obstacle in obstacles.items()
        )
    voters = plan.voters.names
    remaining = [name for name in voters if not _obstacle(world, name)]
    zookeeper_up = world.ensemble.leader is not None
    outage = "" if zookeeper_up else _zookeeper_outage(world)
    if len(remaining) <= len(voters) // 2 and not zookeeper_up:
        return (
            f"only {len(remaining)} of {len(voters)} voters remain "
            f"({len(voters) // 2 + 1} are needed), and {outage}"
        )
    if not zookeeper_up:
        return f"no successor is left, and a new one cannot be appointed because {outage}"
    last = next((step.text for step in reversed(world.steps) if step.group == group), "")
    return f"it did not recover before the simulation ended; last message: {last}"


def _zookeeper_outage(world: PredictionWorld) -> str:
    servers = world.ensemble.servers
    lost = [server for server in servers if server.host and _obstacle(world, server.host)]
    if len(lost) * 2 >= len(servers) and any(server.up for server in servers):
        return "ZooKeeper has lost the majority of its servers"
    return "ZooKeeper is down"


def _obstacle(world: PredictionWorld, node: NodeName, group: GroupName = "") -> str:
    """Return why a node cannot run `group` (without a group: cannot vote), or "" if it can."""
    host, plan = world.hosts.get(node), world.plan()
    if host is None or not host.powered:
        return "is down"
    if node in world.isolated:
        return "is isolated"
    if host.agent is None or host.agent.engine is None:
        return "has no agent"
    if not group:
        return ""
    if plan is not None and node in plan.standby:
        return "is in standby"
    view = next((view for view in snapshots(world)[node].groups if view.name == group), None)
    return (
        f"is not eligible ({view.ineligible_reason})"
        if view is not None and not view.eligible
        else ""
    )


def _assumptions(
    world: PredictionWorld, stages: Sequence[Sequence[InjectedEvent]]
) -> Iterator[str]:
    state, interval = world.state, world.spec.timing.interval // MILLISECOND
    yield (
        f"every delay is its median; events occur half an interval ({interval // 2} ms) "
        "after a heartbeat; nothing else fails"
    )
    measured = {
        (duration.group, duration.service, duration.action): duration
        for duration in state.durations
    }
    for group in world.spec.groups:
        for service in group.services:
            yield f"{service.name} of {group.name}: " + "; ".join(
                f"{action} takes {duration.ms / 1000:g} s, as last measured"
                if (duration := measured.get((group.name, service.name, action))) is not None
                else f"{action} is assumed to take {ASSUMED_ACTION_DURATION / SECOND:g} s"
                for action in service.actions
            )
    if world.spec.devices:
        yield "every fence operation succeeds in about one second"
    events = [event for stage in stages for event in stage]
    lost_nodes = [event.node for event in events if event.kind in ("crash", "isolate")]
    zookeeper_up = state.zookeeper and all(event.kind != "zookeeper-down" for event in events)
    if zookeeper_up and any(host in lost_nodes for host in state.servers if host):
        yield (
            "the ZooKeeper server on a failed node is the ZooKeeper leader; the election of a "
            "new one takes 2.5 s"
        )
    yield from state.notes
