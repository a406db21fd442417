"""Confirmation, progress and result output for the commands that submit a request."""

import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import NoReturn

from msgspec import to_builtins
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
    with_options,
    yes_option,
)
from hamgr.client import operator_requests
from hamgr.client.agent import Progress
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


request_options = with_options(
    yes_option, json_option, timeout_option, config_option, run_dir_option
)
"""Adds the options that `run_request` takes as keyword arguments."""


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
    request = replace(request, by=operator_requests.current_operator())
    submit = partial(operator_requests.submit, request, run_dir, config, timeout)
    outcome = perform(title, submit, "" if yes else warning, as_json, retype)
    fields = {"id": request.id, "kind": request.kind, "group": request.group, "node": request.node}
    exit_with(title, outcome, started, fields if as_json else None)


def perform(
    title: str,
    operation: Callable[[Progress], OperationResult],
    warning: str,
    as_json: bool,
    retype: str = "",
) -> OperationResult:
    """Have the operator confirm any `warning`, and run an operation with a display of its steps."""
    try:
        if warning:
            screen.confirm(warning, as_json=as_json, retype=retype)
    except screen.Cancelled as error:
        if not as_json:
            screen.fail(f"{title}: refused: {error}", EXIT_REFUSED)
        return cancelled(error)
    with screen.progress(title, quiet=as_json) as progress:
        return operation(progress)


def exit_with(
    title: str, outcome: OperationResult, started: float, json_fields: Mapping[str, str] | None
) -> NoReturn:
    """Print an outcome, as JSON if there are fields that describe its operation, and exit."""
    if json_fields is None:
        echo_outcome(title, outcome, started)
    else:
        screen.echo_json(**json_fields, **to_builtins(outcome), seconds=elapsed_s(started))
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
