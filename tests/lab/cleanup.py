"""Lists and removes the labs on this machine, including partially created labs."""

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from tests.lab import netns, node_container
from tests.lab.cgroup import LABS, Cgroup, mount
from tests.lab.spec import DISK_ROOT, ROOT, LabState, directory, load, namespace, save


@contextmanager
def registry() -> Iterator[None]:
    """Hold the lock that serializes the creation and removal of labs."""
    descriptor = _lock()
    try:
        yield
    finally:
        with suppress(OSError):  # Other labs exist.
            ROOT.rmdir()
        os.close(descriptor)


def _lock() -> int:
    """Lock the labs' directory and return its descriptor. Retry if it was removed meanwhile."""
    while True:
        ROOT.mkdir(exist_ok=True)
        try:
            descriptor = os.open(ROOT, os.O_RDONLY | os.O_DIRECTORY)
        except FileNotFoundError:
            continue
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        if _is_root(descriptor):
            return descriptor
        os.close(descriptor)


def _is_root(descriptor: int) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), ROOT.stat())
    except FileNotFoundError:
        return False


def register(state: LabState) -> None:
    """Save a lab's state before creating its resources. The caller must hold the lock."""
    path = directory(state.spec.name)
    path.mkdir(mode=0o755)
    save(path, state)


def remove(name: str) -> None:
    """Remove a lab's processes, mounts, namespaces, control groups and files.

    The caller must hold the lock. Missing resources are ignored. If the removal is interrupted, it
    is repeated before the exception propagates.
    """
    try:
        _remove(name)
    except BaseException:
        _remove(name)
        raise


def _remove(name: str) -> None:
    Cgroup.for_lab(name).remove()  # First, so that no process creates more resources.
    node_container.remove_containers(name)
    netns.delete(netns.existing(namespace(name, "")))
    shutil.rmtree(DISK_ROOT / name, ignore_errors=True)
    with suppress(OSError):  # Other durable labs exist, or none did.
        DISK_ROOT.rmdir()
    shutil.rmtree(directory(name), ignore_errors=True)


def names() -> list[str]:
    """Return the names of all labs that have a directory, namespace or control group."""
    prefix = namespace("", "").removesuffix("-")
    labs = {path.name for path in ROOT.glob("*") if path.is_dir()}
    labs |= {name.removeprefix(prefix).split("-")[0] for name in netns.existing(prefix)}
    labs |= {path.name for path in (mount() / LABS).glob("*/")}
    return sorted(labs)


def abandoned(state: LabState | None) -> bool:
    """Return whether a lab's owner process has died or its creation was never completed."""
    if state is None:
        return True
    return not state.owner.alive if state.owner is not None else not state.ready


def remove_abandoned() -> list[str]:
    """Remove all abandoned labs and return their names. The caller must hold the lock."""
    removed = [name for name in names() if abandoned(load(directory(name)))]
    for name in removed:
        remove(name)
    return removed
