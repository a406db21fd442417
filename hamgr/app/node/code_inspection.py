"""Computes checksums of an application's code, and finds data outside its declared directories.

Usage: python -m hamgr.app.node.code_inspection NAME VERSION

Health checks cannot notice damaged code on a node that is not running the application. `hamgr
status` therefore compares the nodes' checksums, and reports differences. A file that has the same
patch on all nodes is not reported.

The module `setup` starts this program in the background, so that a change of the configuration need
not wait for it. A file is read again only if its inode number, change time or size has changed.
"""

import fnmatch
import glob
import hashlib
import os
import pwd
import re
import shlex
import stat
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from msgspec import DecodeError, Struct, json

from hamgr import programs, systemctl
from hamgr.app.node import generated, modules
from hamgr.app.node.applied import read_application
from hamgr.app.node.mirror import as_user
from hamgr.app.node.package_check import VerifiedPackage, verify_libraries
from hamgr.app.secrets import explained
from hamgr.config.apps.application import ADOPTED_SUFFIX, SHIPPED_SUFFIX, UNIT, Application
from hamgr.files import is_mount_point, write_file
from hamgr.model.errors import Finding, HamgrError

_LISTING_S = 60.0
_STRAYS_MAX = 3
_SETTLED_S = 60
"""A file in the application's home directory is reported as unreplicated data once it is this many
seconds old. A younger file may be just the temporary file of a running request."""
_NOT_CODE = ("/etc/", *(f"/usr/share/{name}/" for name in ("doc", "info", "locale", "man")))
"""The directories whose packaged files are left out of the checksum. They may differ between
healthy nodes, because they contain settings, or documentation that minimal installations omit."""
_GENERATED = ("*/__pycache__", "*/.git", "*.dist-info", "*.dpkg-*", "*.log")
_HOME_CACHES = (".hamgr-*", ".cache", ".config", ".fontconfig", ".*_history", ".lesshst", ".rnd")
_BULKY = (".po", ".pot", ".mo", ".png", ".jpg", ".gif", ".svg", ".webp", ".pdf", ".ttf", ".woff2")
"""The suffixes of translations, pictures and fonts. To save reading them, only their sizes go into
the checksum."""
_LOADING_S = 600.0
"""The time limit for a test run of Apache or PHP. It is long because the inspection has the lowest
CPU priority, and so is slow on a busy node."""
DATA_PLACES = ("/srv", "/opt", "/home", "/mnt", "/data", "/var/lib", "/var/www", "/var/opt")
"""The usual places of an application's data, which are searched for files that it has written."""
_NOT_DATA = re.compile(r".*/(\.|hamgr)[^/]*|/var/lib/(apache2|nginx|php|dpkg|containers|docker)")
"""Matches hidden names, and the directories of hamgr and of programs that can use the same user."""
_LOCAL_FILE_SYSTEMS = ("ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "overlay")
_ENTRIES_PER_PLACE = 10_000
_ENTRIES_PER_DIRECTORY = 500
APACHE_MODULES = Path("/etc/apache2/mods-enabled")
PHP_SETTINGS = Path("/etc/php")


class CodeInspection(Struct, kw_only=True):
    """The result of the last inspection on this node."""

    version: str = ""
    since: float = 0
    """The Unix time at which `version` was first inspected. In the code directories, only files
    modified after this time can count as data that the application has written."""
    checksum: str = ""
    strays: tuple[str, ...] = ()
    """Up to _STRAYS_MAX locations where the application has written unreplicated files."""
    failure: Finding | None = None


def last_inspection(app: Application, version: str) -> CodeInspection:
    """Return the stored result for this version of the software, or else an empty one."""
    with suppress(OSError, DecodeError):
        found = json.decode(Path(f"{app.home}.inspection").read_bytes(), type=CodeInspection)
        if found.version == version:
            return found
    return CodeInspection(version=version, since=time.time())


def start_inspection(app: Application, version: str) -> None:
    """Run this module in the background, unless it runs already."""
    argv = (sys.executable, "-I", "-m", "hamgr.app.node.code_inspection", app.name, version)
    properties = (
        "Nice=19",
        "IOSchedulingPriority=7",
        "CPUWeight=20",
        "RuntimeMaxSec=1h",
        "LogLevelMax=notice",
    )
    options = ("--no-block", f"--unit=hamgr-inspection.{app.name}.service")
    programs.attempt(systemctl.in_unit(argv, *options, properties=properties), limit_s=_LISTING_S)


class _Scan:
    """One pass over the application's files, which lists them and computes their checksums.

    Read the files only as the application's user. That user controls some of the paths, and could
    otherwise use links to have root read any file.
    """

    def __init__(self, app: Application, known: dict[str, str]) -> None:
        self._known = known
        self.hashes: dict[str, str] = {}
        """The checksum of each file's content, by its inode and the time of its last change."""
        self._visited = set[str]()
        self._mount = None
        if app.table.files.mount:
            with suppress(OSError):
                self._mount = os.stat(app.files)
        suffixes = ("", ADOPTED_SUFFIX, SHIPPED_SUFFIX)
        own = (*generated.links(app), *app.templates, app.files, app.directory)
        patterns = [*_GENERATED, *(path + suffix for path in own for suffix in suffixes)]
        patterns += (f"{app.home}/{name}" for name in _HOME_CACHES)
        patterns += map(app.render, (*app.profile.local_paths, *app.table.local_paths))
        expressions = (fnmatch.translate(each.rstrip("/")) for each in patterns)
        self._ignored = re.compile("|".join(expressions))

    def covers(self, path: Path) -> bool:
        return not any(self._ignored.match(str(each)) for each in (path, *path.parents))

    def files(self, path: str) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the files and links at or below a path, except those that were yielded before."""
        if path in self._visited or self._ignored.match(path):
            return
        self._visited.add(path)
        # Skip a path that the application's user cannot access. The problem still shows, because
        # this node's checksum then differs from those of the other nodes.
        with suppress(OSError):
            status = os.lstat(path)
            if stat.S_ISDIR(status.st_mode):
                for name in sorted(os.listdir(path)):
                    yield from self.files(f"{path}/{name}")
            elif stat.S_ISREG(status.st_mode):
                yield path, status
            elif stat.S_ISLNK(status.st_mode):
                yield path, status
                # Follow links into /usr/share, because their targets are code too: Debian replaces
                # an application's bundled libraries with links to the packaged ones.
                if (target := os.path.realpath(path)).startswith("/usr/share/"):
                    yield from self.files(target)

    def sample(self, top: str, skipped: set[str]) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the regular files nearest to `top`, except those of `files` and below `skipped`.

        The number of entries is limited, because other trees can have millions of files.
        """
        pending = deque([top])
        remaining = _ENTRIES_PER_PLACE
        while pending:
            path = pending.popleft()
            is_known = path in skipped or path in self._visited
            if is_known or self._ignored.match(path) or _NOT_DATA.fullmatch(path):
                continue
            with suppress(OSError):
                status = os.lstat(path)
                if stat.S_ISREG(status.st_mode):
                    yield path, status
                elif stat.S_ISDIR(status.st_mode) and remaining > 0 and not self._is_shared(status):
                    with os.scandir(path) as entries:
                        found = [each.path for each in islice(entries, _ENTRIES_PER_DIRECTORY)]
                    pending += found
                    remaining -= len(found)

    def _is_shared(self, status: os.stat_result) -> bool:
        """Return whether a directory is the source of the operator's mount of the shared files."""
        return self._mount is not None and os.path.samestat(status, self._mount)

    def checksum(self, path: str, status: os.stat_result) -> str:
        key = f"{status.st_dev}:{status.st_ino}:{status.st_ctime_ns}:{status.st_size}"
        try:
            if stat.S_ISLNK(status.st_mode):
                return os.readlink(path)
            if path.endswith(_BULKY):
                return str(status.st_size)
            if key not in self._known:
                with open(os.open(path, os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as reader:
                    self._known[key] = hashlib.file_digest(reader, "sha256").hexdigest()[:16]
        except OSError:
            return "unreadable"
        self.hashes[key] = self._known[key]
        return self.hashes[key]


def _code_roots(app: Application) -> Iterator[str]:
    patterns = [*app.profile.code, app.modules]
    for server in app.profile.server.values():
        if server.document_root:
            patterns.append(server.document_root)
    if app.profile.single_server and not app.image():
        patterns += _virtual_environments(app)
    for pattern in filter(None, patterns):
        yield from map(os.path.realpath, sorted(glob.glob(app.render(pattern))))


def _virtual_environments(app: Application) -> Iterator[str]:
    """Yield a pattern for the libraries of each Python environment from which a process starts."""
    for process in app.processes.values():
        for word in shlex.split(app.render(process.command)):
            top = Path(word).parent.parent
            if top.is_absolute() and os.path.isfile(top / "pyvenv.cfg"):
                yield f"{top}/lib/python*/site-packages"


def _loaded_code(app: Application) -> Iterator[str]:
    """Yield lines that say whether Apache would start, and which extensions its PHP can load.

    The lines go into the node's checksum, so that a broken system library is noticed. Hashing the
    libraries themselves would raise a false alert whenever a security update has reached only some
    nodes.
    """

    def run(*argv: str, **variables: str) -> programs.ProgramResult:
        environment = {**programs.CLEAN_ENVIRONMENT, **variables}
        return programs.run(
            argv, limit_s=_LOADING_S, user=app.user, environment=environment, cwd="/"
        )

    servers = app.profile.server.items()
    names = [name for name, each in servers if each.document_root and not app.image(name)]
    for name in names:
        argv = ("/usr/sbin/apache2", "-t", "-f", generated.apache_file(app, name))
        yield f"`{shlex.join(argv)}` exits with status {run(*argv).status}\n"
    for module in APACHE_MODULES.glob("php*.load") if names else ():
        settings = PHP_SETTINGS / module.stem.removeprefix("php") / "apache2"
        listed = run(module.stem, "-c", str(settings), "-m", PHP_INI_SCAN_DIR=f"{settings}/conf.d")
        extensions = re.findall(r"(?m)^[\w ]+$", listed.stdout)
        yield from (f"{module.stem} loads {each}\n" for each in extensions)


def _damaged_libraries(app: Application) -> Iterator[tuple[str, str]]:
    """Yield each library that differs from its package, and the package, with `single_server`."""
    # A cluster of one node does this too, so that its checksum can be compared as soon as it grows.
    if not app.profile.single_server or app.image():
        return
    cache = Path(f"{app.home}.packages")
    known = {}
    with suppress(OSError, DecodeError):
        known = json.decode(cache.read_bytes(), type=dict[str, VerifiedPackage])
    results = verify_libraries(known)
    _update(cache, json.encode(results))
    for package, result in results.items():
        yield from ((path, package) for path in result.damaged)


def _single_files(app: Application) -> Iterator[str]:
    """Yield the paths in the profile's Debian packages, and the paths in its command lines.

    Yields nothing if the profile lists its code explicitly in `code`, or uses a container image.
    """
    if app.profile.code or app.image():
        return
    paths = [
        os.path.realpath(word)
        for process in app.processes.values()
        for word in shlex.split(app.render(process.command))
        if word.startswith("/") and not word.startswith(("/bin/", "/usr/bin/", "/run/", "/tmp/"))
    ]
    if packages := [*map(app.render, app.profile.packages)]:
        argv = ("dpkg-query", "--listfiles", *packages)
        listed = programs.run(argv, limit_s=_LISTING_S, environment=programs.CLEAN_ENVIRONMENT)
        paths += listed.stdout.splitlines()
    yield from (each for each in paths if each.startswith("/") and not each.startswith(_NOT_CODE))


def _foreign_mounts() -> set[str]:
    """Return the mount points that are not this node's disks. Reading them could hang."""
    mounts = map(str.split, Path("/proc/mounts").read_text(errors="replace").splitlines())
    return {each[1].replace(r"\040", " ") for each in mounts if each[2] not in _LOCAL_FILE_SYSTEMS}


def inspect(app: Application, version: str) -> CodeInspection:
    """Compute the checksum of this node's code, and find data outside the shared directories.

    Also writes each file's checksum to `{app.home}.code`, so that the operator can compare nodes.
    Raises HamgrError and OSError.
    """
    owner = pwd.getpwnam(app.user)
    since = last_inspection(app, version).since
    cache = Path(f"{app.home}.hashes")
    known = {}
    with suppress(OSError, DecodeError):
        known = json.decode(cache.read_bytes(), type=dict[str, str])
    scan = _Scan(app, dict(known))
    named = [each for each in _single_files(app) if scan.covers(Path(each))]
    lines = [*_loaded_code(app)]
    for path, package in _damaged_libraries(app):
        if scan.covers(Path(path)):
            lines.append(f"{path} is damaged or edited; run `apt-get reinstall {package}`\n")
    strays = set[str]()
    skipped = {*_foreign_mounts(), *app.adoption.directories.values()}
    if app.backup:
        skipped.add(app.backup.drill_directory.rstrip("/"))
    with as_user(owner):
        for root in (*_code_roots(app), *filter(os.path.isfile, named)):
            for path, status in scan.files(root):
                lines.append(f"{path} {scan.checksum(path, status)}\n")
                if status.st_uid == owner.pw_uid != 0 and status.st_mtime > since:
                    strays.add(_place(root, path))
        settled_at = time.time() - _SETTLED_S
        kept = (path for path, status in scan.files(app.home) if status.st_mtime < settled_at)
        strays.update(_place(app.home, path) for path in islice(kept, _STRAYS_MAX))
        for top in DATA_PLACES:
            for path, status in scan.sample(top, skipped):
                if status.st_uid == owner.pw_uid != 0 and since < status.st_mtime < settled_at:
                    strays.add(_place(top, path))
    listing = os.fsencode("".join(sorted(lines)))
    _update(Path(f"{app.home}.code"), listing)
    _update(cache, json.encode(scan.hashes))
    return CodeInspection(
        version=version,
        since=since,
        checksum=hashlib.sha256(listing).hexdigest()[:12],
        strays=tuple(sorted(strays)[:_STRAYS_MAX]),
    )


def _place(root: str, path: str) -> str:
    """Return the location that `hamgr status` shows for the unreplicated file `path`.

    Normally only the file's directory is shown, because a file name can be confidential. The full
    path is shown if the file is directly in the scanned directory `root`, or is `root` itself.
    """
    parent = os.path.dirname(path)
    return ascii(path if root in (parent, path) else parent)[1:-1][:200]


def _update(file: Path, content: bytes) -> bool:
    """Write a file unless it has this content, and return whether it has changed."""
    if file.exists() and file.read_bytes() == content:
        return False
    write_file(file, content)
    return True


def main(name: str, version: str) -> None:
    """Inspect the code and store the result. If it has changed, run `setup` to publish it."""
    _, app, _ = read_application(name)
    result = last_inspection(app, version)
    try:
        if app.modules_id and is_mount_point(app.files):
            modules.provide(app, app.modules_id)
        # Keep the previous result while this node lacks the current add-on modules. A node in
        # standby can fetch them only when it mounts the shared files again.
        if not app.modules or os.path.isdir(app.modules):
            result = inspect(app, version)
    except (HamgrError, OSError) as error:
        result.failure = explained("its code cannot be examined", error)
    if _update(Path(f"{app.home}.inspection"), json.encode(result)):
        # Start a fresh run of the setup unit to publish the result. If a run is in progress, wait
        # for it first with a blocking `start`: it may have read the previous result, and systemd
        # would not start a second run.
        if systemctl.show(UNIT, "ActiveState")["ActiveState"] == "activating":
            systemctl.attempt("start", UNIT)
        systemctl.attempt("start", "--no-block", UNIT)


if __name__ == "__main__":
    main(*sys.argv[1:])
