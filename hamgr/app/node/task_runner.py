"""The job that executes the requests of `app.tasks` on the primary's node.

Usage: python -m hamgr.app.node.task_runner NAME --order ID

Modules are imported only when a request needs them, so that the job starts quickly. An operation
can start this job several times while the application is down, and each start adds to the downtime.
"""

import sys
from typing import Any

from hamgr.app import databases, tasks
from hamgr.app.node.orders import TaskContext, run_order
from hamgr.app.node.progress import show
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import REPORTING_PASSWORD, TASK_JOB


def execute(request: tasks.NodeTask[Any], context: TaskContext) -> object:
    """Do the work of a request, and return its result. Raises HamgrError or OSError."""
    match request:
        case tasks.InitializeData():
            from hamgr.app.node.initialization import initialize_data

            return initialize_data(context)
        case tasks.CreateRepository():
            from hamgr.app.node.repository import AppRepository

            if context.app.backup:
                AppRepository.open(context.config, context.app).create()
        case tasks.SetPassword():
            _update_logins(context, ends_sessions=request.ends_sessions)
        case tasks.RevokeAccess():
            _revoke_access(context)
        case tasks.RevokePasswords():
            _revoke_passwords(context)
        case tasks.SetReportingLogin():
            server = databases.managed_server(context.config, context.app)
            password = context.secrets.value(REPORTING_PASSWORD)
            server.update_reporting(password, is_open=request.is_open)
        case (
            tasks.ResumeOldInstallation()
            | tasks.AddLogin()
            | tasks.CopyOldFiles()
            | tasks.StopOldInstallation()
        ):
            from hamgr.app.node import cutover

            cutover.execute(request, context)
        case tasks.CompareAnswers():
            from hamgr.app.node import comparison

            return comparison.lasting_differences(context.app, request.nodes)
        case tasks.RehearseUpgrade() | tasks.MigrateData():
            from hamgr.app.node import migration

            return migration.execute(request, context)
        case (
            tasks.CompareVersion()
            | tasks.StageFiles()
            | tasks.ReplaceFiles()
            | tasks.ReturnFiles()
            | tasks.DiscardStagedFiles()
        ):
            from hamgr.app.node import staged_files

            return staged_files.execute(request, context)
        case _:
            raise NotImplementedError(type(request).__name__)
    return None


def _update_logins(context: TaskContext, *, ends_sessions: bool = False) -> None:
    """Replace a restored database's passwords and privileges with the current ones."""
    from hamgr.app.node.database_client import await_pooler

    app = context.app
    server = databases.managed_server(context.config, app)
    if ends_sessions:
        server.lock_own_logins()
    server.set_owner(context.password)
    server.set_privileges(are_withdrawn=True)
    password = context.secrets.value(REPORTING_PASSWORD)
    try:
        server.update_reporting(password, is_open=bool(app.table.database.reporting_from))
    except AppError as error:
        # Only warn about the reporting login. Raising would fail the restore and leave the
        # application down.
        show(f"warning: {error}; then run `hamgr app reporting`")
    await_pooler(app, context.password)


def _revoke_access(context: TaskContext) -> None:
    from hamgr.app.node.database_client import query_as_owner

    app = context.app
    databases.managed_server(context.config, app).lock_other_logins()
    if statement := app.profile.database.end_sessions:
        query_as_owner(app, context.password, statement)


def _revoke_passwords(context: TaskContext) -> None:
    from hamgr.app.node.profile_commands import run_step

    for step in context.app.profile.commands.revoke:
        run_step(context.app, step.run, step.stdin, context.secret_values)


def main(name: str, *arguments: str) -> None:
    """Run the job. Exit with status 1 on failure."""
    match arguments:
        case (tasks.ORDER_OPTION, order_id):
            run_order(name, TASK_JOB, order_id, execute)
        case _:
            sys.exit("only an operation can run this job; use `hamgr app`")


if __name__ == "__main__":
    main(*sys.argv[1:])
