"""Finds the files of an old installation that contain its database login.

The cutover locks that login, so a plugin with database settings of its own would stop working. The
files are only listed: hamgr does not know their syntax, and would have to edit them again whenever
the password changes.
"""

import glob
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hamgr.app.inventory import InventoryItem, ItemOutcome, ItemTopic
from hamgr.config.apps import options
from hamgr.config.apps.application import Application
from hamgr.options.values import Scalar

_SEARCHED_NAME = re.compile(
    r"\.(php\d?|inc|py|pl|rb|sh|ini|cnf|cfg|env|toml|ya?ml|properties)$"
    r"|^(\.|db\b|local\b)|conf\b|config|settings|database|credentials|environment"
)
"""Matches the names of scripts and settings. No other file is opened or examined, so a million
uploads cost only the listing of their directories."""
_BYTES_MAX = 1 << 20
_SHOWN_MAX = 50
_DISTINCT_PASSWORD = re.compile(r"(?=.*[^a-z]).{8,}|.{12,}")
"""Matches a password that is unlikely to occur in a file by chance, unlike "wordpress"."""
_LOGIN_FORMS = (
    r"(?:sql|maria|postgres)[\w+]*://{login}[:@]",
    r"""(?:user(?:_?name)?|login|\buid)['"\]]*\s*(?:=>|[=:,>])\s*['"]?{login}(?![\w.@/-])""",
    r"\b(?:mysql|maria|psql|pg_)(?:.|\\\n){{0,200}}\s-u\s*{login}\s",
    r"\s-u\s*{login}\s.{{0,200}}\b(?:psql|pg_)",
    # The arguments of PHP's mysqli and PDO, and a line of .pgpass
    r"""(?:localhost|127\.0\.0\.1)[^\s'"]{{0,200}}(?:['"]\s*,\s*['"]|:){login}['":]""",
)


def login_items(
    app: Application, settings: Sequence[str], found: Mapping[str, Scalar], modules: Iterable[Path]
) -> Iterator[InventoryItem]:
    """Yield the plan's entry for the files that contain the old login, if there are any.

    `settings` has the configuration files that hamgr replaces, and `found` their options. Their
    directories are searched, as are `modules`, the code and the data. Raises OSError.
    """
    login = app.adoption.login
    forms = "|".join(_LOGIN_FORMS).format(login=re.escape(login))
    pattern = re.compile(forms, re.IGNORECASE)
    passwords = [
        str(value)
        for name, value in found.items()
        if "pass" in name.lower() and options.is_reserved(app, name)
        if value != login and _DISTINCT_PASSWORD.fullmatch(str(value))
    ]
    replaced = {*map(os.path.realpath, (*settings, *app.templates))}
    files = []
    for path in _candidates(_roots(app, settings, modules)):
        text = _text(path)
        has_login = login in text and pattern.search(text)
        has_password = any(each in text for each in passwords)
        if (has_login or has_password) and os.path.realpath(path) not in replaced:
            # The application chooses the names, which must not control the operator's terminal.
            files.append(repr(path)[1:-1])
    shown = sorted(files)[:_SHOWN_MAX]
    if len(files) > _SHOWN_MAX:
        shown.append(f"and {len(files) - _SHOWN_MAX} more")
    if shown:
        yield InventoryItem(
            ItemTopic.LOGIN,
            ItemOutcome.NOT_CARRIED,
            f"the database login {login} in these files, which stops working at the cutover",
            "first make them take the host, user and password from the application's settings",
            tuple(shown),
        )


def _roots(app: Application, settings: Sequence[str], modules: Iterable[Path]) -> list[Path]:
    """Return the paths to search, none of which is inside another."""
    code = (*app.profile.code, *(each.document_root for each in app.profile.server.values()))
    paths = [path for each in code for path in glob.glob(app.render(each))]
    paths += app.adoption.directories.values()
    paths += map(str, modules)
    # A directory such as /etc does not belong to the application.
    parents = (Path(each).absolute().parent for each in settings)
    paths += (str(each) for each in parents if each.parent.name)
    roots = {Path(os.path.realpath(each)) for each in paths}
    return [each for each in roots if roots.isdisjoint(each.parents)]


def _candidates(roots: Iterable[Path]) -> Iterator[str]:
    pending = [*map(str, roots)]
    yield from pending
    while pending:
        # The old installation is in use, and can remove a directory meanwhile.
        with suppress(FileNotFoundError, NotADirectoryError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)
                elif _SEARCHED_NAME.search(entry.name.lower()):
                    yield entry.path


def _text(path: str) -> str:
    """Return the content of a regular file of at most `_BYTES_MAX`, or else ""."""
    with suppress(FileNotFoundError):
        if os.path.isfile(path) and 0 < os.path.getsize(path) <= _BYTES_MAX:
            with open(os.open(path, os.O_NONBLOCK), "rb") as file:
                return os.read(file.fileno(), _BYTES_MAX).decode(errors="replace")
    return ""
