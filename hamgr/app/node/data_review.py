"""Lists the parts of restored data through which an intruder could return."""

import os
from collections.abc import Callable, Iterator
from functools import partial

from hamgr.app import databases
from hamgr.app.node.database_client import query_as_owner
from hamgr.config.apps.application import Application
from hamgr.model.errors import HamgrError


def review(app: Application, server: databases.LocalServer, password: str) -> dict[str, list[str]]:
    """Return lines by title. A list that cannot be read has one line that says why.

    `password` is that of the application's database login. An intruder may have chosen the lines.
    """

    def rows(statement: str) -> list[str]:
        return query_as_owner(app, password, statement).splitlines()

    queries = app.profile.database.review | server.review_queries
    found = {title: _listed(partial(rows, statement)) for title, statement in queries.items()}
    found["settings of the database server"] = _listed(server.stored_settings)
    for name, directory in app.profile.directory.items():
        if directory.code:
            found[f"code in {name}"] = _listed(partial(os.listdir, f"{app.files}/{name}"))
    if not app.profile.database.review:
        found["users and API keys"] = ["NOT LISTED: the profile has no database.review"]
    return found


def _listed(read: Callable[[], list[str]]) -> list[str]:
    try:
        return sorted(read())
    except (HamgrError, OSError) as error:
        return [f"NOT LISTED: {error}"]


def review_lines(found: dict[str, list[str]], limit: int | None = None) -> Iterator[str]:
    """Yield a `review` as text, with at most `limit` entries under each title."""
    for title, entries in found.items():
        shown = entries[:limit]
        yield printable(f"{title}:" if entries else f"{title}: none")
        yield from (f"  {printable(each)}" for each in shown)
        if len(shown) < len(entries):
            yield f"  and {len(entries) - len(shown)} more"


def printable(line: str) -> str:
    """Escape the control characters, with which one line could hide others in a terminal."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in line)
