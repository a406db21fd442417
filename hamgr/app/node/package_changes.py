"""Finds modified or missing files of an application's Debian packages.

A standby node runs no server, so no health check would notice damaged code there. The status
compares the nodes' results, so a file that is patched on all nodes is not reported.
"""

import re
import zlib
from pathlib import Path

from hamgr import programs
from hamgr.app.node import generated
from hamgr.config.apps.application import Application

_VERIFY_S = 30.0
_NOT_CODE = ("/usr/share/doc", "/usr/share/info", "/usr/share/locale", "/usr/share/man")
"""Directories whose files are not checked, because minimal installations omit them."""
_CHANGED_FILE = re.compile(r"(?m)^.{9} . (/.*)$")
"""Matches a line of `dpkg --verify`, and captures the file's path (dpkg(1), "--verify-format")."""


def changed_code(app: Application) -> str:
    """Describe the changed files of the application's packages, for `AppReport.changed_code`.

    Returns "none" if all are intact, "no result" if dpkg gave no answer, and "" if the check does
    not apply to this application.
    """
    if not (app.profile.single_server and app.profile.packages and app.is_installed):
        return ""
    argv = ("dpkg", "--verify", "--verify-format=rpm", *map(app.render, app.profile.packages))
    result = programs.attempt(argv, limit_s=_VERIFY_S, environment=programs.CLEAN_ENVIRONMENT)
    if result.status == programs.NO_RESULT:
        return "no result"
    # Ignore the paths that hamgr replaces, and those that may differ between nodes. These include
    # /etc, where an adopted server keeps former settings that the other nodes never had.
    ignored = ("/etc", *_NOT_CODE, *generated.links(app), *app.templates)
    listed = _CHANGED_FILE.findall(result.stdout)
    names = sorted(each for each in listed if not any(map(Path(each).is_relative_to, ignored)))
    if len(names) > 1:
        return f"{names[0]} and {len(names) - 1} more (list {zlib.crc32(ascii(names).encode()):x})"
    return "".join(names) or "none"
