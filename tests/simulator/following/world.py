"""Runs the real engines with a database that elects its primary itself (rule 30).

The database elects any member of a majority. A former primary may go on claiming the role for some
seconds. In half of the runs, network faults affect only hamgr, so that a healthy primary is on a
node without a lease.
"""

import random
from collections.abc import Callable

from msgspec.structs import replace

from hamgr.model.effects import AddAddresses, Effect, RunService
from hamgr.model.events import ServiceScored
from hamgr.model.spec import ClusterSpec, GroupSpec
from hamgr.model.types import MILLISECOND, SECOND, Duration, GroupName, Instant, NodeName, Role
from tests.simulator.checks.invariants import InvariantChecker, RunResult
from tests.simulator.hosts.host import Host
from tests.simulator.hosts.services import Services
from tests.simulator.scenario import Fault, Scenario, cluster_spec
from tests.simulator.world import World

GROUP, SERVICE = KEY = "g1", "pg"
TICK: Duration = 20 * MILLISECOND
FOLLOW_WITHIN: Duration = SECOND
"""How long a working agent may keep the VIP after it could know that its member is not elected."""
KINDS = (
    *("crash", "isolate", "cut_both", "stall_agent", "kill_agent", "restart_agent", "zk_down"),
    *("switchover", "switchover", "drain", "carrier_lost", "service_dies"),
)


def following_scenario(seed: int) -> Scenario:
    """Return a scenario with a few random faults."""
    rng = random.Random(f"{seed}/following")
    faults = [
        Fault(
            at=int(rng.uniform(6, 18) * SECOND),
            kind=rng.choice(KINDS),
            target=rng.choice(("holder", "holder", "successor", "random")),
            peer="random",
            duration=int(rng.choice((0.5, 3, 9)) * SECOND),
        )
        for _ in range(rng.randint(1, 4))
    ]
    return scripted(seed, *faults, nodes=rng.choice((3, 3, 5)))


def scripted(seed: int, *faults: Fault, nodes: int = 3) -> Scenario:
    """Return a scenario whose faults lie between the 6th and the 20th second."""
    return Scenario(
        seed=seed,
        name="following",
        nodes=nodes,
        groups=("replicas",),
        settle=6 * SECOND,
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
    )


class MemberServices(Services):
    """The services of a host. The database decides whether a promotion succeeds."""

    database: "Database"
    node: NodeName

    @property
    def is_member_up(self) -> bool:
        return self._roles.get(KEY, Role.STOPPED) is not Role.STOPPED

    def register(self, group: GroupSpec) -> None:
        super().register(group)
        self._passive_role[KEY] = Role.PROMOTED  # The role gives the member no rights.

    def _finish(self, number: int, ok: bool, reason: str) -> None:
        effect = self._runs[number][0] if number in self._runs else None
        if ok and effect is not None and (effect.service, effect.action) == (SERVICE, "promote"):
            ok = self.database.promote(self.node, effect.switchover)
            if not ok:
                self._indeterminate.pop(KEY, None)
                self._roles[KEY] = min(self._roles[KEY], Role.STARTED)
        super()._finish(number, ok, reason)

    def kill(self, group: GroupName) -> None:
        """Spare the member's actions. Its worker is not in the group's control group."""
        spared = {
            n: self._runs.pop(n) for n in [*self._runs] if self._runs[n][0].service == SERVICE
        }
        super().kill(group)
        self._runs |= spared

    def _end(self, group: GroupName, everything: bool) -> None:
        was_up = self.is_member_up
        super()._end(group, everything)
        if was_up:  # The deadman and the cleanup leave the server running.
            self._roles[KEY] = Role.STARTED
            self._indeterminate.pop(KEY, None)


class Database:
    """The election. `terms` has the term in which each member believes that it is the primary."""

    def __init__(self, world: "FollowingWorld") -> None:
        self._world, self._rng = world, world.rng("database")
        self.shares_network = self._rng.random() < 0.5
        self.spontaneous_elections = 0.1
        """The number of elections per second that no fault explains."""
        self.refuses_switchover = False
        self.primary, self.term = "", 0
        self.terms: dict[NodeName, int] = {}
        self.switchovers: list[tuple[Instant, NodeName]] = []
        self._elect_at: Instant = 0
        self._stale_until: dict[NodeName, Instant] = {}

    def is_up(self, node: NodeName) -> bool:
        host = self._world.hosts[node]
        assert isinstance(host.services, MemberServices)
        return host.powered and host.services.is_member_up

    def has_majority(self, node: NodeName) -> bool:
        world = self._world
        peers = [
            peer
            for peer in world.hosts
            if self.is_up(peer)
            and (
                not self.shares_network
                or (world.can_reach(node, peer) and world.can_reach(peer, node))
            )
        ]
        return self.is_up(node) and 2 * len(peers) > len(world.hosts)

    def tick(self) -> None:
        world, rng = self._world, self._rng
        candidates = [node for node in world.hosts if self.has_majority(node)]
        is_restless = world.scenario.settle < world.now < world.scenario.faults_end
        if self.primary in candidates and self.primary in self.terms:
            self._elect_at = world.now + int(rng.uniform(0.5, 6) * SECOND)
            if is_restless and rng.random() < self.spontaneous_elections * TICK / SECOND:
                self.elect(rng.choice(candidates), rng.choice((0, 3)) * SECOND)
        elif candidates and world.now >= self._elect_at:
            self.elect(rng.choice(candidates), 3 * SECOND)
        for node in list(self.terms):
            is_stale = node != self.primary and world.now >= self._stale_until[node]
            if is_stale or not self.is_up(node):
                del self.terms[node]
        self._report()
        world.scheduler.after(TICK, self.tick)

    def elect(self, node: NodeName, stale_for: Duration = 0) -> None:
        """Make a member the primary. The former one learns of that after `stale_for`."""
        self._stale_until[self.primary] = self._world.now + stale_for
        self.primary, self.term = node, self.term + 1
        self.terms[node], self._world.claimed_at[node] = self.term, self._world.now
        self._world.note(node, f"ELECTED in term {self.term}")

    def promote(self, node: NodeName, switchover: bool) -> bool:
        """Perform the driver's `promote`, and return whether it succeeded."""
        can_switch = self.primary in self.terms and not self.refuses_switchover
        can_switch = can_switch and self.has_majority(node) and self.has_majority(self.primary)
        if switchover and node != self.primary and can_switch:
            self.switchovers.append((self._world.now, node))
            self.elect(node)
            self._report()
        return node in self.terms

    def _report(self) -> None:
        for node, host in self._world.hosts.items():
            term = self.terms.get(node, 0)
            score = int(term > 0) if self.is_up(node) else -1
            event = ServiceScored(group=GROUP, service=SERVICE, score=score, primary_term=term)
            if host.services.reports.get(KEY) != event:
                host.services.reports[KEY] = event
                if host.agent is not None:
                    host.agent.in_process(host.agent.post, event)


