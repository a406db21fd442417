"""The tasks of an upgrade: rehearsing it on a test instance, and migrating production's data.

Both run on the node of the database's primary.
"""

import fcntl
import math
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial

from msgspec import structs

from hamgr import programs
from hamgr.app import databases, tasks
from hamgr.app.health import check_health
from hamgr.app.node import copy as copies
from hamgr.app.node.applied import RUN_DIR, await_mount
from hamgr.app.node.caches import empty_caches
from hamgr.app.node.copy import AppCopy
from hamgr.app.node.database_client import await_pooler, query_as_owner
from hamgr.app.node.drill import drill
from hamgr.app.node.orders import TaskContext
from hamgr.app.node.profile_commands import flush_files, run_step
from hamgr.app.node.progress import show
from hamgr.app.node.software import SoftwareSwitch, await_package_manager, require_trusted
from hamgr.app.secrets import AppError
from hamgr.client import agent
from hamgr.config.apps import prerequisites
from hamgr.config.apps.application import DATABASE_PASSWORD, Application
from hamgr.config.apps.profile import MAIN_SERVER
from hamgr.config.apps.software import lock_file
from hamgr.model.errors import HamgrError
from hamgr.model.jobs import job_unit_name
from hamgr.model.types import SECOND
from hamgr.options.times import format_time
from hamgr.programs import Unlimited
from hamgr.waiting import wait_while

_COLUMNS = """SELECT table_schema, table_name, column_name, data_type, is_nullable,
    character_maximum_length FROM information_schema.columns
    WHERE table_schema NOT LIKE 'pg_temp%' ORDER BY 1, 2, 3"""


def rehearse(old: AppCopy, request: tasks.RehearseUpgrade) -> int:
    """Try the upgrade on a copy of the application, and then test that it can be rolled back.

    `old` is a test instance with the settings from before the upgrade. The caller must not enter
    `old.created()`, because this function creates and removes the test instances itself.

    Returns the seconds that the installation, migration and start took together. If the rehearsal
    fails, the agent later reverts this node's software to the current version.
    """
    app = old.app
    release = request.release
    for command in (release.install, release.revert):
        require_trusted(command)
    for problem in prerequisites.migrating_packages(app):
        raise AppError(problem.cause, problem.remedy)
    table = structs.replace(app.table, settings=app.table.settings | release.settings)
    new = replace(old, app=replace(app, table=table))
    switch = SoftwareSwitch(app)
    unit = job_unit_name(os.environ["HAMGR_GROUP"], os.environ["HAMGR_JOB"])
    copies.remove(app, old.kind)
    with ExitStack() as held:
        with new.created(unit):
            target = math.ceil(time.time())
            time.sleep(max(0.0, target - time.time()))
            new.restore_files(target, accepts_version=True)
            new.restore_database(target)
            columns = _columns(new)
            began = time.monotonic()
            if release.install:
                # Wait for apt's and dpkg's locks before draining this node, so that it keeps
                # serving users during the wait.
                await_package_manager()
                show("draining this node, and installing the new version")
                fcntl.flock(held.enter_context(lock_file(app).open("a")), fcntl.LOCK_EX)
                if len(app.nodes) == 1:
                    switch.state.required_version = agent.status(RUN_DIR).apps[app.name].version
                switch.drain()
                began = time.monotonic()
                with _unchanged_production(old, "--install"):
                    switch.switch_to(app.stored_releases | {"rehearsal": release})
            for problem in prerequisites.missing_software(new.app):
                raise AppError(problem.cause, problem.remedy)
            new.start(new.app.migration_steps)
            seconds = math.ceil(time.monotonic() - began)
            if not request.migrates and _columns(new) != columns:
                raise AppError("the new version changes the schema", "omit --no-migration")
        try:
            show("trying the way back")
            if release.install:
                with _unchanged_production(old, "--revert"):
                    switch.switch_to(app.stored_releases)
                switch.verify()
                # Release the lock on this node's software, so that the agent can return the node to
                # service while the restore drill below runs.
                held.close()
            if request.migrates:
                with old.created(unit):
                    drill(old)
        except HamgrError as error:
            raise AppError(f"there is no way back: {error.cause}", error.remedy) from None
    return seconds


