"""`hamgr app backup`."""

from pathlib import Path

import click

from hamgr.admin import backups
from hamgr.app.node.backup import CREATE
from hamgr.app.node.point_list import ListedPoint, list_points
from hamgr.app.node.repository import AppRepository
from hamgr.app.secrets import AppError
from hamgr.cli import screen
from hamgr.cli.app_access import app_changes, installed, name_argument
from hamgr.cli.backup import accept_deletion_option, old_site_down_option
from hamgr.cli.operation import EXIT_HELP
from hamgr.cli.options import (
    json_option,
    run_dir_option,
)
from hamgr.client import jobs
from hamgr.client.database import DatabaseClient
from hamgr.client.repositories import confirm_old_site_down
from hamgr.config.apps.application import FILES_JOB, Application
from hamgr.config.schema import Config
from hamgr.model.database.backups import BACKUP_JOB, REPEATED, Period, TaskKind
from hamgr.model.jobs import RunState
from hamgr.model.retention import ACCEPT_DELETION
from hamgr.options.times import format_period, format_time
from hamgr.status.formatting import format_size


def _database_with_backups(run_dir: Path, config: Config, found: Application) -> DatabaseClient:
    for service in config.group[found.group("db")].service:
        if found.backup and service.driver_class.offer(service.settings).has_backups:
            return DatabaseClient(run_dir, found.group("db"), service.name)
    if found.backup:
        raise AppError(f"the group {found.group('db')} has no backups; give it a `backup` table")
    raise AppError(f"{found.name} has no backups; run `hamgr app configure --backup REPOSITORY`")


@click.command(epilog=EXIT_HELP, short_help="Take a backup now, or list the backups.")
@name_argument
@click.option("--list", "lists", is_flag=True, help="Only list the periods that can be restored.")
@accept_deletion_option
@old_site_down_option
@json_option
@run_dir_option
def backup(
    name: str, lists: bool, accept_deletion: bool, old_site_down: bool, as_json: bool, run_dir: Path
) -> None:
    """Back up the configuration, the directories and the database, outside the schedule.

    If the repository is empty, the command begins a new one. --json needs --list.
    """
    if lists and (accept_deletion or old_site_down):
        raise click.UsageError("--list takes no backup; omit the options for one")
    if lists:
        _list_periods(name, run_dir, as_json=as_json)
        return
    if as_json:
        raise click.UsageError("--json needs --list")
    shown = set[str]()
    accepted = (ACCEPT_DELETION,) if accept_deletion else ()

    def show(line: str) -> None:
        if line not in shown:  # A job's result is also its last progress.
            shown.add(line)
            screen.echo(line)

    with app_changes(run_dir) as cluster:
        config = cluster.applied()[1]
        found = installed(config, name)
        database = _database_with_backups(run_dir, config, found)
        if old_site_down:
            confirm_old_site_down(run_dir)
        for group, job, arguments in (
            (found.group("backup"), FILES_JOB, (CREATE, *accepted)),
            (database.group, BACKUP_JOB.format(database.service), accepted),
        ):
            last = jobs.run(run_dir, group, job, arguments, show)
            # The next holder may lack the mount, so it must not begin a repository.
            again = (REPEATED, *accepted)
            last = jobs.repeat_if_interrupted(run_dir, group, job, last, again, show)
            if last.state is not RunState.SUCCEEDED:
                raise AppError(f"{last.state}: {last.message}")
            show(last.message)


def _list_periods(name: str, run_dir: Path, *, as_json: bool) -> None:
    """List the periods to which both the database and the directories can be restored."""
    with app_changes(run_dir) as cluster:
        config = cluster.applied()[1]
        found = installed(config, name)
        database = _database_with_backups(run_dir, config, found)
        task = backups.new_task(TaskKind.LIST)
        result = backups.complete(database, backups.acting_member(database), task)[0]
        rows = result.periods
        repository = AppRepository.open(config, found)
        files = repository.periods() if found.saved_directories else None
        both = (
            Period(max(a.start, b.start), min(a.end, b.end)) for a in rows for b in files or rows
        )
        periods = [each for each in both if each.start <= each.end and files != []]
        points = list_points(repository, periods, result.backups)
    if as_json:
        screen.echo_json(periods=periods, database=rows, files=files, points=points)
        return
    for title, listed in (("database:", rows), ("files:", files), ("recoverable:", periods)):
        texts = [format_period(each.start, each.end) for each in listed or ()] or ["nothing"]
        for text in texts if listed is not None else ():
            screen.echo(f"{title:<12} {text}")
    _show_points(points)


def _show_points(points: list[ListedPoint]) -> None:
    """Show the packages of the oldest point, and of the others only those that have changed."""
    shown: dict[str, str] = {}
    for point in points:
        screen.echo(
            f"point:       {format_time(point.time)}, version {point.version or 'unknown'}, "
            f"database {format_size(point.database_bytes)}, files {format_size(point.file_bytes)}"
        )
        if changed := sorted(point.packages.items() - shown.items()):
            screen.echo(f"             with {', '.join(map(' '.join, changed))}")
        shown = point.packages
