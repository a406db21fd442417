"""`hamgr database`: show and operate replicated databases."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from hamgr.admin import backups
from hamgr.admin.operations.database_upgrade import UpgradeDatabase
from hamgr.cli import backup, completion, screen
from hamgr.cli.database_output import EXIT_HELP, reported_errors
from hamgr.cli.layout import styled_table
from hamgr.cli.operation import operation_options, run_operation
from hamgr.cli.options import (
    json_option,
    run_dir_option,
    seconds_option,
    with_options,
    yes_option,
)
from hamgr.client import agent
from hamgr.client.database import (
    DatabaseClient,
    DatabaseError,
    all_databases,
    notes,
)
from hamgr.model.database.backups import TaskKind
from hamgr.model.database.state import NO_BALLOT, State
from hamgr.model.database.summary import Summary
from hamgr.status.databases import database_problems
from hamgr.status.formatting import format_size
from hamgr.status.inputs import StatusInputs

_operation_options = with_options(
    yes_option, seconds_option("How long to wait for each node.", 600, 0, None), run_dir_option
)


def _confirm(warning: str, yes: bool) -> None:
    if not yes:
        screen.confirm(warning)


@click.group(commands=[backup.backup, backup.ignore_timeline, backup.restore])
def database() -> None:
    """Show and operate the databases that hamgr replicates, such as PostgreSQL.

    To restart one, use `hamgr group restart --database`.

    Exit status: 0 done; 1 refused; 3 the outcome is unknown.
    """


@database.command("status", short_help="List the members of each database.")
@json_option
@run_dir_option
def show(as_json: bool, run_dir: Path) -> None:
    """List the members of each database with their state, timeline and lag.

    Exit status: 0 done; 3 the agent did not respond.
    """
    with reported_errors():
        summaries = {each: each.summary() for each in all_databases(run_dir)}
    if as_json:
        screen.echo_json(databases={str(each): summary for each, summary in summaries.items()})
        return
    if not summaries:
        screen.echo("this node takes part in no replicated database")
        return
    header = ("DATABASE", "NODE", "STATE", "SYNC", "TIMELINE", "LAG", "NOTES")
    rows = [row for each, summary in summaries.items() for row in _rows(str(each), summary)]
    screen.echo_styled(styled_table(header, rows))
    for each, summary in summaries.items():
        if summary.obstacle:
            with reported_errors():
                inputs = StatusInputs.from_agent(agent.status(run_dir, peers=True))
            for problem in database_problems(inputs, each.group):
                if problem.subject == str(each):
                    screen.echo(problem.text)


def _rows(name: str, summary: Summary) -> Iterator[tuple[str, ...]]:
    for member in summary.members:
        yield (
            name,
            member.node,
            str(member.state or "unreachable"),
            "yes" if member.in_sync_set else "no",
            str(member.timeline or "-"),
            "-" if member.lag is None else format_size(member.lag),
            notes(member),
        )


@database.command(epilog=EXIT_HELP, short_help="Replace the data of a replica.")
@click.argument("group", shell_complete=completion.groups)
@click.argument("node", shell_complete=completion.nodes)
@_operation_options
def reinit(group: str, node: str, **options: Any) -> None:
    """Replace the data of the replica on NODE with a new copy of the primary's.

    The old data is removed after the copy is complete. If it may contain something that the primary
    lacks, it is kept under another name.
    """
    with reported_errors():
        target = DatabaseClient.find(options["run_dir"], group)
        _confirm(f"The data of {target} on {node} will be replaced.", options["yes"])
        target.operate("reinit", node)
        target.wait_for(node, State.STREAMING, options["timeout"], screen.echo)


@database.command(epilog=EXIT_HELP, short_help="Upgrade PostgreSQL to a new major version.")
@click.argument("group", default="", shell_complete=completion.groups)
@click.option("--to", required=True, type=click.IntRange(16), metavar="VERSION", help="Such as 17.")
@click.option("--rehearse", is_flag=True, help="Only upgrade copies, and predict the pause.")
@operation_options
def upgrade(group: str, to: int, rehearse: bool, **options: Any) -> None:
    """Rehearse on each member, run pg_upgrade on the primary, and rebuild the replicas.

    Install the new version on all nodes first. Writes pause during pg_upgrade, and until a replica
    has copied the result. A failure or cancellation during pg_upgrade leaves the old version. GROUP
    can be omitted if there is one database.
    """
    with reported_errors():
        target = DatabaseClient.find(options["run_dir"], group)
        if target.summary().self_electing:
            raise DatabaseError(
                f"upgrade {target} one node at a time", "see docs/how-to/upgrade.md"
            )
        node = backups.acting_member(target)
        poll = backups.new_task(TaskKind.POLL)
        origin = backups.send(target, node, poll).origin or NO_BALLOT
        apps = StatusInputs.from_agent(agent.status(target.run_dir)).expected.applications
    app = "".join(each.name for each in apps if each.parts["database"][0] == target.group)
    member = (target.group, target.service, node, poll.id)
    procedure = UpgradeDatabase(*member, origin=origin, version=to, is_rehearsal=rehearse, app=app)
    run_operation(procedure, **options)


@database.command("accept-loss", epilog=EXIT_HELP, short_help="Force the promotion of a node.")
@click.argument("group", shell_complete=completion.groups)
@click.argument("node", shell_complete=completion.nodes)
@_operation_options
def accept_loss(group: str, node: str, **options: Any) -> None:
    """Promote NODE although acknowledged commits may exist only on unreachable nodes.

    Use this only if those nodes will not return soon, and verify first that they are down. When
    they return, they get a new copy and keep their old data under another name. The permission
    expires after two minutes.

    The command is also needed after the data of all members was restored from snapshots.
    """
    with reported_errors():
        target = DatabaseClient.find(options["run_dir"], group)
        warning = f"{node} will become the primary of {target}. Acknowledged commits may be lost."
        _confirm(warning, options["yes"])
        target.operate("accept-loss", node)
        target.wait_for(node, State.PRIMARY, min(options["timeout"], 120), screen.echo)
