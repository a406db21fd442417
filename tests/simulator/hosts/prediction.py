"""Predicts how a cluster in a given state would react to failures and operator actions."""

from collections.abc import Sequence

from msgspec import Struct

from hamgr.model.records import Request
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    MILLISECOND,
    SECOND,
    Duration,
    GroupName,
    Instant,
    NodeName,
)
from tests.simulator.hosts.disk import Disk
from tests.simulator.hosts.initial_state import InitialState
from tests.simulator.hosts.prediction_world import (
    PredictedStep,
    PredictionWorld,
    action_durations,
)
from tests.simulator.hosts.staging import build_world, snapshots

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
    )
