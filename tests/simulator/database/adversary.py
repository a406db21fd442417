"""Tests the replication protocol against an engine that gives no help.

The adversary promotes any member at any time, does not tell the former holder, and breaks links
between reports and replication independently. No commit may be lost all the same. Afterwards it
behaves like the real engine, and the database must recover without an operator. It then restores
one member's data or whole machine from a snapshot, and does the same again. Finally it lets
leases expire, and gives suspended primaries new grants even if they have been replaced.
Last, it restores the database from a backup, lets one node lose its state, and upgrades the
database, all amid faults.
"""

import itertools
import random
from dataclasses import replace as replace_fields

from msgspec.structs import replace

from hamgr.databases.promotion import election, restore, scoring
from hamgr.databases.promotion.model import CommitMode, Policy
from hamgr.databases.promotion.model import Data as DataState
from hamgr.databases.promotion.stages import Goal
from hamgr.model.types import NEVER, SECOND, NodeName
from tests.simulator.database.server import Data, Violation
from tests.simulator.database.site import TICK, Site, Snapshot

FAULT_TICKS = 1200
RECOVERY_TICKS = 120 * SECOND // TICK
SHAPES = (
    Policy(members=("n1", "n2", "n3"), voters=("n1", "n2", "n3")),
    Policy(members=("n1", "n2"), voters=("n1", "n2", "n3")),
    Policy(members=("n1", "n2", "n3"), voters=("n1", "n2", "n3")),
    Policy(members=("n1", "n2", "n3", "n4"), voters=("n1", "n2", "n3"), never_promote=("n4",)),
    Policy(members=("n1", "n2", "n3", "n4"), voters=("n1", "n2", "n3", "n4", "n5")),
)


def policy_for(seed: int) -> Policy:
    """Return one of the shapes, in synchronous or strict mode."""
    mode = CommitMode.STRICT if seed % 4 == 3 else CommitMode.SYNCHRONOUS
    return replace(SHAPES[seed % len(SHAPES)], mode=mode, replica_timeout=SECOND * (1 + seed % 3))


