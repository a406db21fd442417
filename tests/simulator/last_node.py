"""A scripted run in which an operator recovers the last surviving node (protocol rule 28).

The operator follows docs/how-to/recover-last-node.md. The usual invariants hold throughout, and the
run ends with the usual checks of convergence.
"""

from collections.abc import Callable
from typing import cast

from msgspec import Struct

from hamgr.model.records import LEADER, PLAN, ROOT, Leader, Plan, Request
from hamgr.model.types import MILLISECOND, SECOND, Duration, NodeName, RequestKind
from tests.simulator.checks.invariants import InvariantChecker
from tests.simulator.hosts.agent import SimulatedAgent
from tests.simulator.hosts.zookeeper import Commit, Znode
from tests.simulator.record_summary import summarize_record
from tests.simulator.scenario import Fault, Scenario
from tests.simulator.world import World

POLL: Duration = 250 * MILLISECOND
STEP_TIMEOUT: Duration = 25 * SECOND
"""The limit of each step. It covers 11 s of stale reads and the 10 s of rule 28.1."""
PARTITION: Duration = 12 * SECOND
"""Long enough for two nodes to boot, elect a ZooKeeper leader and start a group."""


class Procedure(Struct, frozen=True, kw_only=True):
    """The variations of the script."""

    survivor: str = "holder"
    """The node that is left, in the format of `Fault.target`."""
    unseen_switchovers: int = 0
    """How often the first group moves between the others while the survivor is cut off."""
    survivor_reboots: bool = False
    """Whether the survivor loses power before and during the recovery."""
    returned_nodes_are_cut_off: bool = False
    """Whether the returned nodes reboot, and form a majority that cannot reach the survivor."""
    crash_in_finish: bool = False
    """Whether the survivor loses power as ZooKeeper commits the finish."""
    destroyed: int = 0
    """The number of lost nodes that never return."""


class LastNodeChecker(InvariantChecker):
    """Follows the valid records: the survivor's during the recovery, and else ZooKeeper's."""

    is_recovering = False

    def on_local_commit(self, commit: Commit) -> None:
        """Check a transaction on the survivor's disk like one in ZooKeeper."""
        changed = dict(commit.changed)
        if ROOT in changed:
            self.is_recovering = True
            changed[LEADER] = Znode(Leader(term=0), 0)  # The new records have no leader yet.
        for path, stored in commit.changed:
            self.world.note(commit.by, f"SAVED {path or 'root'}={summarize_record(stored.record)}")
        if self.is_recovering:
            super().on_commit(commit._replace(changed=tuple(changed.items())))

    def on_commit(self, commit: Commit) -> None:
        """Check a transaction in ZooKeeper, unless a recovery has made its records obsolete."""
        if ROOT in dict(commit.changed):
            self.is_recovering = False
        if not self.is_recovering:
            super().on_commit(commit)

    def is_next_revision(self, before: Plan, plan: Plan) -> bool:
        """Let the start and the finish of a recovery skip revisions."""
        if (before.recovery is None) != (plan.recovery is None):
            return plan.revision > before.revision
        return super().is_next_revision(before, plan)


