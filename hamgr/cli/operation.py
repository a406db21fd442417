"""`hamgr operation`, and the output of all commands that begin an operation."""

import contextlib
import sys
import time
from pathlib import Path
from typing import NoReturn

import click
import msgspec
from msgspec.structs import replace

from hamgr.admin.operations import tracking
from hamgr.admin.operations.execution import OperationError
from hamgr.admin.operations.procedure import Procedure
from hamgr.admin.operations.tracking import OperationReport
from hamgr.cli import screen
from hamgr.cli.layout import styled_table
from hamgr.cli.operation_progress import describe_step, display
from hamgr.cli.options import (
    EXIT_OK,
    EXIT_REFUSED,
    EXIT_UNKNOWN,
    json_option,
    run_dir_option,
    seconds_option,
    with_options,
    yes_option,
)
from hamgr.client import agent
from hamgr.client.agent import AgentAccessDenied, AgentDown, AgentRefused
from hamgr.control import AgentStatus
from hamgr.model.operation import TIMEOUT_MAX_S, OperationState
from hamgr.model.types import RequestState
from hamgr.status.inputs import StatusInputs
from hamgr.waiting import wait_until

EXIT_HELP = "Exit status: 0 done; 1 refused, failed or cancelled; 3 result unknown."
_EXIT_STATUSES = {
    OperationState.DONE: EXIT_OK,
    OperationState.RUNNING: EXIT_OK,
    OperationState.UNKNOWN: EXIT_UNKNOWN,
}
LEADER_WAIT_S = 5.0

operation_options = with_options(
    yes_option,
    seconds_option(
        "How long each step may wait before the operation fails.", 600, 1, TIMEOUT_MAX_S
    ),
    click.option("--no-wait", is_flag=True, help="Exit as soon as the first step has begun."),
    json_option,
    run_dir_option,
)
"""Adds the options that `run_operation` takes as keyword arguments."""


def run_operation(
    procedure: Procedure,
    *,
    yes: bool,
    timeout: float,
    no_wait: bool,
    as_json: bool,
    run_dir: Path,
    leader_wait_s: float = LEADER_WAIT_S,
) -> NoReturn:
    """Ask for confirmation, have the cluster run a procedure, print its progress, and exit."""
    report = _submit(
        procedure, timeout, run_dir, yes=yes, as_json=as_json, leader_wait_s=leader_wait_s
    )
    _exit(_watch(run_dir, report, as_json, no_wait=no_wait), as_json)


def complete_operation(procedure: Procedure, *, timeout: float, run_dir: Path) -> OperationReport:
    """Have the cluster run a procedure without confirmation, and print its progress.

    Return the report if the operation is done; the caller prints the result. Otherwise print the
    result and exit as `run_operation` does. `timeout` limits each wait, in seconds.
    """
    first = _submit(
        procedure, timeout, run_dir, yes=True, as_json=False, leader_wait_s=LEADER_WAIT_S
    )
    report = _watch(run_dir, first, quiet=False)
    if report.state is not OperationState.DONE:
        _exit(report, as_json=False)
    return report


def await_earlier(procedure: Procedure, run_dir: Path) -> None:
    """Follow the operation that an interrupted command has begun for this procedure, if it runs.

    Exit if its result stays unknown.
    """
    # After a power cut, the operation continues once the cluster has started. Wait for that, or the
    # command would submit a second operation, which the leader refuses.
    wait_until(lambda: tracking.knows_operations(_status(run_dir)), tracking.CONTACT_S)
    title = procedure.as_operation(TIMEOUT_MAX_S).title
    for earlier in _reports(run_dir):
        if earlier.state.is_open and earlier.title == title:
            screen.echo(f"{title} is still running")
            report = _watch(run_dir, earlier, quiet=False)
            if report.state is OperationState.UNKNOWN:
                _exit(report, as_json=False)
            _print(report, as_json=False)


def _submit(
    procedure: Procedure,
    timeout: float,
    run_dir: Path,
    *,
    yes: bool,
    as_json: bool,
    leader_wait_s: float,
) -> OperationReport:
    """Submit a procedure and return its first report. Exit if it cannot be submitted."""
    content = procedure.as_operation(timeout)
    try:
        _await_leader(run_dir, leader_wait_s, as_json)
        if not yes:
            inputs = StatusInputs.from_agent(agent.status(run_dir, peers=True))
            if warning := procedure.warning(inputs):
                screen.confirm(warning, as_json=as_json)
    except (OperationError, AgentDown, AgentRefused, screen.Cancelled) as error:
        state = OperationState.REFUSED
        _exit(OperationReport(id="", title=content.title, state=state, reason=str(error)), as_json)
    try:
        return tracking.begin(run_dir, content)
    except KeyboardInterrupt:
        screen.fail("the operation may have begun; run `hamgr operation list`", EXIT_UNKNOWN)


