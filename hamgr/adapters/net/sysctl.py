"""Read and write the kernel's settings of one interface (ip-sysctl in the kernel documentation)."""

from pathlib import Path

_ROOT = Path("/proc/sys/net")


def read(version: int, interface: str, name: str) -> int | None:
    """Return a setting of an IP version, or None if the interface does not have it."""
    try:
        return int(_path(version, interface, name).read_text())
    except OSError:
        return None


def write(version: int, interface: str, name: str, value: int) -> None:
    """Change a setting, unless it has that value or the interface lacks it. Raises OSError."""
    if read(version, interface, name) not in (None, value):
        _path(version, interface, name).write_text(str(value))


def _path(version: int, interface: str, name: str) -> Path:
    return _ROOT / f"ipv{version}/conf/{interface}/{name}"