class LastNodeWorld(World):
    """A run that loses all nodes but one, and with them ZooKeeper, after the scenario's faults."""

    def __init__(self, scenario: Scenario, procedure: Procedure, *, record: bool = False) -> None:
        super().__init__(scenario, record=record)
        self.procedure = procedure
        self.survivor: NodeName = ""
        self.steps: list[str] = []
        """The steps that have been completed. One that takes too long is a `downtime` violation."""
        self.activations_alone = 0
        """The number of activations up to the time at which the survivor runs every group."""
        self._lost: dict[NodeName, int] = {}
        """The number that the availability checker has given to the loss of each node."""

    def make_checker(self) -> InvariantChecker:
        """Return a checker that knows about recoveries."""
        return LastNodeChecker(self)

    def plan(self) -> Plan | None:
        """Return the survivor's plan during the recovery, and else the one in ZooKeeper."""
        saved = self.hosts[self.survivor].disk.recovery if self.survivor else {}
        return cast(Plan, saved[PLAN][1]) if saved else super().plan()

    def _run_faults(self) -> None:
        super()._run_faults()
        self.survivor = self.injector.find(self.procedure.survivor)
        others = [name for name in self.hosts if name != self.survivor]
        self._lose(others)
        self._recover()
        self._return(others[self.procedure.destroyed :])
        self._finish()

    def _lose(self, others: list[NodeName]) -> None:
        if self.procedure.unseen_switchovers:
            self._inject("isolate", self.survivor)
            self._wait(8 * SECOND)
        for _ in range(self.procedure.unseen_switchovers):
            self._inject("switchover")
            self._wait(2 * SECOND)
        for name in others:
            self._power_off(name)
        self.injector.undo_all()
        if self.procedure.survivor_reboots:
            self._reboot(self.survivor)

    def _recover(self) -> None:
        host = self.hosts[self.survivor]
        self._await("stop", lambda: not any(map(host.active, self.group_names())))
        self._await("start", lambda: self._command(SimulatedAgent.start_recovery))
        self._await("run alone", self._survivor_serves)
        if self.procedure.survivor_reboots:
            self._reboot(self.survivor)
            self._await("run after the reboot", self._survivor_serves)
        self.activations_alone = self.checker.activations
        self._wait(3 * SECOND)

    def _return(self, names: list[NodeName]) -> None:
        for name in names:
            self._power_on(name)
            self._wait(2 * SECOND)  # It receives a heartbeat of the recovery in this time.
        if self.procedure.returned_nodes_are_cut_off:
            self._inject("isolate", self.survivor)
            for name in names:
                self._reboot(name)
            self._wait(PARTITION)
            self.injector.undo_all()

    def _finish(self) -> None:
        host = self.hosts[self.survivor]
        self._await(
            "finish",
            lambda: self._command(SimulatedAgent.finish_recovery) and self._is_finish_committed(),
        )
        if self.procedure.crash_in_finish:
            assert host.disk.recovery, "the crash must precede the end of the recovery"
            self._reboot(self.survivor)
        self._await("use ZooKeeper", lambda: not host.disk.recovery)
        self._await("rejoin", self._all_are_online)
        request = Request(id="", kind=RequestKind.VOTERS, voters=self.spec.voters)
        self._await("request the voters", lambda: self.injector.submit(request))
        self._await("restore the voters", self._has_configured_voters)

    def _command(self, command: Callable[[SimulatedAgent, tuple[NodeName, ...]], object]) -> bool:
        """Run a command on the survivor. Return whether it was accepted."""
        agent = self.hosts[self.survivor].agent
        if agent is None or agent.engine is None:
            return False
        refusal = command(agent, tuple(self._lost))
        self.note(self.survivor, f"{command.__name__}: {refusal or 'accepted'}", bool(refusal))
        return refusal is None

    def _is_finish_committed(self) -> bool:
        """Wait up to a second, in steps so short that the agent has not yet read the result."""
        for _ in range(5000):
            self._wait(SECOND // 5000)
            if not cast(LastNodeChecker, self.checker).is_recovering:
                return True
        return False

    def _survivor_serves(self) -> bool:
        return all(map(self.hosts[self.survivor].serving, self.group_names()))

    def _all_are_online(self) -> bool:
        return all(
            host.agent and host.agent.engine and host.agent.engine.lease_manager.is_online()
            for host in self.hosts.values()
            if host.powered
        )

    def _has_configured_voters(self) -> bool:
        plan = self.plan()
        return plan is not None and set(plan.voters.names) == set(self.spec.voters)

    def _inject(self, kind: str, target: NodeName = "") -> None:
        self.injector.inject(Fault(at=self.now, kind=kind, target=target))

    def _power_off(self, name: NodeName) -> None:
        self.note(name, "POWER OFF")
        fault = Fault(at=self.now, kind="crash")
        self._lost[name] = self.checker.availability.on_fault_start(fault, name, "")
        self.hosts[name].crash()
        self.hosts[name].stays_down = True

    def _power_on(self, name: NodeName) -> None:
        self.note(name, "POWER ON")
        self.checker.availability.on_fault_end(self._lost.pop(name))
        self.hosts[name].stays_down = False
        self.hosts[name].boot()

    def _reboot(self, name: NodeName) -> None:
        self._power_off(name)
        self._power_on(name)

    def _wait(self, duration: Duration) -> None:
        self.scheduler.run_until(self.now + duration)

    def _await(self, step: str, condition: Callable[[], bool]) -> None:
        deadline = self.now + STEP_TIMEOUT
        while not condition():
            if self.now > deadline:
                self.checker.violate("downtime", f"the step '{step}' of the recovery timed out")
            self._wait(POLL)
        self.steps.append(step)
