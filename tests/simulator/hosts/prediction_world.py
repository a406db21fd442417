"""A world without randomness for the simulated demo: every delay is its median.

Only injected faults occur. The world records the engines' log messages and each change of the node
that serves a group as a list of steps.
"""

import random
import re
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from hamgr.model.effects import Log
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.reasons import Code
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import MILLISECOND, SECOND, Duration, GroupName, Instant, NodeName
from tests.simulator.hosts.cluster import SimulatedCluster
from tests.simulator.hosts.environment import EnvironmentOptions, HostObserver
from tests.simulator.hosts.initial_state import InitialState
from tests.simulator.hosts.operator_client import OperatorClient
from tests.simulator.hosts.zookeeper import Server

ASSUMED_ACTION_DURATION: Duration = SECOND
"""The assumed duration of a service action for which there is no measurement."""
MERGE_WINDOW: Duration = 30 * MILLISECOND
"""Equivalent log messages from several nodes within this time are merged into one step."""
OMITTED_REASONS = (
    Code.PEER_REACHABLE,
    Code.PEER_SUSPECTS,
    Code.LOOP_LATE,
    Code.CONFIGURED,
    Code.ACTIVE,
)
"""Log messages that are omitted as noise or as duplicates of the `down` and `served` steps."""
_OWN_NUMBERS = re.compile(r" \((?:incarnation \d+, )?(?:generation|term) \d+\)")
"""Matches incarnations, generations and terms, which differ from those of the live cluster."""
VARYING = ("silence_ms", "late_ms", "generation", "incarnation")
"""Log fields that are ignored when messages are compared for merging."""


class MedianRandom(random.Random):
    """A generator that always returns 0.5 and makes choices in round-robin order."""

    def __init__(self, stream: str) -> None:
        super().__init__(0)
        self._turn = sum(stream.encode())

    def random(self) -> float:
        """Return 0.5."""
        return 0.5

    def choice(self, seq: Any) -> Any:
        """Return the next element in round-robin order."""
        self._turn += 1
        return seq[self._turn % len(seq)]


class PredictedStep(Struct, frozen=True, kw_only=True):
    """One entry in the predicted sequence of events."""

    at: Instant
    nodes: tuple[NodeName, ...] = ()
    """The nodes that logged the message. Empty for an observation from outside the cluster."""
    group: GroupName = ""
    kind: str
    """`injected`, `down`, `served`, or the lower-case name of a log reason."""
    text: str
    merge_key: tuple[object, ...] = ()
    """Steps from different nodes can be merged if this key is equal."""


class DowntimeTracker(HostObserver):
    """Tracks which node serves each group to clients."""

    def __init__(self, world: "PredictionWorld") -> None:
        self.world = world
        self.served: dict[GroupName, NodeName] = {}
        """The node that serves each group. A group that is down is missing or maps to ""."""
        self.down_since: dict[GroupName, Instant] = {}
        self.last_sent: dict[NodeName, Instant] = {}

    def on_heartbeat(self, node: NodeName, heartbeat: Heartbeat) -> None:
        """Record the time of the node's last periodic heartbeat."""
        if not heartbeat.is_reply:
            self.last_sent[node] = self.world.now

    def on_group_change(self, node: NodeName, group: GroupName) -> None:
        """Update the serving node of the group. Raises AssertionError if two nodes run it."""
        hosts = self.world.hosts.values()
        active = [host.name for host in hosts if host.active(group) and not host.unguarded]
        assert len(active) < 2, f"{', '.join(active)} are active for {group}"
        self.update(group)

    def on_host_change(self, node: NodeName) -> None:
        """Update the serving node of every group."""
        for spec in self.world.spec.groups:
            self.update(spec.name)

    def serving_nodes(self, group: GroupName) -> list[NodeName]:
        """Return the nodes on which clients can reach the group."""
        return [
            host.name
            for host in self.world.hosts.values()
            if host.powered and host.name not in self.world.isolated and host.serving(group)
        ]

    def update(self, group: GroupName) -> None:
        """Record which node serves the group now, and add a timeline entry if that has changed."""
        nodes = self.serving_nodes(group)
        before, now = self.served.get(group, ""), self.world.now
        serving = before if before in nodes else next(iter(nodes), "")
        if serving == before:
            return
        self.served[group] = serving
        if not serving:
            self.down_since[group] = now
            self.world.add_step(
                PredictedStep(
                    at=now,
                    group=group,
                    kind="down",
                    text=f"{group} is down: {before} no longer serves it",
                )
            )
            return
        downtime = now - self.down_since.pop(group, now)
        after = f", after {downtime / SECOND:.2f} s" if downtime else ""
        self.world.add_step(
            PredictedStep(
                at=now, group=group, kind="served", text=f"{group} is served by {serving}{after}"
            )
        )


