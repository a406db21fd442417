"""`hamgr recover`: run the last surviving node alone, and return to a full cluster."""

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from hamgr.admin import recovery
from hamgr.cli.options import down_option, json_option, run_dir_option, yes_option
from hamgr.cli.requests import EXIT_HELP, exit_with, perform
from hamgr.client.agent import Progress
from hamgr.client.operator_requests import OperationResult

START_WARNING = """\
This node will run all groups that it can, without a quorum and without fencing. Its data may lack
the last changes. The other nodes must be powered off, and must stay off until they can reach this
node; otherwise a group becomes active on two nodes."""
FINISH_WARNING = """\
This node's plan will replace the plan in ZooKeeper. The other nodes rejoin, and their replicas
follow this node, which discards any data that only they have."""

Operation = Callable[[tuple[str, ...], Path, Progress], OperationResult]


@click.group(epilog=EXIT_HELP)
def recover() -> None:
    """Run the last surviving node alone after ZooKeeper has lost its quorum too.

    See docs/how-to/recover-last-node.md.
    """


@recover.command(epilog=EXIT_HELP)
@down_option
@yes_option
@json_option
@run_dir_option
def start(down: tuple[str, ...], run_dir: Path, as_json: bool, yes: bool) -> None:
    """Start the groups on this node alone.

    The command is refused if this node has received a heartbeat or reached ZooKeeper in the last
    10 seconds, if another host answers for a VIP, or unless --down names every other node. The
    recovery continues after a restart of the agent or the machine.
    """
    started = time.monotonic()
    if not yes:
        checked = _perform(recovery.check_start, "", down, run_dir, as_json)
        if checked.state != "done":
            _exit("start", checked, started, as_json)
    outcome = _perform(recovery.start, "" if yes else START_WARNING, down, run_dir, as_json)
    _exit("start", outcome, started, as_json)


@recover.command(epilog=EXIT_HELP)
@down_option
@yes_option
@json_option
@run_dir_option
def finish(down: tuple[str, ...], run_dir: Path, as_json: bool, yes: bool) -> None:
    """End the recovery and let the other nodes rejoin. Active groups keep running.

    Run this on the node that was recovered, once it reaches ZooKeeper and a majority of the voters.
    """
    started = time.monotonic()
    outcome = _perform(recovery.finish, "" if yes else FINISH_WARNING, down, run_dir, as_json)
    _exit("finish", outcome, started, as_json)


def _perform(
    operation: Operation, warning: str, down: tuple[str, ...], run_dir: Path, as_json: bool
) -> OperationResult:
    return perform("recover", partial(operation, down, run_dir), warning, as_json, ",".join(down))


def _exit(step: str, outcome: OperationResult, started: float, as_json: bool) -> None:
    exit_with(f"recover {step}", outcome, started, {"kind": f"recover-{step}"} if as_json else None)