class FollowingChecker(InvariantChecker):
    """Adds the invariants of rule 30. The group is unavailable while the database elects."""

    world: "FollowingWorld"

    def violate(self, kind: str, text: str) -> None:
        if kind != "downtime":
            super().violate(kind, text)

    def on_effect(self, node: NodeName, effect: Effect) -> None:
        super().on_effect(node, effect)
        world = self.world
        if isinstance(effect, AddAddresses):
            world.vip_additions.append((world.now, node))
            if world.now - world.claimed_at.get(node, -FOLLOW_WITHIN) >= FOLLOW_WITHIN:
                self.violate("vip on replica", f"{node} adds the VIP, but is not the primary")
        is_stop = isinstance(effect, RunService) and (effect.service, effect.action) == (
            SERVICE,
            "stop",
        )
        if is_stop and world.database.is_up(node) and not world.may_stop_members():
            self.violate("database stopped", f"{node} stops its healthy member")

    def result(self) -> RunResult:
        result = super().result()
        violations = tuple(each for each in result.violations if each.kind != "needless failover")
        return replace(result, violations=violations)


class FollowingWorld(World):
    """A cluster whose only group has a self-electing database, an application and a VIP."""

    def __init__(self, scenario: Scenario, *, record: bool = False) -> None:
        super().__init__(scenario, record=record)
        self.database = Database(self)
        self.vip_additions: list[tuple[Instant, NodeName]] = []
        self.claimed_at: dict[NodeName, Instant] = {}
        """The last time at which each member claimed to be the primary."""
        self._entitled_at: dict[NodeName, Instant] = {}
        for node, host in self.hosts.items():
            services = host.services = MemberServices(
                self.scheduler, self.rng(f"services/{node}"), host._changed, host.when_awake
            )
            services.database, services.node = self.database, node
            services.register(self.spec.groups[0])
        self.scheduler.after(TICK, self.database.tick)
        self.scheduler.after(TICK, self._check)

    def configuration(self) -> ClusterSpec:
        spec = cluster_spec(self.scenario)
        database, *others = spec.groups[0].services
        services = (replace(database, self_electing=True), *others)
        return replace(spec, groups=(replace(spec.groups[0], services=services),))

    def make_checker(self) -> InvariantChecker:
        return FollowingChecker(self)

    def at(self, seconds: float, action: Callable[[], None]) -> None:
        self.scheduler.at(int(seconds * SECOND), action)

    def vip_nodes(self) -> list[NodeName]:
        return [node for node, host in self.hosts.items() if host.kernel.has(GROUP)]

    def may_stop_members(self) -> bool:
        """Return whether a fault of this run can make hamgr stop a member that works."""
        kinds = {fault.kind for fault in self.scenario.faults}
        return bool(kinds & {"drain", "restart_agent", "service_dies", "kill_agent"})

    def _check(self) -> None:
        terms = self.database.terms
        for node, host in self.hosts.items():
            if node in terms:
                self.claimed_at[node] = self.now
            is_outranked = any(
                term > terms.get(node, 0) and self._receives_from(host, self.hosts[peer])
                for peer, term in terms.items()
            )
            if (
                not host.kernel.has(GROUP)
                or (node in terms and not is_outranked)
                or not _works(host)
            ):
                self._entitled_at[node] = self.now
            elif self.now - self._entitled_at[node] > FOLLOW_WITHIN:
                self.checker.violate("vip on replica", f"{node} keeps the VIP, but is not elected")
        self.scheduler.after(TICK, self._check)

    def _receives_from(self, host: Host, peer: Host) -> bool:
        both_ways = self.can_reach(peer.name, host.name) and self.can_reach(host.name, peer.name)
        return _works(peer) and both_ways

    def run(self) -> RunResult:
        result = super().run()
        if not result.violations and self.vip_nodes() != [self.database.primary]:
            text = f"the VIP is on {self.vip_nodes()}, and the primary on {self.database.primary}"
            self.checker.note_violation("not following", text)
        return self.checker.result()


def _works(host: Host) -> bool:
    return host.agent is not None and host.agent.is_running and host.agent.engine is not None
