"""Locates and kills control groups in the cgroup2 hierarchy. Version 1 hierarchies are ignored.

Source: the kernel documentation, "Control Group v2".
"""

import os
import re
import socket
import struct
from pathlib import Path, PurePosixPath

BOOTED = Path("/run/systemd/system")
"""Exists if and only if systemd is the service manager (sd_booted(3))."""
AGENT_UNIT = "hamgr.service"
NO_SESSION = "XDG_SESSION_CLASS=none"
"""With this variable, logind does not move su(1) and its children to a control group of their own.

systemd 258 documents the value (pam_systemd(8)). Earlier versions refuse the session as invalid,
which does not fail the command.
"""
WAITING_CLIENT = re.compile(
    r"(\S*/)?(systemd-run|(docker|docker-compose|nerdctl)( .*)? (run|start|up|exec|attach|wait)) "
)
"""The command line of a process that waits for a program which another manager runs."""
_CREDENTIALS = struct.Struct("3i")
"""The pid, uid and gid that SO_PEERCRED returns (unix(7))."""


def mount_point() -> Path | None:
    """Return the mount point of the cgroup2 hierarchy, or None if it is not mounted."""
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        fields, _, rest = line.partition(" - ")
        if rest.startswith("cgroup2 "):
            return Path(fields.split()[4])
    return None


def current() -> str:
    """Return the agent's control group, relative to the mount point.

    The result is the same in ExecStopPost=, which systemd runs in the subgroup ".control".
    """
    return _cgroup_of("self").removesuffix("/.control")


def kill_obstacle(mount: Path | None) -> str:
    """Return the reason why this process cannot create and kill control groups, or ""."""
    if mount is None:
        return "cgroup v2 is not mounted; boot with systemd.unified_cgroup_hierarchy=1"
    own = mount / current()
    if not os.access(own, os.W_OK):
        return f"{own} is not writable; do not set ProtectControlGroups= for the agent"
    if own != mount and not can_kill(own):
        return "the kernel lacks cgroup.kill; use Linux 5.14 or later"
    return ""


def is_populated(directory: Path) -> bool:
    """Return whether a control group or a descendant contains a process other than a zombie."""
    try:
        return "populated 1" in (directory / "cgroup.events").read_text()
    except OSError:
        return False


def can_kill(directory: Path) -> bool:
    """Return whether a control group exists, and the kernel (Linux 5.14) can kill it."""
    return (directory / "cgroup.kill").exists()


def kill(directory: Path) -> None:
    """Send SIGKILL to all processes in a control group and its descendants. Raises OSError."""
    (directory / "cgroup.kill").write_text("1")


def systemd_root(systemd: Path) -> str:
    """Return the control group that contains all units, relative to the mount point.

    `systemd` is the runtime directory, such as /run/systemd. Raises OSError. The path is derived
    from the process that listens on systemd's private socket, because a systemd in a container
    reports paths relative to its own cgroup namespace.
    """
    # systemd logs an error for each such connection, so the usual case avoids it.
    process = 1 if PurePosixPath(current()).name == AGENT_UNIT else _listener(systemd / "private")
    manager = PurePosixPath(_cgroup_of(str(process)))
    if manager.name != "init.scope":
        raise OSError(f"systemd runs in the control group /{manager}, not in an init.scope")
    return "/".join(manager.parent.parts)


def has_escaped(pid: int, is_marked: bool) -> bool:
    """Return whether a process has left this one's control group, or waits for another manager.

    A marked process in a session has not escaped (rule 14.8). This can wait for a disk on which the
    process is blocked. Raises OSError if it has ended.
    """
    is_outside = not f"{_cgroup_of(str(pid))}/".startswith(f"{_cgroup_of('self')}/")
    line = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ")
    # A process that is exiting has no command line, and may show another control group.
    return bool(line and ((is_outside and not is_marked) or WAITING_CLIENT.match(line)))


def _listener(path: Path) -> int:
    """Return the id of the process that listens on a Unix socket."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.setblocking(False)
        connection.connect(str(path))
        credentials = connection.getsockopt(
            socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size
        )
    return int(_CREDENTIALS.unpack(credentials)[0])


def _cgroup_of(process: str) -> str:
    lines = Path(f"/proc/{process}/cgroup").read_text().splitlines()
    return next((line[4:] for line in lines if line.startswith("0::/")), "")
