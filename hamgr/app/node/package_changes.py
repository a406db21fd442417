"""Finds damaged code on a node that runs no server, and so has no health check.

The status compares the nodes' results, so a file that is patched on all of them is no problem.
"""

import re
import zlib
from pathlib import Path

from hamgr import programs
from hamgr.app.node import generated
from hamgr.config.apps.application import Application

_VERIFY_S = 30.0
_NOT_CODE = ("/usr/share/doc", "/usr/share/info", "/usr/share/locale", "/usr/share/man")
"""Minimal installations omit these directories."""
_CHANGED_FILE = re.compile(r"(?m)^.{9} . (/.*)$")
"""A line of dpkg(1), "--verify-format"."""


def changed_code(app: Application) -> str:
    """Return the value of `AppReport.changed_code`."""
    if not (app.profile.single_server and app.profile.packages and app.is_installed):
        return ""
    argv = ("dpkg", "--verify", "--verify-format=rpm", *map(app.render, app.profile.packages))
    result = programs.attempt(argv, limit_s=_VERIFY_S, environment=programs.CLEAN_ENVIRONMENT)
    if result.status == programs.NO_RESULT:
        return "no result"
    # An adopted server keeps its former settings in /etc, which the other nodes never had.
    ignored = ("/etc", *_NOT_CODE, *generated.links(app), *app.templates)
    listed = _CHANGED_FILE.findall(result.stdout)
    names = sorted(each for each in listed if not any(map(Path(each).is_relative_to, ignored)))
    if len(names) > 1:
        return f"{names[0]} and {len(names) - 1} more (list {zlib.crc32(ascii(names).encode()):x})"
    return "".join(names) or "none"
