"""Creates an application's database and role, and has the application fill the database.

This runs as root on the node of the database's primary, and only while users cannot connect.

An extra database role marks an unfinished initialization: it is created first and dropped last. If
that role exists, a half-initialized database is dropped and created again. Otherwise an existing
database is kept.
"""

from pathlib import Path

from hamgr.app.databases import LocalServer, managed_server
from hamgr.app.node import shipped
from hamgr.app.node.applied import await_mount
from hamgr.app.node.caches import empty_caches
from hamgr.app.node.database_client import await_pooler
from hamgr.app.node.orders import TaskContext
from hamgr.app.node.profile_commands import flush_files, run_step
from hamgr.app.node.progress import show
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import DATABASE_PASSWORD, Application


def initialize_data(context: TaskContext) -> bool:
    """Initialize the database and files of an application that is being installed.

    Returns False if an existing database was kept. Raises AppError or OSError.
    """
    app = context.app
    if app.is_installed or app.is_adopting:
        raise AppError(f"{app.name} is not being installed", "see `hamgr status`")
    await_mount(app)
    server = managed_server(context.config, app)
    with server.changing_schema():
        return initialize(app, server, context.secret_values)


def initialize(app: Application, server: LocalServer, secrets: dict[str, str]) -> bool:
    """Create the database and run the profile's `initialize` commands, so that users can log in.

    If a completely initialized database exists already, keeps it and returns False.
    """
    server.set_owner(secrets[DATABASE_PASSWORD])
    is_finished = server.has_database() and not server.has_role(server.marker)
    if not is_finished:
        show("creating the database")
        if not server.has_role(server.marker):
            server.sql(f"CREATE ROLE {server.marker};")
        server.create_database()
    await_pooler(app, secrets[DATABASE_PASSWORD])
    if app.profile.directory and not app.image():
        # Run `true` for a side effect: the script that launches the application's commands first
        # creates the shared directories.
        run_step(app, "true", "", secrets)
    if is_finished:
        show("kept the existing database")
        return False
    for name in app.profile.directory:
        shipped.fill(app, Path(app.files), name)
    empty_caches(app)
    for step in app.profile.commands.initialize:
        run_step(app, step.run, step.stdin, secrets)
    flush_files(app)
    server.sql(f"DROP ROLE {server.marker};")
    show("initialized the database")
    return True
