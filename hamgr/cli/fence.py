"""`hamgr fence`: fence a node, confirm manually that it is down, or test its fence devices."""

import sys
import time
from pathlib import Path
from typing import Any, NoReturn

import click
import msgspec

from hamgr.cli import completion, screen
from hamgr.cli.options import EXIT_OK, EXIT_REFUSED, EXIT_UNKNOWN
from hamgr.cli.requests import echo_outcome, elapsed_s, request_options, run_request
from hamgr.client.operator_requests import new_request_id, run_fence_test
from hamgr.control import FenceTestResult
from hamgr.model.records import Request
from hamgr.model.types import RequestKind

TEST_EXIT = {"passed": EXIT_OK, "failed": EXIT_REFUSED, "unknown": EXIT_UNKNOWN}


@click.command()
@click.argument("node", shell_complete=completion.nodes)
@click.option("--confirm", is_flag=True, help="Do not fence; confirm that NODE is powered off.")
@click.option("--test", is_flag=True, help="Do not fence; query NODE's devices from this node.")
@request_options
def fence(node: str, confirm: bool, test: bool, **options: Any) -> None:
    """Fence NODE with its fence devices, so that its groups start elsewhere.

    Use --confirm if groups are waiting for NODE to be fenced and no device can do it. Verify first
    that NODE is powered off: a false confirmation can corrupt data. The confirmation is refused
    while any node receives heartbeats from NODE. If NODE has rejoined after a reboot, it applies
    only to the earlier boot. To test a real power cycle, run `hamgr drill fence`.

    Exit status: 0 done or test passed; 1 refused, cancelled or test failed; 3 result unknown.
    """
    if test and confirm:
        raise click.UsageError("--test cannot be combined with --confirm")
    if test:
        _test_devices(node, options["run_dir"], options["timeout"], options["as_json"])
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


def _test_devices(node: str, run_dir: Path, timeout: float, as_json: bool) -> NoReturn:
    started = time.monotonic()
    title = f"fence --test {node}"
    with screen.progress(title, quiet=as_json) as progress:
        result = run_fence_test(node, run_dir, timeout, progress)
    if as_json:
        screen.echo_json(**msgspec.to_builtins(result), seconds=elapsed_s(started))
    else:
        echo_outcome(title, msgspec.structs.replace(result, reason=_remarks(result)), started)
    sys.exit(TEST_EXIT[result.state])


def _remarks(result: FenceTestResult) -> str:
    remarks = [result.reason]
    if result.by:
        remarks.append(f"tested from {result.by}")
    if result.state == "passed" and not result.recorded:
        remarks.append("the result is not stored in ZooKeeper yet (see `hamgr status`)")
    return "; ".join(filter(None, remarks))
