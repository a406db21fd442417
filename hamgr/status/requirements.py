"""The one evaluation of the cluster's health, which every command and interface uses.

The configuration determines what is required. Rules turn the collected data into findings. A
requirement about which no rule has a finding is unknown, so missing data cannot give `healthy`.
"""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from hamgr.model.spec import GroupSpec
from hamgr.model.types import NodeName
from hamgr.status.codes import DESCRIPTIONS
from hamgr.status.file_backups import file_backup_findings
from hamgr.status.inputs import StatusInputs
from hamgr.status.jobs import job_findings
from hamgr.status.model import (
    SEVERITIES,
    GroupRow,
    NodeRow,
    ProblemCode,
    Requirement,
    RequirementState,
    unverified,
)
from hamgr.status.probes import CODES, probe_findings, required_targets, subject_of
from hamgr.status.problems import find_problems
from hamgr.status.rehearsals import rehearsal_problems
from hamgr.status.traffic import error_problems, queue_problems

Key = tuple[ProblemCode, str]


def evaluate(
    inputs: StatusInputs, nodes: Sequence[NodeRow], groups: Sequence[GroupRow]
) -> list[Requirement]:
    """Return one entry for each code and subject: the worst first, and those that are met last."""
    found: dict[Key, Requirement] = {}
    general = list(find_problems(inputs, nodes, groups))
    of_queues = list(queue_problems(inputs, groups, general))
    for finding in (
        *general,
        *of_queues,
        *error_problems(inputs, groups, general),
        *probe_findings(inputs, groups, of_queues),
        *job_findings(inputs, groups),
        *file_backup_findings(inputs, groups),
        *rehearsal_problems(inputs, groups),
    ):
        key = finding.code, finding.subject
        found[key] = _combine(found[key], finding) if key in found else finding
    for code, subject in _required(inputs, nodes, groups):
        if (code, subject) not in found:
            text = f'nothing confirms for {subject}: "{DESCRIPTIONS[code].requirement}"'
            found[code, subject] = unverified(code, subject, text)
    # Among equally bad problems, those of a group precede those of the groups that need it. A brief
    # status has room for one, and would otherwise show a consequence in place of what to repair.
    needs = inputs.expected.needs
    ordered = sorted(found.values(), key=lambda each: len(needs.get(each.about.group, ())))
    return sorted(ordered, key=_urgency, reverse=True)


def _required(
    inputs: StatusInputs, nodes: Sequence[NodeRow], groups: Sequence[GroupRow]
) -> Iterator[Key]:
    """Yield what needs evidence.

    A node that is down or unreachable, or a group that does not run, is a problem of its own. What
    depends on it is not listed as well. The status of a node is the evidence for all rules about
    its keys, disk, configuration and safeguards.
    """
    if inputs.agent is None or inputs.agent.snapshot is None:
        return
    expected = inputs.expected
    agents = inputs.agents
    for node in nodes:
        if node.alive:
            yield ProblemCode.NODE_STATUS_MISSING, node.name
        if expected.needs_web and node.name in agents and not node.witness:
            yield ProblemCode.WEB_UNAVAILABLE, node.name
    active = {group.name: group for group in groups if group.active}
    for target in required_targets(inputs, groups):
        yield CODES[target.kind], subject_of(target)
    standby = {node.name for node in nodes if node.standby}
    for spec in inputs.agent.spec.groups:
        if spec.name in active:
            yield from _required_of_services(inputs, spec, active[spec.name], standby)


def _required_of_services(
    inputs: StatusInputs, spec: GroupSpec, group: GroupRow, standby: set[NodeName]
) -> Iterator[Key]:
    expected = inputs.expected
    agents = inputs.agents
    holders = [node for node in group.active or () if node in agents]
    replicas = [node for node in spec.nodes if node in agents and node not in standby]
    for service in spec.services:
        subject = f"{spec.name}/{service.name}"
        if holders and (spec.name, service.name) in expected.balancers:
            yield ProblemCode.NO_BACKEND, subject
        is_database = holders and (spec.name, service.name) in expected.databases
        if is_database:
            yield ProblemCode.NOT_COMMITTING, subject
        if group.in_maintenance:
            continue  # Monitors, jobs and failover are suspended.
        for node in (*holders, *replicas) if service.promotable else holders:
            yield ProblemCode.SERVICE_PROBLEM, f"{subject}/{node}"
        if holders and (spec.name, service.name) in expected.backups:
            yield ProblemCode.NOT_RECOVERABLE, subject
        if is_database and len(spec.nodes) > 1 and not spec.clone:
            yield ProblemCode.NO_READY_REPLICA, subject


def _urgency(each: Requirement) -> tuple[int, bool]:
    return SEVERITIES.index(each.severity), each.state is RequirementState.VIOLATED


def _combine(first: Requirement, second: Requirement) -> Requirement:
    """Return the worse of two findings about one subject, or both if they are equally bad."""
    if _urgency(first) != _urgency(second):
        return max(first, second, key=_urgency)
    if first.state is not RequirementState.VIOLATED or second.text in first.text:
        return max(first, second, key=lambda each: each.age_s or 0.0)
    remedy = first.remedy if second.remedy in first.remedy else f"{first.remedy}; {second.remedy}"
    is_planned = first.is_planned and second.is_planned
    return replace(first, text=f"{first.text}; {second.text}", remedy=remedy, is_planned=is_planned)
