"""Schedules the faults of a scenario, undoes them, and starts the recovery period.

A fault can name its target by role, such as "holder". The role is resolved when the fault is
injected, so a scenario keeps its meaning when other faults are removed to shrink it.
"""

from hamgr.model.records import MemberRecord, Request, member_path
from hamgr.model.types import MILLISECOND, SECOND, GroupName, Maintenance, NodeName, RequestKind
from tests.simulator.checks.availability import AvailabilityChecker
from tests.simulator.checks.service_safety import may_block
from tests.simulator.cluster import ScenarioCluster
from tests.simulator.fault_context import FaultContext, Undo
from tests.simulator.faults import KINDS, RESTART
from tests.simulator.hosts.zookeeper import Commit
from tests.simulator.scenario import Fault

ELECTION_OVER = 5 * SECOND
CONFIRM_INTERVAL = 3 * SECOND


class FaultInjector(FaultContext):
    """Injects the faults of one run and undoes each of them when it expires."""

    def __init__(self, world: ScenarioCluster, availability: AvailabilityChecker) -> None:
        super().__init__(world)
        self._availability = availability
        self._undo: dict[int, Undo] = {}
        self._waiting: list[Fault] = []

    def schedule(self) -> None:
        """Schedule the scenario's faults and the availability checks."""
        self.world.scheduler.after(self.world.scenario.settle, self._availability.poll)
        for fault in self.world.scenario.faults:
            if fault.at < self.world.scenario.faults_end:
                self.world.scheduler.at(fault.at, self._begin, fault)

    def end(self) -> None:
        """Undo all remaining faults and restart all hosts except those that stay down."""
        world = self.world
        self._waiting.clear()
        stay_dead = self._hosts_to_keep_down()
        for name in stay_dead:
            world.hosts[name].stays_down = True
        self.undo_all()
        world.network.heal()
        world.zookeeper_cuts.clear()
        self._schedule_recovery_requests()
        for host in world.hosts.values():
            host.wake()
            host.thaw()
            host.boot()
            world.scheduler.after(RESTART, host.start_agent)
        world.note("", f"FAULTS END, hosts that stay down: {', '.join(stay_dead) or 'none'}")
        world.ensemble.update_quorum()

    def undo_all(self) -> None:
        """Undo the faults that are in effect."""
        for number in list(self._undo):
            self._undo_fault(number)

    def on_commit(self, commit: Commit) -> None:
        """Inject the faults that are set to be triggered by this ZooKeeper transaction
        (`Fault.when`).
        """
        for fault in [fault for fault in self._waiting if self._awaited(fault, commit)]:
            self._waiting.remove(fault)
            self.world.scheduler.after(0, self.inject, fault)

    def _awaited(self, fault: Fault, commit: Commit) -> bool:
        state, _, role = fault.when.partition(" ")
        member_record_path = member_path(self.find(role)) if role else ""
        return any(
            path == fault.when
            or (
                isinstance(stored.record, MemberRecord)
                and stored.record.state.value == state
                and member_record_path in ("", path)
            )
            for path, stored in commit.changed
        )

    def _begin(self, fault: Fault) -> None:
        if fault.when:
            self._waiting.append(fault)
        else:
            self.inject(fault)

    def inject(self, fault: Fault) -> None:
        """Inject a fault now, unless no node has the role that it names."""
        target = self.find(fault.target) if fault.target else ""
        if fault.target and not target:
            return
        peer = self.find(fault.peer) if fault.peer else ""
        if fault.peer and not peer:
            return
        self.world.counts[f"fault {fault.kind}"] += 1
        self.world.note("", _describe(fault, target, peer))
        number = self._availability.on_fault_start(fault, target, peer)
        undo = KINDS[fault.kind](self, fault, target, peer)
        if undo is None:
            self._availability.on_fault_end(number)
            return
        self._undo[number] = undo
        if fault.duration:
            self.world.scheduler.after(fault.duration, self._undo_fault, number)

    def _undo_fault(self, number: int) -> None:
        undo = self._undo.pop(number, None)
        if undo is not None:
            undo()
            self._availability.on_fault_end(number)

    def _hosts_to_keep_down(self) -> list[NodeName]:
        world = self.world
        dead = [
            name for name in dict.fromkeys(reversed(self.crashed)) if not world.hosts[name].powered
        ]
        plan = self.world.plan()
        voters = plan.voters.names if plan is not None else world.spec.voters
        spare = (len(voters) - 1) // 2
        runners = [node.name for node in world.spec.nodes if not node.witness]
        chosen: list[NodeName] = []
        for name in dead[: min(world.scenario.stay_dead, spare)]:
            if any(other not in (*chosen, name) for other in runners):
                chosen.append(name)
        return chosen

    def _schedule_recovery_requests(self) -> None:
        # ZooKeeper may be in an election, so each request is retried until it is stored.
        for node in self.world.hosts:
            self.world.scheduler.after(ELECTION_OVER, self._resume, node)
        for name, host in self.world.hosts.items():
            if host.stays_down:
                self.world.scheduler.after(ELECTION_OVER, self._confirm_down, name)
        for group in self.world.spec.groups:
            self.world.scheduler.after(ELECTION_OVER, self._end_maintenance, group.name)
            self.world.scheduler.after(ELECTION_OVER, self._confirm_reboots, group.name)
            self.world.scheduler.after(ELECTION_OVER, self._end_stop_order, group.name)
            if may_block(group):
                self.world.scheduler.after(ELECTION_OVER, self._clear, group.name)

    def _resume(self, node: NodeName) -> None:
        plan = self.world.plan()
        if (
            plan is not None
            and node in plan.standby
            and not self.submit(Request(id="", kind=RequestKind.RESUME, node=node))
        ):
            self.world.scheduler.after(ELECTION_OVER, self._resume, node)

    def _confirm_down(self, node: NodeName) -> None:
        if not self.submit(Request(id="", kind=RequestKind.CONFIRM_DOWN, node=node)):
            self.world.scheduler.after(ELECTION_OVER, self._confirm_down, node)

    def _confirm_reboots(self, group: GroupName) -> None:
        """Confirm, as `hamgr status` advises, that running nodes have merely rebooted."""
        for node in self.world.awaiting_confirmation(group):
            agent = self.world.hosts[node].agent
            if agent and agent.engine is not None and agent.engine.lease_manager.is_online():
                self.submit(Request(id="", kind=RequestKind.CONFIRM_DOWN, node=node))
        self.world.scheduler.after(CONFIRM_INTERVAL, self._confirm_reboots, group)

    def _end_stop_order(self, group: GroupName) -> None:
        """A new leader may have answered the `start` request before the `stop` request."""
        plan = self.world.plan()
        if plan is not None and group in plan.groups and plan.groups[group].stop:
            self.submit(Request(id="", kind=RequestKind.START, group=group))
        self.world.scheduler.after(CONFIRM_INTERVAL, self._end_stop_order, group)

    def _clear(self, group: GroupName) -> None:
        if not self.submit(Request(id="", kind=RequestKind.CLEAR, group=group)):
            self.world.scheduler.after(ELECTION_OVER, self._clear, group)

    def _end_maintenance(self, group: GroupName) -> None:
        plan = self.world.plan()
        planned = plan.groups.get(group) if plan is not None else None
        down = tuple(name for name, host in self.world.hosts.items() if host.stays_down)
        if (
            planned is not None
            and planned.maintenance is not Maintenance.OFF
            and not (
                self.submit(
                    Request(
                        id="",
                        kind=RequestKind.MAINTENANCE_OFF,
                        group=group,
                        confirmed=True,
                        stopped_on=down,
                    )
                )
            )
        ):
            self.world.scheduler.after(ELECTION_OVER, self._end_maintenance, group)


def _describe(fault: Fault, target: NodeName, peer: NodeName) -> str:
    parts = [
        fault.kind,
        target,
        f"to {peer}" if peer else "",
        f"for {fault.duration / MILLISECOND:.0f} ms" if fault.duration else "",
        f"({fault.amount:g})" if fault.amount else "",
    ]
    return "FAULT " + " ".join(part for part in parts if part)
