"""The backups of directories and configurations, as the job of each application reports them."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime

from msgspec.structs import replace

from hamgr.model.database.backups import (
    BACKUP_ERROR,
    FILES_INTERVAL_S,
    HISTORY_DAYS,
    PROTECTION,
    RECOVERABLE_FROM,
    RECOVERABLE_UNTIL,
    SECOND_PROTECTION,
    HistoryProtection,
)
from hamgr.model.jobs import JobStatus, RunState
from hamgr.model.probes import ExpectedApplication
from hamgr.ports import DetailValue
from hamgr.status.formatting import format_duration
from hamgr.status.inputs import StatusInputs
from hamgr.status.jobs import job_rows
from hamgr.status.model import GroupRow, ProblemCode, Requirement, degraded, met

DELAY_MAX_S = 90.0
"""By how much the last backup may be older than the interval before that is reported."""
GROWTH_MAX = 4
"""Slow scans may lengthen `files_interval` by this factor before a note becomes a problem."""
_SLOW_REMEDY = "check the repository and the file system, or raise backup.files_interval"
_PERIOD = (RECOVERABLE_FROM, RECOVERABLE_UNTIL)


def file_backup_findings(inputs: StatusInputs, groups: Sequence[GroupRow]) -> Iterator[Requirement]:
    """Yield for each application with a `backup` table whether a recent backup exists."""
    for application, job in _jobs(inputs):
        assert inputs.agent is not None
        now = datetime.fromisoformat(inputs.agent.wall_clock).timestamp()
        if found := _defect(application, job, now):
            text = f"backups of the files and configuration of {application.name}: {found[0]}"
            finding = degraded(ProblemCode.NOT_RECOVERABLE, job.subject, text, found[1])
            cause = f"{ProblemCode.JOB_FAILED}/{job.subject}"
            yield replace(finding, cause=cause, is_planned=not (job.last_success or job.failure))
        elif _lacks_common_period(application, job, groups):
            text = f"the backups of {application.name} cover no time for both database and files"
            remedy = "wait for the next backup, or run `hamgr app backup`"
            finding = degraded(ProblemCode.NOT_RECOVERABLE, job.subject, text, remedy)
            # This is normal after an installation or a restore, and ends with the next backup. It
            # counts as planned, which delays its alert. A failed or late backup alerts by itself.
            yield replace(finding, is_planned=True)
        else:
            yield met(ProblemCode.NOT_RECOVERABLE, job.subject)


def _lacks_common_period(
    application: ExpectedApplication, job: JobStatus, groups: Sequence[GroupRow]
) -> bool:
    """Return whether the database's backups work, but share no recoverable time with the files'."""
    if not (application.has_saved_files and job.last_success):
        return False
    files = job.last_success.details
    databases = (each for each in groups if each.name == application.parts["database"][0])
    return any(
        RECOVERABLE_UNTIL not in _within(row.details, files)
        for group in databases
        for row in group.services
        if row.details.get(RECOVERABLE_UNTIL) and not row.details.get(BACKUP_ERROR)
    )


def _defect(application: ExpectedApplication, job: JobStatus, now: float) -> tuple[str, str] | None:
    """Return a text and its remedy."""
    last = job.last_success
    interval_s = _interval_s(application, job)
    if job.failure:
        return "the last one has failed", "remove the cause, and run `hamgr app backup`"
    if last is None:
        return "the first one is not complete", "wait, or see `hamgr job list`"
    age_s = now - last.started_at
    if abs(age_s) > interval_s + DELAY_MAX_S:
        is_running = any(run.state is RunState.RUNNING for run in job.runs)
        age = format_duration(max(0, age_s))
        text = f"the last complete one began {age} ago, and later changes are in no backup"
        return text, _SLOW_REMEDY if is_running else "see `hamgr job list`"
    if interval_s > GROWTH_MAX * application.backup_interval_s:
        return _possible_loss(interval_s), _SLOW_REMEDY
    if application.has_saved_files and RECOVERABLE_UNTIL not in last.details:
        return "the next one begins a recoverable period", "wait, or run `hamgr app backup`"
    return None


def _interval_s(application: ExpectedApplication, job: JobStatus) -> float:
    """Return the configured interval, or the longer one that the scans need."""
    reported = job.last_success.details.get(FILES_INTERVAL_S, "") if job.last_success else ""
    return max(application.backup_interval_s, int(reported) if reported.isdecimal() else 0)


def _possible_loss(interval_s: float) -> str:
    return f"scans are slow, so they can lack the changes of the last {format_duration(interval_s)}"


def file_backup_notes(inputs: StatusInputs) -> Iterator[str]:
    """Yield a note for each lengthened interval, and for each shared directory without backups."""
    for application, job in _jobs(inputs):
        interval_s = _interval_s(application, job)
        if application.backup_interval_s < interval_s <= GROWTH_MAX * application.backup_interval_s:
            yield f"backups of the files of {application.name}: {_possible_loss(interval_s)}"
    yield from _protection_notes(inputs)
    for group, service in inputs.expected.unsaved_files:
        yield (
            f"hamgr takes no backups of the files of {group}/{service}; back them up yourself, or "
            "run `hamgr app adopt --backup`"
        )


def _protection_notes(inputs: StatusInputs) -> Iterator[str]:
    """Yield for each repository whether it would survive root on a node."""
    owners = {each.backup_group: each.name for each in inputs.expected.applications}
    for job in job_rows(inputs):
        details = job.last_success.details if job.last_success and job.group in owners else {}
        for key, title in ((PROTECTION, "repository"), (SECOND_PROTECTION, "second repository")):
            if key not in details:
                continue
            state = HistoryProtection.UNVERIFIED if job.failure else details[key]
            text = f"the backups in the {title} of {owners[job.group]} are {state}"
            if state == HistoryProtection.PROTECTED:
                text += (
                    f" for {HISTORY_DAYS} days from S3 requests with the nodes' keys; "
                    "their rights outside S3 are not tested"
                )
            else:
                text += f"; `hamgr job run {job.subject}` says why"
            yield text


def with_common_periods(inputs: StatusInputs, groups: Sequence[GroupRow]) -> tuple[GroupRow, ...]:
    """Shorten the recoverable period of each application's database to that of its files."""
    rows = {each.name: each for each in groups}
    for application, job in _jobs(inputs):
        if application.has_saved_files and (group := rows.get(application.parts["database"][0])):
            files = job.last_success.details if job.last_success else {}
            services = (replace(s, details=_within(s.details, files)) for s in group.services)
            rows[group.name] = replace(group, services=tuple(services))
    return tuple(rows.values())


def _within(details: Mapping[str, DetailValue], files: Mapping[str, str]) -> dict[str, DetailValue]:
    """Both have whole seconds in UTC, so their texts are in chronological order."""
    others = {key: value for key, value in details.items() if key not in _PERIOD}
    starts, ends = ([str(each.get(key, "")) for each in (details, files)] for key in _PERIOD)
    if not all((*starts, *ends)) or max(starts) > min(ends):
        return others
    return others | {RECOVERABLE_FROM: max(starts), RECOVERABLE_UNTIL: min(ends)}


def _jobs(inputs: StatusInputs) -> Iterator[tuple[ExpectedApplication, JobStatus]]:
    owners = {each.backup_group: each for each in inputs.expected.applications if each.backup_group}
    for job in job_rows(inputs) if owners else ():
        if job.group in owners and job.name == owners[job.group].backup_job:
            yield owners[job.group], job
