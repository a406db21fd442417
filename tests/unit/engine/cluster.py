"""A deterministic test cluster: real engines in virtual time, with a lossless network and an
in-memory ZooKeeper.
"""

import heapq
import pickle
from collections.abc import Callable, Iterable
from functools import partial
from typing import TypeVar

from hamgr.engine.cleanup import target_role
from hamgr.engine.engine import Engine
from hamgr.engine.inspect import snapshot
from hamgr.engine.leader.reconfigure import rebuild_refusal, rebuild_transaction
from hamgr.model import effects as fx
from hamgr.model.codec import HeartbeatCodec
from hamgr.model.events import (
    AddressesAdded,
    AddressesRemoved,
    ConditionChanged,
    ConfigurationApplied,
    DeadlineSet,
    Event,
    HeartbeatReceived,
    LoopDelayed,
    MaintenanceSaved,
    RecordRead,
    ServiceAnswered,
    StopRequested,
    Tick,
    WriteAnswered,
    ZooKeeperChanged,
)
from hamgr.model.reasons import Code
from hamgr.model.records import (
    LEADER,
    PLAN,
    REQUESTS,
    ROOT,
    Record,
    Request,
    bind_to_incarnation,
    member_path,
)
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec
from hamgr.model.types import (
    MICROSECOND,
    MILLISECOND,
    NEVER,
    SECOND,
    Duration,
    HardwareId,
    Instant,
    ObservedState,
    OpKind,
    Outcome,
    Role,
)
from tests.unit.engine.devices import Devices

HEARTBEAT_LATENCY = 200 * MICROSECOND
WRITE_LATENCY = 2 * MILLISECOND
REPLY_LATENCY = 1 * MILLISECOND
ADDRESS_LATENCY = 300 * MICROSECOND
ACTION_LATENCY = 5 * MILLISECOND
C = TypeVar("C", bound="Cluster")
T = TypeVar("T")

WIRE = HeartbeatCodec("t", [b"k" * 32])
QUIET = (Code.PEER_REACHABLE, Code.PEER_SUSPECTS, Code.ZOOKEEPER_UP, Code.CONFIGURED)
"""Log messages that are left out of the output because they are too frequent."""

OBSERVED = {
    Role.STOPPED: ObservedState.STOPPED,
    Role.STARTED: ObservedState.STARTED,
    Role.PROMOTED: ObservedState.PROMOTED,
}
RESULTING_ROLE = {
    "start": Role.STARTED,
    "promote": Role.PROMOTED,
    "demote": Role.STARTED,
    "stop": Role.STOPPED,
}

NODES = ("n1", "n2", "n3")
SPEC = ClusterSpec(
    name="t",
    nodes=tuple(NodeSpec(name=node) for node in NODES),
    groups=(GroupSpec(name="crm", nodes=NODES),),
)
"""Three voters and one group that prefers n1."""


