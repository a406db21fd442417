"""Compares the installed libraries with the checksums of their Debian packages.

An application can load any library, and only when a user needs some feature, so no trial run finds
all damage. A comparison with the package, unlike one between nodes, is not disturbed by a security
update that has reached only some of them.
"""

import hashlib
import os
import re
import stat
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress

from msgspec import Struct

from hamgr import programs

DPKG_OPTIONS: tuple[str, ...] = ()
"""Lets tests use a package database of their own."""
_SECTIONS = (
    "httpd",
    "interpreters",
    "java",
    "javascript",
    "libs",
    "perl",
    "php",
    "python",
    "ruby",
    "web",
)
_NOT_LOADED = re.compile(
    r"/(etc|var|usr/share/(doc|doc-base|help|info|lintian|locale|man))/|.*/EXTERNALLY-MANAGED$"
)
"""Matches packaged files that administrators and minimal installations change or omit."""
_FORMAT = r"\t${binary:Package} ${db:Status-Status} ${Section}\n${db-fsys:Files}"
_DAMAGED = re.compile(r"(?m)^(?:missing  |..5......|\?{9})   (/.*?)(?: \(.*\))?$")
"""A line of `dpkg --verify` for a missing, changed or unreadable file that is no conffile."""
_REREAD_S = 7 * 24 * 3600
"""How often unchanged files are read again, because a faulty disk changes no time stamp."""
_DPKG_S = 3000.0


class VerifiedPackage(Struct, frozen=True):
    """The result for one package."""

    stamp: str
    """Changes when the package must be verified again."""
    damaged: tuple[str, ...]


def verify_libraries(known: Mapping[str, VerifiedPackage]) -> dict[str, VerifiedPackage]:
    """Return a result for each package of libraries, by name. Raises HamgrError and OSError.

    `known` is the previous return value. Its results are used again while they are current.
    """
    packages = dict(_library_files())
    stamps = {name: _stamp(files) for name, files in packages.items()}
    results = {name: each for name, each in known.items() if each.stamp == stamps.get(name)}
    due = sorted(packages.keys() - results.keys())
    if not due:
        return results
    damaged = {*_DAMAGED.findall(_output("dpkg", "--verify-format=rpm", "--verify", *due))}
    for name in due:
        # A package that dpkg has replaced meanwhile would look damaged. The next run verifies it.
        if _stamp(packages[name]) == stamps[name]:
            own = sorted(damaged.intersection(packages[name]))
            results[name] = VerifiedPackage(stamps[name], tuple(own))
    return results


def _library_files() -> Iterator[tuple[str, list[str]]]:
    listing = _output("dpkg-query", "--show", f"--showformat={_FORMAT}")
    for entry in re.split(r"(?m)^\t", listing)[1:]:
        header, *paths = entry.splitlines()
        name, status, section = header.split(" ", 2)
        if status == "installed" and os.path.basename(section) in _SECTIONS:
            yield name, [path for path in map(str.strip, paths) if not _NOT_LOADED.match(path)]


def _stamp(paths: list[str]) -> str:
    changes = []
    for path in paths:
        with suppress(OSError):
            status = os.lstat(path)
            if not stat.S_ISDIR(status.st_mode):
                changes.append((status.st_ino, status.st_ctime_ns))
    return hashlib.sha256(repr((time.time() // _REREAD_S, changes)).encode()).hexdigest()[:16]


def _output(program: str, *arguments: str) -> str:
    argv = (program, *DPKG_OPTIONS, *arguments)
    result = programs.run(argv, limit_s=_DPKG_S, environment=programs.CLEAN_ENVIRONMENT)
    # Status 1 only means that a package has just been removed.
    if result.status != 1:
        result.check()
    return result.stdout