def _await_leader(run_dir: Path, within_s: float, quiet: bool) -> None:
    """Raise OperationError rather than store a request that would be executed much later."""
    deadline = time.monotonic() + within_s
    shown = ""
    while True:
        cause = "this node has no contact with ZooKeeper and a leader; see `hamgr status`"
        try:
            if tracking.has_leader(agent.status(run_dir)):
                return
        except AgentAccessDenied:
            raise
        except AgentDown as error:
            cause = str(error)
        if time.monotonic() >= deadline:
            raise OperationError(cause)
        if cause != shown and not quiet:
            shown = cause
            screen.echo(f"  waiting: {shown}")
        time.sleep(tracking.POLL_S)


def _watch(
    run_dir: Path, first: OperationReport, quiet: bool, *, no_wait: bool = False
) -> OperationReport:
    report = first
    with contextlib.suppress(KeyboardInterrupt), display(first.title, quiet=quiet) as show:
        for report in tracking.follow(run_dir, first):
            show(report)
            if no_wait and report.log and report.state.is_open:
                return replace(report, reason=f"run `hamgr operation wait {report.id}`")
        return report
    reason = "the operation continues; run `hamgr operation wait` or `hamgr operation cancel`"
    return replace(report, state=OperationState.UNKNOWN, reason=reason, progress=None)


def _print(report: OperationReport, as_json: bool) -> None:
    if as_json:
        screen.echo_json(**msgspec.to_builtins(report))
    else:
        text = ": ".join(filter(None, (report.title, report.state, report.reason)))
        screen.echo(text, err=_EXIT_STATUSES.get(report.state) != EXIT_OK)


def _exit(report: OperationReport, as_json: bool) -> NoReturn:
    _print(report, as_json)
    sys.exit(_EXIT_STATUSES.get(report.state, EXIT_REFUSED))


def _status(run_dir: Path) -> AgentStatus:
    try:
        return agent.status(run_dir)
    except (AgentDown, AgentRefused) as error:
        screen.fail(f"error: {error}", EXIT_UNKNOWN)


def _reports(run_dir: Path) -> list[OperationReport]:
    status = _status(run_dir)
    if not tracking.has_leader(status):
        screen.echo(
            "warning: this node has no contact with a leader, and may be outdated", err=True
        )
    return tracking.reports(status)


def _select(run_dir: Path, name: str) -> OperationReport:
    """Return the named operation, or else the one in progress, or the last one that has run."""
    known = [each for each in _reports(run_dir) if name in ("", each.id)]
    if not known:
        screen.fail("no such operation is known; see `hamgr operation list`", EXIT_UNKNOWN)
    return max(known, key=lambda r: (r.state.is_open, r.state is not OperationState.REFUSED, r.id))


@click.group(epilog=EXIT_HELP)
def operation() -> None:
    """Show, await or cancel the operations that the cluster runs, such as a rolling restart.

    An operation continues if its command or the leader dies. One operation runs at a time.
    """


@operation.command("list", short_help="List the recent operations.")
@json_option
@run_dir_option
def list_(as_json: bool, run_dir: Path) -> None:
    """List the operation in progress and the last ten, oldest first.

    Exit status: 0 done; 3 the agent did not respond.
    """
    reports = _reports(run_dir)
    if as_json:
        screen.echo_json(operations=reports)
    elif not reports:
        screen.echo("no operation has run")
    else:
        rows = [
            (r.id, r.title, r.by, r.state, describe_step(r) or "".join(r.log[-1:])) for r in reports
        ]
        header = ("ID", "OPERATION", "BY", "STATE", "DETAIL")
        screen.echo_styled(styled_table(header, rows, screen.width()))


@operation.command(epilog=EXIT_HELP, short_help="Show the progress and the result.")
@click.argument("name", metavar="[ID]", default="")
@json_option
@run_dir_option
def wait(name: str, as_json: bool, run_dir: Path) -> None:
    """Show the progress and the result of an operation, by default of the latest that has begun."""
    _exit(_watch(run_dir, _select(run_dir, name), as_json), as_json)


@operation.command(short_help="End the operation in progress.")
@click.argument("name", metavar="[ID]", default="")
@click.option("--force", is_flag=True, help="Do not wait for the operation to undo its steps.")
@json_option
@run_dir_option
def cancel(name: str, force: bool, as_json: bool, run_dir: Path) -> None:
    """End the operation in progress. What was stopped for a restart starts again.

    Exit status: 0 cancelled; 1 the operation has ended otherwise; 3 result unknown.
    """
    report = _select(run_dir, name)
    try:
        answer = tracking.cancel(run_dir, report.id, force=force)
    except (AgentAccessDenied, AgentRefused) as error:
        screen.fail(f"refused: {error}", EXIT_REFUSED)
    except AgentDown as error:
        screen.fail(f"error: {error}", EXIT_UNKNOWN)
    if answer is not None and answer.state == RequestState.REFUSED:
        screen.fail(f"refused: {answer.reason}", EXIT_REFUSED)
    report = _watch(run_dir, report, as_json)
    _print(report, as_json)
    statuses = {OperationState.CANCELLED: EXIT_OK, OperationState.UNKNOWN: EXIT_UNKNOWN}
    sys.exit(statuses.get(report.state, EXIT_REFUSED))
