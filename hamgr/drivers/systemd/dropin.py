"""Drop-in files that keep systemd from restarting or stopping managed units by itself.

Like Pacemaker's 50-pacemaker.conf, each drop-in has two settings. `Restart=no` leaves recovery to
hamgr. `Before=hamgr.service` makes systemd keep the unit running at shutdown until the agent has
handed it over and stopped it. A variable also keeps `su` in the unit's control group (rule 14.7),
and a mark identifies the processes that leave it anyway (rule 14.8). A service that a managed unit
triggers gets only these two.

The ordering can deadlock: while systemd stops the agent, it delays the unit's stop job until the
agent has exited, but the agent waits for that job (observed with systemd 252). If only the agent is
being stopped, the driver therefore removes all drop-ins and reloads systemd before the first stop.
During a system shutdown the ordering must remain, so the driver queues its stop jobs with the mode
ignore-dependencies.

The files are on a tmpfs, so accessing them does not block the event loop. An operator can override
them with a drop-in whose name sorts later (systemd.unit(5)).
"""

import logging
from contextlib import suppress
from pathlib import Path

from hamgr.adapters.process import marks
from hamgr.adapters.process.cgroup import AGENT_UNIT, NO_SESSION
from hamgr.deadman import MARKS

log = logging.getLogger(__name__)

DIRECTORY = Path("/run/systemd/system")
FILE = "50-hamgr.conf"
TRIGGERED_FILE = "50-hamgr-triggered.conf"


class DropIns:
    """Writes and removes the drop-ins of managed units."""

    def __init__(self, directory: Path, file: str = FILE, marks_directory: str = MARKS) -> None:
        """`directory` is systemd's runtime unit directory, and `file` FILE or TRIGGERED_FILE."""
        self._directory = directory
        self.file = file
        self._marks = marks_directory
        self.has_changed = False
        """Whether a file that systemd may have loaded was replaced, as after an upgrade."""

    def path(self, unit: str) -> Path:
        """Return the path of a unit's drop-in."""
        return self._directory / f"{unit}.d" / self.file

    def install(self, unit: str) -> bool:
        """Write a unit's drop-in unless it is up to date. Return False if writing failed."""
        mark = marks.assign(unit, self._marks) if unit.endswith(".service") else 0
        path = self.path(unit)
        text = _text(unit, self.file, mark)
        try:
            if not path.exists() or path.read_text() != text:
                self.has_changed |= path.exists()
                path.parent.mkdir(mode=0o755, exist_ok=True)
                # systemd warns about unit files that are not world-readable
                path.parent.chmod(0o755)
                path.write_text(text)
                path.chmod(0o644)
        except OSError as error:
            log.warning(
                "cannot write the drop-in for %s, so systemd may restart the unit, or stop it at "
                "shutdown before hamgr does: %s",
                unit,
                error,
            )
            return False
        return True

    def remove(self, unit: str) -> bool:
        """Remove a unit's drop-in. Return whether a file was removed."""
        path = self.path(unit)
        try:
            path.unlink()
        except FileNotFoundError:
            return False
        except OSError as error:
            log.warning("cannot remove the drop-in for %s: %s", unit, error)
            return False
        with suppress(OSError):  # the directory may contain other drop-ins
            path.parent.rmdir()
        return True


def _text(unit: str, file: str, mark: int) -> str:
    service = f"[Service]\nEnvironment={NO_SESSION}\n"
    if mark:
        service += f"TimerSlackNSec={mark}\n"
    if file == TRIGGERED_FILE:
        return f"# hamgr stops this unit\n{service}"
    text = f"# hamgr starts and stops this unit\n[Unit]\nBefore={AGENT_UNIT}\n"
    return f"{text}\n{service}Restart=no\n" if unit.endswith(".service") else text
