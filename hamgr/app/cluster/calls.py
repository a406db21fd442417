"""Sends a task from `app.tasks` to a node, and returns the task's result (rule 35.12).

The leader stores the request in the operation's checkpoint, and reads the result from the executing
node's status. The task runs as a job of a group, normally the database's. A node ends its jobs
before their group can fail over, so a task never runs on two nodes at once.
"""

import math
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, cast, get_args

import msgspec

from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.procedure import is_down
from hamgr.admin.operations.restore import SILENCE_S
from hamgr.app.cluster.checks import reports
from hamgr.app.tasks import ORDER_OPTION, BackUpFiles, NodeTask, ResultT
from hamgr.client import jobs
from hamgr.client.agent import AgentDown, AgentError, AgentRefused
from hamgr.config.apps.application import ALLOW_EMPTY, FILES_JOB, TASK_JOB
from hamgr.model.jobs import Run, RunState, job_unit_name
from hamgr.model.operation import TaskOrder, TaskReport
from hamgr.model.types import GroupName
from hamgr.status.inputs import StatusInputs
from hamgr.status.jobs import job_rows

REPORT_S = 10.0
"""How long a task's report may take to arrive after its job has ended."""
STARTS_MAX = 5
"""The maximum number of starts of a task whose process or node keeps dying."""


@dataclass(frozen=True)
class NodeCalls:
    """Runs one application's tasks and backups on the nodes. The methods raise OperationError."""

    run: OperationAttempt
    app: str

    def call(
        self, task: NodeTask[ResultT], meanwhile: Callable[[], object] = lambda: None
    ) -> ResultT:
        """Run a task on its node, wait without a time limit, and return the task's result.

        `meanwhile` is called several times a second. If it raises, the task is cancelled.
        """
        result = _Call(self.run, self.app, task, meanwhile).result()
        [result_type] = get_args(vars(type(task))["__orig_bases__"][0])
        return cast(ResultT, msgspec.convert(result, result_type))

    def end_tasks(self) -> None:
        """Cancel the task that runs on the primary's node, if any, and wait for its end."""
        self._end_job(f"{self.app}-db", TASK_JOB)

    def back_up_after(self, point: int) -> str:
        """Back up the files once the Unix time `point` has passed. Return the backup ID, or ""."""
        # Cancel a running scheduled backup. It has a low priority, so waiting for it would prolong
        # the downtime.
        self._end_job(self._backups, FILES_JOB)
        time.sleep(min(2.0, max(0.0, point + 1 - time.time())))
        return self.call(BackUpFiles(users_wait=True))

    def begin_backup(self, *, allows_empty: bool = True) -> None:
        """Start a backup of the files and the application's version number, without waiting.

        Call this after a restore or a change of the version. A later restore takes the files and
        the version of a time from the preceding backup, so it would bring back the files from
        before that operation, or refuse the time as one of another version. A failure to start is
        ignored, because the next scheduled backup serves the same purpose.

        Pass `allows_empty=False` if the operation has left the files alone, and thus cannot explain
        a directory that has become empty.
        """
        arguments = (ALLOW_EMPTY,) if allows_empty else ()
        with suppress(AgentError):
            jobs.start(self.run.run_dir, self._backups, FILES_JOB, arguments)

    def backup_s(self) -> float:
        """Return the seconds that the last backup of the files took, or 0."""
        rows = job_rows(self.run.inputs())
        runs = (row.last_success for row in rows if row.group == self._backups)
        return sum(each.ended_at - each.started_at for each in runs if each)

    @property
    def _backups(self) -> GroupName:
        return f"{self.app}-backup"

    def _end_job(self, group: GroupName, name: str) -> None:
        def obstacle(_: StatusInputs) -> str:
            # Send the cancellation again at each poll until the job has ended, because a single
            # request can be lost.
            try:
                last = jobs.cancel(self.run.run_dir, group, name)
            except AgentRefused:
                return ""
            except AgentDown as error:
                return str(error)
            return "" if last.is_finished else f"the job {name} is ending on {last.node}"

        self.run.require(obstacle)


