"""The state and the requirements of scheduled jobs."""

from collections.abc import Iterator, Sequence

from hamgr.model.jobs import JobStatus, job_unit_name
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


def _recency(job: JobStatus) -> list[tuple[float, ...]]:
    return [
        (run.id, run.ended_at, run.is_finished, run.started_at, bool(run.message))
        for run in reversed(job.runs)
    ]
