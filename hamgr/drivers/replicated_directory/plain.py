"""The *plain directory*, which has the files of a group with one node. It is mounted with a bind.

A copy becomes the plain directory by one rename. As a program, this module does the work that grows
with the number of files, while the users work: it deletes what was discarded, and removes the
attributes of GlusterFS. Its argument is `Volume.directory`. The functions raise OSError.
"""

import itertools
import os
import pwd
import stat
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec import DecodeError, json

from hamgr import files, programs, systemctl
from hamgr.drivers.replicated_directory import brick_format, seeding
from hamgr.drivers.replicated_directory import volume as volumes
from hamgr.drivers.replicated_directory.brick_walk import entries, opened, path_of
from hamgr.drivers.replicated_directory.copies import Copy
from hamgr.drivers.replicated_directory.transfer import DISCARDED_PREFIX
from hamgr.drivers.replicated_directory.volume import COPY_STATE, PLAIN, Volume
from hamgr.files import remove_tree, set_synchronous
from hamgr.model.errors import HamgrError

_DISCARDED = "discarded"
_CONVERTED = "converted"
"""This file exists until the plain directory has lost the attributes of a brick."""
_IN_BRICK = (".glusterfs", volumes.FILL, volumes.SEED, DISCARDED_PREFIX)
_BESIDE_BRICK = ("indices", "check.json", volumes.ROUNDS, volumes.INCOMING, volumes.GROWTH)


def exists(volume: Volume) -> bool:
    """Return whether this node has a plain directory."""
    return (volume.directory / PLAIN).exists()


def creation_record(volume: Volume) -> Path:
    """Return the file that shows that this node has had the files. It is not on their disk."""
    return volumes.DATA.with_suffix(".created") / volume.name


def loss(volume: Volume) -> str:
    """Return the cause and the remedy if the only node no longer has its files, or ""."""
    record = creation_record(volume)
    if exists(volume) or (volume.directory / "brick").exists() or not record.exists():
        return ""
    return (
        f"{volume.directory} has lost its files; mount their disk, or else run `hamgr app stop`, "
        f"`rm {record}` and `hamgr app restore --to latest`"
    )


def require_unmounted(directory: Path) -> None:
    """Raise OSError if any process has a writable bind mount of a directory, or of a part of it.

    Unmounting the users' path does not remove such a mount, for example that of a container.
    Source: /proc/PID/mountinfo in proc(5).
    """
    directory = directory.resolve()
    with opened(directory, Path()) as descriptor:
        words = Path(f"/proc/self/fdinfo/{descriptor}").read_text().split()
    mount_id = words[words.index("mnt_id:") + 1]
    own = _mounts(Path("/proc/thread-self"))[mount_id]
    top = own.root / directory.relative_to(own.target)
    for process in Path("/proc").glob("[0-9]*"):
        for mount in _mounts(process).values():
            if mount.is_writable and mount.device == own.device and mount.root.is_relative_to(top):
                raise OSError(
                    f"process {process.name} has the files mounted at {mount.target}; unmount "
                    "them there, or stop that container"
                )


class _Mount(NamedTuple):
    device: str
    root: Path
    target: Path
    is_writable: bool


def _mounts(process: Path) -> dict[str, _Mount]:
    """Return the mounts of a directory in /proc by their IDs, or none if the process has ended."""
    with suppress(OSError):
        lines = (process / "mountinfo").read_bytes().split(b"\n")[:-1]
        rows = (line.decode(errors="replace").split(" ") for line in lines)
        return {
            number: _Mount(device, Path(root), Path(target), options.startswith("rw"))
            for number, _, device, root, target, options, *_ in rows
        }
    return {}


def establish(volume: Volume, own: Copy | None, account: pwd.struct_passwd) -> None:
    """Leave the node with a plain directory and without a copy. GlusterFS must be stopped."""
    directory = volume.directory
    brick = directory / "brick"
    files.make_directory(directory)
    if exists(volume) and own and own.is_unfilled:
        discard(volume, brick)
    elif brick.exists() and (exists(volume) or (own and own.is_arbiter)):
        set_aside(volume, brick)
    elif brick.exists():
        files.write_file(directory / _CONVERTED, b"")
        if not (own and own.has_joined):
            os.chown(brick, account.pw_uid, account.pw_gid)
        brick.rename(directory / PLAIN)
    if not exists(volume):
        _create(directory, account)
    files.sync_directory(directory)
    if not (record := creation_record(volume)).exists():
        files.make_directory(record.parent)
        files.write_file(record, b"")
    if (directory / _CONVERTED).exists():
        _remove_internal_entries(volume)
    seeding.discard(volume)
    for name in _BESIDE_BRICK:
        discard(volume, directory / name)