class _Call:
    """One execution of a task: starts the job that runs the task, and waits for its result.

    If a former leader has already started the job, that job is awaited instead.
    """

    def __init__(
        self,
        run: OperationAttempt,
        app: str,
        task: NodeTask[Any],
        meanwhile: Callable[[], object],
    ) -> None:
        self._run = run
        self._app = app
        self._task = task
        self._meanwhile = meanwhile
        self._group = f"{app}-{task.group_suffix}"
        self._last_contact = time.monotonic()
        self._report: TaskReport | None = None
        self._job_run: Run | None = None
        self._advanced_at = time.monotonic()

    def result(self) -> object:
        try:
            for attempt in range(STARTS_MAX if self._task.is_repeatable else 1):
                if attempt or not self._resume():
                    self._start()
                self._run.poll(self._running, math.inf)
                if report := self._final_report():
                    return report.result
            raise OperationError(
                f"the job {self._group}/{self._task.job} was interrupted", "see `hamgr job list`"
            )
        except OperationError:
            # Remove the task from the checkpoint before cancelling its job. Even if the
            # cancellation is lost, a queued job then finds nothing to do. For a task that must run
            # only once, store an empty `TaskOrder`, which tells the next leader not to start the
            # task again.
            spent = TaskOrder(id="", caller=self._caller, request={})
            self._run.save(task=None if self._task.is_repeatable else spent)
            if not (self._job_run and self._job_run.is_finished):
                with suppress(AgentError):
                    jobs.cancel(self._run.run_dir, self._group, self._task.job)
            raise

    @property
    def _caller(self) -> str:
        return self._run.key(type(self._task).__name__)

    def _resume(self) -> bool:
        """Take over this task's job, if it was started before the operation was interrupted.

        Return False if there is no such job, so that the caller must start the task.
        """
        order = self._run.inherited_task
        if order is None or order.caller != self._caller or order != self._run.checkpoint.task:
            return False
        # Clear `inherited_task`, so that only this call reuses the earlier job. If the step sends
        # the same request again, as after a failover of the database, the task must run again.
        self._run.inherited_task = None
        if order.run is None and not self._task.is_repeatable:
            raise OperationError("the leader has failed during work that runs only once")
        self._job_run = order.run
        return order.run is not None

    def _start(self) -> None:
        run = self._run
        request = msgspec.to_builtins(self._task)
        order = TaskOrder(id=secrets.token_hex(8), caller=self._caller, request=request)
        run.save(task=order)
        self._job_run = None
        self._report = None

        def obstacle(_: StatusInputs) -> str:
            self._meanwhile()
            arguments = (ORDER_OPTION, order.id)
            try:
                self._job_run = jobs.start(run.run_dir, self._group, self._task.job, arguments)
            except AgentError as error:
                # Do not retry a task that may run only once. The job may have started although the
                # answer was lost, so a second request could run the task twice.
                if not self._task.is_repeatable:
                    raise OperationError(error.cause, error.remedy) from None
                return self._tolerate(error)
            return ""

        run.poll(obstacle, math.inf)
        self._last_contact = time.monotonic()
        run.save(task=msgspec.structs.replace(order, run=self._job_run))

    def _running(self, inputs: StatusInputs) -> str:
        """Return what the job is doing, or "" once it has ended or its node has failed."""
        assert self._job_run is not None
        self._meanwhile()
        self._missing_report(inputs)
        if is_down(inputs, self._job_run.node):
            return ""
        self._require_progress()
        try:
            current = jobs.query(self._run.run_dir, self._group, self._task.job, self._job_run)
        except AgentError as error:
            return self._tolerate(error)
        self._job_run = current
        self._last_contact = time.monotonic()
        return "" if current.is_finished else current.text or f"working on {current.node}"

    def _require_progress(self) -> None:
        """Fail if the task has made no progress for `stall_s` seconds, a limit that the task sets.

        The leader enforces this limit, because a task that hangs cannot do so itself.
        """
        if self._report and self._report.stall_s:
            limit_s = min(self._report.stall_s, self._run.timeout_s)
            if time.monotonic() > self._advanced_at + limit_s:
                raise OperationError(
                    f"the job {self._group}/{self._task.job} made no progress for {limit_s:.0f} s",
                    "see `hamgr status`, and check the node's disks and the shared files",
                )

    def _tolerate(self, error: AgentError) -> str:
        """Return the text of `error`, which makes the caller keep waiting.

        Raise OperationError once the job has been unreachable for longer than a failover takes.
        """
        if time.monotonic() > self._last_contact + max(SILENCE_S, self._run.timeout_s):
            raise OperationError(error.cause, error.remedy) from None
        return str(error)

    def _missing_report(self, inputs: StatusInputs) -> str:
        """Read the task's report. Return "" if it has the result, or else the reason to wait."""
        order = self._run.checkpoint.task
        assert order is not None and self._job_run is not None
        status = reports(inputs, self._app).get(self._job_run.node)
        if status and status.task and status.task.id == order.id:
            if self._report is None or _position(status.task) != _position(self._report):
                self._advanced_at = time.monotonic()
            self._report = status.task
            self._run.progress = status.task.progress
        return "" if self._report and self._report.is_finished else "waiting for the result"

    def _final_report(self) -> TaskReport | None:
        """Return the ended task's report, or None if the task was interrupted.

        Raises OperationError if the task has failed or was cancelled.
        """
        ended = self._job_run
        assert ended is not None
        if ended.state is RunState.CANCELLED:
            raise OperationError(ended.text)
        if ended.state not in (RunState.SUCCEEDED, RunState.FAILED):
            return None
        self._run.poll(self._missing_report, REPORT_S)
        report = self._report
        if report and report.error:
            raise OperationError(f"on {ended.node}, {report.error.cause}", report.error.remedy)
        if ended.state is RunState.FAILED:
            unit = job_unit_name(self._group, self._task.job)
            remedy = f"read `journalctl -u {unit}` there"
            raise OperationError(f"the job failed on {ended.node}: {ended.text}", remedy)
        return report if report and report.is_finished else None


def _position(report: TaskReport) -> tuple[float, int | None]:
    """Return the fields of a report whose change shows that the task is making progress.

    The estimated remaining time is left out, because it changes even while the task hangs.
    """
    return report.stall_s, report.progress.done if report.progress else None
