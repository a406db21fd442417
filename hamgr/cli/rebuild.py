"""`hamgr rebuild`: recreate the cluster's ZooKeeper data."""

import time
from functools import partial
from pathlib import Path

import click

from hamgr.cli.options import down_option, json_option, run_dir_option, yes_option
from hamgr.cli.requests import EXIT_HELP, exit_with, perform
from hamgr.client import operator_requests

WARNING = """\
The cluster's ZooKeeper data will be recreated from this node's state, with a new cluster ID.
Active groups keep running. Every node named with --down must be powered off; otherwise a group
may become active on two nodes."""


@click.command(epilog=EXIT_HELP)
@down_option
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
    operation = partial(operator_requests.rebuild, down, run_dir)
    outcome = perform("rebuild", operation, "" if yes else WARNING, as_json)
    exit_with("rebuild", outcome, started, {"kind": "rebuild"} if as_json else None)
