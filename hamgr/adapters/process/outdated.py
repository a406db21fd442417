"""A program that finds processes whose files have been replaced, or that have left their service.

It runs as a unit, because only CAP_SYS_PTRACE permits reading the memory map and environment of
another user's process (proc(5)). Its argument is a file with a `Query`, which it replaces with the
`SearchResult`.
"""

import glob
import os
import platform
import re
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from msgspec import Struct, json

from hamgr import programs
from hamgr.adapters.process.cgroup import WAITING_CLIENT
from hamgr.deadman import MARKS
from hamgr.model.restarts import Change, Escaped, Outdated

PACKAGE_STATUS = Path("/var/lib/dpkg/status")
_CURRENT_RELEASE = Path("/usr/lib/hamgr/current")
_PROCESSES = Path("/proc")
_SESSIONS = Path("/run/systemd/sessions")
_DELETED = " (deleted)"
_SYSTEM = re.compile(r"/(usr/(?!local/)|lib|s?bin/)")
_TEMPORARY = re.compile(r"/(dev/|run/|tmp/|var/tmp/|memfd:|SYSV|anon_hugepage|\[)")
"""Shared memory, and the code that runtimes generate, are in deleted files too."""
_REFERENCE = re.compile(r"^!include(dir)?\s+(\S+)|^[^#\n]*?(/[^\s\"']+\.(?:pem|crt))\b", re.M)
_LIBRARY = "\x7fELF"
_NOBODY = 65534
_TICK_S = 0.05
"""Covers the resolution of a process's start time."""


class Watched(Struct, frozen=True, kw_only=True):
    """A service or unit. All paths are patterns for `glob`."""

    cgroups: tuple[str, ...]
    start_files: tuple[str, ...] = ()
    """The option files, certificates and copied libraries that it reads only when it starts."""
    version_file: str = ""
    is_database: bool = False
    changed_setting: str = ""
    """A part of hamgr's configuration that has changed since it started."""
    unit: str = ""
    """The unit that its processes must not leave (rule 14.7), or "" if they may."""
    marks: tuple[frozenset[str], ...] = ()
    """Its processes inherit one of these sets of "NAME=VALUE" in their environment."""


class Query(Struct, frozen=True):
    """What to examine."""

    watched: dict[str, Watched]
    system: str = ""
    """The result's `system` when the processes have started, or "" for the present one."""


class SearchResult(Struct, frozen=True):
    """The result of an examination."""

    outdated: dict[str, Outdated]
    system: str
    """The major version of the operating system."""
    has_unconfigured_packages: bool
    escaped: dict[str, Escaped] = {}


def examine(query: Query) -> SearchResult:
    """Examine all processes. Raises OSError."""
    system = platform.freedesktop_os_release().get("VERSION_ID", "").partition(".")[0]
    outdated = {}
    escaped = {}
    slacks = {_link(each) for each in Path(MARKS).glob("*")}
    for name, watched in query.watched.items():
        if watched.unit and (process := _escaped(watched, slacks)):
            escaped[name] = process
        if found := _most_important(watched):
            if query.system not in ("", system):
                found = Outdated(found.pid, Change.VERSION, "/etc/os-release", found.since)
            outdated[name] = found
    packages = PACKAGE_STATUS.read_bytes() if PACKAGE_STATUS.exists() else b""
    unconfigured = re.search(rb"\nStatus: \S+ \S+ (half-|unpacked|triggers-)", packages)
    return SearchResult(outdated, system, bool(unconfigured), escaped)


def _members(watched: Watched) -> set[int]:
    """Return the processes of a service. One in another PID namespace is listed as 0."""
    files = _expand(f"{each}/cgroup.procs" for each in watched.cgroups)
    return {int(pid) for file in files for pid in _read(file).split()} - {0}


