"""Runs a task in a job on behalf of an operation, and reports progress and result (rule 35.12).

An *order* is an operation's instruction to run one task. The job's arguments have only the order's
ID. The job reads the task itself from the operation's authenticated record, so somebody who may
start the job still cannot choose what it does.
"""

import fcntl
import os
import sys
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn

from msgspec import DecodeError, ValidationError, convert, json

from hamgr.adapters.process.masking import masked
from hamgr.app.node.applied import RUN_DIR, STATE_DIR, read_application
from hamgr.app.node.progress import ProgressSink
from hamgr.app.secrets import AppError, AppSecrets
from hamgr.app.tasks import NodeTask
from hamgr.client import agent
from hamgr.client.agent import AgentError
from hamgr.config.apps.application import DATABASE_PASSWORD, Application, task_report_file
from hamgr.config.schema import Config
from hamgr.files import write_file
from hamgr.model.errors import Finding, HamgrError, abridged
from hamgr.model.operation import OperationState, StepProgress, TaskOrder, TaskReport
from hamgr.model.records import Request
from hamgr.waiting import wait_while

ORDER_WAIT_S = 30.0
"""How long a job waits for its order to appear in the operation's record. The request to start the
job can reach this node before the updated record does."""
_CAUSE_BYTES_MAX = 1500
_REMEDY_BYTES_MAX = 500


@dataclass(frozen=True, kw_only=True)
class TaskContext:
    """What the execution of a request needs besides the request itself."""

    config: Config
    app: Application
    secrets: AppSecrets
    operation_id: str
    progress: ProgressSink
    limit_stall: Callable[[float], None] = lambda _: None
    """A task calls this with a number of seconds. From then on, the leader fails the task if it
    reports no progress for that long."""

    @property
    def password(self) -> str:
        """The password of the application's database user."""
        return self.secrets.value(DATABASE_PASSWORD)

    @property
    def secret_values(self) -> dict[str, str]:
        """The application's secret variables, by name."""
        return {name: self.secrets.value(name) for name in self.app.secret_names}


def running_operation(app: str) -> Request | None:
    """Return the application's running operation, if it has one. Raises AgentError."""
    snapshot = agent.status(RUN_DIR).snapshot
    for request in snapshot.requests if snapshot else ():
        is_own = request.operation and request.operation.arguments.get("app") == app
        if is_own and request.operation_state is OperationState.RUNNING:
            return request
    return None


def run_order(
    name: str, job: str, order_id: str, execute: Callable[[Any, TaskContext], object]
) -> None:
    """Execute an order for the application `name`, and report what `execute` returns or raises.

    Exits with status 1 on failure. If `order_id` belongs to no running operation, exits without a
    report, so that the report of the current order is not overwritten.
    """
    operation_id, order = _await_order(name, order_id)
    reports = _ReportFile(name, order_id)
    earlier = reports.read()
    hidden = list[str]()
    try:
        request = _decode(order, job)
        if not request.is_repeatable and earlier and earlier.is_finished:
            sys.exit(str(earlier.error) if earlier.error else 0)
    except AppError as error:
        reports.begin()
        reports.fail(error.finding)
    reports.begin()
    try:
        config, app, secrets = read_application(name)
        context = TaskContext(
            config=config,
            app=app,
            secrets=secrets,
            operation_id=operation_id,
            progress=reports.show_progress,
            limit_stall=reports.limit_stall,
        )
        hidden += context.secret_values.values()
        hidden += (text.strip() for text in secrets.copies.values())
        if not request.is_repeatable:
            _record_only_run(name, order_id)
        result = execute(request, context)
    except Exception as error:  # noqa: BLE001 - the operation must also learn of a bug
        reports.fail(_public_finding(error, hidden))
    reports.update(TaskReport(id=order_id, is_finished=True, result=result))


