"""The state of processes that a test has started."""

from pathlib import Path


def running(pid: int) -> bool:
    """Return whether a process is running. A zombie counts as exited."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except FileNotFoundError:
        return False
