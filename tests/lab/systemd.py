"""Boots systemd with systemd-nspawn(1) on an overlay of this machine's root file system.

Lab nodes and standalone tests use these containers. They are not registered with machined, so the
caller must clean up their control groups and mounts and call `remove_leftovers`.
"""

import os
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.lab.netns import NETNS, run

UNITS = Path("etc/systemd/system")
"""The directory for local unit files, relative to the root."""
_SPAWN = (
    "env",
    "SYSTEMD_NSPAWN_API_VFS_WRITABLE=network",
    "systemd-nspawn",
    "--quiet",
    "--boot",
    "--register=no",
    "--keep-unit",
    "--capability=CAP_NET_ADMIN",
    "--system-call-filter=mlock munlock",  # mongod aborts if it cannot lock memory.
    "--system-call-filter=landlock_create_ruleset landlock_add_rule landlock_restrict_self",
    "--resolv-conf=off",
    "--timezone=off",
    "--link-journal=no",
    "--console=pipe",
)
_NSPAWN_RUN_DIR = Path("/run/systemd/nspawn")
_JOIN = (
    'while [ "$1" != -- ]; do mkdir -p "$1" && echo $$ >"$1/cgroup.procs" || exit 70; shift; '
    'done; shift; exec "$@"'
)


def missing() -> str:
    """Return a message that names a missing program, or "" if all are installed."""
    for program, package in (("systemd-nspawn", "systemd-container"), ("dbus-daemon", "dbus")):
        if not shutil.which(program):
            return f"{program} is not installed (Debian: {package})"
    return ""


def v1_hierarchy(controller: str = "name=systemd") -> Path | None:
    """Return the mount point of a cgroup v1 hierarchy, or None.

    If that of systemd exists, each container needs its own group there too.
    """
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        fields, _, rest = line.partition(" - ")
        if rest.startswith("cgroup ") and controller in rest.split()[-1].split(","):
            return Path(fields.split()[4])
    return None


class OverlayRoot:
    """A container's root: a tmpfs overlay on this machine's root, which survives reboots."""

    def __init__(self, directory: Path) -> None:
        """Use two mount points below `directory`, which must exist."""
        self._layers = directory / "disk"
        self.root = directory / "root"
        """The container's root file system, except /run and /tmp."""

    def make(self, hostname: str) -> None:
        """Mount the overlay and configure it to boot only to basic.target. Raises LabError."""
        # An overlay's upper layer cannot be on another overlay, as a container's root often is.
        upper, work = self._layers / "upper", self._layers / "work"
        self._layers.mkdir()
        run("mount", "-t", "tmpfs", "-o", "mode=0755", "tmpfs", str(self._layers))
        for folder in (self.root, work, upper / UNITS):
            folder.mkdir(parents=True)
        (upper / UNITS / "default.target").symlink_to("/lib/systemd/system/basic.target")
        (upper / UNITS / "timers.target").symlink_to("/dev/null")
        (upper / "etc/machine-id").write_text("")
        (upper / "etc/hostname").write_text(f"{hostname}\n")
        run(
            "mount",
            "-t",
            "overlay",
            "-o",
            f"lowerdir=/,upperdir={upper},workdir={work}",
            "overlay",
            str(self.root),
        )

    def remove(self) -> None:
        """Unmount the overlay, even if it is in use. Raises LabError."""
        if os.path.ismount(self.root):
            stat = self.root.stat()
            (_NSPAWN_RUN_DIR / f"locks/inode-{stat.st_dev}:{stat.st_ino}").unlink(missing_ok=True)
        for mounted in filter(os.path.ismount, (self.root, self._layers)):
            run("umount", "--lazy", str(mounted))


def command(
    machine: str,
    root: Path,
    namespace: str,
    *,
    read_only: Sequence[Path | str] = (),
    bind_mounts: Mapping[Path, Path] | None = None,
) -> list[str]:
    """Return the command that runs a container from `root` in a network namespace.

    Paths in `read_only` are mounted read-only at the same path, unless they have the form
    SOURCE:TARGET. `bind_mounts` maps host paths to container paths.
    """
    return [
        *_SPAWN,
        f"--directory={root}",
        f"--machine={machine}",
        f"--network-namespace-path={NETNS / namespace}",
        *(f"--bind-ro={path}" for path in read_only),
        *(f"--bind={source}:{target}" for source, target in (bind_mounts or {}).items()),
    ]


def in_cgroups(groups: Sequence[Path], argv: Sequence[str]) -> list[str]:
    """Return a command that creates the control groups, joins them and runs `argv`."""
    return ["sh", "-c", _JOIN, "sh", *map(str, groups), "--", *argv]


def remove_cgroup_tree(group: Path) -> bool:
    """Remove a tree of control groups. Return False if it still contains a process."""
    try:
        for folder in (*sorted(group.rglob("*/"), reverse=True), group):
            folder.rmdir()
    except FileNotFoundError:
        return not group.exists()
    except OSError:
        return False
    return True


def remove_leftovers(machines: str) -> None:
    """Remove systemd-nspawn's files for killed containers that match the glob `machines`."""
    for kind in ("propagate", "unix-export"):
        for leftover in _NSPAWN_RUN_DIR.glob(f"{kind}/{machines}"):
            if os.path.ismount(leftover):  # systemd 257 refuses to boot while this mount exists.
                run("umount", "--lazy", str(leftover))
            shutil.rmtree(leftover, ignore_errors=True)