class Cluster:
    """The engines of the powered nodes, and the environment that executes their effects."""

    def __init__(self, spec: ClusterSpec) -> None:
        self.spec = spec
        self.now: Instant = 0
        self.tree: dict[str, tuple[Record, int]] = {}
        self.engines: dict[str, Engine] = {}
        self.incarnations: dict[str, int] = {}
        self.boots: dict[str, int] = {}
        self.hardware: dict[str, str] = {}
        """The hardware ID of each machine that has been replaced. The others use their name."""
        """The number of times that each node has lost power."""
        self.saved_maintenance: dict[str, dict[str, int]] = {node.name: {} for node in spec.nodes}
        self.saved_state: dict[str, tuple[str, int]] = {}
        self.cuts: set[tuple[str, str]] = set()
        self.ring_cuts: set[tuple[str, str]] = set()
        """Links that are cut on the first ring only. A second ring exists if a group has rings."""
        self.duplicates: dict[str, str] = {}
        """For each additional machine, the node under whose name it runs."""
        self.without_address: set[str] = set()
        self.hanging: dict[tuple[str, str], list[Callable[[], None]]] = {}
        """By (node, effect class): the actions that a hanging adapter has not begun."""
        self.offline: set[str] = set()
        """Nodes that cannot reach ZooKeeper."""
        self.stalled: dict[str, Instant] = {}
        self.failing: dict[tuple[str, str], int] = {}
        """By (node, action): the number of upcoming runs that fail."""
        self.not_installed: tuple[str, ...] = ()
        """Nodes on which starts report "not installed"; with the suffix "!", stops do too."""
        self.allow_planning_errors = False
        """If false, an exception in the planner fails the test."""
        self.roles: dict[tuple[str, str, str], Role] = {}
        """The actual role of each service, by (node, group, service)."""
        self.devices = Devices(self)
        self.armed: dict[str, set[str]] = {node.name: set() for node in spec.nodes}
        self.lines: list[str] = []
        self.writes = 0
        self.write_latency = WRITE_LATENCY
        self.action_latency = ACTION_LATENCY
        self.latency_by_action: dict[str, Duration] = {}  # overrides action_latency
        self._queue: list[tuple[Instant, str, int, Callable[[], None]]] = []
        self._count = 0
        self._digest = ""

    def advance(self, duration: Duration) -> None:
        """Run all scheduled actions that are due within `duration`."""
        until = self.now + duration
        while self._queue and self._queue[0][0] <= until:
            at, _, _, action = heapq.heappop(self._queue)
            self.now = max(self.now, at)
            action()
        self.now = until

    def after(self, delay: Duration, action: Callable[[], None], of: str = "") -> None:
        """Schedule an action. Simultaneous actions run in order of the node name `of`."""
        self._count += 1
        heapq.heappush(self._queue, (self.now + delay, of, self._count, action))

    def log(self, node: str, text: str) -> None:
        """Append a line with the current time and the node to the output."""
        self.lines.append(f"{self.now / MILLISECOND:9.1f}  {node:<3} {text}")

    # -- nodes --------------------------------------------------------------------------------

    def boot(self, node: str) -> None:
        """Start a new incarnation of the node's engine, powering the node on if necessary."""
        self.incarnations[node] = self.incarnations.get(node, 0) + 1
        self._clean_up(node)
        cluster_id, revision = self.saved_state.get(node, ("", 0))
        self.engines[node] = Engine(
            self.spec,
            self.duplicates.get(node, node),
            self.incarnations[node],
            self.now,
            known_cluster=cluster_id,
            known_revision=revision,
            in_place=dict(self.saved_maintenance[node]),
            fresh_cluster_id="c1",
            config_digest=self._digest,
            boot=f"{node}.{self.boots[node]}" if node in self.boots else "",
            hardware_id=HardwareId(tuple(self.hardware.get(node, node).split())),
            has_address=node not in self.without_address,
        )
        self.deliver(node, Tick())
        if node not in self.offline:
            self.connect(node)

    def duplicate(self, node: str, machine: str, incarnation: int) -> None:
        """Start a second machine as `node`, with this last incarnation on its disk."""
        self.duplicates[machine], self.boots[machine] = node, 0
        self.incarnations[machine] = incarnation
        self.saved_maintenance[machine], self.armed[machine] = {}, set()
        if incarnation:
            self.saved_state[machine] = self.saved_state[node]
        self.boot(machine)

    def _clean_up(self, node: str) -> None:
        """Stop the services that a new incarnation must not find running (rule 21)."""
        for group in self.spec.groups:
            for service in () if group.name in self.saved_maintenance[node] else group.services:
                if (target := target_role(group, service)) is not None:
                    key = (node, group.name, service.name)
                    self.roles[key] = min(self.roles.get(key, Role.STOPPED), target)

    def configure(self, spec: ClusterSpec, nodes: Iterable[str], refused_by: str = "") -> None:
        """Make `spec` the configuration of future incarnations, and apply it on `nodes` now."""
        self._digest += "new " * (spec != self.spec)
        self.spec = spec
        for node_spec in spec.nodes:
            self.saved_maintenance.setdefault(node_spec.name, {})
            self.armed.setdefault(node_spec.name, set())
        for node in nodes:
            self.deliver(node, ConfigurationApplied(spec=spec, digest=self._digest))
        for view in [self.engines[node].view for node in refused_by.split()]:
            self.deliver(
                view.node,
                ConfigurationApplied(spec=view.spec, digest=view.digest, refused=self._digest),
            )

    def crash(self, node: str) -> None:
        """Power a node off, which also ends its services and VIPs."""
        self.engines.pop(node, None)
        self.boots[node] = self.boots.get(node, 0) + 1
        self.armed[node].clear()
        self.roles = {key: role for key, role in self.roles.items() if key[0] != node}

    def connect(self, node: str) -> None:
        """Connect a node to ZooKeeper and let it read all records."""
        self.offline.discard(node)
        self.deliver(node, ZooKeeperChanged(connected=True))
        for path in self._paths():
            self.deliver(node, self._read(path))
        if node in self.engines and not self.engines[node].controller.is_config_checked:
            self.configure(self.spec, [node])

    def disconnect(self, node: str) -> None:
        """Disconnect a node from ZooKeeper."""
        self.offline.add(node)
        self.deliver(node, ZooKeeperChanged(connected=False))

    def _paths(self) -> tuple[str, ...]:
        members = [member_path(node.name) for node in self.spec.nodes]
        requests = [path for path in self.tree if path.startswith(REQUESTS)]
        return (ROOT, LEADER, *members, PLAN, *requests)

    def _read(self, path: str) -> RecordRead:
        record, version = self.tree.get(path, (None, -1))
        return RecordRead(path=path, record=record, version=version)

    def deliver(self, node: str, event: Event) -> None:
        """Deliver an event and execute its effects. A stalled node receives it after the stall."""
        engine = self.engines.get(node)
        if engine is None:
            return
        if node in self.stalled:
            self.after(
                self.stalled[node] - self.now, partial(self._deliver_to, engine, node, event)
            )
            return
        for effect in engine.handle(event, self.now):
            self._carry_out(node, engine, effect)
        self._arm_timer(node, engine)

    def _deliver_to(self, engine: Engine, node: str, event: Event) -> None:
        if self.engines.get(node) is engine:
            self.deliver(node, event)

    def _arm_timer(self, node: str, engine: Engine) -> None:
        due = engine.deadline()
        assert due > self.now, f"{node} requested a tick in the past"
        if due < NEVER:
            self.after(due - self.now, partial(self._tick, node, engine, due), node)

    def _tick(self, node: str, engine: Engine, due: Instant) -> None:
        if self.engines.get(node) is engine and engine.deadline() <= due:
            self.deliver(node, Tick())

    def stall(self, node: str, duration: Duration) -> None:
        """Pause a node's event loop. Events that arrive in the meantime are queued."""
        self.stalled[node] = max(self.stalled.get(node, 0), self.now + duration)
        self.after(duration, partial(self._wake, node, duration))

    def _wake(self, node: str, duration: Duration) -> None:
        if self.now >= self.stalled.get(node, NEVER):  # otherwise a longer stall is in effect
            del self.stalled[node]
            self.deliver(node, LoopDelayed(lateness=duration))

    # -- effects ------------------------------------------------------------------------------

    def _carry_out(self, node: str, engine: Engine, effect: fx.Effect) -> None:
        def later(delay: Duration, event: Event) -> None:
            self.after(delay, partial(self._deliver_to, engine, node, event), node)

        match effect:
            case fx.SendHeartbeat():
                self._send(node, effect)
            case fx.Write():
                assert all(op.version >= 0 for op in effect.ops if op.kind != OpKind.CREATE), effect
                self.after(self.write_latency, partial(self._write, node, engine, effect), node)
            case fx.Read(paths=paths):
                for path in paths or self._paths():
                    later(REPLY_LATENCY, self._read(path))
            case fx.SetDeadline(serial=serial, confirm=True):
                later(100 * MICROSECOND, DeadlineSet(serial=serial))
            case fx.Log(reason=reason, group=group):
                assert reason.code is not Code.PLANNING_FAILED or self.allow_planning_errors, str(
                    reason
                )
                if reason.code not in QUIET:
                    self.log(node, f"{group}: {reason}" if group else str(reason))
            case fx.BeginNewIncarnation(incarnation_above=above):
                self.incarnations[node] = max(self.incarnations[node], above)
                self.boot(node)
            case fx.Exit():
                self.engines.pop(node, None)  # services that it has not stopped keep running
            case _ if (node, type(effect).__name__) in self.hanging:
                self.hanging[node, type(effect).__name__].append(
                    partial(self._act, node, effect, later)
                )
            case _:
                self._act(node, effect, later)

    def _send(self, node: str, effect: fx.SendHeartbeat) -> None:
        heartbeat, to = effect.heartbeat, effect.to
        decoded = WIRE.decode(WIRE.encode(heartbeat, to), to)
        assert decoded == heartbeat, f"{node} sent {heartbeat}, {to} decoded {decoded}"
        for machine in (to, *(name for name, of in self.duplicates.items() if of == to)):
            if (node, machine) in self.cuts or self.without_address & {node, machine}:
                continue
            for ring in range((node, machine) in self.ring_cuts, 2 if self.spec.vip_rings else 1):
                event = HeartbeatReceived(heartbeat=heartbeat, ring=ring)
                self.after(HEARTBEAT_LATENCY, partial(self.deliver, machine, event), node)

    def _act(self, node: str, effect: fx.Effect, later: Callable[[Duration, Event], None]) -> None:
        """Execute an effect on VIPs, services, the disk, the deadman or a fence device."""
        match effect:
            case fx.SaveClusterState(cluster_id=cluster_id, revision=revision):
                self.saved_state[node] = (cluster_id, revision)
            case fx.ArmDeadman(group=group):
                self.armed[node].add(group)
            case fx.DisarmDeadman(group=group):
                self.armed[node].discard(group)
            case fx.AddAddresses(group=group, epoch=epoch, probe=probe):
                assert group in self.armed[node], "the deadman must be armed first (rule 14)"
                self.log(node, f"VIP add {group} epoch {epoch}, probe {probe}")
                later(ADDRESS_LATENCY, self._add_addresses(node, group, epoch))
            case fx.RemoveAddresses(group=group, epoch=epoch):
                self.log(node, f"VIP remove {group} epoch {epoch}")
                later(
                    ADDRESS_LATENCY,
                    AddressesRemoved(
                        group=group, epoch=epoch, ok=not self._fails(node, "remove_vips")
                    ),
                )
            case fx.UnpinAddresses(group=group, epoch=epoch):
                later(ADDRESS_LATENCY, AddressesAdded(group=group, epoch=epoch, ok=True))
            case fx.SaveMaintenance(group=group, epoch=epoch, on=on):
                self.saved_maintenance[node].pop(group, None)
                if on:
                    self.saved_maintenance[node][group] = epoch
                later(100 * MICROSECOND, MaintenanceSaved(group=group, on=on))
            case fx.RunService():
                self._run(node, effect, later)
            case fx.NotifyReplicas(group=group, node=other, action=action, epoch=epoch):
                self.log(node, f"NOTIFY {group} that {other} was {action}d, epoch {epoch}")
            case fx.RunDevice() | fx.CancelDevice():
                self.devices.do(node, effect)

    def _add_addresses(self, node: str, group: str, epoch: int) -> AddressesAdded:
        reason = (
            "02:00:00:00:00:99 answers for the address" if self._fails(node, "add_vips") else ""
        )
        return AddressesAdded(group=group, epoch=epoch, ok=not reason, reason=reason)

    def _run(
        self, node: str, effect: fx.RunService, later: Callable[[Duration, Event], None]
    ) -> None:
        if effect.action != "monitor":
            epoch = f" epoch {effect.epoch}" * bool(effect.epoch)
            self.log(node, f"RUN {effect.action} {effect.service}{epoch}")
        fails = [
            self._fails(node, f"{effect.action}{suffix}") for suffix in ("", f":{effect.service}")
        ]
        ok, found, key = not any(fails), ObservedState.UNKNOWN, (node, effect.group, effect.service)
        role = self.roles.get(key, Role.STOPPED)
        if effect.action in ("probe", "monitor"):
            found = OBSERVED[role]
            ok &= effect.action == "probe" or (
                role is Role.STARTED or (role is Role.PROMOTED and effect.active)
            )
        elif f"{node}!" in self.not_installed or (
            node in self.not_installed and effect.action in ("start", "promote")
        ):
            ok, found = False, ObservedState.ABSENT
        elif ok and effect.action in RESULTING_ROLE:
            self.roles[key] = RESULTING_ROLE[effect.action]
        reason = "" if ok else "not installed" if found is ObservedState.ABSENT else "exit status 1"
        later(
            self.latency_by_action.get(effect.action, self.action_latency),
            ServiceAnswered(
                run=effect.run,
                group=effect.group,
                service=effect.service,
                action=effect.action,
                ok=ok,
                found=found,
                reason=reason,
            ),
        )

    def _fails(self, node: str, action: str) -> bool:
        left = self.failing.get((node, action), 0)
        self.failing[node, action] = max(0, left - 1)
        return left > 0

    # -- ZooKeeper ----------------------------------------------------------------------------

    def _write(self, node: str, engine: Engine, effect: fx.Write) -> None:
        if node in self.offline:
            self._answer(node, engine, effect, Outcome.REFUSED)
            return
        if not all(self._holds(op) for op in effect.ops):
            self._answer(node, engine, effect, Outcome.CONFLICT)
            for event in [self._read(op.path) for op in effect.ops]:
                self.after(REPLY_LATENCY, partial(self._deliver_to, engine, node, event), node)
            return
        self.writes += 1
        versions = tuple(self._apply(op) for op in effect.ops)
        self._answer(node, engine, effect, Outcome.DONE, versions)

    def _answer(
        self,
        node: str,
        engine: Engine,
        effect: fx.Write,
        outcome: Outcome,
        versions: tuple[int, ...] = (),
    ) -> None:
        event = WriteAnswered(write=effect.write, outcome=outcome, versions=versions)
        self.after(REPLY_LATENCY, partial(self._deliver_to, engine, node, event), node)

    def _holds(self, op: fx.Op) -> bool:
        stored = self.tree.get(op.path)
        return (
            stored is None
            if op.kind == OpKind.CREATE
            else (stored is not None and op.version in (-1, stored[1]))
        )

    def _apply(self, op: fx.Op) -> int:
        if op.kind == OpKind.CHECK:
            return -1
        if op.kind == OpKind.DELETE:
            del self.tree[op.path]
        else:
            assert op.record is not None
            version = self.tree[op.path][1] + 1 if op.kind == OpKind.SET else 0
            self.tree[op.path] = (op.record, version)
        self.publish(op.path)
        return self.tree[op.path][1] if op.path in self.tree else -1

    def publish(self, path: str) -> None:
        """Deliver a changed record to every connected node."""
        event = self._read(path)
        for node in [name for name in self.engines if name not in self.offline]:
            self.after(REPLY_LATENCY, partial(self.deliver, node, event), node)

    # -- operators ----------------------------------------------------------------------------

    def submit(self, request: Request) -> None:
        """Store an operator request in ZooKeeper."""
        path = f"{REQUESTS}/{request.id}"
        member, _ = self.tree.get(member_path(request.node), (None, 0))
        self.tree[path] = (bind_to_incarnation(request, member), 0)
        self.publish(path)

    def stop(self, node: str) -> None:
        """Ask a node's agent to shut down cleanly."""
        self.deliver(node, StopRequested(reason="SIGTERM"))

    def condition(self, node: str, group: str, reason: str) -> None:
        """Report that a local precondition of a group has failed, or holds again if `reason` is
        empty.
        """
        self.deliver(node, ConditionChanged(group=group, ok=not reason, reason=reason))

    def rebuild(self, node: str, down: tuple[str, ...]) -> None:
        """Rebuild the ZooKeeper data from this node's copy of the plan (rule 25)."""
        engine = self.engines[node]
        if reason := rebuild_refusal(engine.view, down, self.now):
            self.log(node, f"rebuild refused: {reason}")
            return
        ops, summary = rebuild_transaction(engine.view, "c2", down)
        self._carry_out(node, engine, fx.Write(write=-1, ops=ops))
        self.log(node, f"rebuild: {summary}")


def settled(cluster: C) -> C:
    """Boot all nodes and advance until the groups have a holder and a successor."""
    for node in cluster.spec.nodes:
        cluster.boot(node.name)
    cluster.advance(3 * SECOND)
    return cluster


def copied(value: T) -> T:
    """Return an independent copy of a cluster or an engine, in a few milliseconds.

    The copy runs about a quarter slower, so it saves time only after a comparatively long setup.
    """
    copy: T = pickle.loads(pickle.dumps(value))
    return copy


def active(cluster: Cluster) -> list[str]:
    """Return the nodes on which the first group is starting, active or stopping."""
    return [
        node
        for node, engine in cluster.engines.items()
        if snapshot(engine, cluster.now).groups[0].phase != "inactive"
    ]
