"""`hamgr app export`."""

import shutil
from pathlib import Path

import click

from hamgr.app import databases
from hamgr.app.cluster.checks import running_on
from hamgr.app.node import export as exporting
from hamgr.app.node.applied import await_mount, read_application
from hamgr.app.secrets import AppError
from hamgr.cli import screen
from hamgr.cli.app_access import app_changes, installed, name_argument
from hamgr.cli.options import run_dir_option
from hamgr.client import agent
from hamgr.config.apps import prerequisites
from hamgr.config.apps.application import Application
from hamgr.files import sync_directory, sync_tree
from hamgr.status.inputs import StatusInputs


@click.command(short_help="Write the data and settings for a server without hamgr.")
@name_argument
@click.option("--to", required=True, type=click.Path(path_type=Path), help="A new directory.")
@click.option("--live", is_flag=True, help="Export while users work, as for a trial.")
@run_dir_option
def export(name: str, to: Path, live: bool, run_dir: Path) -> None:
    """Write a plain SQL dump, the files, the modules and the settings with their passwords.

    Run `hamgr app stop` first, so that the dump and the files match. With --live, the dump is
    still consistent, but a file that users change or delete meanwhile does not match it.

    Exit status: 0 written; 1 failed; 3 the agent does not respond.
    """
    with app_changes(run_dir) as cluster:
        cluster.require_no_operation()
        config, app, secrets = read_application(installed(cluster.applied()[1], name).name)
        if not prerequisites.is_set_up(app):
            raise AppError(f"this node does not run {app.name}", f"use {min(app.nodes)}")
        before = StatusInputs.from_agent(agent.status(run_dir))
        primaries = running_on(before, app.group("db"))
        if not primaries:
            raise AppError("the database has no primary", "see `hamgr status`")
        if not live:
            _require_stopped(app, before, before)
        await_mount(app)
        server = databases.managed_server(config, app)
        omitted = [*exporting.omissions(app, server)]
        directory = to.absolute()
        exporting.create_directory(directory)
        try:
            cluster.progress("dumping the database")
            exporting.write_database(app, secrets, str(app.nodes[primaries[0]][0]), directory)
            omitted += exporting.write_unexported(app, secrets, server, directory)
            cluster.progress("copying the files")
            exporting.write_files(app, directory, is_live=live)
            cluster.require_no_operation()
            if not live:
                _require_stopped(app, before, StatusInputs.from_agent(agent.status(run_dir)))
            # The guide begins with the last of these files, and so cannot use a partial export.
            sync_tree(directory)
            exporting.write_settings(app, secrets, directory)
            sync_tree(directory)
            sync_directory(directory.parent)
        except BaseException:
            shutil.rmtree(directory, ignore_errors=True)
            raise
    screen.echo(f"exported {app.name} with its passwords to {directory}; see docs/how-to/leave.md")
    for text in omitted:
        screen.echo(f"warning: {text}", err=True)


def _require_stopped(app: Application, before: StatusInputs, now: StatusInputs) -> None:
    servers = app.group("app")
    order = now.group_plan(servers).stop
    writers = {*app.process_groups} - {app.group("services")}
    is_running = any(running_on(now, group) for group in writers)
    if is_running or not order or order != before.group_plan(servers).stop:
        raise AppError(
            "users could change the files during the export", "run `hamgr app stop`, or add --live"
        )
