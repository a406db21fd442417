"""Ends a former writer that rejoins the cluster while it is writable (rule M19).

The worker normally makes it read-only first, but may hang or be gone. The server itself therefore
runs a script for each membership that it learns of, and waits for it before it serves clients.

Source: "wsrep_notify_cmd" in the MariaDB documentation.
"""

from contextlib import suppress
from pathlib import Path

from hamgr.files import reserve_space, write_file

# A rejoining server replays the primary components that it has missed, in which it has no index.
_SCRIPT = """\
case " $* " in *" --primary yes --index -1 "*)
    if [ -e {writable} ] && [ ! -e {paused} ]; then
        echo "[ERROR] hamgr kills the server, because it would rejoin as a second writer" >&2
        kill -KILL $PPID
    fi
esac
"""


class RejoinGuard:
    """The script and its marker files, in a directory in memory. Methods raise OSError."""

    def __init__(self, directory: Path) -> None:
        self._script = directory / "rejoin-guard"
        self._writable = directory / "writable"
        self._paused = directory / "paused"

    def install(self) -> str:
        """Prepare the start of a read-only member, and return the server's argument."""
        text = _SCRIPT.format(writable=self._writable, paused=self._paused)
        reserve_space(self._script.parent, 256 << 10)  # for the files of later starts
        write_file(self._script, text.encode(), durable=False)
        self.set_writable(False)
        return f"--wsrep_notify_cmd=exec /bin/sh {self._script}"

    def set_writable(self, is_writable: bool) -> None:
        """Record that the server is about to become writable, or has become read-only."""
        _mark(self._writable, is_writable)

    def set_paused(self, is_paused: bool) -> None:
        """Spare the server in maintenance, when no member replaces it and nothing restarts it."""
        with suppress(FileNotFoundError):  # No server has run since the boot.
            _mark(self._paused, is_paused)


def _mark(path: Path, exists: bool) -> None:
    if exists:
        path.touch()
    else:
        path.unlink(missing_ok=True)
