"""Describes each application and its parts. The requirements have decided what is a problem."""

from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import chain

from hamgr.model.database.backups import LAST_BACKUP, RECOVERABLE_FROM, RECOVERABLE_UNTIL
from hamgr.model.probes import Expectations, ExpectedApplication
from hamgr.status.codes import Trait
from hamgr.status.formatting import format_duration, listed
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import (
    ApplicationRow,
    ClusterStatus,
    GroupRow,
    Health,
    PartRow,
    Problem,
    ProblemCode,
    RequirementState,
    overall_health,
)
from hamgr.status.services import RUNNING_STATES
from hamgr.status.subject import Subject
from hamgr.status.traffic import current_figures, proxies_of
from hamgr.status.user_impact import can_judge, unverified_groups

_ABOUT_BACKUPS = (ProblemCode.NOT_RECOVERABLE, ProblemCode.ARCHIVE_FAILING, ProblemCode.DATA_SHRUNK)
_ABOUT_JOBS = (ProblemCode.JOB_FAILED, ProblemCode.JOB_OVERDUE)


def application_rows(
    status: ClusterStatus, inputs: StatusInputs, now: str
) -> Iterator[ApplicationRow]:
    """Yield a row for each application. `now` is the time of the status in ISO 8601 format."""
    expected = inputs.expected
    groups = {each.name: each for each in status.groups}
    for application in expected.applications:
        # An unfinished installation lacks some groups.
        parts = [
            _part(status, name, subjects, groups[group])
            for name, subjects in application.parts.items()
            if (group := Subject.parse(subjects[0]).group) in groups
        ]
        if "database" in application.parts:
            database = groups.get(application.parts["database"][0])
            parts += [_backups(status, application, database, expected, now)] if database else []
        health, text = _verdict(status, application, inputs)
        if health is Health.HEALTHY and any(each.health not in (None, health) for each in parts):
            health = Health.DEGRADED
        proxies = proxies_of(application, status.groups) if can_judge(status) else []
        yield ApplicationRow(
            name=application.name,
            url=application.url,
            health=health,
            text=text,
            groups=application.groups,
            parts=tuple(parts),
            traffic=current_figures(proxies),
        )


def _verdict(
    status: ClusterStatus, application: ExpectedApplication, inputs: StatusInputs
) -> tuple[Health, str]:
    """Return what users experience. Only evidence makes an application count as served."""
    names = {application.name, *application.groups, *chain(*application.parts.values())}
    own = [each for each in status.problems if each.about.group in names]
    schedulers = application.parts.get("scheduler", ())
    for_users = {*application.groups} - {*schedulers, application.backup_group}
    outages = {each.code for each in own if each.is_outage and each.about.group in for_users}
    served = f"served at {application.url}"
    if not can_judge(status):
        return Health.UNKNOWN, "this node cannot tell whether it is served"
    if application.returning_to and outages:
        return Health.FAILED, "not served, because its adoption has failed"
    if not application.is_installed:
        return Health.DEGRADED, "not served, because its installation is unfinished"
    if outages and all(each.is_planned for each in own if each.is_outage):
        return Health.FAILED, "not served during planned maintenance"
    if ProblemCode.GROUP_STOPPED in outages:
        return Health.FAILED, f"not served, because {_stop_cause(application, inputs)}"
    if outages == {ProblemCode.NOT_COMMITTING}:
        return Health.FAILED, f"users cannot save their work at {application.url}"
    if outages:
        return Health.FAILED, f"not {served}"
    if for_users.intersection(unverified_groups(status)):
        return Health.UNKNOWN, f"nothing confirms that it is {served}"
    if any(each.is_outage and each.about.group != application.backup_group for each in own):
        return Health.FAILED, f"{served}, but its scheduled tasks do not run"
    if overall_health(own) is Health.FAILED:
        return Health.FAILED, f"{served}, but users or their data are at risk"
    if any(each.code is ProblemCode.SATURATED for each in own):
        return overall_health(own), f"{served}, but users have to wait"
    return overall_health(own), served


def _stop_cause(application: ExpectedApplication, inputs: StatusInputs) -> str:
    """Say whether an operation or an operator has stopped the application."""
    orders = [order for name in application.groups if (order := inputs.group_plan(name).stop)]
    for order in orders:
        if order.until:
            return f"`hamgr {order.until}` has not finished"
    if any(order.during for order in orders):
        return "an operation is restarting it"
    return "an operator has stopped it"


