"""Distributes *modules*, the add-ons that the operator supplies for an application, to all nodes.

Usage: python -m hamgr.app.node.modules NAME

A set of modules is a tar archive whose hash is the setting `modules_id`. The archive is stored in a
shared directory, and so reaches new nodes and the backups. Each node runs the modules from its own
disk, where they belong to root. The application can write to the shared directory, so a node
verifies the hash before it unpacks an archive. The functions raise HamgrError or OSError.
"""

import fcntl
import hashlib
import os
import pwd
import secrets
import shutil
import stat
import sys
import tarfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import BinaryIO

from hamgr import systemctl
from hamgr.app.node.applied import read_application
from hamgr.app.node.manifest import ManifestEntry, scan
from hamgr.app.node.mirror import as_user
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import MODULE_ARCHIVES, MODULES_ID_CHARS, Application
from hamgr.files import make_directory, sync_directory, sync_tree
from hamgr.model.errors import HamgrError

_OMITTED = {".git", ".hg", ".svn", "__pycache__"}
_IN_UNIT = "--in-unit"
_EARLIEST_TIME = 1_500_000_000


def pack(app: Application, directories: Sequence[Path], user: str = "") -> str:
    """Store the contents of the directories as one archive on this node, and return its ID.

    Equal contents give the same ID. If two directories have a module with the same name, the first
    is used.

    With `user`, the directories are read with that user's permissions. Pass the application's user
    if the application could have chosen the directories. It can read the archive, and could
    otherwise obtain files that only root may read.
    """
    with _locked(app) as store:
        scratch = store / "new.tar"
        with (
            tarfile.open(scratch, "w", format=tarfile.GNU_FORMAT) as archive,
            as_user(pwd.getpwnam(user)) if user else nullcontext(),
        ):
            taken = set[str]()
            for root in directories:
                entries = sorted(_entries(root))
                for entry in entries:
                    if Path(entry.path).parts[0] not in taken:
                        _add(archive, root, entry)
                taken.update(each.path for each in entries)
        with scratch.open("rb") as reader:
            modules_id = _hash(reader)
            os.fsync(reader.fileno())
        scratch.rename(store / f"{modules_id}.tar")
        sync_directory(store)
    return modules_id


def _entries(root: Path) -> Iterator[ManifestEntry]:
    for path, status in scan(root, _OMITTED):
        if not _OMITTED.isdisjoint(Path(path).parts):
            continue
        # Follow a top-level link to a directory, because a module is often a link into a source
        # checkout. This is safe for root: `scan` refuses a link that another user owns.
        if "/" not in path and stat.S_ISLNK(status.st_mode) and (root / path).is_dir():
            yield ManifestEntry.of(path, (root / path).stat())
            for inner, each in scan(root / path, _OMITTED):
                if _OMITTED.isdisjoint(Path(inner).parts):
                    yield ManifestEntry.of(f"{path}/{inner}", each)
        else:
            yield ManifestEntry.of(path, status)


def _add(archive: tarfile.TarFile, root: Path, entry: ManifestEntry) -> None:
    member = tarfile.TarInfo(entry.path)
    member.mode = 0o755 if entry.permissions & stat.S_IXUSR else 0o644
    if entry.kind == stat.S_IFREG:
        member.size = entry.size
        with entry.opened(root) as reader:
            archive.addfile(member, reader)
        return
    member.type = tarfile.DIRTYPE
    if entry.kind == stat.S_IFLNK:
        member.type = tarfile.SYMTYPE
        member.linkname = os.readlink(root / entry.path)
        target = os.path.normpath(Path(entry.path).parent / member.linkname)
        if target.startswith(("..", "/")) and not target.startswith("/usr/share/"):
            raise AppError(
                f"{root / entry.path} leads to {member.linkname}, which other nodes may lack",
                "replace the link with a copy",
            )
    archive.addfile(member)


