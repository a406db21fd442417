"""Recognizes the builds of GlusterFS whose bricks are known to crash.

Versions 11.0 and 11.1 can overflow the stack when they release inodes. Debian's 11.1-6 has the
patch. Source: issues 4085 and 4295 of github.com/gluster/glusterfs.
"""

import re

from hamgr import programs
from hamgr.model.errors import Finding

_QUERY_S = 30
_AFFECTED = re.compile(r"11\.0\b|11\.1-[0-5](?!\d)")


def installed_version() -> str:
    """Return the Debian package's version, such as "10.3-5", or "" if it is unknown. Blocks."""
    query = ("dpkg-query", "--show", "--showformat=${Version}", "glusterfs-client")
    return programs.attempt(query, limit_s=_QUERY_S).stdout


def known_crash(version: str) -> Finding | None:
    """Return a warning if the package of this version is not known to have the patch."""
    if not _AFFECTED.match(version):
        return None
    return Finding(
        f"GlusterFS {version} can crash under load, unless it has the patch for its issue 4295",
        "install Debian's 11.1-6, or version 11.2 or later, on one node at a time",
    )
