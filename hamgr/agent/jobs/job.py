"""The state of one job on this node, and the rules that exclude two runs (J1 to J3)."""

import logging
from collections import deque
from typing import NamedTuple

from msgspec.structs import asdict, replace

from hamgr.agent.jobs import due
from hamgr.agent.jobs.execution import JobExecution, Launcher
from hamgr.agent.jobs.records import JobRecords
from hamgr.agent.jobs.supervisor import STOP_S
from hamgr.drivers.settings import JobConfig
from hamgr.model.jobs import RUNS_MAX, JobHistory, JobReply, JobStatus, Run, RunState, Trigger
from hamgr.model.types import SECOND, Epoch, NodeName
from hamgr.options.schedule import next_time
from hamgr.options.values import LongTimeSpan

log = logging.getLogger(__name__)

PERMIT_S = 3.0
TAKEOVER_S = PERMIT_S + STOP_S + 2.0
"""How long a new holder waits. The margin covers clock drift and a busy former holder."""
REQUESTS_MAX = RUNS_MAX - 3
"""The history also needs room for a scheduled run, the current run and the latest result."""


class Now(NamedTuple):
    """The values of `time.monotonic` and `time.time`."""

    monotonic: float
    wall: float


class LocalJob:
    """Queues, starts and stops the runs of one job."""

    def __init__(
        self, config: JobConfig, node: NodeName, records: JobRecords, launcher: Launcher
    ) -> None:
        self.config = config
        self._node = node
        self._records = records
        self._launcher = launcher
        self._epoch: Epoch = 0
        self._held_epoch: Epoch = 0
        """The last epoch other than 0. No other node holds the group until that changes."""
        self._held_since = self._started_at = 0.0
        self._able_since = 0.0
        """The Unix time from which this node has been responsible for the current schedule."""
        self._schedule = config.schedule, config.time_zone
        self._queue: dict[tuple[str, ...], Run] = {}
        """The waiting runs by their arguments, oldest first."""
        self._current: tuple[Run, JobExecution] | None = None
        self._results: deque[Run] = deque(maxlen=RUNS_MAX)
        """The latest runs that have ended here, with their output."""

    @property
    def is_idle(self) -> bool:
        """Whether no run is queued or in progress on this node."""
        return self._current is None and not self._queue

    def advance(self, epoch: Epoch, now: Now, *, is_paused: bool = False) -> None:
        """Act on the state of the group, which the caller must have read after `now`.

        `epoch` is 0 unless the group is up on this node under a valid lease. While `is_paused`,
        only requested runs start.
        """
        if epoch != self._epoch:
            self.stop(RunState.INTERRUPTED, f"the group stopped on {self._node}", now)
            self._epoch = epoch
            self._able_since = now.wall
            if epoch not in (0, self._held_epoch):
                self._held_epoch = epoch
                self._held_since = float("inf")
        elif epoch:
            # The group may have started after the first `now`, but not after the second.
            self._held_since = min(self._held_since, now.monotonic)
        schedule = self.config.schedule, self.config.time_zone
        if is_paused or schedule != self._schedule or now.wall < self._able_since:
            self._able_since = now.wall
            self._schedule = schedule
        self._follow(now)
        if epoch and now.monotonic >= self._held_since + TAKEOVER_S:
            self._complete_history()
            history = self._records.history(self.config)
            trigger = due.trigger(self.config, history, self._able_since, now.wall)
            if trigger and not is_paused:
                self._enqueue((), trigger, now)
            if self._current is None and self._queue:
                self._start(now)

    def request(self, arguments: tuple[str, ...], now: Now) -> JobReply:
        """Queue a run, unless one with the same arguments is already waiting."""
        if not self._epoch:
            return JobReply(refusal=f"group {self.config.group} is not active on {self._node}")
        if arguments not in self._queue and len(self._queue) >= REQUESTS_MAX:
            return JobReply(refusal=f"{len(self._queue)} runs are already waiting; try again later")
        return JobReply(run=self._enqueue(arguments, Trigger.REQUEST, now))

    def stop(self, state: RunState, reason: str, now: Now) -> Run | None:
        """End all runs with this result. Return the current run, or else a waiting one."""
        run = None
        for waiting in self._queue.values():
            run = self._record(replace(waiting, state=state, message=reason, ended_at=now.wall))
        self._queue.clear()
        if self._current is not None:
            run, execution = self._current
            execution.stop(state, reason)
        return run

    def find(self, run_id: int) -> Run | None:
        """Return a recent run, with its output if it ran on this node."""
        current = self._current[:1] if self._current else ()
        known = (*current, *self._results, *self._records.history(self.config).runs)
        return next((run for run in known if run.id == run_id), None)

    def status(self, now: Now) -> JobStatus:
        """Return the job's history, with the progress of the current run."""
        job = self.config
        history = self._records.history(self.config)
        if self._current is not None:
            history = history.merge(JobHistory(runs=(self._current[0].without_output(),)))
        next_at = None
        if job.schedule:
            # Rounding lets the cache of `next_time` answer most calls.
            next_at = next_time(job.schedule, job.time_zone, now.wall // 60 * 60)
            if next_at <= now.wall:
                next_at = next_time(job.schedule, job.time_zone, now.wall // 1)
        return JobStatus(
            group=job.group,
            name=job.name,
            schedule=job.schedule,
            next_at=next_at,
            is_overdue=due.is_overdue(job, history, now.wall),
            **asdict(history),
        )

    def _enqueue(self, arguments: tuple[str, ...], trigger: Trigger, now: Now) -> Run:
        if arguments not in self._queue:
            known = self._records.history(self.config).runs
            run = Run(
                id=max([int(now.wall * 1000), *(each.id + 1 for each in known)]),
                node=self._node,
                trigger=trigger,
                is_variant=bool(arguments) and not self.config.is_from_driver,
                queued_at=now.wall,
            )
            self._queue[arguments] = self._record(run)
        return self._queue[arguments]

    def _start(self, now: Now) -> None:
        arguments = next(iter(self._queue))
        run = replace(self._queue.pop(arguments), state=RunState.RUNNING, started_at=now.wall)
        execution = self._launcher.launch(self.config, run, arguments, self._epoch)
        execution.permit(now.monotonic + PERMIT_S)
        self._current = (self._record(run), execution)
        self._started_at = now.monotonic

    def _follow(self, now: Now) -> None:
        if self._current is None:
            return
        execution = self._current[1]
        timeout = self.config.timeout
        if 0 < timeout / SECOND <= now.monotonic - self._started_at:
            execution.stop(RunState.FAILED, f"it exceeded its timeout of {LongTimeSpan(timeout)}")
        execution.permit(now.monotonic + PERMIT_S)
        run = execution.poll()
        self._current = None if run.is_finished else (run, execution)
        if run.is_finished:
            self._results.append(self._record(replace(run, ended_at=now.wall)))

    def _complete_history(self) -> None:
        """Record the end of the runs whose permits have expired without a report."""
        history = self._records.history(self.config)
        if not 0 < history.since <= self._able_since:
            self._records.add(self.config, JobHistory(since=self._able_since))
        own = [*self._queue.values(), *([self._current[0]] if self._current else [])]
        for run in history.runs:
            if not run.is_finished and all(run.id != each.id for each in own):
                message = f"{run.node} lost the group and reported no result"
                self._record(replace(run, state=RunState.INTERRUPTED, message=message))

    def _record(self, run: Run) -> Run:
        self._records.add(self.config, JobHistory(runs=(run.without_output(),)))
        if run.is_finished:
            level = logging.INFO if run.state is RunState.SUCCEEDED else logging.WARNING
            result = ": ".join(filter(None, (run.state, run.message)))
            log.log(level, "%s: job %s %s", self.config.group, self.config.name, result)
        return run
