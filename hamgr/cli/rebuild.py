"""`hamgr rebuild`: recreate the cluster's ZooKeeper data."""

import sys
import time
from pathlib import Path

import click

from hamgr.cli import completion, screen
from hamgr.cli.options import json_option, run_dir_option, yes_option
from hamgr.cli.requests import EXIT_HELP, cancelled, echo_outcome, elapsed_s, exit_status
from hamgr.client import operator_requests

WARNING = """\
The cluster's ZooKeeper data will be recreated from this node's state, with a new cluster ID.
Active groups keep running. Every node named with --down must be powered off; otherwise a group
may become active on two nodes."""


@click.command(epilog=EXIT_HELP)
@click.option(
    "--down",
    multiple=True,
    metavar="NODE",
    shell_complete=completion.nodes,
    help="Confirm that NODE is powered off. Required for each unreachable node.",
)
@yes_option
@json_option
@run_dir_option
def rebuild(down: tuple[str, ...], run_dir: Path, as_json: bool, yes: bool) -> None:
    """Recreate the ZooKeeper data after it was lost, damaged or restored from an old backup.

    Run this on one node once ZooKeeper is available again. Active groups keep running. The command
    is refused if ZooKeeper has valid and current data, another node has a newer plan, a majority
    of the voters is unreachable, or a node named with --down is reachable.
    """
    started = time.monotonic()
    try:
        if not yes:
            screen.confirm(WARNING, as_json=as_json)
    except screen.Cancelled as error:
        outcome = cancelled(error)
    else:
        with screen.progress("rebuild", quiet=as_json) as progress:
            outcome = operator_requests.rebuild(down, run_dir, progress)
    if as_json:
        screen.echo_json(
            kind="rebuild", state=outcome.state, reason=outcome.reason, seconds=elapsed_s(started)
        )
    else:
        echo_outcome("rebuild", outcome, started)
    sys.exit(exit_status(outcome))