def _part(status: ClusterStatus, name: str, subjects: Sequence[str], group: GroupRow) -> PartRow:
    """Return a part. Its first subject, a group or a service of `group`, says where it runs."""
    service = subjects[0].partition("/")[2]
    running = [
        row
        for row in group.services
        if row.state in RUNNING_STATES and row.name == (service or row.name)
    ]
    nodes = [row.node for row in running] if service else group.active or ()
    text = f"on {listed(nodes)}" if nodes else "not running"
    if vips := [vip.address.partition("/")[0] for vip in group.vips]:
        text = f"{listed(vips)} {text}"
    if name == "database" and nodes:
        replicas = dict.fromkeys(
            row.node for row in running if not (row.node in nodes or row.problem)
        )
        text = f"primary {text}, " + (
            f"replicated to {listed(replicas)}" if replicas else "no replica"
        )
    checks = [
        each.name for node in status.nodes for each in node.checks or () if each.group in subjects
    ]
    problems = [
        each
        for each in status.problems
        if _is_fault_of(each, [*subjects, *checks])
        and not (name == "database" and each.code in _ABOUT_JOBS)
    ]
    health = overall_health(problems) if nodes else Health.FAILED
    lost = {node.name for node in status.nodes if not node.alive}
    if group.clone or name == "database":
        missing = sorted(lost.intersection(row.node for row in group.services))
        text += f"; {listed(missing)} down" if missing and nodes else ""
        health = Health.DEGRADED if missing and health is Health.HEALTHY else health
    if not can_judge(status):
        health = Health.UNKNOWN
        text = "no contact"
    elif group.is_unmonitored and not any(each.is_outage for each in problems):
        health = Health.UNKNOWN
        text = "in maintenance, and not monitored"
    return PartRow(name=name, group=group.name, health=health, text=text)


def _is_fault_of(problem: Problem, subjects: Sequence[str]) -> bool:
    """Return whether a problem lies in a part, and is not only noticed there."""
    is_passed_on = bool(problem.cause) and problem.code.has(Trait.CAUSED_BY_OTHER_GROUPS)
    if is_passed_on or problem.code in (ProblemCode.END_TO_END_FAILING, *_ABOUT_BACKUPS):
        return False
    return any(f"{problem.subject}/".startswith(f"{subject}/") for subject in subjects)


def _backups(
    status: ClusterStatus,
    application: ExpectedApplication,
    database: GroupRow,
    expected: Expectations,
    now: str,
) -> PartRow:
    def row(health: Health | None, text: str) -> PartRow:
        return PartRow(name="backups", group=database.name, health=health, text=text)

    if all(group != database.name for group, _ in expected.backups):
        what = " of the database" if application.backup_group else ""
        return row(None, f"hamgr takes no backups{what}, so deleted data cannot be restored")
    if not application.backup_group and "files" in application.parts:
        return row(None, "the files have none; run `hamgr app configure --backup REPOSITORY`")
    scope = "database and files" if application.has_saved_files else "database"
    findings = [
        each
        for each in (*status.problems, *status.met)
        if each.about.group == application.backup_group != ""
        or (each.code in _ABOUT_BACKUPS + _ABOUT_JOBS and each.about.group == database.name)
    ]
    if any(each.code is ProblemCode.DATA_SHRUNK for each in findings):
        return row(overall_health(findings), "most files or rows have been deleted")
    if any(p.code in _ABOUT_BACKUPS and p.state is RequirementState.VIOLATED for p in findings):
        return row(overall_health(findings), "the latest changes cannot be restored")
    reports = [each.details for each in database.services if each.details.get(LAST_BACKUP)]
    if not (reports and can_judge(status)):
        return row(Health.UNKNOWN, "no primary reports a backup")
    if not reports[0].get(RECOVERABLE_UNTIL):
        return row(Health.DEGRADED, "the latest changes are recoverable only after the next backup")
    start, end = (str(reports[0].get(key)) for key in (RECOVERABLE_FROM, RECOVERABLE_UNTIL))
    age_s = max(0, (datetime.fromisoformat(now) - datetime.fromisoformat(end)).total_seconds())
    return row(overall_health(findings), f"{scope} from {start} to {format_duration(age_s)} ago")
