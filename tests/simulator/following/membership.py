"""A model of MySQL's group membership, for the decisions in `hamgr.databases.bootstrap.membership`.

Reports are lost and delayed, actions take time and fail, and servers and workers crash. The model
lets any server bootstrap or be copied at any time, so only the members' decisions keep it safe.
"""

import heapq
import itertools
import random
from dataclasses import dataclass

from hamgr.databases.bootstrap.data_record import Comparison, DataPosition, DataRecord
from hamgr.databases.bootstrap.membership import (
    Action,
    BootstrapObservation,
    BootstrapReport,
    BootstrapStep,
    SelfElectingMember,
    ServerPhase,
)
from hamgr.model.types import MILLISECOND, SECOND, Instant

TICK = 250 * MILLISECOND
NODES = ("n1", "n2", "n3")


class Violation(AssertionError):
    """A second group was formed, or an acknowledged transaction was lost."""


@dataclass
class Server:
    is_running: bool = False
    group: int = 0
    """The number of the group in which the server works, or 0."""
    executed: int = 0
    """The server has the transactions from 1 to this number."""


class Model:
    """Three members. `run` raises Violation."""

    def __init__(self, seed: int) -> None:
        self.rng, self.now = random.Random(seed), 0
        self.servers = {node: Server() for node in NODES}
        self.acknowledged = self.bootstraps = 0
        self.saved = dict.fromkeys(NODES, DataRecord())
        self._numbers = itertools.count()
        self.members = {node: self._new_member(node) for node in NODES}
        self._steps: dict[str, tuple[BootstrapStep, Instant]] = {}
        self._in_flight: list[tuple[Instant, int, str, BootstrapReport]] = []
        self._cut: set[tuple[str, str]] = set()

    def _new_member(self, node: str) -> SelfElectingMember:
        member = SelfElectingMember(node, NODES, f"run{next(self._numbers)}", self.now)
        member.wanted, member.voters = True, NODES
        member.keeper.recall(self.saved[node])
        return member

    def run(self, seconds: int, *, faults: bool) -> None:
        self._cut.clear()
        for _ in range(seconds * SECOND // TICK):
            self.now += TICK
            if faults:
                self._disturb()
            self._write()
            while self._in_flight and self._in_flight[0][0] <= self.now:
                _, _, receiver, report = heapq.heappop(self._in_flight)
                self.members[receiver].receive(report, self.now)
            for node in NODES:
                self._step(node, faults)

    def restore(self) -> None:
        """Give all members older data or none. All but one may also lose their record."""
        intact = self.rng.choice(NODES)
        for node, server in self.servers.items():
            server.executed = self.rng.choice((0, self.rng.randrange(server.executed - 10)))
            if node != intact and self.rng.random() < 0.7:
                self.saved[node] = DataRecord()
            self._crash(node)

    def working(self) -> list[str]:
        return [node for node, server in self.servers.items() if server.group]

    def _disturb(self) -> None:
        rng, node = self.rng, self.rng.choice(NODES)
        draw = rng.random()
        if draw < 0.02:
            self._crash(node)
        elif draw < 0.03:
            for each in NODES:
                self._crash(each)
        elif draw < 0.05:
            self.servers[node].group = 0  # The group expels the member, or it loses the majority.
        elif draw < 0.06 and node not in self._steps:
            self.members[node] = self._new_member(node)
        elif draw < 0.12:
            self._cut = {pair for pair in itertools.permutations(NODES, 2) if rng.random() < 0.2}

    def _crash(self, node: str) -> None:
        self.servers[node].is_running, self.servers[node].group = False, 0
        self._steps.pop(node, None)
        self.members[node] = self._new_member(node)

    def _write(self) -> None:
        if working := self.working():
            self.acknowledged += 1
            for node in working:
                self.servers[node].executed = self.acknowledged

    def _observe(self, node: str) -> BootstrapObservation:
        server = self.servers[node]
        if not server.is_running:
            return BootstrapObservation(phase=ServerPhase.STOPPED)
        phase = ServerPhase.OUTSIDE
        if server.group:
            phase = ServerPhase.PRIMARY if node == self.working()[0] else ServerPhase.REPLICA
        executed = f"g:1-{server.executed}" if server.executed else ""
        return BootstrapObservation(phase=phase, transactions=executed, system="g")

    def _compare(self, node: str) -> Comparison:
        record, executed = self.members[node].keeper.record, self.servers[node].executed
        position = DataPosition((executed,), str(executed or ""))
        return Comparison(record, position.progress >= record.position.progress, position)

    def _step(self, node: str, faults: bool) -> None:
        member = self.members[node]
        if node in self._steps and self._steps[node][1] <= self.now:
            step, _ = self._steps.pop(node)
            error = "failed" if faults and self.rng.random() < 0.1 else self._perform(node, step)
            member.completed(error or None, self._observe(node), self.now)
        member.observe(self._observe(node), self._compare(node))
        if self.now % SECOND == 0:
            self.saved[node] = member.keeper.record
        if begun := member.decide(self.now):
            self._steps[node] = begun, self.now + int(self.rng.uniform(0, 3) * SECOND)
        for peer in NODES:
            if peer != node and (node, peer) not in self._cut:
                is_late = faults and self.rng.random() < 0.2
                at = self.now + int(self.rng.uniform(0, 20) * SECOND) * is_late
                heapq.heappush(self._in_flight, (at, next(self._numbers), peer, member.report))

    def _perform(self, node: str, step: BootstrapStep) -> str:
        server, working = self.servers[node], self.working()
        if step.action is Action.START:
            server.is_running = True
        elif step.action is Action.STOP:
            server.is_running, server.group = False, 0
        elif step.action is Action.BOOTSTRAP:
            if working:
                raise Violation(f"{node} bootstraps while {working} are in a group")
            if server.executed < self.acknowledged:
                raise Violation(f"{node} bootstraps without all transactions")
            self.bootstraps += 1
            server.group = self.bootstraps
        elif not working:
            return "there is no group"
        elif step.action is Action.COPY:
            if server.executed:
                raise Violation(f"{node} is copied although it has data")
            server.executed, server.is_running = self.acknowledged, False
        else:
            server.group = self.servers[working[0]].group
        return ""
