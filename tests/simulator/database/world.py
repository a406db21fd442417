"""Runs the replication protocol under the real engines, with the simulator's faults.

The group has the `stop_within` that the driver declares: 0 unless replication is asynchronous.
"""

from msgspec.structs import replace

from hamgr.databases.promotion import actions, scoring
from hamgr.databases.promotion.actions import Result
from hamgr.databases.promotion.member import Member
from hamgr.databases.promotion.model import CommitMode, Policy
from hamgr.databases.promotion.stages import Goal
from hamgr.model.effects import RunService
from hamgr.model.events import Event, ServiceChanged, ServiceScored
from hamgr.model.spec import ClusterSpec, GroupSpec, ServiceSpec
from hamgr.model.types import (
    SECOND,
    Duration,
    GroupName,
    Instant,
    Maintenance,
    ObservedState,
    Role,
    ServiceAction,
    ServiceName,
)
from tests.simulator.checks.invariants import InvariantChecker
from tests.simulator.database.server import Violation
from tests.simulator.database.site import TICK, Site
from tests.simulator.generators import scenario_for
from tests.simulator.hosts.host import Host
from tests.simulator.hosts.services import Answer, Services
from tests.simulator.mutants import SAFETY_VIOLATIONS
from tests.simulator.scenario import Scenario, cluster_spec
from tests.simulator.world import World

GROUP, SERVICE = "g1", "db"
RECOVERY: Duration = 120 * SECOND
CHECKED = (
    *SAFETY_VIOLATIONS,
    *("lost commit", "two primaries", "damaged data", "no recovery", "exception", "assertion"),
    "false alarm",
    *("stale read", "shrunk while suspended"),
)
"""The other checks assume that any replica can be promoted at any time."""
_SPEC = ServiceSpec(
    name=SERVICE,
    actions=("start", "promote", "demote", "stop"),
    promotable=True,
    has_status=True,
    suspendable=True,
    monitor_interval=SECOND,
    monitor_timeout=20 * SECOND,
)
_EXCLUDED_FAULTS = ("configure", "remove_node", "voters", "maintenance_on", "fence_false_success")


def database_scenario(seed: int) -> Scenario:
    """Return a generated scenario with the database as its only group."""
    scenario = scenario_for(seed)
    return replace(
        scenario,
        nodes=3,
        voters=0,
        witnesses=seed % 3 == 2,
        groups=("replicas",),
        constraint="",
        failback=0,
        stay_dead=0,
        settle=scenario.settle + 6 * SECOND,
        faults=tuple(
            replace(fault, at=fault.at + 6 * SECOND)
            for fault in scenario.faults
            if fault.kind not in _EXCLUDED_FAULTS and {fault.target, fault.peer}.isdisjoint(_ABSENT)
        ),
    )


_ABSENT = {f"n{number}" for number in range(4, 20)}