@contextmanager
def _unchanged_production(copy: AppCopy, option: str) -> Iterator[None]:
    """Raise AppError if the block changes the columns of the database from which `copy` stems.

    The operator's commands run as root, so nothing keeps them from using the application's login.
    """
    query = partial(query_as_owner, copy.app, copy.secrets.value(DATABASE_PASSWORD), _COLUMNS)
    began = time.time()
    before = query()
    try:
        yield
    finally:  # A command that fails may have done a part of a migration.
        if query() != before:
            raise AppError(
                f"the schema of the database in use has changed while {option} ran",
                "let that command only install software, and migrate with `commands.migrate`; if "
                f"users now get errors, run `hamgr app restore --to {format_time(int(began))}`",
            )


def _columns(copy: AppCopy) -> str:
    with copy.network():
        return query_as_owner(copy.app, copy.secrets.value(DATABASE_PASSWORD), _COLUMNS)


def migrate(app: Application, secrets: dict[str, str]) -> None:
    """Migrate production's data to the new version, by running the profile's `migrate` commands.

    First waits until the upgrade's restore point, the time to which a rollback returns, has passed.
    """
    if agent.status(RUN_DIR).apps[app.name].is_outdated:
        raise AppError("this node does not have the new version")
    # Wait until this node's clock, which dates the commits, has passed the restore point. The point
    # was rounded up to a whole second, so it can still be in the future. Without the wait, a
    # rollback to that point would keep the migration's first commits.
    time.sleep(max(0.0, app.stored_releases[app.releases[-1]].restore_point + 1 - time.time()))
    await_pooler(app, secrets[DATABASE_PASSWORD])
    empty_caches(app)
    for step in app.migration_steps:
        run_step(app, step.run, step.stdin, secrets)
    flush_files(app)
    if not app.profile.commands.migrate and app.profile.server[MAIN_SERVER].command:
        _serve_once(app)


def _serve_once(app: Application) -> None:
    """Start the main server, wait until it is healthy, and stop it again.

    Some applications have no migration command, and instead migrate their data when they start.
    """
    server = app.profile.server[MAIN_SERVER]
    origin = f"http://127.0.0.1:{app.ports[MAIN_SERVER]}"
    if server.before:
        programs.run(
            app.argv(server.before, MAIN_SERVER),
            limit_s=Unlimited.GROWS_WITH_DATA,
            stdout=programs.INHERIT,
            stderr=programs.INHERIT,
        ).check()
    with programs.started(
        app.argv(server.command, MAIN_SERVER),
        stop_s=10,
        environment={"PATH": programs.PATH, "HAMGR_CONTAINER": app.container(MAIN_SERVER)},
        stdout=programs.INHERIT,
        stderr=programs.INHERIT,
    ) as child:

        def health_error() -> str:
            error = check_health(app, origin)
            if error and child.status is not None:
                raise AppError(f"the new version has exited with status {child.status}: {error}")
            return error

        if error := wait_while(health_error, server.start_timeout / SECOND):
            raise AppError(f"the new version does not work: {error}")


def execute(request: tasks.RehearseUpgrade | tasks.MigrateData, context: TaskContext) -> int | None:
    """Rehearse an upgrade or migrate the data, as requested. Raises HamgrError or OSError.

    Returns the seconds that the upgrade took in the rehearsal, or None if none was rehearsed.
    """
    app = context.app
    await_mount(app)
    if isinstance(request, tasks.MigrateData):
        # Create files as the application's own units do, not with a job's umask of 077.
        os.umask(0o022)
        with databases.managed_server(context.config, app).changing_schema():
            migrate(app, context.secret_values)
        return None
    if refusal := copies.obstacle(app):
        if request.migrates:
            raise AppError(refusal.cause, refusal.remedy)
        return None
    copy = AppCopy(
        config=context.config,
        app=app,
        secrets=context.secrets,
        progress=show,
        file_progress=context.progress,
        kind="upgrade",
    )
    return rehearse(copy, request)