class PredictionWorld(SimulatedCluster):
    """A simulated cluster that predicts the behavior of a real cluster from its current state."""

    def __init__(self, state: InitialState) -> None:
        self.state = state
        self.isolated: list[NodeName] = []
        """Nodes that can reach neither other nodes nor clients."""
        self.steps: list[PredictedStep] = []
        super().__init__(_configuration(state), EnvironmentOptions(state.servers))
        self.observer = self.tracker = DowntimeTracker(self)
        self.operator = OperatorClient(self)
        self.configure(self.spec)
        for host in self.hosts.values():
            host.services.takes = action_durations(state)

    def isolate(self, node: NodeName) -> None:
        """Cut a node off from its peers, their ZooKeeper servers and all clients."""
        self.isolated.append(node)
        for peer in self.hosts:
            if peer != node:
                self.network.cut(peer, node, None)
                self.network.cut(node, peer, None)
        self.ensemble.update_quorum()
        self.tracker.on_host_change(node)

    def stop_zookeeper(self) -> None:
        """Stop all ZooKeeper servers."""
        for server in self.ensemble.servers:
            self.ensemble.set_up(server, False)

    def note(self, node: NodeName, text: str) -> None:
        """Ignore the simulator's own events, which an operator would not see."""

    def rng(self, stream: str) -> random.Random:
        """Return a generator that always draws the median."""
        return MedianRandom(stream)

    def is_zookeeper_cut(self, node: NodeName, server: Server, to_server: bool) -> bool:
        """Return whether a fault blocks the node's ZooKeeper traffic. A local server is always
        reachable.
        """
        return server.host != node and node in self.isolated

    def report(self, node: NodeName, effect: Log) -> None:
        """Add a log message from the node's engine to the predicted timeline."""
        if effect.reason.code in OMITTED_REASONS:
            return
        facts = {"group": effect.group, "peer": effect.node, **effect.reason.facts}
        text = str(facts["changes"] if effect.reason.code is Code.PLAN_WRITTEN else effect.reason)
        merge_key = (
            effect.reason.code,
            effect.group,
            *(
                f"{key}={value}"
                for key, value in sorted(facts.items())
                if key not in VARYING and not (key == "peer" and value == node)
            ),
        )
        self.add_step(
            PredictedStep(
                at=self.now,
                nodes=(node,),
                group=effect.group,
                merge_key=merge_key,
                kind=effect.reason.name.lower(),
                text=_OWN_NUMBERS.sub("", text),
            )
        )

    def add_step(self, step: PredictedStep) -> None:
        """Add an entry to the predicted timeline, or merge it with a recent equal one from another
        node.
        """
        for index in range(len(self.steps) - 1, -1, -1):
            other = self.steps[index]
            if self.now - other.at > MERGE_WINDOW:
                break
            if (
                step.nodes
                and step.merge_key == other.merge_key
                and step.nodes[0] not in other.nodes
            ):
                self.steps[index] = replace(other, nodes=(*other.nodes, *step.nodes))
                return
        self.steps.append(step)


def _configuration(state: InitialState) -> ClusterSpec:
    """Return the real cluster's configuration, with the timing settings that are currently in
    force.

    A database's own election cannot be predicted, so it is assumed to elect the successor.
    """
    groups = tuple(
        replace(g, services=tuple(replace(each, self_electing=False) for each in g.services))
        for g in state.spec.groups
    )
    return replace(state.spec, groups=groups, timing=state.plan.times)


def action_durations(state: InitialState) -> dict[tuple[GroupName, str, str], Duration]:
    """Return the measured or assumed duration of each (group, service, action)."""
    takes = {
        (group.name, service.name, action): ASSUMED_ACTION_DURATION
        for group in state.spec.groups
        for service in group.services
        for action in service.actions
    }
    return takes | {
        (last.group, last.service, last.action): last.ms * MILLISECOND for last in state.durations
    }
