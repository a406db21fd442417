"""The fuzz targets: a node that receives arbitrary datagrams, and its invariants.

Datagrams pass through a real `UdpTransport`. `Receiver` then updates only the cluster view, which
is fast. `Victim` runs the whole engine. Any exception is a failure.
"""

import pickle
from collections import Counter
from functools import cache

import msgspec
from msgspec.structs import replace

from hamgr.adapters.datagram.heartbeats import UdpTransport
from hamgr.engine.engine import Engine
from hamgr.engine.view import ClusterView
from hamgr.model import effects as fx
from hamgr.model import events as ev
from hamgr.model.codec import FRAGMENTS_MAX
from hamgr.model.heartbeat import Echo
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec, ServiceSpec
from hamgr.model.types import LEASED_STATES, MILLISECOND, NEVER, Instant, LeaseState, Outcome
from tests.fuzz.script import FIRST, NODES, WIRE, Peers, Script, saying
from tests.unit.engine.cluster import Cluster, settled

SPEC = ClusterSpec(
    name="t",
    nodes=tuple(NodeSpec(name=node) for node in NODES),
    groups=(
        GroupSpec(name="crm", nodes=NODES, services=(ServiceSpec(name="db"),)),
        GroupSpec(name="erp", nodes=("n2", "n3"), stop_within=100 * MILLISECOND),
        GroupSpec(name="fenced", nodes=NODES, fencing_required=True),
    ),
)
GROUPS = frozenset(group.name for group in SPEC.groups)
ADDRESSES = {"n1": ("10.0.0.1",), "n2": ("10.0.0.2",), "n3": ("10.0.0.3",)}
STEPS_MAX = 64
WRITES_LOST = 4
"""The response to every n-th ZooKeeper write is lost."""


class Receiver:
    """Passes heartbeats to a cluster view, without making decisions.

    It checks that stored values are in range and that nothing is stored for unknown nodes or groups
    (rule 3.4).
    """

    def __init__(self, script: Script) -> None:
        self.view = ClusterView(SPEC, "n1", 1, 0, "c1", 1)
        self.now: Instant = 0
        self._begin(script)

    def _begin(self, script: Script) -> None:
        view = self.view
        self.transport = UdpTransport(view.node, ADDRESSES, 7410, WIRE, self.post)
        heartbeats = {name: peer.heartbeat for name, peer in view.detector.peers.items()}
        self.peers = Peers(script, view.node, self.now, heartbeats)

    def step(self) -> None:
        """Advance the time and deliver one datagram."""
        self.now += self.peers.wait()
        self.peers.now = self.now
        peer, ring, datagram = self.peers.next()
        before = self.transport._counters["received"]
        self.transport._receive(datagram, ring, peer)
        if self.transport._counters["received"] > before:
            self.peers.accepted(peer)

    def post(self, event: ev.Event) -> None:
        assert isinstance(event, ev.HeartbeatReceived)
        self.view.receive(event.heartbeat, event.ring, self.now)
        self.view.detector.suspect_unreachable(self.now)

    def counters(self) -> Counter[str]:
        """Return the transport's counters."""
        return self.transport._counters

    def check(self) -> None:
        """Check the invariants at the end of the script."""
        view = self.view
        assert view.groups.epochs.keys() <= GROUPS and view.detector.peers.keys() <= {*NODES}
        reported = [(node, group) for group, nodes in view.groups.reports.items() for node in nodes]
        for node, group in (*reported, *view.groups._released):
            assert node in NODES and group in GROUPS
        for peer in view.detector.peers.values():
            count = peer.reassembler._key[2]
            assert all(index < count <= FRAGMENTS_MAX for index in peer.reassembler._fragments)
            assert peer.suspected <= peer.known


def seeds() -> tuple[bytes, ...]:
    """Return the initial inputs.

    They contain real heartbeats after a crash, with few and with many groups, an ack with a future
    time, and a name with invalid UTF-8.
    """
    many = tuple(GroupSpec(name=f"group-{number:02}", nodes=NODES) for number in range(24))
    inputs = []
    for spec in (SPEC, replace(SPEC, groups=many)):
        cluster = settled(Cluster(spec))
        cluster.crash("n1")
        cluster.advance(400 * MILLISECOND)
        for node in ("n2", "n3"):
            sent = cluster.engines[node].heartbeats.build(["n1"], cluster.now)
            bodies = [msgspec.msgpack.encode(item.heartbeat) for item in sent]
            # The first byte of a `Victim` script selects the engine.
            inputs += [b"".join(map(saying, bodies)), bytes(1) + b"".join(map(saying, bodies))]
    future = replace(FIRST, sender="n2", sequence=2**31, echo=Echo(1, 1, NEVER - 1, True))
    inputs += [bytes((item,)) + saying(msgspec.msgpack.encode(future)) for item in range(3)]
    invalid_name = msgspec.msgpack.encode(replace(FIRST, sender="zz")).replace(b"zz", b"\xff\xfe")
    return (*inputs, saying(invalid_name), bytes(1) + saying(invalid_name))