def provide(app: Application, modules_id: str) -> None:
    """Ensure that the modules are unpacked on this node, and archived in the shared directory.

    If this node or the shared directory lacks the archive `modules_id`, it is copied from the
    other. Every node calls this regularly, because a restore can remove the shared archive.
    """
    if not modules_id:
        return
    owner = pwd.getpwnam(app.user)
    shared = Path(app.files, MODULE_ARCHIVES, f"{modules_id}.tar")
    with _locked(app) as store:
        os.chown(store, -1, owner.pw_gid)
        local = store / shared.name
        if not local.exists():
            _fetch(shared, local, owner)
        if not (store / modules_id).exists():
            _unpack(local, store / modules_id)
    with suppress(FileNotFoundError), _opened(shared, owner) as reader:
        if _hash(reader) == modules_id:
            return
    _publish(local, shared, owner)


def _fetch(shared: Path, local: Path, owner: pwd.struct_passwd) -> None:
    scratch = local.with_name("new.tar")
    with scratch.open("w+b") as writer:
        with suppress(FileNotFoundError), _opened(shared, owner) as reader:
            shutil.copyfileobj(reader, writer)
        writer.seek(0)
        if _hash(writer) != local.stem:
            raise AppError(
                f"the modules in {shared} are missing or damaged",
                "run `systemctl start hamgr-apps` on another node, or restore the files",
            )
        os.fsync(writer.fileno())
    scratch.rename(local)


def _publish(local: Path, shared: Path, owner: pwd.struct_passwd) -> None:
    scratch = shared.with_name(f".{secrets.token_hex(8)}")
    with local.open("rb") as reader, as_user(owner):
        shared.parent.mkdir(exist_ok=True)
        try:
            with scratch.open("xb") as writer:
                shutil.copyfileobj(reader, writer, 1 << 20)
                writer.flush()
                os.fsync(writer.fileno())
            scratch.rename(shared)
        finally:
            scratch.unlink(missing_ok=True)
        sync_directory(shared.parent)


def _unpack(file: Path, target: Path) -> None:
    scratch = target.with_name("new")
    shutil.rmtree(scratch, ignore_errors=True)
    make_directory(scratch, 0o755)
    # Derive the files' modification time from the archive's hash. Odoo builds the URLs of its
    # assets from these times, so they must be equal on all nodes, and change with the contents.
    time = _EARLIEST_TIME + int(target.name[:7], 16)
    with tarfile.open(file) as archive:
        # Create the links last, so that no file can be written through one.
        for member in sorted(archive, key=tarfile.TarInfo.issym):
            path = scratch / member.name
            if member.issym():
                path.symlink_to(member.linkname)
                continue
            if reader := archive.extractfile(member):
                with reader, path.open("xb") as writer:
                    shutil.copyfileobj(reader, writer)
            else:
                path.mkdir()
            path.chmod(member.mode)
            os.utime(path, (time, time))
    sync_tree(scratch)
    scratch.rename(target)
    sync_directory(target.parent)


@contextmanager
def _opened(shared: Path, owner: pwd.struct_passwd) -> Iterator[BinaryIO]:
    with as_user(owner):
        descriptor = os.open(shared, os.O_NOFOLLOW | os.O_NONBLOCK)
    with open(descriptor, "rb") as reader:
        yield reader


def _hash(reader: BinaryIO) -> str:
    digest = hashlib.sha256()
    while block := reader.read(1 << 20):
        digest.update(block)
    return digest.hexdigest()[:MODULES_ID_CHARS]


@contextmanager
def _locked(app: Application) -> Iterator[Path]:
    store = Path(app.module_store)
    make_directory(store, 0o750)
    with open(os.open(store / "lock", os.O_CREAT, 0o600)) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield store


def main(name: str, *options: str) -> None:
    """Unpack the currently configured modules on this node. Exit with status 1 on failure."""
    if _IN_UNIT not in options:
        # Continue in a separate unit, because the caller's sandbox may make the modules' directory
        # read-only. Unpacking is safe on several nodes at once, so it may leave the service's unit.
        # The launcher cannot do this itself: rule 14.7 refuses a script that runs systemd-run.
        again = (sys.executable, "-I", "-m", "hamgr.app.node.modules", name, _IN_UNIT)
        argv = systemctl.in_unit(again, "--wait", "--pipe")
        os.execvp(argv[0], argv)
    try:
        _, app, _ = read_application(name)
        provide(app, app.modules_id)
    except (HamgrError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
