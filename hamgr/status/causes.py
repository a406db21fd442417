"""Finds the problems that follow from another, so that one cause is reported once.

A consequence remains a problem with its own key and severity. It only gets the field `cause`. The
rules are presumptions, so a consequence is always listed under its cause, and never dropped.
"""

from collections.abc import Sequence
from enum import Enum, auto
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.model.database.backups import BACKUP_JOB
from hamgr.model.types import CheckState, GroupName
from hamgr.status.codes import ProblemCode as Code
from hamgr.status.codes import Trait
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import GroupRow, Health, Problem, RequirementState, overall_health


class Scope(Enum):
    """How the subject of a cause is related to that of its consequence."""

    ANY = auto()
    SAME_GROUP = auto()
    SAME_NODE = auto()
    SAME_GROUP_AND_NODE = auto()
    SAME_SERVICE = auto()
    NEEDED_GROUP = auto()
    """The cause is an outage of a group that the consequence's group needs."""
    COLOCATED_GROUP = auto()
    """The cause concerns a group that the consequence's group needs on the same node."""
    ALL_BACKENDS = auto()
    """The cause is a check that passes on no node of a group that the consequence's group needs."""
    BACKUPS = auto()
    """Both concern the backups of one application or database."""
    HOLDER = auto()
    """The cause concerns a node that has the group's grant, or has not released it."""
    MEMBER = auto()
    """The cause concerns one of the group's nodes."""
    FILE_COPY = auto()
    """The cause concerns a node that has a copy of the service's files."""


_OUTAGES = {code for code in Code if code.has(Trait.OUTAGE)}
_FAILURES = _OUTAGES - {Code.GROUP_STOPPED}
_LASTING_FAULTS = {Code.REHEARSAL_FAILED, Code.SERVICE_CRASHING}
_FAULTS = {*_LASTING_FAULTS, Code.SERVICE_PROBLEM, Code.NOT_REPLICATING}
_NO_SPARE = {Code.NO_SUCCESSOR, Code.NO_READY_REPLICA}
_NO_ADDRESS = {Code.VIP_MISSING, Code.VIP_UNREACHABLE}
_NO_ANSWER = {Code.PORT_UNREACHABLE, Code.END_TO_END_FAILING}
_NO_ZOOKEEPER = {Code.ZOOKEEPER_UNAVAILABLE, Code.NO_LEADER}
_LOST_PEERS = {Code.NODE_OFFLINE, Code.ZOOKEEPER_SERVER_STOPPED, Code.LEASE_EXPIRED}
_NOT_RUNNING = {Code.GROUP_NOT_RUNNING, Code.NO_SAFE_CANDIDATE}
_NEEDS_OTHERS = {Code.GROUP_NOT_RUNNING, Code.NO_BACKEND, Code.SERVICE_CRASHING, *_NO_ANSWER}
_JOBS = {Code.JOB_FAILED, Code.JOB_OVERDUE}
_LOCAL_EFFECTS = {Code.SERVICE_PROBLEM, Code.NODE_INELIGIBLE, Code.CHECK_FAILING}
_NO_BACKUP = {Code.ARCHIVE_FAILING, Code.NOT_RECOVERABLE, *_JOBS}

