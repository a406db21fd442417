"""Decides from a job's history when it is due or overdue. Times are Unix seconds."""

from itertools import takewhile

from hamgr.drivers.settings import JobConfig
from hamgr.model.jobs import JobHistory, Run, RunState, Trigger
from hamgr.model.types import SECOND
from hamgr.options.schedule import next_time

CLOCK_ERROR_S = 300.0
"""A recorded time further in the future is ignored, so that a wrong clock cannot suspend a job."""
OVERDUE_AFTER_S = 300.0
EARLY_RETRIES = 3
EARLY_RETRY_S = 30.0


def trigger(job: JobConfig, history: JobHistory, able_since: float, now: float) -> Trigger | None:
    """Return why a run is due on a node that could have run the job from `able_since` on."""
    if not job.schedule:
        return None
    known = filter(None, (history.last_success, history.failure, *history.runs))
    runs = sorted((run for run in known if not run.is_variant), key=lambda run: run.id)
    times = (history.since, *(run.started_at or run.queued_at for run in runs))
    served = max((each for each in times if 0 < each <= now + CLOCK_ERROR_S), default=able_since)
    if _next(job, max(served, able_since)) <= now or (job.runs_at_once and not runs):
        return Trigger.SCHEDULE
    if job.catch_up and _next(job, served) <= now:
        return Trigger.CATCH_UP
    for run in runs[-1:]:
        if run.state is RunState.INTERRUPTED and job.catch_up:
            return Trigger.CATCH_UP
        if run.state is RunState.FAILED and 0 < _retry_pause_s(job, runs) <= now - run.ended_at:
            return Trigger.RETRY
    return None


def _retry_pause_s(job: JobConfig, runs: list[Run]) -> float:
    """Return the pause after the last of `runs`, which has failed, or 0 for no repetition.

    A failover can fail a driver's backup or drill. The first repetitions therefore come soon, so
    that the cluster does not stay degraded for an hour after the cause has gone.
    """
    pause_s = job.retry_after / SECOND
    failures = takewhile(lambda run: run.state is not RunState.SUCCEEDED, reversed(runs))
    if job.is_from_driver and len({run.id for run in failures}) <= EARLY_RETRIES:
        return min(pause_s, EARLY_RETRY_S)
    return pause_s


def is_overdue(job: JobConfig, history: JobHistory, now: float) -> bool:
    """Return whether two scheduled times have passed without a success, for whatever reason."""
    times = (history.since, history.last_success.ended_at if history.last_success else 0)
    since = max((each for each in times if each <= now + CLOCK_ERROR_S), default=0)
    if not job.schedule or not since:
        return False
    is_running = any(run.state is RunState.RUNNING for run in history.runs)
    allowance_s = OVERDUE_AFTER_S + (job.timeout / SECOND if is_running else 0)
    return now > _next(job, _next(job, since)) + allowance_s


def _next(job: JobConfig, after: float) -> float:
    return next_time(job.schedule, job.time_zone, after)
