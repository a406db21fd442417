"""The progress and result of `check`, which the agent reads to start it and to report on it."""

import os
import time
from contextlib import suppress
from pathlib import Path

from msgspec import DecodeError, Struct, json
from msgspec.structs import replace

from hamgr import files
from hamgr.drivers.replicated_directory.volume import OUTVOTED, Volume
from hamgr.model.errors import Finding

DAY_S = 86_400
PAUSE_MAX_S = 7 * DAY_S
_FILE = "check.json"
SUSPECTS = "suspects"
"""The name of a file beside a brick with the paths that a backup has found to differ."""


class ComparisonState(Struct, frozen=True, kw_only=True):
    """What the check has stored beside a brick."""

    due_at: float = 0
    """The Unix time at which the next pass begins, or at which the present one last advanced."""
    position: int = 0
    """The number of entries that the present pass has compared."""
    differing: tuple[bytes, ...] = ()
    """The relative paths of the first entries that could not be repaired."""
    has_outvoted: bool = False
    """Replaced content awaits the administrator. `load` takes this from the disk."""
    has_suspects: bool = False
    """The file SUSPECTS exists. `load` takes this from the disk."""

    def is_due(self, now: float) -> bool:
        """Return whether the check should be running."""
        return self.has_suspects or self.is_pass_due(now)

    def is_pass_due(self, now: float) -> bool:
        """Return whether all entries must be compared. A clock that was set back makes that due."""
        return not now < self.due_at <= now + PAUSE_MAX_S

    def finding(self, volume: Volume, now: float) -> Finding | None:
        """Return what the status must show. The files' names can be confidential."""
        unit = volume.unit("check")
        if self.differing:
            return Finding(
                f"the copies of {volume.path} have files that differ and cannot be repaired",
                f"on {volume.node}, `journalctl -u {unit}` lists them; replace or delete them in "
                f"{volume.path}, and run `systemctl restart {unit}`",
            )
        if not now - DAY_S < self.due_at <= now + PAUSE_MAX_S + DAY_S:
            return Finding(
                f"the comparison of the copies of {volume.path} is more than a day overdue",
                f"read `journalctl -u {unit}` on {volume.node}",
            )
        if self.has_outvoted:
            return Finding(
                f"files in {volume.path} differed on one copy, and got the others' content",
                f"on {volume.node}, {volume.directory / OUTVOTED} has the replaced content; copy "
                "it over each present file that is damaged, and then delete that directory",
            )
        return None


def load(directory: Path) -> ComparisonState:
    """Return the state in `Volume.directory`. A new copy is due in a day, and an unreadable now."""
    return replace(
        _stored_state(directory),
        has_outvoted=os.path.exists(directory / OUTVOTED),
        has_suspects=os.path.exists(directory / SUSPECTS),
    )


def _stored_state(directory: Path) -> ComparisonState:
    try:
        return json.decode((directory / _FILE).read_bytes(), type=ComparisonState)
    except FileNotFoundError:
        state = ComparisonState(due_at=time.time() + DAY_S)
        with suppress(OSError):
            save(directory, state)
        return state
    except (OSError, DecodeError):
        return ComparisonState()


def save(directory: Path, state: ComparisonState) -> None:
    """Store the state. Raises OSError."""
    files.write_file(directory / _FILE, json.encode(state))
