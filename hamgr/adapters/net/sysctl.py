"""Read and write the kernel's settings of one interface (ip-sysctl in the kernel documentation)."""

from pathlib import Path

_VALUE_BYTES_MAX = 32


def read(version: int, interface: str, name: str) -> int | None:
    """Return a setting of an IP version, or None if the interface does not have it."""
    try:
        # This runs with each renewal of the VIPs. Path.read_text takes several times as long.
        with open(_path(version, interface, name), "rb", buffering=0) as file:
            return int(file.read(_VALUE_BYTES_MAX))
    except OSError:
        return None


def write(version: int, interface: str, name: str, value: int) -> None:
    """Change a setting, unless it has that value or the interface lacks it. Raises OSError."""
    if read(version, interface, name) not in (None, value):
        Path(_path(version, interface, name)).write_text(str(value))


def _path(version: int, interface: str, name: str) -> str:
    return f"/proc/sys/net/ipv{version}/conf/{interface}/{name}"
