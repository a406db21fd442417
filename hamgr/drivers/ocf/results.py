"""Interprets the exit status of a resource agent.

Sources: Pacemaker Administration, "OCF Return Codes"; OCF resource agent API 1.1, section 3.5.
"""

from typing import NamedTuple

from hamgr.adapters.process.client import CommandResult, join_lines
from hamgr.drivers.ocf.environment import REASON_PREFIX
from hamgr.model.types import ObservedState

OK, GENERIC, ARGS, UNIMPLEMENTED, PERM, INSTALLED, CONFIGURED, NOT_RUNNING = range(8)
PROMOTED = 8
FAILED_PROMOTED = 9
DEGRADED = 190
DEGRADED_PROMOTED = 191
DESCRIPTIONS = {
    OK: "running",
    GENERIC: "failed",
    ARGS: "invalid parameters on this node",
    UNIMPLEMENTED: "action not implemented by the resource agent",
    PERM: "insufficient privileges",
    INSTALLED: "not installed",
    CONFIGURED: "not configured correctly",
    NOT_RUNNING: "not running",
    PROMOTED: "promoted",
    FAILED_PROMOTED: "failed while promoted",
    DEGRADED: "running, but degraded",
    DEGRADED_PROMOTED: "promoted, but degraded",
}
_STATES = {
    OK: ObservedState.STARTED,
    DEGRADED: ObservedState.STARTED,
    PROMOTED: ObservedState.PROMOTED,
    DEGRADED_PROMOTED: ObservedState.PROMOTED,
    NOT_RUNNING: ObservedState.STOPPED,
}
_CANNOT_RUN = frozenset({INSTALLED, ARGS})
"""Probe results that imply a stopped service (Pacemaker's pcmk_xe_mask_probe_failure)."""
_HARD_ERRORS = frozenset({ARGS, UNIMPLEMENTED, PERM, INSTALLED, CONFIGURED})
"""Errors after which a start or promotion is not retried on this node. These are Pacemaker's hard
errors plus CONFIGURED, which Pacemaker treats as fatal on all nodes."""
_DEGRADED = frozenset({DEGRADED, DEGRADED_PROMOTED})
_SUCCESS = {
    "start": {OK, DEGRADED},
    "promote": {OK, DEGRADED, PROMOTED, DEGRADED_PROMOTED},
    "demote": {OK, DEGRADED, NOT_RUNNING},
    "stop": {OK, NOT_RUNNING},
}
"""Exit statuses that count as success. A service that is not running counts as demoted."""


class AgentResult(NamedTuple):
    """The meaning of a resource agent's exit status for one action."""

    ok: bool
    state: ObservedState = ObservedState.UNKNOWN
    reason: str = ""
    cannot_run: bool = False
    """Set by a probe that found that the service cannot run on this node."""


def interpret(action: str, result: CommandResult, promotable: bool, active: bool) -> AgentResult:
    """Interpret the result of an action. `active` is whether this node should be the holder."""
    if result.exec_failed:
        # Pacemaker's executor also reports a missing resource agent as "not installed".
        result = CommandResult(INSTALLED, "", result.output)
    if result.abort_reason or result.code is None or result.code < 0:
        return AgentResult(ok=False, reason=_with_output(result.status, result))
    code = result.code
    if action == "probe":
        return _interpret_probe(code, result, promotable)
    if action == "monitor":
        return _interpret_monitor(code, result, promotable, active)
    return AgentResult(
        code in _SUCCESS[action],
        ObservedState.ABSENT if code in _HARD_ERRORS else ObservedState.UNKNOWN,
        _with_output("" if code == OK else describe_code(code), result),
    )


def describe_code(code: int) -> str:
    """Return the meaning and number of an exit status, such as "not running (exit status 7)"."""
    if code in DESCRIPTIONS:
        return f"{DESCRIPTIONS[code]} (exit status {code})"
    return f"exit status {code}"


def error_summary(output: str) -> str:
    """Return the last distinct error lines of a resource agent's output, or "" if it has none.

    Error lines come from ocf_exit_reason and from `ocf_log err`.
    """
    lines = [
        line.removeprefix(REASON_PREFIX).removeprefix("ERROR:").strip()
        for line in output.splitlines()
        if line.startswith((REASON_PREFIX, "ERROR:"))
    ]
    return join_lines(list(dict.fromkeys(filter(None, lines))))


def _interpret_probe(code: int, result: CommandResult, promotable: bool) -> AgentResult:
    reason = _with_output(describe_code(code), result)
    if code in _CANNOT_RUN:
        return AgentResult(ok=True, state=ObservedState.STOPPED, reason=reason, cannot_run=True)
    state = _state(code, promotable)
    is_normal = code in (OK, NOT_RUNNING, PROMOTED)
    return AgentResult(state is not ObservedState.FAILED, state, "" if is_normal else reason)


def _interpret_monitor(
    code: int, result: CommandResult, promotable: bool, active: bool
) -> AgentResult:
    reason = _with_output(describe_code(code), result)
    if code == UNIMPLEMENTED:
        # As in Pacemaker, an unimplemented recurring action causes no recovery.
        return AgentResult(ok=True, state=ObservedState.UNKNOWN, reason=reason)
    state = _state(code, promotable)
    if state is (ObservedState.PROMOTED if promotable and active else ObservedState.STARTED):
        return AgentResult(ok=True, state=state, reason=reason if code in _DEGRADED else "")
    if state is ObservedState.STARTED:
        reason = _with_output("running, but not promoted", result)
    elif state is ObservedState.PROMOTED:
        reason = _with_output("promoted, but should be a replica", result)
    return AgentResult(ok=False, state=state, reason=reason)


def _state(code: int, promotable: bool) -> ObservedState:
    state = _STATES.get(code, ObservedState.FAILED)
    return ObservedState.STARTED if state is ObservedState.PROMOTED and not promotable else state


def _with_output(status: str, result: CommandResult) -> str:
    """Append the resource agent's error lines, or else its last lines of output, to a status."""
    return ": ".join(filter(None, (status, error_summary(result.output) or result.summary)))
