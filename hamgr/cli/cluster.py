"""`hamgr cluster`: stop and start all groups, or restart what an upgrade has replaced."""

from typing import Any

import click

from hamgr.admin.operations.groups import StartCluster, StopCluster
from hamgr.admin.operations.pending_restarts import RestartPending
from hamgr.cli.operation import EXIT_HELP, operation_options, run_operation


@click.group(epilog=EXIT_HELP)
def cluster() -> None:
    """Shut the cluster down and start it again, or restart it after an upgrade."""


@cluster.command(epilog=EXIT_HELP, short_help="Stop all groups before a shutdown.")
@operation_options
def stop(**options: Any) -> None:
    """Stop all groups, databases last, until `hamgr cluster start`.

    The agents and ZooKeeper keep running. The nodes can then be shut down in any order.
    """
    run_operation(StopCluster(), **options)


@cluster.command(epilog=EXIT_HELP, short_help="Start the groups on their former nodes.")
@click.option("--force", is_flag=True, help="Do not wait for missing nodes.")
@operation_options
def start(force: bool, **options: Any) -> None:
    """Wait for the nodes, and start the groups that `hamgr cluster stop` has stopped."""
    run_operation(StartCluster(force), leader_wait_s=options["timeout"], **options)


@cluster.command(epilog=EXIT_HELP, short_help="Restart what runs replaced files, one at a time.")
@operation_options
def restart(**options: Any) -> None:
    """Restart the services, agents and ZooKeeper servers whose files have been replaced.

    One restarts at a time, replicas first, and groups are switched over. The first failure ends
    the operation. By default, hamgr runs it by itself after a package upgrade.
    """
    run_operation(RestartPending(), **options)