RULES: tuple[tuple[set[Code], Scope, set[Code]], ...] = (
    ({Code.NO_QUORUM}, Scope.ANY, {Code.ISOLATED}),
    (_LOST_PEERS | _NO_ZOOKEEPER | _NO_SPARE | _FAILURES, Scope.ANY, {Code.NO_QUORUM}),
    (_NO_ZOOKEEPER, Scope.ANY, {Code.ZOOKEEPER_SERVER_STOPPED, Code.ZOOKEEPER_UNAVAILABLE}),
    ({Code.GROUP_UNMONITORED, *_NOT_RUNNING}, Scope.HOLDER, {Code.NODE_OFFLINE}),
    ({Code.SERVICE_PROBLEM}, Scope.FILE_COPY, {Code.NODE_OFFLINE}),
    (_NO_ADDRESS | _NO_ANSWER, Scope.SAME_GROUP, _NO_ADDRESS),
    ({Code.NO_SUCCESSOR, *_LOCAL_EFFECTS, *_NEEDS_OTHERS, *_JOBS}, Scope.NEEDED_GROUP, _OUTAGES),
    (_LOCAL_EFFECTS, Scope.COLOCATED_GROUP, {Code.NODE_INELIGIBLE, *_FAULTS}),
    ({Code.GROUP_STOPPED}, Scope.NEEDED_GROUP, {Code.GROUP_STOPPED}),
    ({Code.NOT_REPLICATING}, Scope.SAME_GROUP, _NOT_RUNNING),
    ({Code.REHEARSAL_FAILED}, Scope.SAME_NODE, {Code.FILE_SYSTEM_FULL}),
    (_FAULTS, Scope.SAME_SERVICE, _LASTING_FAULTS),
    ({Code.SERVICE_PROBLEM}, Scope.SAME_SERVICE, {Code.SERVICE_PROBLEM}),
    (_LOCAL_EFFECTS, Scope.SAME_GROUP_AND_NODE, _FAULTS),
    ({Code.CHECK_FAILING}, Scope.SAME_SERVICE, {Code.CHECK_FAILING}),
    ({Code.NODE_INELIGIBLE}, Scope.SAME_NODE, {Code.CHECK_FAILING, Code.STATE_DISK_FAILED}),
    ({Code.GROUP_NOT_RUNNING}, Scope.SAME_GROUP, {Code.NO_SAFE_CANDIDATE}),
    ({Code.GROUP_NOT_RUNNING, *_NO_SPARE}, Scope.SAME_GROUP, {Code.NODE_INELIGIBLE, *_FAULTS}),
    (_NOT_RUNNING | _NO_SPARE, Scope.MEMBER, {Code.NODE_OFFLINE}),
    (_NO_ANSWER, Scope.SAME_GROUP, _OUTAGES - {Code.END_TO_END_FAILING}),
    ({Code.END_TO_END_FAILING, Code.NO_BACKEND}, Scope.ALL_BACKENDS, {Code.CHECK_FAILING}),
    (_NO_BACKUP, Scope.BACKUPS, {Code.ARCHIVE_FAILING}),
    ({Code.NOT_RECOVERABLE, *_JOBS}, Scope.BACKUPS, {Code.JOB_FAILED}),
    ({Code.NOT_RECOVERABLE}, Scope.BACKUPS, {Code.NOT_RECOVERABLE}),
    ({Code.ARCHIVE_FAILING}, Scope.BACKUPS, {Code.NOT_RECOVERABLE}),
    ({Code.NODE_INELIGIBLE}, Scope.SAME_GROUP, {Code.NODE_INELIGIBLE}),
    ({Code.NOT_RECOVERABLE}, Scope.SAME_GROUP, {Code.GROUP_NOT_RUNNING}),
)
"""Consequences, where to look, and their causes. The first rule that finds a cause applies.

A code that no rule names stands alone. A finding that knows its cause sets `cause` itself.
"""


class RootCause(NamedTuple):
    """A problem that follows from no other, and those that follow from it, the worst first."""

    problem: Problem
    consequences: tuple[Problem, ...]

    @property
    def severity(self) -> Health:
        """The highest severity of the problem and its consequences."""
        return overall_health((self.problem, *self.consequences))

    def is_repetition(self, other: Problem) -> bool:
        """Return whether it is the same kind of problem elsewhere, which may have its own cause."""
        first = self.problem.about
        second = other.about
        is_same_service = (first.group, first.service) == (second.group, second.service)
        return other.code is self.problem.code and is_same_service

    def shows_remedy(self, consequence: Problem) -> bool:
        """Return whether a consequence's remedy could end an outage while the cause lasts."""
        is_urgent = consequence.severity is Health.FAILED and not consequence.code.has(
            Trait.SYMPTOM
        )
        return is_urgent and consequence.remedy != self.problem.remedy


def by_cause(problems: Sequence[Problem]) -> list[RootCause]:
    """Group problems, in their order. One whose cause is not among them stands alone."""
    known = {each.key: each for each in problems}
    found: dict[str, list[Problem]] = {}
    for each in problems:
        if each.cause in known:
            found.setdefault(each.cause, []).append(each)
        else:
            found.setdefault(each.key, [])
    return [RootCause(known[key], tuple(consequences)) for key, consequences in found.items()]