def _await_order(app: str, order_id: str) -> tuple[str, TaskOrder]:
    """Wait until a running operation of `app` has the order `order_id`.

    Returns the operation's ID and the order. Exits with an error after ORDER_WAIT_S seconds.
    """
    found = list[tuple[str, TaskOrder]]()

    def is_missing() -> bool:
        try:
            request = running_operation(app)
        except AgentError:
            return True
        order = request.operation.checkpoint.task if request and request.operation else None
        if request and order and order.id == order_id:
            found.append((request.id, order))
        return not found

    if wait_while(is_missing, ORDER_WAIT_S, interval_s=0.1):
        sys.exit(f"no running operation of {app} has ordered this task; use `hamgr app`")
    return found[0]


def _decode(order: TaskOrder, job: str) -> NodeTask[Any]:
    for kind in NodeTask.__subclasses__():
        if kind.job == job and kind.__name__ == order.request.get("type"):
            with suppress(ValidationError):
                return convert(order.request, kind)
    raise AppError(
        f"the job {job} on this node does not understand the request",
        "install the same version of hamgr on all nodes",
    )


def _record_only_run(app: str, order_id: str) -> None:
    """Record the start of an order that may run only once. Raise AppError on a second start.

    The record is a separate file on the disk, because the task's report does not survive a reboot.
    """
    file = STATE_DIR / f"app-{app}.order"
    if file.exists() and file.read_text() == order_id:
        raise AppError("the task was interrupted on this node, and cannot be repeated safely")
    write_file(file, order_id.encode())


def _public_finding(error: Exception, secrets: Iterable[str]) -> Finding:
    """Describe an error for the status, which is sent to all nodes and read by other users."""
    if isinstance(error, HamgrError):
        finding = error.finding
    elif isinstance(error, OSError):
        finding = Finding(str(error))
    else:
        traceback.print_exception(error)
        finding = Finding(f"{type(error).__name__}: {error}", "see `hamgr app logs`")

    def public(text: str, bytes_max: int) -> str:
        # Replace bytes that are not UTF-8, as in some file names, because JSON cannot represent
        # them.
        text = text.encode(errors="replace").decode()
        # Mask the secrets before shortening the text, because a truncated secret would no longer be
        # recognized.
        text = masked(text, tuple(secrets))
        text = "".join(each if each.isprintable() else " " for each in text)
        return abridged(text, bytes_max)

    return Finding(
        public(finding.cause, _CAUSE_BYTES_MAX), public(finding.remedy, _REMEDY_BYTES_MAX)
    )


class _ReportFile:
    """Reads and writes one order's report, which the agent publishes as `AppReport.task`."""

    def __init__(self, app: str, order_id: str) -> None:
        self._file = task_report_file(app)
        self._id = order_id
        self._stall_s = 0.0

    def read(self) -> TaskReport | None:
        """Return the stored report, if it is about this order."""
        with suppress(OSError, DecodeError):
            report = json.decode(self._file.read_bytes(), type=TaskReport)
            return report if report.id == self._id else None
        return None

    def begin(self) -> None:
        self.update(TaskReport(id=self._id), is_first=True)

    def show_progress(self, progress: StepProgress | None) -> None:
        with suppress(OSError):
            self.update(TaskReport(id=self._id, progress=progress, stall_s=self._stall_s))

    def limit_stall(self, seconds: float) -> None:
        self._stall_s = seconds
        self.update(TaskReport(id=self._id, stall_s=seconds))

    def fail(self, error: Finding) -> NoReturn:
        self.update(TaskReport(id=self._id, is_finished=True, error=error))
        sys.exit(str(error))

    def update(self, report: TaskReport, *, is_first: bool = False) -> None:
        # Do not write if a later order has taken over the file with its first report. The task job
        # and the backup job share this file, so an abandoned run of one job could otherwise
        # overwrite the other's report.
        with open(os.open(self._file.with_suffix(".lock"), os.O_CREAT, 0o600)) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if is_first or self.read():
                write_file(self._file, json.encode(report), durable=False)
