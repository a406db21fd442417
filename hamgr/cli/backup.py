"""`hamgr database backup`, `ignore-timeline` and `restore`, and the restore drill."""

import shlex
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from hamgr import programs, systemctl
from hamgr.admin import backups
from hamgr.admin.backups import new_task
from hamgr.admin.operations.execution import OperationError
from hamgr.admin.operations.procedure import Procedure
from hamgr.admin.operations.restore import RestoreDatabase
from hamgr.cli import completion, screen
from hamgr.cli.database_output import EXIT_HELP, reported_errors
from hamgr.cli.layout import styled_table
from hamgr.cli.operation import operation_options, run_operation
from hamgr.cli.options import EXIT_REFUSED, Option, json_option, run_dir_option, with_options
from hamgr.client import agent, jobs
from hamgr.client.database import DatabaseClient, DatabaseError
from hamgr.client.repositories import confirm_old_site_down
from hamgr.model.database.backups import (
    BACKUP_JOB,
    DISCARD_FUTURE,
    DRILL_JOB,
    REPEATED,
    Task,
    TaskKind,
    TaskResult,
)
from hamgr.model.database.state import Ballot
from hamgr.model.jobs import RunState
from hamgr.model.retention import ACCEPT_DELETION
from hamgr.model.types import NodeName
from hamgr.options.times import format_period, format_time
from hamgr.status.formatting import format_size
from hamgr.status.inputs import StatusInputs
from hamgr.waiting import attempts

EXIT_DRILL_FAILED = 2
COPY_START_S = 60.0
_GROUP = click.argument("group", default="", shell_complete=completion.groups)
_EPILOG = f"GROUP can be omitted if there is one database. {EXIT_HELP}"
accept_deletion_option = click.option(
    "--accept-deletion",
    is_flag=True,
    help="Confirm that data was deleted on purpose, so that the backups with it can expire.",
)
old_site_down_option = click.option(
    "--old-site-down",
    is_flag=True,
    help="Confirm that the machines which wrote the backups are gone, and that these replace them.",
)


def parse_time(_: click.Context, __: click.Parameter, text: str | None) -> float | None:
    """Convert an option to a Unix time, or to None for `latest`. Raises click.BadParameter."""
    if text is None or text == "latest":
        return None
    try:
        value = datetime.fromisoformat(text.replace(" UTC", "Z"))
    except ValueError:
        value = None
    # A guessed time zone could be wrong by hours.
    if value is None or value.tzinfo is None or not 1970 < value.year < 9999:
        raise click.BadParameter(
            'write "latest", or a time with its zone: "2026-03-01 14:30:00+01"'
        )
    return value.timestamp()


def _run_job(
    group: str, job: str, arguments: Sequence[str], failure: int, *, as_json: bool, run_dir: Path
) -> None:
    with reported_errors():
        target = DatabaseClient.find(run_dir, group)
        name = job.format(target.service)
        if not any((j.group, j.name) == (target.group, name) for j in agent.status(run_dir).jobs):
            raise DatabaseError(f"{target} has no `backup` table", "add one to the configuration")
        with screen.progress(name, quiet=as_json) as show:
            run = jobs.run(run_dir, target.group, name, arguments, show)
            # The operator has not confirmed the clock of the next primary.
            again = (*(each for each in arguments if each != DISCARD_FUTURE), REPEATED)
            run = jobs.repeat_if_interrupted(run_dir, target.group, name, run, again, show)
    if as_json:
        screen.echo_json(run=run)
    if run.state is not RunState.SUCCEEDED:
        screen.fail(f"{run.state}: {run.message}", failure)
    if not as_json:
        screen.echo(run.message)


@click.command(epilog=_EPILOG, short_help="Take a backup now, or list the backups.")
@_GROUP
@click.option(
    "--list",
    "lists",
    is_flag=True,
    help="Only list the latest 200 backups and the recoverable periods.",
)
@click.option("--full", is_flag=True, help="Copy everything, even if no full backup is due.")
@accept_deletion_option
@old_site_down_option
@click.option(
    "--discard-future",
    is_flag=True,
    help="First delete PostgreSQL's backups that a wrong clock has dated in the future.",
)
@json_option
@run_dir_option
def backup(
    group: str, lists: bool, full: bool, accept_deletion: bool, discard_future: bool, **options: Any
) -> None:
    """Take a backup of the primary. It continues if this command is interrupted."""
    is_old_site_down = options.pop("old_site_down")
    arguments = ["full"] if full else []
    if accept_deletion:
        arguments.append(ACCEPT_DELETION)
    if discard_future:
        arguments.append(DISCARD_FUTURE)
    if lists and (arguments or is_old_site_down):
        raise click.UsageError("--list takes no backup; omit the options for one")
    if lists:
        _list_backups(group, **options)
        return
    if is_old_site_down:
        with reported_errors():
            confirm_old_site_down(options["run_dir"])
    _run_job(group, BACKUP_JOB, tuple(arguments), EXIT_REFUSED, **options)