class Adversary:
    """One run. The result depends only on the seed and the policy."""

    def __init__(self, seed: int, policy: Policy | None = None) -> None:
        self.rng = random.Random(f"adversary/{seed}")
        self.now, self._epoch = SECOND, 0
        self._until: dict[tuple[str, ...], int] = {}
        """When each fault ends."""
        self.site = Site(
            policy or policy_for(seed),
            self.rng,
            lambda a, b: not (self._has("log", a, b) or self._has("log", b, a)),
            lambda a, b: not self._has("reports", a, b),
        )
        self.trace: list[str] = []

    def run(self) -> tuple[str, str]:
        """Return the kind and description of the violation, or ("", "")."""
        try:
            if obstacle := self.recover():
                return "no setup", obstacle
            snapshots = [self.site.snapshot(name) for name in self.site.servers]
            backup = snapshots[0].data.copy()
            if obstacle := self._attack(FAULT_TICKS):
                return "no recovery", obstacle
            snapshots += [self.site.snapshot(name) for name in self.site.servers]
            self.wait(5)
            self._restore(self.rng.choice(snapshots))
            if obstacle := self._attack(FAULT_TICKS // 6):
                return "no recovery", obstacle
            if obstacle := self.interrupt() or self.interrupt_restore(backup) or self.lose_state():
                return "no recovery", obstacle
            # After the loss of a state, the database may rightly wait for an operator.
            if not self.site.obstacle() and (obstacle := self.interrupt_upgrade()):
                return "no recovery", obstacle
        except Violation as violation:
            return violation.args[0], violation.args[1]
        return "", ""

    def _attack(self, ticks: int) -> str:
        """Inject faults, and then let the database recover. Return the obstacle, or ""."""
        self._disturb(ticks)
        self.heal()
        return self.recover()

    def _disturb(self, ticks: int) -> None:
        rate = self.rng.choice((0.02, 0.05, 0.1))
        for _ in range(ticks):
            if self.rng.random() < rate:
                self._inject()
            if self.rng.random() < 0.1:
                self._promote_if_needed()
            self.tick()

    def lose_state(self) -> str:
        """Empty one node's state directory amid faults, and recover. Return the obstacle, or ""."""
        rng, nodes = self.rng, self.site.nodes
        self._disturb(FAULT_TICKS // 12)
        name, reachable = rng.sample(list(nodes), 2)
        # The node first reaches only one other, which may have been superseded.
        until = self.now + rng.choice((1, 3, 8)) * SECOND
        for other in nodes.keys() - {name, reachable}:
            for each in (name, reachable):
                self._until["reports", each, other] = self._until["reports", other, each] = until
        self.trace.append(f"{self.now / SECOND:.2f} {name} loses its state beside {reachable}")
        self.site.lose_state(name)
        self._disturb(FAULT_TICKS // 6)
        self.heal()
        obstacle = self.recover()
        return "" if self._needs_operator(name) else obstacle

    def _needs_operator(self, name: NodeName) -> bool:
        """Return whether commits may exist only on a member that has lost its state."""
        disks = {each: node.disk for each, node in self.site.nodes.items()}
        records = (disk.sync_set for disk in disks.values() if disk.sync_set)
        record = max(records, key=lambda each: each.order)
        valid = [each for each, disk in disks.items() if disk.data is DataState.VALID]
        return name in record.members and not election.has_every_commit(record, valid)

    def interrupt(self) -> str:
        """Let leases expire amid other faults, and then recover. Return the obstacle, or ""."""
        rng = self.rng
        for _ in range(3):
            holders = [name for name, server in self.site.servers.items() if server.primary]
            for name in holders:
                self.suspend(name)
            for _ in range(rng.randrange(4)):
                self._inject()
            self.wait(rng.choice((0.1, 0.5, 1.5, 3, 11)))
            for name in holders:
                self.promote(name)
            self.wait(rng.choice((0.1, 2)))
        self.heal()
        return self.recover()

    def interrupt_restore(self, backup: Data) -> str:
        """Restore a backup amid faults, and repeat that if needed. Return the obstacle, or ""."""
        rng, servers = self.rng, self.site.servers
        for _ in range(2):
            if rng.random() < 0.3:
                backup = replace_fields(backup, system=f"{backup.system}+")
            primaries = [name for name, server in servers.items() if server.primary]
            self._inject()
            self.restore_backup(rng.choice(primaries or ["n1", "n2"]), backup)
            for _ in range(rng.choice((20, 80))):
                if rng.random() < 0.08:
                    self._inject()
                    self._promote_if_needed()
                self.tick()
        self.heal()
        if self.recover(RECOVERY_TICKS // 4):
            # An installation that was interrupted can leave no member that may be promoted.
            self.restore_backup("n1", backup)
        return self.recover()

    def interrupt_upgrade(self) -> str:
        """Upgrade amid faults and cancellations, and recover. Return the obstacle, or ""."""
        self._inject()
        members = [node.member for node in self.site.nodes.values() if node.member]
        for member in members:
            if member.action is None and not member.upgrade(self.now):
                self.trace.append(f"{self.now / SECOND:.2f} upgrade on {member.local.node}")
        for _ in range(40):
            if self.rng.random() < 0.08:
                self.rng.choice(members).abandon_upgrade()
                self._inject()
                self._promote_if_needed()
            self.tick()
        self.heal()
        return self.recover()

    def restore_backup(self, name: NodeName, backup: Data) -> str:
        """Do what `hamgr database restore` does. Return the refusal, or ""."""
        member = self.site.nodes[name].member
        if member is None or member.action is not None:
            return "the member is busy"
        timeline = restore.newest_timeline(member.local, self.now) + 1
        if not (refusal := member.restore(timeline, self.now)):
            self.trace.append(f"{self.now / SECOND:.2f} restore a backup on {name}")
            self.site.servers[name].stage_restore(backup, timeline)
        return refusal or ""

    def suspend(self, name: NodeName) -> None:
        if (member := self.site.nodes[name].member) is not None:
            self.trace.append(f"{self.now / SECOND:.2f} suspend {name}")
            self.site.hold_clients(name)
            member.suspend(self.now)

    def _restore(self, snapshot: Snapshot) -> None:
        """Restore a member. Some nodes lose power at that moment, and boot in any order."""
        self.trace.append(f"{self.now / SECOND:.2f} restore {snapshot.node}")
        self.site.restore(snapshot, with_state=self.rng.random() < 0.5)
        for name in self.site.nodes:
            if self.rng.random() < 0.7:
                self.site.power_off(name)
                self._until["off", name] = self.now + self.rng.choice((0, 1, 8)) * SECOND

    def cut(self, channel: str, sender: NodeName, receiver: NodeName) -> None:
        """Break the channel "reports" or "log" between two nodes until `heal`."""
        self._until[channel, sender, receiver] = NEVER

    def slow_replay(self, name: NodeName) -> None:
        """Let a member replay about two records a second until `heal`."""
        self._until["slow replay", name] = NEVER

    def switch_off(self, name: NodeName) -> None:
        self._until["off", name] = NEVER
        self.site.power_off(name)

    def remove_worker(self, name: NodeName) -> None:
        """Kill a worker, and start no other until `heal`."""
        self._until["no worker", name] = NEVER
        self.site.kill_worker(name)

    def hang_disk(self, name: NodeName, until: int = NEVER) -> None:
        self._until["hung disk", name] = until

    def heal(self) -> None:
        self._until.clear()

    def wait(self, seconds: float) -> None:
        for _ in range(int(seconds * SECOND / TICK)):
            self.tick()

    def _has(self, *fault: str) -> bool:
        return self._until.get(fault, 0) > self.now

    def tick(self) -> None:
        self.now += TICK
        for name, node in self.site.nodes.items():
            if self._has("off", name):
                continue
            if node.member is None and not self._has("no worker", name):
                self._start_worker(name)
            if node.server is not None:
                node.server.lags = self._has("lag", name)
                node.server.hangs = self._has("hung disk", name)
                is_slow = self._has("slow replay", name)
                node.server.replay_rate = self.now // TICK % 8 == 0 if is_slow else 50
            self.site.tick(name, self.now, worker=not self._has("frozen", name))

    def _start_worker(self, name: NodeName) -> None:
        member, server = self.site.start_worker(name), self.site.nodes[name].server
        if server is None:
            return
        member.decide(server.observe(), self.now)
        if server.primary and not self.site.nodes[name].hold and self.rng.random() < 0.7:
            member.resume_as_primary()
        else:
            member.run_as_replica()

    def recover(self, ticks: int = RECOVERY_TICKS) -> str:
        """Act like the engine until all members replicate. Return the obstacle, or ""."""
        for _ in range(ticks):
            self._promote_if_needed()
            before = len(self.site.ledger.acknowledged)
            self.tick()
            if not self.site.obstacle() and len(self.site.ledger.acknowledged) > before:
                return ""
        return self.site.obstacle() or "no commit is acknowledged"

    def _promote_if_needed(self) -> None:
        members = {name: self.site.nodes[name].member for name in self.site.policy.members}
        running = {name: member for name, member in members.items() if member is not None}
        if all(member.goal is not Goal.PRIMARY for member in running.values()):
            eligible = [
                name for name, each in running.items() if scoring.score(each, self.now).value >= 0
            ]
            if eligible:
                self.promote(self.rng.choice(eligible))

    def promote(self, name: NodeName) -> None:
        member = self.site.nodes[name].member
        if member and name in self.site.servers and name not in self.site.policy.never_promote:
            self._epoch += 1
            self.trace.append(f"{self.now / SECOND:.2f} promote {name} epoch {self._epoch}")
            self.site.note_grant(name)
            member.promote(self._epoch, self.now)

    def _inject(self) -> None:
        rng, site = self.rng, self.site
        primaries = [name for name, server in site.servers.items() if server.primary]
        name = rng.choice(primaries if primaries and rng.random() < 0.4 else list(site.nodes))
        others = [other for other in site.nodes if other != name]
        until = self.now + int(rng.choice((0.2, 1, 3, 8)) * rng.uniform(0.5, 1.5) * SECOND)
        kind = rng.choice(
            ("off", "no worker", "frozen", "lag", "lag", "log", "reports", "isolate", "deaf")
            + ("promote", "promote", "kill", "operate", "failover", "failover", "hung disk")
            + ("slow replay", "slow replay")
        )
        self.trace.append(f"{self.now / SECOND:.2f} {kind} {name} until {until / SECOND:.2f}")
        faults: list[tuple[str, ...]] = [(kind, name)]
        if kind in ("log", "reports"):
            faults = [(kind, name, rng.choice(others))]
        elif kind in ("isolate", "deaf", "failover"):
            links = [(other, name) for other in others]
            links += [(name, other) for other in others if kind != "deaf"]
            channels = (
                ("reports", "log") if kind == "isolate" or rng.random() < 0.5 else ("reports",)
            )
            faults = [(each, *link) for each, link in itertools.product(channels, links)]
        self._until |= dict.fromkeys(faults, until)
        self._act(kind, name, others)

    def _act(self, kind: str, name: NodeName, others: list[NodeName]) -> None:
        site, member = self.site, self.site.nodes[name].member
        if kind == "off":
            site.power_off(name)
        elif kind == "no worker":
            site.kill_worker(name)
        elif kind in ("promote", "failover"):
            self.promote(name if kind == "promote" else self.rng.choice(others))
        elif kind == "kill" and name in site.servers:
            site.servers[name].kill()
        elif kind == "operate" and member is not None and name in site.servers:
            self.rng.choice(
                (
                    member.restart,
                    lambda: member.reinitialize(self.now),
                    lambda: member.run_as_replica(clean=True),
                )
            )()