@cache
def engines() -> tuple[tuple[bytes, Instant], ...]:
    """Return pickled engines with their current time.

    They are a holder and leader, a successor, a third node, a node without ZooKeeper and a node
    that has just started.
    """
    cluster = settled(Cluster(SPEC))
    pickles = [pickle.dumps(cluster.engines[node]) for node in NODES]
    cluster.disconnect("n2")
    pickles += [
        pickle.dumps(cluster.engines["n2"]),
        pickle.dumps(Engine(SPEC, "n1", 1, cluster.now)),
    ]
    return tuple((pickled, cluster.now) for pickled in pickles)


class Victim(Receiver):
    """Runs a whole engine, and completes its effects immediately.

    It checks that the engine's deadline lies in the future, that outgoing heartbeats can be
    encoded, that no group starts before the deadman is armed (rule 14.2), and that the lease never
    exceeds its maximum length (rules 4, 6).
    """

    def __init__(self, script: Script) -> None:
        pickled, self.now = script.pick(engines())
        self.engine: Engine = pickle.loads(pickled)
        self.view = self.engine.view
        self._begin(script)
        self._version = 1000
        self._armed = {
            name for name, group in self.engine.controller.groups.items() if group.local.armed
        }

    def step(self) -> None:
        self.peers.lease_id = self.engine.lease_manager.lease_id
        super().step()
        if self.engine.deadline() <= self.now:
            self.post(ev.Tick())

    def post(self, event: ev.Event) -> None:
        waiting = [event]
        while waiting:
            for effect in self.engine.handle(waiting.pop(), self.now):
                waiting += self._carry_out(effect)
        self._check_lease()

    def check(self) -> None:
        super().check()
        self.post(ev.Tick())
        assert self.engine.deadline() > self.now

    def _carry_out(self, effect: fx.Effect) -> list[ev.Event]:
        match effect:
            case fx.SendHeartbeat(to=to, heartbeat=heartbeat):
                assert WIRE.decode(WIRE.encode(heartbeat, to), to) == heartbeat
            case fx.ArmDeadman(group=group):
                self._armed.add(group)
            case fx.DisarmDeadman(group=group):
                self._armed.discard(group)
            case fx.AddAddresses(group=group, epoch=epoch):
                assert group in self._armed
                return [ev.AddressesAdded(group=group, epoch=epoch, ok=True)]
            case fx.RemoveAddresses(group=group, epoch=epoch):
                return [ev.AddressesRemoved(group=group, epoch=epoch, ok=True)]
            case fx.RunService(run=run, group=group, service=service, action=action):
                assert group in self._armed or action != "promote"
                return [
                    ev.ServiceAnswered(
                        run=run, group=group, service=service, action=action, ok=True
                    )
                ]
            case fx.SetDeadline(serial=serial, confirm=True):
                return [ev.DeadlineSet(serial=serial)]
            case fx.Write():
                return [self._written(effect)]
        return []

    def _written(self, write: fx.Write) -> ev.Event:
        self._version += 1
        if self._version % WRITES_LOST == 0:
            return ev.WriteAnswered(write=write.write, outcome=Outcome.UNKNOWN)
        return ev.WriteAnswered(
            write=write.write,
            outcome=Outcome.DONE,
            versions=tuple(self._version for _ in write.ops),
        )

    def _check_lease(self) -> None:
        lease_manager, timing = self.engine.lease_manager, self.view.timing
        if lease_manager.state in LEASED_STATES:
            longest = (
                timing.lease
                if lease_manager.state is not LeaseState.ZK_LEASE
                else timing.zk_lease_validity
            )
            assert lease_manager.deadline <= self.now + longest


def play(target: type[Receiver], data: bytes) -> Counter[str]:
    """Run one input. Return the target's counters."""
    script = Script(data)
    node = target(script)
    for _ in range(STEPS_MAX):
        if script.is_exhausted:
            break
        node.step()
    node.check()
    return node.counters()


def seen(counters: Counter[str]) -> Counter[str]:
    """Return only the counters of received and dropped datagrams."""
    return Counter(
        {
            name: count
            for name, count in counters.items()
            if name == "received" or name.startswith("dropped.")
        }
    )


def datagrams(total: Counter[str]) -> int:
    """Return the total number of received and dropped datagrams."""
    return seen(total).total()
