"""`hamgr app restore`."""

from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from hamgr.admin import backups
from hamgr.app.drafts.old_repository import require_matching_files
from hamgr.app.node import copy as copies
from hamgr.app.node.applied import read_application
from hamgr.app.node.copy import AppCopy
from hamgr.app.node.repository import AppRepository
from hamgr.app.node.staged_files import caveat, other_version
from hamgr.app.restore import RestoreApp
from hamgr.app.secrets import AppError
from hamgr.cli import screen
from hamgr.cli.app_access import app_changes, installed, name_argument
from hamgr.cli.backup import check_restore, replica_warnings, restore_options, time_option
from hamgr.cli.database_output import reported_errors
from hamgr.cli.operation import EXIT_HELP, operation_options, run_operation
from hamgr.client import agent
from hamgr.client.database import DatabaseClient
from hamgr.config.apps.application import Application
from hamgr.config.schema import Config
from hamgr.model.database.backups import TaskKind
from hamgr.model.errors import HamgrError

COPY_PORT = 8443


@click.command(epilog=EXIT_HELP, short_help="Return the data, or a copy, to an earlier time.")
@name_argument
@time_option(required=False)
@restore_options
@click.option("--copy", is_flag=True, help="Start a copy on this node, and leave production alone.")
@click.option(
    "--port", type=click.IntRange(1, 65535), help=f"The copy's port. Default: {COPY_PORT}."
)
@click.option("--hostname", default="", help="A name of this node's address, for the copy's URL.")
@click.option("--accept-version", is_flag=True, help="Accept the data of another version.")
@click.option(
    "--accept-former-files", is_flag=True, help="Accept files from before `hamgr recover`."
)
@click.option("--database-only", is_flag=True, help="Keep the present files.")
@click.option("--remove-copy", is_flag=True, help="Only stop and delete the copy on this node.")
@operation_options
def restore(
    name: str, copy: bool, remove_copy: bool, port: int | None, hostname: str, **options: Any
) -> None:
    """Return the database and the files to a time. The configuration and passwords stay.

    Users are served until both have been restored beside the present data, and then get a
    maintenance page until that has been replaced, and a replica has copied the database. The
    replaced data is kept. The cluster continues if the command is interrupted.

    A copy has no network and runs no scheduler, so it reaches neither production nor a mail server.
    It migrates the data of another version, unless --accept-version is given.

    --to is required, except with --remove-copy.
    """
    context = click.get_current_context()
    given = {
        key
        for key in context.params
        if context.get_parameter_source(key) is ParameterSource.COMMANDLINE
    }
    if remove_copy:
        if given - {"name", "remove_copy", "yes", "run_dir"}:
            raise click.UsageError("--remove-copy restores nothing; omit the other options")
        _remove_copy(name, options["run_dir"])
        return
    if "to" not in given:
        raise click.UsageError("give --to with a time, or with `latest`")
    if (port or hostname) and not copy:
        raise click.UsageError("--port and --hostname need --copy")
    if copy and (options["database_only"] or options["no_wait"]):
        raise click.UsageError("--copy excludes --database-only and --no-wait")
    with app_changes(options["run_dir"]) as cluster, reported_errors():
        config = cluster.applied()[1]
        app = installed(config, name)
        procedure = RestoreApp(
            app.name,
            target=options.pop("to"),
            accepts_version=options.pop("accept_version"),
            database_only=options.pop("database_only"),
            is_old_site_down=options.pop("old_site_down"),
            backup=options.pop("backup"),
        )
        if copy:
            _start_copy(
                procedure, port or COPY_PORT, hostname, options["run_dir"], options["as_json"]
            )
            return
        if not (options.pop("accept_former_files") or procedure.database_only):
            _check_files(app, procedure.target, options["run_dir"])
        if not options["yes"]:  # The operation finds the same errors without this delay.
            _confirm(procedure, config, app, options["run_dir"], options["as_json"])
    options["yes"] = True
    run_operation(procedure, **options)