def _create(directory: Path, account: pwd.struct_passwd) -> None:
    new = directory / f"{PLAIN}.new"
    files.make_directory(new)
    with suppress(OSError):  # Not every file system has this attribute.
        set_synchronous(new, is_set=False)
    os.chown(new, account.pw_uid, account.pw_gid)
    files.sync_directory(new)
    new.rename(directory / PLAIN)


def _remove_internal_entries(volume: Volume) -> None:
    for entry in (volume.directory / PLAIN).glob(".*"):
        # An interrupted heal leaves the users' renamed directories in this place.
        if entry.name.startswith(".glusterfs-anonymous") and any(entry.glob("*")):
            set_aside(volume, entry)
        elif entry.name.startswith(_IN_BRICK):
            discard(volume, entry)


def set_aside(volume: Volume, path: Path) -> None:
    """Keep a directory for the administrator, because it may have the only copy of some file."""
    name = time.strftime(f"outdated-%Y%m%d-%H%M%S-{os.urandom(2).hex()}")
    path.rename(volume.directory / name)
    files.sync_directory(volume.directory)


def discard(volume: Volume, path: Path) -> None:
    """Remove a name at once and durably, if it exists. `start_cleanup` frees the space."""
    if os.path.lexists(path):
        files.make_directory(volume.directory / _DISCARDED)
        path.rename(volume.directory / _DISCARDED / os.urandom(4).hex())
        files.sync_directory(path.parent)


def needs_cleanup(directory: Path) -> bool:
    """Return whether the program has work to do in `Volume.directory`."""
    return (directory / _CONVERTED).exists() or any((directory / _DISCARDED).glob("*"))


def start_cleanup(volume: Volume) -> None:
    """Start the program if it has work. systemd refuses that while it runs."""
    if needs_cleanup(volume.directory):
        command = systemctl.in_unit(
            (sys.executable, "-I", "-m", __name__, str(volume.directory)),
            f"--unit={volume.unit('cleanup')}",
            properties=("Nice=10", "IOSchedulingPriority=7", f"RequiresMountsFor={volumes.DATA}"),
        )
        programs.attempt(command, limit_s=systemctl.REQUEST_S)


def clean_up(directory: Path) -> None:
    """Do the program's work."""
    while needs_cleanup(directory):
        if (directory / _CONVERTED).exists():
            _remove_attributes(directory / PLAIN)
            (directory / _CONVERTED).unlink()
        for entry in (directory / _DISCARDED).glob("*"):
            if stat.S_ISDIR(entry.lstat().st_mode):
                remove_tree(entry)
            else:
                entry.unlink()


def _remove_attributes(top: Path) -> None:
    for path in itertools.chain([Path()], entries(top, Path(), ())):
        with suppress(FileNotFoundError, NotADirectoryError), opened(top, path) as descriptor:
            entry = path_of(descriptor)
            if stat.S_IFMT(os.fstat(descriptor).st_mode) in (stat.S_IFREG, stat.S_IFDIR):
                set_synchronous(entry, is_set=False, follows_link=True)
            for name in os.listxattr(entry):
                if name.startswith(brick_format.ATTRIBUTE_PREFIXES):
                    os.removexattr(entry, name)


def possible_loss(path: str) -> str:
    """Say what would be missing at a mount point if this node went on alone, or return "".

    A copy cannot know what it has missed, because only the others record that. Needs root. Raises
    HamgrError if this node has none of the files.
    """
    directory = volumes.directory_of(path)
    if (directory / PLAIN).exists():
        return ""
    own = None
    with suppress(FileNotFoundError, DecodeError):
        own = json.decode((directory / "brick" / COPY_STATE).read_bytes(), type=Copy)
    is_seeding = (directory / seeding.DIRECTORY).exists()
    if own is None or own.is_arbiter or not own.has_joined or is_seeding:
        raise HamgrError(
            f"this node has no copy of the files in {path}",
            "use another node, or recover the site with `hamgr init --from-backup`",
        )
    effect = "may be missing, empty or outdated"
    if own.is_unfilled:
        return f"Any file in {path} {effect}, because this node was still receiving its first copy."
    with suppress(FileNotFoundError, DecodeError, KeyError):
        rounds = json.decode((directory / volumes.ROUNDS).read_bytes(), type=dict[str, int])
        since = time.localtime(rounds[own.current_key])
        return (
            f"Files in {path} that were changed after {time.strftime('%F %T %Z', since)} {effect}."
        )
    return f"Any file in {path} {effect}, because this copy is not known to have caught up."


if __name__ == "__main__":
    clean_up(Path(sys.argv[1]))
