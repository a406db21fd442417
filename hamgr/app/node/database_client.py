"""Uses the database as the application does: with its login, and through its pooler."""

import os

from hamgr import programs
from hamgr.app import databases
from hamgr.app.databases.server import SQL_S, repeat_until_accepted
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import Application

_LOGIN_S = 15.0


def query_as_owner(
    app: Application, password: str, statement: str, timeout_s: float = SQL_S
) -> str:
    """Run SQL with the application's login, and return one row per line. Raises AppError."""
    product = databases.product(app)
    path = os.environ.get("PATH", os.defpath)
    # Run the client as the application's user, not as root. A compromised application could pose as
    # the database on its port, and ask the client to send local files.
    result = programs.attempt(
        product.client_command(app),
        limit_s=timeout_s,
        input=statement,
        environment={"PATH": path, **product.client_environment(app, password)},
        user=app.user,
        new_session=True,
        cwd="/",
        errors="surrogateescape",
    )
    if not result.ok:
        raise AppError(
            f"the application cannot use its database: {' '.join(result.stderr.split())}"
        )
    return result.stdout.strip()


def await_pooler(app: Application, password: str) -> None:
    """Wait until the application can log in to its database through the connection pooler.

    Retries are needed because a pooler briefly rejects all clients after a failed login.
    """
    repeat_until_accepted(lambda: query_as_owner(app, password, "SELECT 1;", _LOGIN_S))
