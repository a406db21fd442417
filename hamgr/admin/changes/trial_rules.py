"""Decides from a series of statuses whether a revision has done harm (rule 36.3). No I/O."""

from collections.abc import Iterator, Mapping

from hamgr.adapters.process.progress import PATIENCE
from hamgr.config.diff import changed_groups, used_checks
from hamgr.config.schema import Config
from hamgr.drivers.protocols import as_change_test
from hamgr.model.database.state import State
from hamgr.model.records import Trial
from hamgr.model.types import SECOND, GroupName, InstanceState, NodeName
from hamgr.status.codes import Trait
from hamgr.status.model import (
    ClusterStatus,
    GroupRow,
    Problem,
    ProblemCode,
    RequirementState,
    ServiceRow,
)
from hamgr.status.services import RUNNING_STATES

FAILURE_S = 10.0
"""For how long, in total, failures must be seen. Time in a start, stop or move does not count."""

# The bounds of the time without a problem that confirms a revision.
QUIET_MIN_S = 5.0
QUIET_MAX_S = 120.0

QUIET_AFTER_FAILURE_S = 12.0
"""Longer than the pause between two attempts to start a service."""
RELOAD_S = 2.0
"""The time that a driver needs to pass new settings to its server."""
FAILOVER_S = 30.0
"""Added to FAILURE_S, together with `stop_within`, if a node is lost during the trial."""
LIMIT_MIN_S = 60.0
STEP_MAX_S = 3.0
"""One status is evidence for at most this long."""

_IN_TRANSITION = (
    InstanceState.STARTING,
    InstanceState.PROMOTING,
    InstanceState.DEMOTING,
    InstanceState.STOPPING,
    InstanceState.PROBING,
)


def new_trial(before: ClusterStatus, nodes: Mapping[NodeName, int]) -> Trial:
    """Return a trial that does not blame the revision for the problems in `before`."""
    violated = [each for each in before.problems if each.state is RequirementState.VIOLATED]
    of_groups = [each for each in violated if each.code.has(Trait.HARMS_GROUP)]
    places = {
        each.about.group if each.is_outage else f"{each.about.group}/{each.about.node}"
        for each in of_groups
    }
    return Trial(
        nodes=dict(nodes),
        known=tuple(each.key for each in before.problems),
        broken=tuple(sorted(places)),
    )


