"""The backups of directories and configurations, as the job of each application reports them."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime

from msgspec.structs import replace

from hamgr.model.database.backups import RECOVERABLE_FROM, RECOVERABLE_UNTIL
from hamgr.model.jobs import JobStatus, RunState
from hamgr.model.probes import ExpectedApplication
from hamgr.ports import DetailValue
from hamgr.status.formatting import format_duration
from hamgr.status.inputs import StatusInputs
from hamgr.status.jobs import job_rows
from hamgr.status.model import GroupRow, ProblemCode, Requirement, degraded, met

DELAY_MAX_S = 90.0
"""By how much the last backup may be older than `files_interval` before that is reported."""
_PERIOD = (RECOVERABLE_FROM, RECOVERABLE_UNTIL)


def file_backup_findings(inputs: StatusInputs) -> Iterator[Requirement]:
    """Yield for each application with a `backup` table whether a recent backup exists."""
    for application, job in _jobs(inputs):
        assert inputs.agent is not None
        now = datetime.fromisoformat(inputs.agent.wall_clock).timestamp()
        if found := _defect(application, job, now):
            text = f"backups of the files and configuration of {application.name}: {found[0]}"
            finding = degraded(ProblemCode.NOT_RECOVERABLE, job.subject, text, found[1])
            cause = f"{ProblemCode.JOB_FAILED}/{job.subject}"
            yield replace(finding, cause=cause, is_planned=not (job.last_success or job.failure))
        else:
            yield met(ProblemCode.NOT_RECOVERABLE, job.subject)


def _defect(application: ExpectedApplication, job: JobStatus, now: float) -> tuple[str, str] | None:
    """Return a text and its remedy."""
    last = job.last_success
    interval_s = application.backup_interval_s
    if job.failure:
        return "the last one has failed", "remove the cause, and run `hamgr app backup`"
    if last is None:
        return "the first one is not complete", "wait, or see `hamgr job list`"
    age_s = now - last.started_at
    is_overdue = abs(age_s) > interval_s + DELAY_MAX_S
    is_running = any(run.state is RunState.RUNNING for run in job.runs)
    lacks_period = application.has_saved_files and RECOVERABLE_UNTIL not in last.details
    if lacks_period or (is_overdue and is_running):
        remedy = "check the repository and the file system, or raise backup.files_interval"
        return "one takes longer than half the interval, so files can be missing", remedy
    text = f"the last one began {format_duration(max(0, age_s))} ago"
    return (text, "see `hamgr job list`") if is_overdue else None


def file_backup_notes(inputs: StatusInputs) -> Iterator[str]:
    """Yield a note for each shared directory that no application's row describes."""
    for group, service in inputs.expected.unsaved_files:
        yield (
            f"hamgr takes no backups of the files of {group}/{service}; back them up yourself, or "
            "run `hamgr app adopt --backup`"
        )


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
