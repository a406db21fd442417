"""Translates systemd's unit states and results to service states and messages.

Sources: org.freedesktop.systemd1(5) for job results; systemd.exec(5), $SERVICE_RESULT, for unit
results.
"""

from typing import NamedTuple

from hamgr.adapters.process.client import signal_name
from hamgr.model.types import ObservedState

_STATES = {
    "active": ObservedState.STARTED,
    "reloading": ObservedState.STARTED,
    "refreshing": ObservedState.STARTED,
    "inactive": ObservedState.STOPPED,
}
"""Maps ActiveState to a service state. All other values, including the transitional ones, count as
failed: processes may exist, but the service does not work.
"""
JOBS = {
    "canceled": "the job was cancelled",
    "timeout": "the job timed out (JobTimeoutSec=)",
    "failed": "the unit failed",
    "dependency": "a required unit failed",
    "skipped": "the job was skipped",
    "invalid": "the job is not applicable to this unit",
    "assert": "an assertion of the unit was not met (Assert…=)",
    "unsupported": "this machine does not support the unit type",
    "collected": "the unit was unloaded",
    "once": "the unit can be started only once per boot",
}
"""Messages for the results in JobRemoved, except "done"."""
_RESULTS = {
    "protocol": "the service did not follow the startup protocol of its Type=",
    "timeout": "timeout of the unit exceeded (TimeoutStartSec=, TimeoutStopSec=)",
    "watchdog": "the service's watchdog expired (WatchdogSec=)",
    "exec-condition": "ExecCondition= was not met",
    "oom-kill": "killed by the out-of-memory killer",
    "start-limit-hit": "start rate limit reached (StartLimitBurst=)",
    "resources": "systemd could not set up the unit; see the journal",
}
_SYSTEMD_EXIT_STATUSES = {
    200: "cannot change to the working directory",
    203: "the program cannot be executed",
    216: "unknown group",
    217: "unknown user",
    226: "cannot set up namespaces",
}
"""Exit statuses set by systemd itself (systemd.exec(5), "Process Exit Codes")."""

# The values of ExecMainCode (sigaction(2)).
CLD_EXITED = 1
CLD_KILLED = 2
CLD_DUMPED = 3


_BY_PROCESS = {"exit-code": (CLD_EXITED,), "signal": (CLD_KILLED,), "core-dump": (CLD_DUMPED,)}
"""Unit results caused by a process, with the ExecMainCode that shows it was the main process."""


class ExitInfo(NamedTuple):
    """How the main process of a service exited, and the resulting unit result."""

    result: str = "success"
    """The unit's Result property."""
    code: int = 0
    """ExecMainCode: 0, or one of CLD_*."""
    status: int = 0
    """ExecMainStatus: an exit status or a signal."""


def service_state(active: str) -> ObservedState:
    """Return the service state that corresponds to an ActiveState."""
    return _STATES.get(active, ObservedState.FAILED)


def describe_exit(info: ExitInfo) -> str:
    """Describe how the main process exited. Return "" if it has not exited."""
    if info.code == CLD_EXITED:
        reason = _SYSTEMD_EXIT_STATUSES.get(info.status)
        return f"exit status {info.status}" + (f": {reason}" if reason else "")
    if info.code in (CLD_KILLED, CLD_DUMPED):
        core = ", with a core dump" if info.code == CLD_DUMPED else ""
        return f"killed by {signal_name(info.status)}{core}"
    return ""


def describe_failure(info: ExitInfo) -> str:
    """Describe why a unit failed. Return "" if it has not failed."""
    if info.result == "success":
        return ""
    if info.result in _BY_PROCESS:
        if info.code in _BY_PROCESS[info.result] and info.status:
            return describe_exit(info)
        return "a control command such as ExecStartPre= failed"
    return _RESULTS.get(info.result, info.result)


def describe_job_result(result: str) -> str:
    """Describe the result of a job that did not succeed."""
    return JOBS.get(result, result)