@click.command("restore", short_help="Prove that a new commit can be restored from the backups.")
@_GROUP
@json_option
@run_dir_option
def drill_restore(group: str, **options: Any) -> None:
    """Commit on the primary of GROUP, restore into a scratch directory, and find that commit.

    For an application, start a copy with its files instead, and test that. Production keeps
    running. Exit status: 0 passed; 1 refused; 2 failed; 3 result unknown.
    """
    _run_job(group, DRILL_JOB, (), EXIT_DRILL_FAILED, **options)


def _list_backups(group: str, *, as_json: bool, run_dir: Path) -> None:
    """List the latest 200 backups, and the periods to which the database can be restored."""
    with reported_errors():
        target = DatabaseClient.find(run_dir, group)
        found, _ = backups.complete(target, backups.acting_member(target), new_task(TaskKind.LIST))
    if as_json:
        screen.echo_json(backups=found.backups, periods=found.periods, is_foreign=found.is_foreign)
        return
    rows = [
        (
            each.label,
            ("full" if each.is_full else "changes")
            + (", damaged pages" if each.has_page_errors else ""),
            format_time(each.finished_at),
            format_size(each.database_bytes),
            format_size(each.stored_bytes) if each.stored_bytes else "-",
        )
        for each in found.backups
    ]
    screen.echo_styled(styled_table(("BACKUP", "TYPE", "FINISHED", "DATABASE", "STORED"), rows))
    for period in [format_period(each.start, each.end) for each in found.periods] or ["nothing"]:
        screen.echo(f"recoverable: {period}")
    if found.is_foreign:
        screen.echo("Another cluster has written these backups.")


@click.command("ignore-timeline", epilog=EXIT_HELP, short_help="Ignore the WAL of a test copy.")
@click.argument("group", shell_complete=completion.groups)
@click.argument("timeline", type=click.IntRange(2))
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
@run_dir_option
def ignore_timeline(group: str, timeline: int, yes: bool, run_dir: Path) -> None:
    """Keep the repository although a restored copy has archived TIMELINE to it.

    The database archives again, and no restore follows that timeline. Nothing is deleted. Stop the
    copy first, and verify that it is not a site that has taken over.
    """
    with reported_errors():
        target = DatabaseClient.find(run_dir, group)
        if not yes:
            screen.confirm(f"hamgr will never restore the commits of timeline {timeline}.")
        task = new_task(TaskKind.IGNORE, timeline=timeline)
        backups.complete(target, backups.acting_member(target), task)
    screen.echo(f"The backups of {target} no longer include timeline {timeline}.")


def time_option(*, required: bool) -> Option:
    """Return the option --to. Its value is a Unix time, or None for `latest` or if omitted."""
    return click.option(
        "--to",
        required=required,
        metavar="TIME",
        callback=parse_time,
        help="A time with its zone, such as `2026-03-01 14:30:00+01`, or `latest`.",
    )


restore_options = with_options(
    click.option(
        "--backup", default="", metavar="LABEL", help="Begin with this backup of the database."
    ),
    click.option(
        "--old-site-down",
        is_flag=True,
        help="Confirm that the cluster which wrote the backups is down, and will stay down.",
    ),
)