class TrialAssessment:
    """The evidence about one change. Times are seconds since the nodes adopted it."""

    def __init__(self, old: Config, new: Config, trial: Trial) -> None:
        self._old = old
        self._new = new
        self._trial = trial
        self._changed = changed_groups(old, new)
        is_watched = self._changed or old.watchdog != new.watchdog or trial.is_rollback
        self._quiet_s = min(max(self._detection_times()), QUIET_MAX_S) if is_watched else 0.0
        self._failover_s = FAILOVER_S + max(map(new.stop_within, new.group), default=0) / SECOND
        self._slowness = max(old.timing.slowness, new.timing.slowness)
        self._limit_s = LIMIT_MIN_S * self._slowness + self._quiet_s
        self._limit_s += max(self._action_times(), default=0)
        self._lost: set[NodeName] = set()
        self._now = self._failed_for = self._quiet_for = self._starting_for = 0.0
        self._has_evidence = False
        self.failures: list[str] = []
        """What was harmed in the last status."""
        self.waits_for = ""
        """What was unfinished or unknown in the last status."""

    @property
    def has_passed(self) -> bool:
        """Whether everything that worked has kept working for long enough."""
        is_quiet = not (self.failures or self.waits_for) and self._quiet_for >= self._quiet_s
        return is_quiet and self._has_evidence

    @property
    def has_failed(self) -> bool:
        """Whether the change has done harm. A rollback gets the whole limit to repair it."""
        tolerated_s = FAILURE_S * self._slowness + self._allowance
        is_lasting = self._failed_for >= tolerated_s and not self._trial.is_rollback
        return bool(self.failures) and (is_lasting or self.is_overdue)

    @property
    def is_overdue(self) -> bool:
        """Whether all actions that the change caused should have ended."""
        limit_s = self._limit_s + self._allowance
        return self._now >= min(limit_s + self._starting_for, PATIENCE * limit_s)

    @property
    def _allowance(self) -> float:
        return self._failover_s if self._lost else 0.0

    def observe(self, status: ClusterStatus, now: float, change_age_s: float) -> None:
        """Add a status. Errors that are older than `change_age_s` precede the change."""
        step = min(now - self._now, STEP_MAX_S)
        self._now = now
        alive = {node.name: node.incarnation for node in status.nodes if node.alive}
        self._lost |= {name for name, run in self._trial.nodes.items() if alive.get(name) != run}
        busy = [
            group.name
            for group in status.groups
            if group.name in self._changed
            if group.moving or any(row.state in _IN_TRANSITION for row in group.services)
        ]
        failed = [
            f"service {row.name} of {group} failed on {row.node}: {row.last_error}"
            for group, row in self.new_errors(status, change_age_s)
            if group in self._changed and _is_failing(row)
        ]
        problems = [each for each in status.problems if self._is_attributable(each)]
        violated = [each.text for each in problems if each.state is RequirementState.VIOLATED]
        starting = [] if failed else [g.name for g in status.groups if self._is_starting(g)]
        self._starting_for += step if starting else 0.0
        # The problems would repeat the errors.
        self.failures = failed or ([] if starting else violated)
        waits = (
            *(f"the start of {name} is still in progress" for name in starting),
            *(f"{name} is starting or stopping" for name in busy),
            *(each.text for each in problems),
        )
        self.waits_for = next(iter(waits), "")
        if failed or (self.failures and not busy):
            self._failed_for += step
        if failed and not self._trial.is_rollback:
            self._quiet_s = max(self._quiet_s, QUIET_AFTER_FAILURE_S)
        self._quiet_for = 0.0 if self.failures or self.waits_for else self._quiet_for + step
        ages = [each.age_s or 0.0 for each in status.met if each.code.has(Trait.HARMS_GROUP)]
        self._has_evidence = not self._quiet_s or max(ages, default=0.0) <= now - RELOAD_S

    def new_errors(
        self, status: ClusterStatus, change_age_s: float
    ) -> Iterator[tuple[GroupName, ServiceRow]]:
        """Yield the instances that have failed since the change, and were not broken before."""
        for group in status.groups:
            for row in group.services:
                is_new = row.last_error_age_s is not None and row.last_error_age_s <= change_age_s
                if is_new and row.node in self._trial.nodes and self._worked(group.name, row.node):
                    yield group.name, row

    def _is_starting(self, group: GroupRow) -> bool:
        """Return whether a changed group is in a start, which ends if it makes no progress."""
        rows = group.services if group.name in self._changed else ()
        is_first_start = not group.active and self._gains_replicas(group.name)
        return any(
            row.state in (InstanceState.STARTING, InstanceState.PROMOTING)
            or (is_first_start and row.details.get("replication") == State.STARTING)
            for row in rows
        )

    def _is_present(self, node: NodeName) -> bool:
        return node in self._trial.nodes and node not in self._lost

    def _worked(self, group: GroupName, node: NodeName) -> bool:
        return {group, f"{group}/{node}"}.isdisjoint(self._trial.broken)

    def _is_attributable(self, problem: Problem) -> bool:
        code = problem.code
        group = problem.about.group
        node = problem.about.node
        is_of_node = node in self._new.node and not problem.is_outage
        was_unknown = problem.state is RequirementState.UNKNOWN and problem.key in self._trial.known
        is_ordered = code is ProblemCode.GROUP_STOPPED
        if was_unknown or is_ordered or (is_of_node and not self._is_present(node)):
            return False
        is_violated = problem.state is RequirementState.VIOLATED
        if code is ProblemCode.END_TO_END_FAILING and is_violated and not problem.is_outage:
            return False  # The servers work, but are saturated. The revision may be the remedy.
        if not code.has(Trait.HARMS_GROUP):
            return problem.key not in self._trial.known and (
                code in (ProblemCode.CONFIG_REJECTED, ProblemCode.NODE_STATUS_MISSING)
                or (
                    code is ProblemCode.WATCHDOG_MISSING
                    and self._old.watchdog != self._new.watchdog
                )
            )
        before = (self._new if self._trial.is_rollback else self._old).group.get(group)
        # A new group or member may wait for data or for an operator, so only its errors count.
        if before is None or (is_of_node and node not in before.nodes):
            return False
        if code.has(Trait.DURING_FIRST_COPY) and self._gains_replicas(group):
            return False
        if not self._worked(group, "" if problem.is_outage else node):
            return False
        if group in self._changed:
            return True
        # Any group can depend on a changed one without saying so.
        is_explained = bool(self._lost) and code is ProblemCode.GROUP_NOT_RUNNING
        is_open = problem.state is RequirementState.UNKNOWN and code.has(Trait.OUTAGE)
        return bool(self._changed) and (problem.is_outage or is_open) and not is_explained

    def _gains_replicas(self, group: GroupName) -> bool:
        had, has = (
            group in config.group and any(each.promotable for each in config.group[group].service)
            for config in (self._old, self._new)
        )
        return has and not had

    def _detection_times(self) -> Iterator[float]:
        """Yield the time that each monitor and check of a changed group needs to see a failure."""
        yield QUIET_MIN_S
        for name in self._changed & self._new.group.keys():
            # A check that is only reported cannot fail a revision, and may run rarely.
            for check in used_checks(self._new, name, reported=False).values():
                yield RELOAD_S + (check.interval * check.fall + check.timeout) / SECOND
            for service in self._new.group[name].service:
                driver = service.driver_class
                yield RELOAD_S + as_change_test(driver).detection_time(service.settings) / SECOND
                if monitor := service.monitor or driver.default_monitor:
                    yield RELOAD_S + monitor.interval / SECOND

    def _action_times(self) -> Iterator[float]:
        for name in self._changed & self._new.group.keys():
            services = self._new.group[name].service
            yield sum(max(each.start_timeout, each.promote_timeout) for each in services) / SECOND


def _is_failing(row: ServiceRow) -> bool:
    if row.state in _IN_TRANSITION:
        return (row.failures or 0) > 1
    return row.state not in RUNNING_STATES or bool(row.failed_monitors)
