"""The job of `hamgr app upgrade` on the primary's node: the rehearsal, and the migration.

Usage: python -m hamgr.app.node.migration NAME rehearse|migrate

The job takes its commands only from the running operation, whose record is authenticated.
"""

import fcntl
import math
import os
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from dataclasses import replace

from msgspec import convert, structs

from hamgr.app.health import check_health
from hamgr.app.node import copy as copies
from hamgr.app.node.copy import AppCopy
from hamgr.app.node.database import await_pooler, query_as_owner, read_application, run_step, show
from hamgr.app.node.drill import drill
from hamgr.app.node.software import SoftwareSwitch, require_trusted
from hamgr.app.node.staged_files import RUN_DIR
from hamgr.app.secrets import AppError
from hamgr.app.upgrade import UpgradeApp
from hamgr.client import agent
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.client.database import DatabaseError
from hamgr.config.apps import prerequisites
from hamgr.config.apps.application import DATABASE_PASSWORD, Application
from hamgr.config.apps.profile import MAIN_SERVER
from hamgr.config.apps.software import lock_file
from hamgr.model.jobs import job_unit_name
from hamgr.model.types import SECOND, RequestState

_COLUMNS = """SELECT table_schema, table_name, column_name, data_type, is_nullable,
    character_maximum_length FROM information_schema.columns
    WHERE table_schema NOT LIKE 'pg_temp%' ORDER BY 1, 2, 3"""


def rehearse(old: AppCopy, request: UpgradeApp) -> None:
    """Try the upgrade on a copy, and then the way back. `old` has not been created.

    If this fails, the agent has the node's software reverted.
    """
    app = old.app
    release = request.release
    for command in (release.install, release.revert):
        require_trusted(command)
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
                show("draining this node, and installing the new version")
                fcntl.flock(held.enter_context(lock_file(app).open("a")), fcntl.LOCK_EX)
                switch.drain()
                began = time.monotonic()
                switch.switch_to(app.stored_releases | {"rehearsal": release})
            for problem in prerequisites.missing_software(new.app):
                raise AppError(problem)
            new.start(app.profile.commands.migrate)
            show(f"hamgr-value seconds={math.ceil(time.monotonic() - began)}")
            if not request.migrates and _columns(new) != columns:
                raise AppError("the new version changes the schema; omit --no-migration")
        try:
            show("trying the way back")
            if release.install:
                switch.switch_to(app.stored_releases)
                switch.verify()
            if request.migrates:
                with old.created(unit):
                    drill(old)
        except AppError as error:
            raise AppError(f"there is no way back: {error}") from None


def _columns(copy: AppCopy) -> str:
    with copy.network():
        return query_as_owner(copy.app, copy.secrets.value(DATABASE_PASSWORD), _COLUMNS)


def migrate(app: Application, secrets: dict[str, str]) -> None:
    """Run the profile's steps, after the restore point of the latest release."""
    if agent.status(RUN_DIR).apps[app.name].is_outdated:
        raise AppError("this node does not have the new version")
    # Wait until the restore point, a whole second, has passed on this node, whose clock dates the
    # commits. A restore to that point then contains nothing of the migration.
    time.sleep(max(0.0, app.stored_releases[app.releases[-1]].restore_point + 1 - time.time()))
    await_pooler(app, secrets[DATABASE_PASSWORD])
    for step in app.profile.commands.migrate:
        run_step(app, step.run, step.stdin, secrets, progress=_show_output)
    if not app.profile.commands.migrate and app.profile.server[MAIN_SERVER].command:
        _serve_once(app)


def _serve_once(app: Application) -> None:
    """Start one server alone, because some applications migrate when they start."""
    server = app.profile.server[MAIN_SERVER]
    origin = f"http://127.0.0.1:{app.ports[MAIN_SERVER]}"
    if server.before:
        subprocess.call(app.argv(server.before, MAIN_SERVER))
    deadline = time.monotonic() + server.start_timeout / SECOND
    environment = {"PATH": prerequisites.PATH, "HAMGR_CONTAINER": app.container(MAIN_SERVER)}
    process = subprocess.Popen(app.argv(server.command, MAIN_SERVER), env=environment)
    try:
        while error := check_health(app, origin):
            if process.poll() is not None or time.monotonic() > deadline:
                raise AppError(f"the new version does not work: {error}")
            time.sleep(0.3)
    finally:
        process.terminate()
        # Do not wait longer: the end of the job kills a process that remains.
        with suppress(subprocess.TimeoutExpired):
            process.wait(10)


def _show_output(line: str) -> None:
    # Prefix the line, so that the application's output is never read as a value of the job.
    show(f"> {line}")


def main(name: str, action: str) -> None:
    """Run the job. Exit with status 1 on failure."""
    try:
        config, app, secrets = read_application(name)
        snapshot = agent.status(RUN_DIR).snapshot
        requests = (
            each
            for each in (snapshot.requests if snapshot else ())
            if each.state is RequestState.OPEN
        )
        found = [r.operation for r in requests if r.operation and r.operation.checkpoint.log]
        if [each.title for each in found] != [f"{UpgradeApp.name} {name}"]:
            raise AppError("only `hamgr app upgrade` can run this job")
        request = convert(found[0].arguments, UpgradeApp)
        if action == "migrate":
            os.umask(0o022)
            migrate(app, {each: secrets.value(each) for each in app.secret_names})
        elif not (refusal := copies.obstacle(app)):
            copy = AppCopy(
                config=config, app=app, secrets=secrets, progress=_show_output, kind="upgrade"
            )
            rehearse(copy, request)
        elif request.migrates:
            raise AppError(refusal)
    except (AppError, OSError, DatabaseError, AgentDown, AgentRefused) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
