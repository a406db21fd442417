"""Facts about this machine's clock, disk, processes and units, from the kernel and systemd."""

import ctypes
import os
import re
from pathlib import Path

from hamgr import programs, systemctl
from hamgr.adapters.hardware import has_own_uuid
from hamgr.admin.doctor.facts import AgentUnit, Clock, Disk, Managers, Platform, Units

ADDRESS_MANAGERS = (
    "NetworkManager",
    "connmand",
    "corosync",
    "dhclient",
    "dhcpcd",
    "heartbeat",
    "keepalived",
    "kube-vip",
    "pacemakerd",
    "ucarp",
    "vip-manager",
    "vrrpd",
)
"""Process names of programs that add or remove IP addresses."""
QUERIED_MANAGERS = ("NetworkManager",)
"""Programs that are queried for the interfaces they manage, not reported just for running."""
UNITS = ("hamgr.service", "hamgr-deadman.socket")
SYSTEMD = Path("/run/systemd/system")
"""This directory exists only if systemd is the service manager (sd_booted(3))."""
WITHIN_S = 5.0
_STA_UNSYNC = 0x40
_TICK = 10_000
"""The nominal length of a clock tick in microseconds, with USER_HZ 100 (adjtimex(2))."""


class _Timex(ctypes.Structure):
    """The leading fields of struct timex (adjtimex(2)). `rest` is padding for the others."""

    _fields_ = (
        ("modes", ctypes.c_uint),
        ("offset", ctypes.c_long),
        ("freq", ctypes.c_long),
        ("maxerror", ctypes.c_long),
        ("esterror", ctypes.c_long),
        ("status", ctypes.c_int),
        ("constant", ctypes.c_long),
        ("precision", ctypes.c_long),
        ("tolerance", ctypes.c_long),
        ("time", ctypes.c_long * 2),
        ("tick", ctypes.c_long),
        ("rest", ctypes.c_long * 32),
    )


def clock() -> Clock:
    """Return the slew rate and synchronization state of the system clock. Raises OSError."""
    found = _Timex()
    if ctypes.CDLL(None, use_errno=True).adjtimex(ctypes.byref(found)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return Clock(
        slew=found.tick / _TICK - 1 + found.freq / (1 << 16) / 1e6,
        synchronised=not found.status & _STA_UNSYNC,
    )


def managers() -> Managers:
    """Return the other programs that manage addresses in this network namespace."""
    return Managers(
        processes={
            name: pid for name, pid in _neighbours().items() if name not in QUERIED_MANAGERS
        },
        networkd=_networkd(),
        networkmanager=_networkmanager(),
    )


def platform() -> Platform:
    """Return the hypervisor, and how the machine is identified."""
    name = _output("systemd-detect-virt", "--vm").strip()
    return Platform(hypervisor="" if name == "none" else name, has_own_uuid=has_own_uuid())


def units() -> Units:
    """Return whether hamgr's units are enabled. Raises OSError without systemd."""
    if not SYSTEMD.is_dir():
        raise OSError("systemd is not the service manager here")
    shown = {unit: systemctl.attempt("is-enabled", unit, limit_s=WITHIN_S) for unit in UNITS}
    return Units(enabled={unit: result.stdout.strip() for unit, result in shown.items()})


def home(pid: int) -> AgentUnit:
    """Return the systemd unit that contains a process. Raises OSError if the process is gone."""
    group = Path(f"/proc/{pid}/cgroup").read_text()
    found = re.search(r"/([^/\s]+\.service)(?:/\S*)?$", group, re.MULTILINE)
    return AgentUnit(unit=found[1] if found and SYSTEMD.is_dir() else "")


def disk(path: str) -> Disk:
    """Return the free space, for root, of the file system that holds `path`. Raises OSError."""
    found = os.statvfs(path)
    return Disk(
        path=path, free=found.f_bfree * found.f_frsize, read_only=bool(found.f_flag & os.ST_RDONLY)
    )


def _neighbours() -> dict[str, int]:
    """Map each known address manager that runs in this network namespace to a process id."""
    here = os.stat("/proc/self/ns/net").st_ino
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            name = (process / "comm").read_text().strip()
            if name in ADDRESS_MANAGERS and (process / "ns/net").stat().st_ino == here:
                found[name] = int(process.name)
        except OSError:
            continue  # The process has exited.
    return dict(sorted(found.items()))


def _networkd() -> dict[str, str]:
    """Return the interfaces that systemd-networkd has set up, with their KeepConfiguration=."""
    lines = (
        line.split()
        for line in _output("networkctl", "list", "--no-legend", "--no-pager").splitlines()
    )
    managed = [
        fields[1]
        for fields in lines
        if len(fields) == 5 and fields[4] not in ("unmanaged", "unknown", "n/a")
    ]
    return {name: _keep_configuration(name) for name in managed}


def _keep_configuration(link: str) -> str:
    """Return the effective KeepConfiguration= of an interface's .network file and drop-ins."""
    status = _output("networkctl", "status", "--no-pager", "--lines=0", link)
    files = re.findall(r"(/\S+\.(?:network|conf))", status)
    kept = ""
    for file in files:
        try:
            text = Path(file).read_text()
        except OSError:
            continue
        found = re.findall(r"^[ \t]*KeepConfiguration[ \t]*=[ \t]*(\S*)", text, re.MULTILINE)
        kept = found[-1] if found else kept
    return kept


def _networkmanager() -> tuple[str, ...]:
    lines = (
        line.split(":")
        for line in _output("nmcli", "--terse", "--fields", "DEVICE,STATE", "device").splitlines()
    )
    return tuple(
        fields[0]
        for fields in lines
        if len(fields) == 2 and fields[1] not in ("unmanaged", "unavailable")
    )


def _output(*argv: str) -> str:
    """Return a command's output, or "" if it is not installed or times out."""
    environment = {**os.environ, "LC_ALL": "C"}
    return programs.attempt(argv, limit_s=WITHIN_S, environment=environment).stdout
