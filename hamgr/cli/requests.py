"""Confirmation, progress and result output for the commands that submit a request."""

import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from msgspec.structs import replace

from hamgr.cli import screen
from hamgr.cli.options import (
    EXIT_OK,
    EXIT_REFUSED,
    EXIT_UNKNOWN,
    config_option,
    json_option,
    run_dir_option,
    timeout_option,
    yes_option,
)
from hamgr.client import operator_requests
from hamgr.client.operator_requests import OperationResult
from hamgr.control import FenceTestResult
from hamgr.model.records import Request
from hamgr.model.types import RequestKind

EXIT_GROUPS_REMAIN = 4
EXIT_HELP = "Exit status: 0 done; 1 refused or cancelled; 3 result unknown."

_COMMAND_NAMES: dict[str, str] = {
    RequestKind.MAINTENANCE_ON: "maintenance on",
    RequestKind.MAINTENANCE_OFF: "maintenance off",
    RequestKind.CONFIRM_DOWN: "fence --confirm",
}
"""The command for each request kind that has a different name."""


def request_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that `run_request` takes as keyword arguments."""
    for option in (run_dir_option, config_option, timeout_option, json_option, yes_option):
        command = option(command)
    return command


def run_request(
    request: Request,
    warning: str = "",
    *,
    retype: str = "",
    yes: bool,
    as_json: bool,
    config: Path,
    run_dir: Path,
    timeout: float,
) -> NoReturn:
    """Submit a request, print its result and exit.

    If there is a `warning`, the operator must confirm first, and also type `retype` if it is set.
    """
    started = time.monotonic()
    command = _COMMAND_NAMES.get(request.kind, request.kind)
    title = " ".join(filter(None, (command, request.group, request.node)))
    try:
        if warning and not yes:
            screen.confirm(warning, as_json=as_json, retype=retype)
    except screen.Cancelled as error:
        if not as_json:
            screen.fail(f"{title}: refused: {error}", EXIT_REFUSED)
        outcome = cancelled(error)
    else:
        request = replace(request, by=operator_requests.current_operator())
        with screen.progress(title, quiet=as_json) as progress:
            outcome = operator_requests.submit(request, run_dir, config, timeout, progress)
    if as_json:
        screen.echo_json(
            id=request.id,
            kind=request.kind,
            group=request.group,
            node=request.node,
            state=outcome.state,
            reason=outcome.reason,
            source=outcome.source,
            seconds=elapsed_s(started),
            remaining_groups=outcome.remaining_groups,
        )
    else:
        echo_outcome(title, outcome, started)
    sys.exit(exit_status(outcome))


def cancelled(error: screen.Cancelled) -> OperationResult:
    """Return the outcome of an operation that the operator did not confirm."""
    return OperationResult(state="refused", reason=str(error), source="nothing")


def elapsed_s(started: float) -> float:
    """Return the seconds since the `time.monotonic` value `started`, rounded to milliseconds."""
    return round(time.monotonic() - started, 3)


def echo_outcome(title: str, outcome: OperationResult | FenceTestResult, started: float) -> None:
    """Print the final line of an operation: its title, state, reason and duration."""
    summary = ": ".join(filter(None, (title, outcome.state, outcome.reason)))
    screen.echo(f"{summary} ({elapsed_s(started):.1f} s)")


def exit_status(outcome: OperationResult) -> int:
    """Return the exit status for an outcome."""
    if outcome.remaining_groups:
        return EXIT_GROUPS_REMAIN
    return {"done": EXIT_OK, "refused": EXIT_REFUSED}.get(outcome.state, EXIT_UNKNOWN)
