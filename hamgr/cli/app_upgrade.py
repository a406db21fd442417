"""`hamgr app upgrade` and `downgrade`."""

import os
import time
from pathlib import Path
from typing import Any

import click

from hamgr.admin.operations.procedure import ONE_NODE_DOWNTIME
from hamgr.app.node import modules
from hamgr.app.secrets import AppError
from hamgr.app.upgrade import DowngradeApp, UpgradeApp
from hamgr.cli import screen
from hamgr.cli.app_access import app_changes, installed, name_argument
from hamgr.cli.operation import EXIT_HELP, operation_options, run_operation
from hamgr.cli.options import assignments
from hamgr.config.apps.application import Application
from hamgr.config.apps.profile import MODULES_ID
from hamgr.config.apps.table import StoredRelease
from hamgr.files import is_mount_point
from hamgr.options.times import format_time
from hamgr.status.formatting import format_duration


@click.command(epilog=EXIT_HELP, short_help="Change to a new version, with a way back.")
@name_argument
@click.option(
    "--set",
    "keys",
    multiple=True,
    metavar="settings.NAME=VALUE",
    help="A setting that selects the new image or directory. Repeatable.",
)
@click.option(
    "--modules",
    "directories",
    multiple=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="A directory on this node with all your own modules or plugins. Repeatable.",
)
@click.option("--install", default="", metavar="COMMAND", help="Installs the new version.")
@click.option("--revert", default="", metavar="COMMAND", help="Installs the present version again.")
@click.option("--no-migration", is_flag=True, help="Upgrade one node at a time, without downtime.")
@click.option("--rehearse", is_flag=True, help="Only rehearse, and predict the downtime.")
@operation_options
def upgrade(
    name: str,
    keys: tuple[str, ...],
    directories: tuple[Path, ...],
    no_migration: bool,
    rehearse: bool,
    **options: Any,
) -> None:
    """Rehearse a new version on a copy of the data, and then give it to all nodes.

    Users get a maintenance page while the profile's migration runs. If that or the health check
    fails, hamgr returns to the former software and data before it lets them in.

    The commands run as root in a shell on each node, also on one that returns later. They must be
    repeatable, and contain no secret.
    """
    install = options.pop("install").strip()
    revert = options.pop("revert").strip()
    if bool(install) != bool(revert) or not (keys or install or directories):
        raise click.UsageError("give --set, --modules, or both --install and --revert")
    with app_changes(options["run_dir"]) as cluster:
        app = installed(cluster.applied()[1], name)
        settings = _settings(app, keys)
        if directories:
            settings[MODULES_ID] = _share_modules(app, directories, migrates=not no_migration)
        release = StoredRelease(settings=settings, install=install, revert=revert)
        for warning in cluster.check_release(app.name, release):
            screen.echo(f"warning: {warning}", err=True)
    run_operation(
        UpgradeApp(app.name, release, migrates=not no_migration, only_rehearses=rehearse), **options
    )


def _share_modules(app: Application, directories: tuple[Path, ...], *, migrates: bool) -> str:
    """Put the modules where all nodes can fetch them, and return their ID."""
    declared = app.profile.modules
    if declared is None:
        raise AppError("the profile has no [modules]", "install them with --install and --revert")
    if declared.directory and not migrates:
        raise AppError("these modules are copied during the migration", "omit --no-migration")
    if not is_mount_point(app.files):
        raise AppError(f"{app.files} is not mounted here", "use a node that runs the application")
    modules_id = modules.pack(app, directories)
    modules.provide(app, modules_id)
    modules.provide(app, app.modules_id)
    names = {*os.listdir(f"{app.module_store}/{modules_id}")}
    screen.echo(f"modules: {', '.join(sorted(names)) or 'none'}", err=True)
    if app.modules and not declared.directory:
        for name in sorted({*os.listdir(app.modules)} - names):
            screen.echo(f"warning: the module {name} will be removed", err=True)
    return modules_id


def _settings(app: Application, texts: tuple[str, ...]) -> dict[str, Any]:
    settings = {}
    for text in texts:
        [(key, value)] = assignments(None, None, (text,)).items()
        if (name := key.removeprefix("settings.")) not in app.profile.settings:
            valid = ", ".join(f"settings.{each}" for each in app.profile.settings) or "none"
            raise AppError(f"{key} is unknown; the profile's settings: {valid}")
        is_text = isinstance(app.profile.settings[name], str) and not isinstance(value, str)
        settings[name] = text.partition("=")[2] if is_text else value
    return settings


@click.command(epilog=EXIT_HELP, short_help="Return to the version before the last upgrade.")
@name_argument
@click.option(
    "--revision", type=int, metavar="NUMBER", help="The upgrade's revision. Required with --yes."
)
@operation_options
def downgrade(name: str, revision: int | None, **options: Any) -> None:
    """Undo the last upgrade. If that had a migration, all work since then is discarded."""
    with app_changes(options["run_dir"]) as cluster:
        app = installed(cluster.applied()[1], name)
        if not app.releases:
            raise AppError(f"{app.name} has had no upgrade that could be undone")
        release = app.stored_releases[number := app.releases[-1]]
        steps = [f"set settings.{key}={value}" for key, value in release.former_settings.items()]
        steps += [f"run `{release.revert}`"] if release.revert else []
        warning = f"To undo the upgrade in revision {number}, all nodes will {' and '.join(steps)}."
        if point := release.restore_point:
            warning += (
                f" The data will return to {format_time(point)}. All work of the last "
                f"{format_duration(time.time() - point)} will be discarded."
            )
        if len(app.nodes) == 1:
            warning += f" {ONE_NODE_DOWNTIME}"
        # After a repeated command, or an upgrade that has undone itself, the last is an older one.
        if str(revision) != number and (options["yes"] or revision is not None):
            raise AppError(f"{warning} If you mean this upgrade, give --revision {number}.")
        if not options["yes"]:
            screen.confirm(warning, as_json=options["as_json"], retype=app.name if point else "")
    options["yes"] = True
    run_operation(DowngradeApp(app.name, number, point), **options)
