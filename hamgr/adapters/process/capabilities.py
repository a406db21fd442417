"""The Linux capabilities that the agent's unit leaves to its commands (capabilities(7))."""

from collections.abc import Iterable
from enum import IntEnum
from pathlib import Path


class Capability(IntEnum):
    """The capabilities that services may need, with their numbers from linux/capability.h."""

    CAP_CHOWN = 0
    CAP_DAC_OVERRIDE = 1
    CAP_FOWNER = 3
    CAP_KILL = 5
    CAP_SETGID = 6
    CAP_SETUID = 7
    CAP_NET_BIND_SERVICE = 10
    CAP_SYS_ADMIN = 21
    CAP_SYS_NICE = 23


SWITCH_USER = frozenset(
    {
        Capability.CAP_SETUID,
        Capability.CAP_SETGID,
        Capability.CAP_DAC_OVERRIDE,
        Capability.CAP_KILL,
    }
)
"""For running a daemon as another user, reading its files and signalling it."""
MOUNT = frozenset({Capability.CAP_SYS_ADMIN})


def bounding_set() -> int:
    """Return the bit mask of the capabilities that programs started by this process can have."""
    fields = (line.partition(":") for line in Path("/proc/self/status").read_text().splitlines())
    return next(int(value, 16) for name, _, value in fields if name == "CapBnd")


def missing(needed: Iterable[Capability]) -> list[str]:
    """Return the names of those capabilities that this process cannot pass on."""
    return [
        capability.name for capability in sorted(needed) if not bounding_set() >> capability & 1
    ]
