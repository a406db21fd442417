"""Control groups, which hold all that a program has started: where they are, and which is ours.

Those of version 2 alone ("Control Group v2" of the kernel's documentation), whether or not version
1 is mounted beside them.
"""

import socket
import struct
from pathlib import Path, PurePosixPath

_CREDENTIALS = struct.Struct("3i")
"""Process, user and group of SO_PEERCRED (unix(7))."""


def mount_point() -> Path | None:
    """Return where they are mounted; None if they are not."""
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        fields, _, rest = line.partition(" - ")
        if rest.startswith("cgroup2 "):
            return Path(fields.split()[4])
    return None


def current() -> str:
    """Return the path, from there, of the one that this process is in, or the agent is or was in:
    systemd runs the ExecStopPost= of a delegated unit in one below that, ".control"."""
    return _of("self").removesuffix("/.control")


def systemd_root(systemd: Path) -> str:
    """Return the path of the one that all units of a systemd are below, whose directory is
    `systemd`, such as /run/systemd. Raises OSError.

    What systemd itself says is no path from here if it runs in a container: there may be units of
    the same names. The kernel tells which process listens on its socket, and where that is.
    """
    with socket.socket(socket.AF_UNIX) as asked:
        asked.setblocking(False)
        asked.connect(str(systemd / "private"))
        there = asked.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    manager = PurePosixPath(_of(str(_CREDENTIALS.unpack(there)[0])))
    if manager.name != "init.scope":
        raise OSError(f"systemd runs in the control group /{manager}, not in an init.scope")
    return "/".join(manager.parent.parts)


def _of(process: str) -> str:
    lines = Path(f"/proc/{process}/cgroup").read_text().splitlines()
    return next((line[4:] for line in lines if line.startswith("0::/")), "")
