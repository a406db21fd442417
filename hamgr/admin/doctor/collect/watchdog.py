"""Facts about the watchdog device, from sysfs and from the processes that have it open."""

import os
from contextlib import suppress
from pathlib import Path

from hamgr.adapters.watchdog.device import attribute
from hamgr.admin.doctor.facts import Missing, WatchdogDevice
from hamgr.config.schema import WatchdogSettings
from hamgr.control import AgentStatus
from hamgr.model.types import SECOND


def watchdog(wanted: WatchdogSettings, agent: AgentStatus | Missing) -> WatchdogDevice:
    """Return the state of the watchdog without opening it, which would start it. Raises OSError."""
    if wanted.device is None:
        return WatchdogDevice(device="")
    if not os.path.exists(wanted.device):
        return WatchdogDevice(device=wanted.device, exists=False)
    holder = _holder(wanted.device)
    pid, open_error = (
        (0, "") if isinstance(agent, Missing) else (agent.process.pid, agent.watchdog.error)
    )
    return WatchdogDevice(
        device=wanted.device,
        timeout_s=int(wanted.timeout) // SECOND,
        identity=attribute(wanted.device, "identity") or "unknown model",
        shortest_s=_number(wanted.device, "min_timeout"),
        longest_s=_number(wanted.device, "max_timeout"),
        nowayout=attribute(wanted.device, "nowayout") == "1",
        is_running=attribute(wanted.device, "state") == "active",
        holder=_name(holder),
        holder_pid=holder,
        ours=holder == pid != 0,
        open_error=open_error,
    )


def _number(device: str, name: str) -> int:
    text = attribute(device, name)
    return int(text) if text.isdigit() else 0


def _holder(device: str) -> int:
    """Return the id of the process that has the device open, or 0.

    /dev/watchdog and /dev/watchdog0 are the same device.
    """
    paths = {device, os.path.realpath(device)}
    if paths & {"/dev/watchdog", "/dev/watchdog0"}:
        paths |= {"/dev/watchdog", "/dev/watchdog0"}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process may have exited.
            if any(os.readlink(fd) in paths for fd in (process / "fd").iterdir()):
                return int(process.name)
    return 0


def _name(pid: int) -> str:
    with suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text().strip() if pid else ""
    return ""
