"""The job that executes the requests of `app.tasks` on the primary's node.

Usage: python -m hamgr.app.node.task_runner NAME --order ID

Modules are imported only when a request needs them, so that the job starts quickly. An operation
can run several tasks in a row while users have no service.
"""

import sys
from typing import Any

from hamgr.app import databases, tasks
from hamgr.app.node.orders import TaskContext, run_order
from hamgr.config.apps.application import TASK_JOB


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
            from hamgr.app.node.database_client import await_pooler

            databases.managed_server(context.config, context.app).set_owner(context.password)
            await_pooler(context.app, context.password)
        case (
            tasks.ResumeOldInstallation()
            | tasks.AddLogin()
            | tasks.CopyOldFiles()
            | tasks.StopOldInstallation()
        ):
            from hamgr.app.node import cutover

            cutover.execute(request, context)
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


def main(name: str, *arguments: str) -> None:
    """Run the job. Exit with status 1 on failure."""
    match arguments:
        case (tasks.ORDER_OPTION, order_id):
            run_order(name, TASK_JOB, order_id, execute)
        case _:
            sys.exit("only an operation can run this job; use `hamgr app`")


if __name__ == "__main__":
    main(*sys.argv[1:])