def _is_marked(pid: int, slacks: set[str]) -> bool:
    """Return whether a process is in a session, and would end with its service (rule 14.8)."""
    process = _PROCESSES / str(pid)
    is_candidate = bool(slacks) and ".slice/session-" in _read(process / "cgroup")
    return is_candidate and _read(process / "timerslack_ns").strip() in slacks


def _escaped(watched: Watched, slacks: set[str]) -> Escaped | None:
    """Return a process which shows that a kill of its control groups would not end a service."""
    members = _members(watched)
    for process in _PROCESSES.glob("[0-9]*"):
        with suppress(OSError):  # It has ended, or is a thread of the kernel.
            name, _, rest = (process / "stat").read_text(errors="replace").rpartition(")")
            found = Escaped(int(process.name), name.partition("(")[2])
            group = _read(process / "cgroup").rpartition("0::")[2]  # The line of cgroup v2.
            if found.pid in members or _is_marked(found.pid, slacks):
                if not WAITING_CLIENT.match(_read(process / "cmdline").replace("\0", " ")):
                    continue
                if found.pid in members:
                    return found
            # A process that is exiting has no command line, and may show another control group.
            if watched.unit not in group and _read(process / "cmdline"):
                environment = {*_read(process / "environ").split("\0")}
                parent = int(rest.split()[1])
                if parent in members or any(m <= environment for m in watched.marks):
                    return found
                # Nothing tells which service has started such a daemon, so it counts for each.
                has_unit = any(each.startswith("INVOCATION_ID=") for each in environment)
                is_orphan = (parent == 1 or _is_marked(parent, slacks)) and not has_unit
                if is_orphan and _is_in_session_of_service(process, group):
                    return found
    return None


def _is_in_session_of_service(process: Path, group: str) -> bool:
    """Return whether a process is in a session that su, sudo or runuser has opened for a unit.

    Logins and the jobs of cron have an audit session of their own (pam_loginuid(8)).
    """
    scope = re.search(r"/session-(\w+)\.scope", group)
    session = _read(_SESSIONS / scope[1]) if scope else ""
    return (
        bool(re.search(r"(?m)^SERVICE=(su|sudo|runuser)\b", session))
        and "\nTTY=" not in session
        and _read(process / "sessionid") == _read(Path("/proc/self/sessionid"))
    )


def _most_important(watched: Watched) -> Outdated | None:
    started: dict[int, float] = {}
    for pid in _members(watched):
        if fields := _read(Path(f"/proc/{pid}/stat")).rpartition(")")[2].split():
            started[pid] = int(fields[19]) / os.sysconf("SC_CLK_TCK")
    if not started:
        return None
    pids = sorted(started, key=lambda pid: (started[pid], pid))
    start = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + started[pids[0]] + _TICK_S
    seen: set[str] = set()
    found = [each for pid in pids for each in _replaced_code(pid, watched.is_database, seen)]
    files = dict(_start_files(_expand(watched.start_files), set()))
    files |= dict.fromkeys(_expand([watched.version_file]), Change.VERSION)
    for file, cause in files.items():
        if start < (since := _changed_at(file)) <= time.time():
            found.append((cause, str(file), since))
    if watched.changed_setting:
        found.append((Change.SETTINGS, watched.changed_setting, 0))
    order = (Change.VERSION, Change.REPLACED, Change.SETTINGS)
    found.sort(key=lambda each: (order.index(each[0]), each[2]))
    return Outdated(pids[0], *found[0]) if found else None


def runs_replaced_code(pid: int) -> bool:
    """Return whether a process's program or one of its libraries was replaced. Raises OSError."""
    return any(_replaced_code(pid, is_database=False, seen=set()))


