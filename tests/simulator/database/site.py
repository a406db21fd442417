"""The simulated servers of one replicated database, and workers that run the real protocol."""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from hamgr.databases.promotion.local import REPORT_INTERVAL, without_offsets
from hamgr.databases.promotion.member import SAVE_INTERVAL, Member
from hamgr.databases.promotion.model import (
    CommitMode,
    Convert,
    Fetch,
    Policy,
    Position,
    PromotionReport,
    Rewind,
    Stored,
)
from hamgr.databases.promotion.model import Data as DataState
from hamgr.model.database.state import State
from hamgr.model.types import MILLISECOND, Duration, Instant, NodeName
from tests.simulator.database.hold import Hold
from tests.simulator.database.server import Data, Ledger, Server, Violation

TICK: Duration = 50 * MILLISECOND
_SLOW = (Fetch, Rewind, Convert)
Link = Callable[[NodeName, NodeName], bool]


class Snapshot(NamedTuple):
    """The contents of a member's disks."""

    node: NodeName
    data: Data
    stored: Stored
    reached: dict[NodeName, Position]


class Node:
    """One node's worker process, its state file, and its server if it is a member."""

    def __init__(self, name: NodeName, server: Server | None) -> None:
        self.name, self.server = name, server
        self.disk = Stored()
        self.reached: dict[NodeName, Position] = {}
        """The saved value of `LocalState.reached`."""
        self.member: Member | None = None
        """None while no worker runs."""
        self.inbox: list[tuple[Instant, PromotionReport]] = []
        self.busy_ticks = 0
        self.hold: Hold | None = None
        self.sent: tuple[PromotionReport | None, Instant] = None, 0