def _check_files(app: Application, target: float | None, run_dir: Path) -> None:
    """On a recovered cluster, refuse its database with the former cluster's files (rule 28.7).

    The operation cannot do this: without a primary, it reads the backups of the files only after it
    has replaced the database.
    """
    if not (app.backup and app.state.site):
        return
    try:
        _, _, secrets = read_application(app.name)
        files_site = AppRepository(app.backup, secrets.copies, app).files_site(app, target)
    except (HamgrError, OSError) as error:
        # Only a witness may be unable to read the repository.
        if agent.status(run_dir).node in app.nodes:
            raise
        screen.echo(f"warning: this node cannot tell whether the files match: {error}", err=True)
        return
    # Reading the database's sites can need rclone, which an ordinary restore must not depend on.
    if files_site is not None and files_site < app.state.site:
        require_matching_files(app, app.backup, secrets.copies, target)


def _confirm(
    request: RestoreApp, config: Config, app: Application, run_dir: Path, as_json: bool
) -> None:
    database = DatabaseClient.find(run_dir, app.group("db"))
    check = backups.new_task(TaskKind.CHECK, target=request.target, backup=request.backup)
    _, description = check_restore(request, database, check, request.is_old_site_down)
    warnings = list(replica_warnings(database, backups.acting_member(database), check))
    warnings.append(_version_warning(request, config, app, run_dir))
    if app.saved_directories and not request.database_only:
        try:
            point = AppRepository.open(config, app).point(request.target)
            # For a recent time, the operation first takes another backup.
            warnings.append(point.warning if request.target else caveat(point))
        except OSError as error:  # A witness cannot read the repository.
            warnings.append(f"this node cannot tell whether files will be missing: {error}")
    for warning in filter(None, warnings):
        screen.echo(f"warning: {warning}", err=True)
    text = (
        f"{app.name} will return to {description}. All later work will be discarded. Users get a "
        "maintenance page until a replica has copied the restored database."
    )
    screen.confirm(text, as_json=as_json, retype=app.name)


def _version_warning(request: RestoreApp, config: Config, app: Application, run_dir: Path) -> str:
    """Return a warning if the data is from another version. Raises AppError unless accepted."""
    report = agent.status(run_dir).apps.get(app.name)
    if not (app.backup and report and report.version):
        return "this node cannot tell whether the data is from before an upgrade"
    try:
        saved = AppRepository.open(config, app).version(request.target)
    except (HamgrError, OSError) as error:  # The database's own backups may still be usable.
        return f"this node cannot tell whether the data is from before an upgrade: {error}"
    if saved in ("", report.version):
        return ""
    refusal = other_version(saved, report.version)
    if not request.accepts_version:
        raise refusal
    return f"{refusal.cause}; the restore does not migrate it"


def _start_copy(
    request: RestoreApp, port: int, hostname: str, run_dir: Path, as_json: bool
) -> None:
    config, app, secrets = read_application(request.app)
    node = agent.status(run_dir).node
    if node not in app.nodes:
        raise AppError(f"this node does not run {app.name}; use one of {', '.join(app.nodes)}")
    if refusal := copies.obstacle(app):
        raise AppError(refusal.cause, refusal.remedy)
    with screen.progress("starting a copy", quiet=as_json) as show:
        copy = AppCopy(
            config=config,
            app=app,
            secrets=secrets,
            progress=show,
            listener=(str(app.nodes[node][0]), port),
            hostname=hostname.lower(),
        )
        saved = AppRepository.open(config, app).version(request.target) if app.backup else ""
        report = agent.status(run_dir).apps.get(app.name)
        is_outdated = bool(saved and report and saved != report.version)
        migrates = is_outdated and not request.accepts_version
        with copy.created():
            missing = copy.restore_files(request.target, accepts_version=True)
            copy.restore_database(request.target, request.backup)
            copy.start(app.profile.commands.migrate if migrates else ())
    if as_json:
        screen.echo_json(url=copy.app.url, warning=missing)
        return
    screen.echo(
        f"a copy of {app.name} is at {copy.app.url}, with the certificate of {app.hostname}"
    )
    if migrates:
        screen.echo(f"  its data is from version {saved}, and has been migrated")
    if missing:
        screen.echo(f"  warning: {missing}")
    screen.echo(f"  to remove it: hamgr app restore --remove-copy {app.name}")


def _remove_copy(name: str, run_dir: Path) -> None:
    """Stop the copy that `hamgr app restore --copy` has started on this node, and delete it."""
    with app_changes(run_dir) as cluster:
        app = installed(cluster.applied()[1], name)
        if not copies.remove(app):
            raise AppError(f"this node has no copy of {app.name}; `hamgr status` shows all copies")
    screen.echo(f"removed the copy of {app.name}")