class DatabaseServices(Services):
    """Passes the service actions of one host to its simulated worker, as the driver does."""

    def __init__(self, host: Host, site: Site) -> None:
        super().__init__(host.world.scheduler, host.rng, lambda group: None, host.when_awake)
        self._host, self._site, self._node = host, site, site.nodes[host.name]
        self._pending: dict[int, tuple[RunService, Answer, Instant]] = {}
        self._agent: object = None
        self._posted: object = None
        self._was_primary = False

    def running(self, group: GroupName) -> bool:
        return False  # The ledger checks that a former primary commits nothing.

    def is_in(self, group: GroupName, service: ServiceName, role: Role) -> bool:
        member = self._node.member
        if member is None:
            return False
        is_promoted = member.is_primary and not member.is_suspended
        return role is (Role.PROMOTED if is_promoted else Role.STARTED)

    def run(self, effect: RunService, answer: Answer) -> None:
        now = self._scheduler.now
        self._pending[effect.run] = effect, answer, now + effect.timeout
        if effect.suspend:
            self._site.hold_clients(self._host.name)
        elif effect.action is ServiceAction.PROMOTE:
            self._site.note_grant(self._host.name)
        actions.begin(self._worker(), effect, now)

    def cancel(self, run: int, answer: Answer) -> None:
        if run in self._pending:
            self._abort(run, "cancelled")

    def kill(self, group: GroupName) -> None:
        if self._host.world.stop_within[group]:
            self.die(group, SERVICE)

    def die(self, group: GroupName, service: ServiceName) -> None:
        if self._node.server is not None:
            self._node.server.kill()

    def clean_up(self, group: GroupName) -> None:
        self._pending.clear()
        if self._worker().is_suspended:
            return  # The probe finds a replica.
        if self._node.server is not None and self._node.server.primary:
            self._node.server.kill()
        if self._worker().goal is Goal.PRIMARY:
            self._worker().run_as_replica()

    def power_off(self) -> None:
        self._pending.clear()
        self._site.power_off(self._host.name)

    def _worker(self) -> Member:
        """Return the member. A worker lives as long as its agent's process."""
        if self._node.member is None or self._agent is not self._host.agent:
            self._agent, self._was_primary = self._host.agent, False
            return self._site.start_worker(self._host.name)
        return self._node.member

    def tick(self) -> None:
        host, now = self._host, self._scheduler.now
        if not host.powered or host.paused:
            return
        if host.agent is None:
            self._pending.clear()
            self._site.kill_worker(host.name)
            self._site.tick(host.name, now)
            return
        member = self._worker()
        self._site.tick(host.name, now)
        if self._node.server is None:
            return
        score = scoring.score(member, now)
        if (score, member.is_suspended, host.agent.engine) != self._posted:
            self._posted = score, member.is_suspended, host.agent.engine
            self._post(
                ServiceScored(
                    group=GROUP, service=SERVICE, score=score.value, resumable=member.is_suspended
                )
            )
        if self._was_primary and not member.is_primary and member.failure:
            self._post(ServiceChanged(group=GROUP, service=SERVICE, found=ObservedState.FAILED))
        self._was_primary = member.is_primary
        for run, (effect, _, deadline) in list(self._pending.items()):
            if run in self._pending and (result := actions.poll(member, effect, now)):
                self._answer(run, result)
            elif run in self._pending and now > deadline:
                self._abort(run, "timed out")

    def _post(self, event: Event) -> None:
        if agent := self._host.agent:
            agent.in_process(agent.post, event)

    def _abort(self, run: int, reason: str) -> None:
        actions.abort(self._worker(), self._pending[run][0])
        self._answer(run, Result(False, reason=reason))

    def _answer(self, run: int, result: Result) -> None:
        effect, answer, _ = self._pending.pop(run)
        if effect.action not in (ServiceAction.PROBE, ServiceAction.MONITOR) and result.ok:
            self.last_action[GROUP, SERVICE] = effect.action
        answer(effect, result.ok, result.reason, result.state)


class _Checker(InvariantChecker):
    def note_violation(self, kind: str, text: str) -> None:
        if kind in CHECKED:
            super().note_violation(kind, text)

    def violate(self, kind: str, text: str) -> None:
        if kind in CHECKED:
            super().violate(kind, text)


class DatabaseWorld(World):
    """A run in which a client commits on every node that accepts it."""

    def __init__(
        self,
        scenario: Scenario,
        mode: CommitMode = CommitMode.SYNCHRONOUS,
        stop_within: Duration = 0,
        record: bool = False,
    ) -> None:
        self._stop_within = stop_within
        super().__init__(scenario, record=record)
        policy = Policy(members=self.spec.groups[0].nodes, voters=self.spec.voters, mode=mode)
        self.site = Site(
            policy,
            self.rng("database"),
            lambda a, b: self.can_reach(a, b) and self.can_reach(b, a),
            self.can_reach,
        )
        self._databases = [DatabaseServices(host, self.site) for host in self.hosts.values()]
        for host, services in zip(self.hosts.values(), self._databases, strict=True):
            host.services = services
        self.scheduler.after(TICK, self._tick)

    def configuration(self) -> ClusterSpec:
        spec = cluster_spec(self.scenario)
        nodes = spec.groups[0].nodes
        service = replace(_SPEC, tolerates_overlap=not self._stop_within)
        group = GroupSpec(
            name=GROUP, nodes=nodes, services=(service,), stop_within=self._stop_within
        )
        return replace(spec, groups=(group,))

    def make_checker(self) -> InvariantChecker:
        return _Checker(self)

    def _tick(self) -> None:
        try:
            for services in self._databases:
                services.tick()
        except Violation as violation:
            self.checker.violate(*violation.args)
        self.scheduler.after(TICK, self._tick)

    def _run_recovery(self) -> None:
        self.checker.begin_recovery()
        self.injector.end()
        deadline, obstacle = self.now + RECOVERY, "not checked"
        while obstacle and self.now < deadline:
            before = len(self.site.ledger.acknowledged)
            self.scheduler.run_until(self.now + SECOND)
            obstacle = self.site.obstacle() or self._service_obstacle(before)
        if obstacle:
            self.checker.note_violation("no recovery", obstacle)

    def _service_obstacle(self, acknowledged_before: int) -> str:
        plan = self.plan()
        group = plan.groups.get(GROUP) if plan is not None else None
        if group is None or group.successor is None or group.maintenance is not Maintenance.OFF:
            return f"the plan is {group}"
        if len(self.site.ledger.acknowledged) == acknowledged_before:
            return "no commit is acknowledged"
        return "" if any(host.serving(GROUP) for host in self.hosts.values()) else "no VIP"
