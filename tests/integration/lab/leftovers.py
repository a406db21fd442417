"""Find the resources that a lab has on this machine, to verify that it cleans up."""

import os
from collections.abc import Iterator
from pathlib import Path

from tests.lab import systemd
from tests.lab.cgroup import LABS, Cgroup, mount
from tests.lab.netns import NETNS
from tests.lab.spec import DISK_ROOT, OwnerProcess, directory


def leftovers(name: str) -> dict[str, list[str]]:
    """Return a lab's namespaces, mounts, processes, cgroups and files. Empty kinds are omitted."""
    patterns = (f"hamgrlab-{name}-", f"/hamgr-lab/{name}/")
    mounts = Path("/proc/self/mountinfo").read_text().splitlines()
    found = {
        "namespaces": [path.name for path in NETNS.glob(f"hamgrlab-{name}-*")],
        "mounts": [line for line in mounts if any(pattern in line for pattern in patterns)],
        "processes": [
            str(process)
            for process in Path("/proc").glob("[0-9]*")
            if any(pattern in text for text in process_strings(process) for pattern in patterns)
        ],
        "groups": [
            str(tree / LABS / name)
            for tree in (mount(), systemd.v1_hierarchy())
            if tree is not None and (tree / LABS / name).exists()
        ],
        "files": [str(path) for path in (directory(name), DISK_ROOT / name) if path.exists()]
        + [str(path) for path in Path("/run/systemd/nspawn").glob(f"*/hamgrlab-{name}-*")],
    }
    return {kind: items for kind, items in found.items() if items}


def process_strings(process: Path) -> Iterator[str]:
    """Yield the command line and the open files of a process. A zombie has neither.

    The deadman's command line does not name the lab, but its log file is in the lab's directory.
    """
    try:
        yield (process / "cmdline").read_text(errors="replace").replace("\0", " ")
        for link in (process / "fd").iterdir():
            yield os.readlink(link)
    except (FileNotFoundError, ProcessLookupError):  # The process has exited.
        return
    except PermissionError:  # Root can inspect every process of a lab, so this is not one.
        return


def lab_processes(name: str) -> list[OwnerProcess]:
    """Return the running processes of a lab, so that a test can check later that they ended."""
    found = [OwnerProcess.of(pid) for pid in Cgroup.for_lab(name).pids()]
    return [process for process in found if process.alive]
