"""`hamgr fence`: fence a node, confirm manually that it is down, or test its fence devices."""

import sys
import time
from pathlib import Path
from typing import Any, NoReturn

import click
import msgspec
from click.core import ParameterSource

from hamgr.cli import completion, screen
from hamgr.cli.layout import styled_table
from hamgr.cli.options import EXIT_OK, EXIT_REFUSED, EXIT_UNKNOWN
from hamgr.cli.requests import echo_outcome, elapsed_s, request_options, run_request
from hamgr.client.operator_requests import new_request_id, run_fence_test
from hamgr.control import FenceCycle, FenceTestResult
from hamgr.model.records import Request
from hamgr.model.types import RequestKind
from hamgr.status.formatting import format_duration

TEST_EXIT = {
    "passed": EXIT_OK,
    "failed": EXIT_REFUSED,
    "refused": EXIT_REFUSED,
    "unknown": EXIT_UNKNOWN,
}
CYCLE_TIMEOUT_S = 600.0
"""The default timeout with --cycle, which must allow for a reboot."""


@click.command()
@click.argument("node", shell_complete=completion.nodes)
@click.option("--confirm", is_flag=True, help="Do not fence; confirm that NODE is powered off.")
@click.option("--test", is_flag=True, help="Do not fence; query NODE's devices from this node.")
@click.option(
    "--cycle",
    is_flag=True,
    help="With --test: then really fence NODE and measure the outage. The default timeout becomes "
    f"{CYCLE_TIMEOUT_S:g} seconds.",
)
@request_options
def fence(node: str, confirm: bool, test: bool, cycle: bool, **options: Any) -> None:
    """Fence NODE with its fence devices, so that its groups start elsewhere.

    Use --confirm if groups are waiting for NODE to be fenced and no device can do it. Verify first
    that NODE is powered off: a false confirmation can corrupt data. The confirmation is refused
    while any node receives heartbeats from NODE. If NODE has rejoined after a reboot, it applies
    only to the earlier boot.

    Exit status: 0 done or test passed; 1 refused, cancelled or test failed; 3 result unknown.
    """
    if test and confirm:
        raise click.UsageError("--test cannot be combined with --confirm")
    if cycle and not test:
        raise click.UsageError("--cycle requires --test")
    if test:
        del options["config"]  # A test needs the agent, so there is no fallback to ZooKeeper.
        _test_devices(node, cycle=cycle, **options)
    if confirm:
        run_request(
            Request(id=new_request_id(), kind=RequestKind.CONFIRM_DOWN, node=node),
            f"If {node} is still running, its groups will be active twice and data may be lost. "
            "Check its power state; being unreachable over the network is not enough.",
            retype=node,
            **options,
        )
    run_request(
        Request(id=new_request_id(), kind=RequestKind.FENCE, node=node),
        f"{node} will be powered off without a shutdown, and powered on again if its device is "
        "configured to do so. If `hamgr status` shows a failure tolerance of 0, all groups stop "
        f"until {node} is back.",
        **options,
    )


def _test_devices(
    node: str, *, cycle: bool, yes: bool, as_json: bool, timeout: float, run_dir: Path
) -> NoReturn:
    started = time.monotonic()
    timeout_source = click.get_current_context().get_parameter_source("timeout")
    if cycle and timeout_source is ParameterSource.DEFAULT:
        timeout = CYCLE_TIMEOUT_S
    title = f"fence --test{' --cycle' if cycle else ''} {node}"
    try:
        if cycle and not yes:
            warning = (
                f"{node} will be powered off without a shutdown, and powered on again if its "
                "device is configured to do so. Its groups are down until they have failed over. "
                f"The test waits up to {timeout:g} s for {node} to rejoin."
            )
            screen.confirm(warning, as_json=as_json, retype=node)
    except screen.Cancelled as error:
        result = FenceTestResult(node=node, by="", state="refused", reason=str(error), devices=())
    else:
        with screen.progress(title, quiet=as_json) as progress:
            result = run_fence_test(node, run_dir, timeout, progress, cycle=cycle)
    if as_json:
        screen.echo_json(**msgspec.to_builtins(result), seconds=elapsed_s(started))
    else:
        if result.cycle is not None:
            _echo_timeline(node, result.cycle)
        echo_outcome(title, msgspec.structs.replace(result, reason=_remarks(result)), started)
    sys.exit(TEST_EXIT[result.state])


def _remarks(result: FenceTestResult) -> str:
    remarks = [result.reason]
    if result.by:
        remarks.append(f"tested from {result.by}")
    if result.state == "passed" and not result.recorded:
        remarks.append("the result is not stored in ZooKeeper yet (see `hamgr status`)")
    return "; ".join(filter(None, remarks))


def _echo_timeline(node: str, cycle: FenceCycle) -> None:
    rows = [
        (f"{node} confirmed off", format_duration(cycle.off_s), ""),
        *(
            (
                f"{group.group} active on {group.node}" if group.node else f"{group.group} active",
                format_duration(group.after_s),
                format_duration(group.outage_s),
            )
            for group in cycle.groups
        ),
        (f"{node} online again", format_duration(cycle.back_s), ""),
    ]
    screen.echo_styled(styled_table(("EVENT", "AFTER", "OUTAGE"), rows))
