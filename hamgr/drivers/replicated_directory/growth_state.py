"""What the program `growth` and the agent tell each other, through files in memory."""

from contextlib import suppress
from enum import StrEnum

from msgspec import Struct, json

from hamgr import files
from hamgr.drivers.replicated_directory.volume import Volume

PROGRESS = "growth.json"


class GrowthPhase(StrEnum):
    """How far a plain directory is on its way to three copies."""

    COPYING = "copying"
    READY = "ready"
    """The next start of the service needs only seconds to switch to the copies."""
    DONE = "done"


class GrowthProgress(Struct, frozen=True):
    """The phase, and for the operator what is awaited or why the last switch has failed."""

    phase: GrowthPhase = GrowthPhase.COPYING
    detail: str = "the copies are being created"


def load(volume: Volume) -> GrowthProgress:
    """Return what the program has last reported. Raises OSError."""
    with suppress(FileNotFoundError):
        return json.decode(volume.run_file(PROGRESS).read_bytes(), type=GrowthProgress)
    return GrowthProgress()


def save(volume: Volume, progress: GrowthProgress) -> None:
    """Report to the agent. Raises OSError."""
    files.write_file(volume.run_file(PROGRESS), json.encode(progress), durable=False)