@click.command(epilog=_EPILOG, short_help="Return the database, or a copy, to an earlier time.")
@_GROUP
@time_option(required=True)
@restore_options
@click.option(
    "--into",
    type=click.Path(path_type=Path, readable=False),
    metavar="DIRECTORY",
    help="Start a copy in this new directory on this node, and leave the database alone.",
)
@click.option(
    "--port",
    type=click.IntRange(1024, 65535),
    help="With --into: the port number of the copy's Unix socket. The default is 5433.",
)
@operation_options
def restore(group: str, into: Path | None, port: int | None, **options: Any) -> None:
    """Restore the database to a time, rebuild the replicas, and take a new backup.

    The database keeps running until the backup has been recovered beside it. All commits after TIME
    are then discarded, and each node keeps its replaced data. After an interruption, repeat the
    command.
    """
    if port and not into:
        raise click.UsageError("--port needs --into")
    choice = {"target": options.pop("to"), "backup": options.pop("backup")}
    is_old_site_down = options.pop("old_site_down")
    as_json = options["as_json"]
    with reported_errors():
        target = DatabaseClient.find(options["run_dir"], group)
        if into is not None:
            place = {"directory": str(into.absolute()), "port": port or 5433}
            _start_copy(target, new_task(TaskKind.COPY, **choice, **place), as_json)
            return
        node = backups.acting_member(target)
        check = new_task(TaskKind.CHECK, **choice)
        member = (target.group, target.service, node, f"{check.id}r")
        procedure = RestoreDatabase(*member, is_old_site_down=is_old_site_down, **choice)
        origin, description = check_restore(procedure, target, check, is_old_site_down)
        for warning in replica_warnings(target, node, check):
            screen.echo(f"warning: {warning}", err=True)
        if not options["yes"]:
            screen.confirm(
                f"{target} will return to {description}. All later commits will be discarded, and "
                "clients will be disconnected. New commits wait for the first replica's copy.",
                as_json=as_json,
                retype=target.group,
            )
    options["yes"] = True
    run_operation(replace(procedure, origin=origin), **options)


def check_restore(
    procedure: Procedure, target: DatabaseClient, check: Task, is_old_site_down: bool
) -> tuple[Ballot, str]:
    """Return the present origin, and describe the time and backup. Raises DatabaseError."""
    try:
        procedure.check(StatusInputs.from_agent(agent.status(target.run_dir, peers=True)))
    except OperationError as error:
        raise DatabaseError(str(error)) from None
    found, origin = backups.complete(target, backups.acting_member(target), check)
    end = format_time(found.periods[-1].end)
    chosen = found.backups[0]
    if found.is_foreign and not is_old_site_down:
        raise DatabaseError(
            f"another cluster has written these backups, at least until {end}",
            "verify that all of its nodes are down and cannot start, and add --old-site-down",
        )
    point = format_time(check.target) if check.target else end
    return origin, f"{point}, from backup {chosen.label} ({format_size(chosen.database_bytes)})"


def replica_warnings(target: DatabaseClient, node: NodeName, check: Task) -> Iterator[str]:
    """Yield why replicas may not be rebuilt, which must not prevent a restore in an emergency."""
    for member in target.summary().members:
        try:
            if member.state is None:
                yield f"{member.node} does not answer, and will be rebuilt when it returns"
            elif member.node != node:
                backups.complete(target, member.node, check)
        except DatabaseError as error:
            yield f"{member.node} may be unable to rebuild its replica: {error}"


def _start_copy(target: DatabaseClient, task: Task, as_json: bool) -> None:
    unit = f"hamgr-copy-{task.port}"
    if systemctl.is_active(unit):
        raise DatabaseError("a copy uses this port", f"run `systemctl stop {unit}`, or set --port")
    latest = new_task(TaskKind.LIST, target=task.target)  # The primary archives its last commits.
    backups.complete(target, backups.acting_member(target), latest)
    with screen.progress("restoring a copy", quiet=as_json) as show:
        copy, _ = backups.complete(target, agent.status(target.run_dir).node, task, show)
    client = ("runuser", "-u", copy.user, "--", *copy.client_command)
    if error := _start_error(unit, copy):
        raise DatabaseError(f"the copy is in {task.directory}, but does not start: {error}")
    if as_json:
        screen.echo_json(directory=task.directory, unit=unit, client_command=client)
        return
    screen.echo(f"The copy is running. To connect: {shlex.join(client)}")
    screen.echo(f"To remove it: systemctl stop {unit}; rm -r {shlex.quote(task.directory)}")


def _start_error(unit: str, copy: TaskResult) -> str:
    """Start the server of a copy, and return why it is not ready, or ""."""
    start = systemctl.in_unit(
        copy.start_command,
        f"--unit={unit}",
        f"--uid={copy.user}",
        properties=("KillMode=mixed", "KillSignal=SIGINT"),
    )
    result = programs.attempt(start, limit_s=systemctl.REQUEST_S, cwd="/")
    if not result.ok:
        return result.reason
    # Another server may answer on that port, so only the copy's own PID file is evidence.
    is_ready = ("runuser", "-u", copy.user, "--", *copy.ready_command)
    for _ in attempts(COPY_START_S, 0.1):
        if programs.attempt(is_ready, limit_s=COPY_START_S, cwd="/").ok:
            return ""
        if not systemctl.is_active(unit):
            break
    return f"see `journalctl -u {unit}`"
