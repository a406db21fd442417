"""`hamgr group`: stop, start and restart a group."""

from typing import Any

import click

from hamgr.admin.operations.database import RestartDatabase
from hamgr.admin.operations.groups import RestartGroup, StartGroup, StopGroup
from hamgr.cli import completion
from hamgr.cli.operation import EXIT_HELP, operation_options, run_operation
from hamgr.cli.options import node_option

_group_argument = click.argument("name", metavar="GROUP", shell_complete=completion.groups)


@click.group(epilog=EXIT_HELP)
def group() -> None:
    """Stop, start or restart a group. The cluster continues if the command is interrupted."""


@group.command(epilog=EXIT_HELP, short_help="Stop a group on all nodes.")
@_group_argument
@operation_options
def stop(name: str, **options: Any) -> None:
    """Stop GROUP on all nodes, including its replicas, until `hamgr group start`.

    The groups that must be colocated with GROUP stop first.
    """
    run_operation(StopGroup(name), **options)


@group.command(epilog=EXIT_HELP, short_help="Start a stopped group.")
@_group_argument
@operation_options
def start(name: str, **options: Any) -> None:
    """Start GROUP and the groups that were stopped with it, on their former nodes if possible."""
    run_operation(StartGroup(name), **options)


@group.command(epilog=EXIT_HELP, short_help="Restart a group in place, or node by node.")
@_group_argument
@click.option("--database", is_flag=True, help="Restart only the database, one member at a time.")
@click.option(
    "--pending", is_flag=True, help="Restart only the database members with a pending restart."
)
@node_option("Restart a clone group or a database only on NODE.")
@operation_options
def restart(name: str, database: bool, pending: bool, node: str, **options: Any) -> None:
    """Restart GROUP.

    A clone group restarts on one node at a time. Each node is drained first, and the groups that
    must be colocated with GROUP are switched over. The next node follows when the load balancers
    use the instance again. The first failure ends the operation.

    Any other group stops and starts on its holder, with the groups that must be colocated with it.

    With --database or --pending, the replicas restart one at a time, and then the primary. A
    PostgreSQL primary keeps its role; the other databases change it. Clients lose their
    connections. Write GROUP/SERVICE if the group has several databases.
    """
    if node and pending:
        raise click.UsageError("--node cannot be combined with --pending")
    if database or pending:
        run_operation(RestartDatabase(name, node, pending=pending), **options)
    else:
        run_operation(RestartGroup(name, node), **options)