class Site:
    """Advances all nodes in steps of TICK."""

    def __init__(self, policy: Policy, rng: random.Random, replicates: Link, reports: Link) -> None:
        """`replicates` and `reports` say whether a connection works and a datagram arrives."""
        self.policy, self.ledger, self._rng, self._reports = policy, Ledger(), rng, reports
        self.servers: dict[NodeName, Server] = {}
        for name in policy.members:
            self.servers[name] = server = Server(name, self.servers, self.ledger, rng, replicates)
            if rng.random() < 0.7:  # The empty database that a package installs.
                server.data = Data(f"package-{rng.randrange(2)}", [self.ledger.new_record(1)])
        self.resumptions = 0
        self._restored: set[NodeName] = set()
        names = dict.fromkeys((*policy.members, *policy.voters))
        self.nodes = {name: Node(name, self.servers.get(name)) for name in names}

    def start_worker(self, name: NodeName) -> Member:
        node = self.nodes[name]
        node.member = Member(name, self.policy, node.disk)
        node.member.local.recall(node.reached)
        node.inbox, node.sent = [], (None, 0)
        return node.member

    def hold_clients(self, name: NodeName) -> None:
        """Do what the driver does before it asks a member to suspend its primary."""
        node = self.nodes[name]
        if node.member is not None and node.member.is_primary:
            node.hold = Hold(node.member)

    def note_grant(self, name: NodeName) -> None:
        """Record that a member is about to be promoted."""
        if (hold := self.nodes[name].hold) is not None:
            hold.is_granted = not self.servers[name].is_replaced

    def kill_worker(self, name: NodeName) -> None:
        self.nodes[name].member = None

    def power_off(self, name: NodeName) -> None:
        self.kill_worker(name)
        if name in self.servers:
            self.servers[name].lose_power()

    def lose_state(self, name: NodeName) -> None:
        """Cut a node's power, and empty its state directory. Its data remains."""
        self.power_off(name)
        self.nodes[name].disk, self.nodes[name].reached = Stored(), {}

    def snapshot(self, name: NodeName) -> Snapshot:
        node = self.nodes[name]
        data = self.servers[name].data
        assert data is not None
        return Snapshot(name, replace(data, log=list(data.log)), node.disk, node.reached)

    def restore(self, snapshot: Snapshot, *, with_state: bool = False) -> None:
        """Cut a node's power, and restore its data volume or, `with_state`, all of its disks."""
        self.power_off(snapshot.node)
        self._restored.add(snapshot.node)
        self.servers[snapshot.node].data = snapshot.data
        if with_state:
            node = self.nodes[snapshot.node]
            node.disk, node.reached = snapshot.stored, snapshot.reached

    def tick(self, name: NodeName, now: Instant, *, worker: bool = True) -> None:
        """Advance one node. Without `worker`, its worker is frozen. Raises Violation."""
        node = self.nodes[name]
        if node.server is not None:
            node.server.tick()
        member = node.member
        if member is None or not worker:
            return
        due = [report for at, report in node.inbox if at <= now]
        node.inbox = [(at, report) for at, report in node.inbox if at > now]
        for report in due:
            member.receive(report, now)
        if node.server is not None:
            self._control(node, member, node.server, now)
            if node.hold is not None and node.hold.has_ended(member, node.server, TICK):
                node.hold = None
                self.resumptions += member.is_primary
        node.disk = member.stored
        if now % SAVE_INTERVAL < TICK:
            node.reached = member.local.reached
        if (member.local.has_lost_data and name not in self._restored) or (
            member.stored.is_protected and not self._restored
        ):
            raise Violation("false alarm", f"{name} reports lost data, but none was restored")
        self._send(node, member.report(now), now)

    def _control(self, node: Node, member: Member, server: Server, now: Instant) -> None:
        if member.supervise(now):
            server.kill()
            member.killed()
        if server.primary and member.is_demoted:
            raise Violation("two primaries", f"{node.name} is a primary, but counts as demoted")
        if server.hangs:
            return
        member.flush.checked(None)
        if (action := member.action) is not None:
            if member.is_obsolete(action, now):
                if not isinstance(action, Rewind) and self._rng.random() < 0.5:
                    server.finish(action)
                member.completed("interrupted", now)
            elif node.busy_ticks:
                node.busy_ticks -= 1
            else:
                was_demoted = member.is_demoted
                member.completed(server.finish(action) or None, now)
                if was_demoted and server.primary:
                    raise Violation("two primaries", f"{node.name} starts after its demotion")
                if self._rng.random() < 0.5:
                    return  # The worker reports before its next observation.
        if member.action is None and (action := member.decide(server.observe(), now)):
            server.begin(action)
            node.busy_ticks = self._rng.randint(0, 10 if isinstance(action, _SLOW) else 1)

    def _send(self, node: Node, report: PromotionReport, now: Instant) -> None:
        if without_offsets(report) == node.sent[0] and now - node.sent[1] < REPORT_INTERVAL:
            return
        node.sent = without_offsets(report), now
        for peer in self.nodes.values():
            if peer is not node and peer.member and self._reports(node.name, peer.name):
                delay = TICK * (self._rng.randint(1, 60) if self._rng.random() < 0.005 else 0)
                peer.inbox.append((now + delay, report))

    def obstacle(self) -> str:
        """Return why the database is not fully replicating, or ""."""
        members = {name: self.nodes[name].member for name in self.policy.members}
        states = {name: member and member.state() for name, member in members.items()}
        primaries = [name for name, state in states.items() if state is State.PRIMARY]
        if len(primaries) != 1 or not set(states.values()) <= {State.PRIMARY, State.STREAMING}:
            return f"the states are {states}"
        record = self.nodes[primaries[0]].disk.sync_set
        expected = {*self.policy.members} - {*self.policy.never_promote}
        if self.policy.mode is CommitMode.ASYNCHRONOUS:
            expected = {*primaries}
        if record is None or set(record.members) != expected:
            return f"the sync set is {record}"
        if set(record.voters) != set(self.policy.voters):
            return f"the voters are {record.voters}"
        if any(self.nodes[name].disk.data is not DataState.VALID for name in members):
            return "a member's data is not verified"
        if any(member and member.local.has_lost_data for member in members.values()):
            return "restored data has not caught up"
        return ""