def _replaced_code(
    pid: int, is_database: bool, seen: set[str]
) -> Iterator[tuple[Change, str, float]]:
    """Yield the files that are not in `seen`, because a server can have a thousand processes."""
    process = Path(f"/proc/{pid}")
    maps = (line.split(None, 5) for line in _read(process / "maps").splitlines())
    names = {each[5] for each in maps if len(each) > 5 and "x" in each[1]}
    # Java reads its archives instead of mapping them.
    links = map(_link, _expand([f"{process}/fd/*"]))
    names.update(each for each in links if each.endswith(f".jar{_DELETED}"))
    for name in sorted(names - seen):
        seen.add(name)
        file = name.removesuffix(_DELETED).removesuffix(".dpkg-new").removesuffix(".dpkg-tmp")
        if name.endswith(_DELETED) and not _is_temporary(file):
            # Nothing tells whether a file outside the system's directories is a mere correction.
            is_minor = bool(_SYSTEM.match(file))
            if is_minor and is_database and name == _link(process / "exe"):
                running = _major_version(process / "exe", file)
                is_minor = bool(running) and running == _major_version(Path(file), file)
            cause = Change.REPLACED if is_minor else Change.VERSION
            yield cause, file, _changed_at(Path(file))
    # The package keeps the files of a release for as long as they are in use.
    release = re.match(r"(/usr/lib/hamgr/releases/\w+)/", _read(process / "cmdline"))
    if release and _link(_CURRENT_RELEASE) not in ("", release[1]):
        yield Change.REPLACED, str(_CURRENT_RELEASE), _changed_at(_CURRENT_RELEASE)


def _is_temporary(file: str) -> bool:
    """Return whether the process itself may have deleted a file, which no restart would change.

    Java, for example, unpacks native libraries, and deletes them once they are loaded.
    """
    if _TEMPORARY.match(file):
        return True
    parent = next(filter(os.path.exists, Path(file).parents), Path("/"))
    return not os.path.exists(file) and (file.startswith("/var/") or parent.stat().st_uid != 0)


def _major_version(program: Path, name: str) -> str:
    """Return a server's version without its last number, or "" if it is not known."""
    with suppress(OSError, programs.ProgramError), program.open("rb") as file:
        result = programs.run(
            [name, "--version"],
            executable=f"/proc/self/fd/{file.fileno()}",
            pass_fds=[file.fileno()],
            # The server's user has chosen the program.
            user=programs.Account(_NOBODY, _NOBODY),
            limit_s=20,
        ).check()
        if version := re.search(r"\sv?(\d+(?:\.\d+)*)\.\d+", result.stdout):
            return version[1]
    return ""


def _start_files(files: Iterable[Path], seen: set[Path]) -> Iterator[tuple[Path, Change]]:
    """Yield the files, and the option files and certificates to which they refer."""
    for file in files:
        if file not in seen and file.is_file():
            seen.add(file)
            text = _read(file)
            is_replaceable = text.startswith(_LIBRARY) or "-----BEGIN " in text
            yield file, Change.REPLACED if is_replaceable else Change.SETTINGS
            references = _REFERENCE.findall(text) if file.suffix in (".cnf", ".conf") else ()
            patterns = (
                pem or (f"{path}/*.cnf" if is_dir else path) for is_dir, path, pem in references
            )
            yield from _start_files(_expand(patterns), seen)


def _changed_at(file: Path) -> float:
    """Return when a file was installed or removed. dpkg preserves the time of modification."""
    try:
        return max(file.lstat().st_ctime, file.stat().st_ctime)
    except FileNotFoundError:
        return _changed_at(file.parent)


def _expand(patterns: Iterable[str]) -> list[Path]:
    return [Path(each) for pattern in patterns for each in glob.glob(pattern, recursive=True)]


def _read(file: Path) -> str:
    with suppress(FileNotFoundError, ProcessLookupError):  # The process has ended.
        return file.read_text(errors="replace")
    return ""


def _link(path: Path) -> str:
    with suppress(FileNotFoundError, ProcessLookupError):
        return os.readlink(path).encode(errors="replace").decode()
    return ""


if __name__ == "__main__":
    exchange = Path(sys.argv[1])
    exchange.write_bytes(json.encode(examine(json.decode(exchange.read_bytes(), type=Query))))
