"""Access to a kernel watchdog device (watchdog-api.rst and linux/watchdog.h)."""

import array
import fcntl
import logging
import os
import struct
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

_WDIOC_GETSUPPORT = 0x80285700
_WDIOC_SETTIMEOUT = 0xC0045706
_WDIOF_MAGICCLOSE = 0x0100
_INFO = struct.Struct("=II32s")
"""struct watchdog_info: options, firmware version, identity."""
FIRST = os.makedev(10, 130)
"""The device number of /dev/watchdog, which is an alias of /dev/watchdog0."""
SYSFS = Path("/sys")

logger = logging.getLogger("hamgr.watchdog")


class OpenWatchdog(Protocol):
    """An open, and therefore running, watchdog device. All methods can raise OSError."""

    identity: str

    def set_timeout(self, seconds: int) -> int:
        """Set the timeout, and return the number of seconds that the driver granted."""

    def feed(self) -> None:
        """Restart the timeout."""

    def close(self, *, stop: bool) -> None:
        """Close the device. Unless `stop` is true, it keeps running and resets the machine."""


class KernelDevice:
    """A watchdog device of the kernel."""

    def __init__(self, path: str) -> None:
        """Open and thereby start the device. Raises OSError, also if it could never be stopped."""
        if attribute(path, "nowayout") == "1":
            raise OSError(
                "its driver was loaded with nowayout, so every stop of hamgr would reset "
                "the machine; load the driver with nowayout=0"
            )
        self._fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
        self.identity = "unknown"
        info = bytearray(_INFO.size)
        with suppress(OSError):
            fcntl.ioctl(self._fd, _WDIOC_GETSUPPORT, info)
            options, _, name = _INFO.unpack(info)
            self.identity = name.split(b"\0")[0].decode(errors="replace")
            if not options & _WDIOF_MAGICCLOSE:
                logger.warning(
                    "watchdog %s (%s) stops whenever it is closed, so it cannot reset the "
                    "machine after the agent is killed",
                    path,
                    self.identity,
                )

    def set_timeout(self, seconds: int) -> int:
        """Set the timeout, and return the granted seconds, which the driver may have rounded."""
        granted = array.array("i", [seconds])
        fcntl.ioctl(self._fd, _WDIOC_SETTIMEOUT, granted)
        return granted[0]

    def feed(self) -> None:
        """Restart the timeout by writing a byte other than the magic "V"."""
        os.write(self._fd, b"\0")

    def close(self, *, stop: bool) -> None:
        """Close the device, first writing the magic "V" if it should stop."""
        try:
            if stop:
                os.write(self._fd, b"V")
        finally:
            os.close(self._fd)


Opener = Callable[[str], OpenWatchdog]


def attribute(device: str, name: str) -> str:
    """Return a sysfs attribute of a device (sysfs-class-watchdog), or "" if it is missing."""
    number = os.stat(device).st_rdev
    folder = (
        SYSFS / "class/watchdog/watchdog0"
        if number == FIRST
        else SYSFS / f"dev/char/{os.major(number)}:{os.minor(number)}"
    )
    with suppress(OSError):
        return (folder / name).read_text().strip()
    return ""
