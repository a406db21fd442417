"""The state and the requirements of scheduled jobs."""

from collections.abc import Iterator, Sequence

from hamgr.model.jobs import JobStatus, job_unit_name
from hamgr.model.retention import SHRINKAGE
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import GroupRow, ProblemCode, Requirement, degraded, met


def job_rows(inputs: StatusInputs) -> tuple[JobStatus, ...]:
    """Return each job as the agent with the newest record reports it, usually the holder."""
    rows = {job.subject: job for job in inputs.agent.jobs} if inputs.agent else {}
    for agent in inputs.agents.values():
        for job in agent.jobs:
            if job.subject in rows:
                rows[job.subject] = max(rows[job.subject], job, key=_recency)
    return tuple(rows.values())


def job_findings(inputs: StatusInputs, groups: Sequence[GroupRow]) -> Iterator[Requirement]:
    """Yield a finding for each job with a schedule. The others report to their requester."""
    yield from _shrinkages(inputs)
    managed = {group.name for group in groups if group.active and not group.in_maintenance}
    for job in (each for each in job_rows(inputs) if each.schedule):
        if run := job.failure:
            yield degraded(
                ProblemCode.JOB_FAILED,
                job.subject,
                f"job {job.subject} failed on {run.node}: {run.message}",
                f"read `journalctl -u {job_unit_name(job.group, job.name)}` on {run.node}, remove "
                f"the cause, and run `hamgr job run {job.subject}`",
            )
        elif job.is_overdue and job.group in managed:
            text = f"job {job.subject} has not succeeded at its last two scheduled times"
            yield degraded(ProblemCode.JOB_OVERDUE, job.subject, text)
        else:
            yield met(ProblemCode.JOB_FAILED, job.subject)


def _shrinkages(inputs: StatusInputs) -> Iterator[Requirement]:
    """Yield the losses of data that the last successful run of each backup job has reported."""
    for job in job_rows(inputs):
        shrinkage = job.last_success.details.get(SHRINKAGE) if job.last_success else None
        if not shrinkage:
            continue
        # A restore in place would discard the work since the deletion, so a copy is advised.
        restore = "from a restored copy"
        backup = f"hamgr database backup {job.group}"
        for application in inputs.expected.applications:
            if application.backup_group and job.group in application.groups:
                restore = f"with `hamgr app restore {application.name} --to TIME --copy`"
                backup = f"hamgr app backup {application.name}"
        yield degraded(
            ProblemCode.DATA_SHRUNK,
            job.subject,
            f"job {job.subject} has found that {shrinkage}, so its backups no longer expire",
            f"get the data back {restore}, or if the deletion was intended, run "
            f"`{backup} --accept-deletion`",
        )


def _recency(job: JobStatus) -> list[tuple[float, ...]]:
    return [
        (run.id, run.ended_at, run.is_finished, run.started_at, bool(run.message))
        for run in reversed(job.runs)
    ]