def with_causes(
    problems: Sequence[Problem], inputs: StatusInputs, groups: Sequence[GroupRow]
) -> tuple[Problem, ...]:
    """Return the problems in their order, each with the key of its first cause, if it has one."""
    failing = {
        f"{group.name}/{row.name}/{row.node}"
        for group in groups
        for row in group.services
        if row.failures or row.failed_monitors
    }
    # All nodes must choose the same one of several similar problems, or its alert would change.
    ordered = sorted(problems, key=lambda p: (p.subject not in failing, not p.about.service, p.key))
    violated = {each.key: each for each in ordered if each.state is RequirementState.VIOLATED}
    position = {each.key: index for index, each in enumerate(ordered)}
    direct: dict[str, str] = {}

    def first_cause(key: str) -> str:
        return first_cause(direct[key]) if key in direct else key

    for effect in ordered:
        presumed = (
            key
            for effects, scope, causes in RULES
            if effect.code in effects
            for key, cause in violated.items()
            if cause.code in causes and _is_related(scope, cause, effect, inputs)
            if effect.is_planned or not cause.is_planned
            if cause.code is not effect.code
            or scope in (Scope.NEEDED_GROUP, Scope.COLOCATED_GROUP)
            or position[key] < position[effect.key]
        )
        for key in chain(violated.keys() & {effect.cause}, presumed):
            if first_cause(key) != effect.key:  # The rules can form a cycle.
                direct[effect.key] = key
                break
    return tuple(
        replace(each, cause=first_cause(each.key) if each.key in direct else "")
        for each in problems
    )


def groups_of(problem: Problem, inputs: StatusInputs) -> set[GroupName]:
    """Return the first part of a problem's subject or, for a check, the groups that it runs for."""
    about = problem.about
    if problem.code is not Code.CHECK_FAILING:
        return {about.group}
    agent = inputs.agents.get(about.node)
    checks = agent.checks if agent else ()
    return {each.group for each in checks if each.name == about.group and each.group}


def _is_related(scope: Scope, cause: Problem, effect: Problem, inputs: StatusInputs) -> bool:
    origin = cause.about
    target = effect.about
    spec = inputs.spec.group(target.group) if inputs.spec else None
    is_member = spec is not None and origin.node in spec.nodes
    match scope:
        case Scope.ANY:
            return True
        case Scope.SAME_GROUP:
            return origin.group == target.group
        case Scope.SAME_NODE:
            return origin.node == target.node
        case Scope.SAME_GROUP_AND_NODE:
            return origin.node == target.node and origin.group in groups_of(effect, inputs)
        case Scope.SAME_SERVICE:
            return (origin.group, origin.service) == (target.group, target.service)
        case Scope.NEEDED_GROUP:
            needs = (inputs.expected.needs.get(each, ()) for each in groups_of(effect, inputs))
            return cause.is_outage and origin.group in chain(*needs)
        case Scope.COLOCATED_GROUP:
            dependents = inputs.spec.dependents.get(origin.group, ()) if inputs.spec else ()
            is_dependent = not groups_of(effect, inputs).isdisjoint(dependents)
            return origin.node == target.node and is_dependent
        case Scope.ALL_BACKENDS:
            checks = (each for agent in inputs.agents.values() for each in agent.checks)
            states = {each.state for each in checks if each.name == origin.group}
            needed = groups_of(cause, inputs) & {*inputs.expected.needs.get(target.group, ())}
            return bool(needed) and CheckState.PASSING not in states
        case Scope.BACKUPS:
            return _share_backups(cause, effect, inputs)
        case Scope.HOLDER:
            plan = inputs.group_plan(target.group)
            return any(each and each.node == origin.node for each in (plan.holder, *plan.unclean))
        case Scope.MEMBER | Scope.FILE_COPY:
            has_copies = (target.group, target.service) in inputs.expected.replicated_files
            return is_member and (scope is Scope.MEMBER or has_copies)


def _share_backups(cause: Problem, effect: Problem, inputs: StatusInputs) -> bool:
    """A primary that cannot archive explains the others. A replica only tests its access."""

    def is_replica(problem: Problem) -> bool:
        holder = inputs.group_plan(problem.about.group).holder
        return bool(problem.about.service and holder and holder.node != problem.about.node)

    if cause.code is not effect.code:
        is_primary = effect.code is Code.ARCHIVE_FAILING and not is_replica(effect)
        if is_primary or is_replica(cause):
            return False
    return _backup_owner(cause, inputs) == _backup_owner(effect, inputs) != ""


def _backup_owner(problem: Problem, inputs: StatusInputs) -> str:
    """Return the application, or else the group, of a problem. It is "" for any other job."""
    expected = inputs.expected
    jobs = {f"{group}/{BACKUP_JOB.format(service)}" for group, service in expected.backups}
    jobs |= {f"{each.backup_group}/{each.backup_job}" for each in expected.applications}
    if problem.code in _JOBS and problem.subject not in jobs:
        return ""
    group = problem.about.group
    return next((each.name for each in expected.applications if group in each.groups), group)
