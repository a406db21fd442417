"""The requests of the driver to its worker process, which pushes `ServiceDetails`."""

from typing import Any

from msgspec import Struct

from hamgr.drivers.units.definition import Unit
from hamgr.model.types import Epoch


class Setup(Struct, frozen=True, kw_only=True):
    """The configuration of one pooler."""

    settings: dict[str, Any]
    server: tuple[str, int]
    """The VIP and the port of the database."""
    passwords: dict[str, str]
    directory: str
    """A directory in memory for this pooler's files."""
    unit: Unit
    secret_error: str = ""
    """Why a role is missing from `passwords`."""
    in_maintenance: bool = False


class Request(Struct, frozen=True):
    """The current state, and an action. The result is an error or obstacle, or ""."""

    setup: Setup
    epoch: Epoch | None
    """The epoch under which the database is up, 0 if it is down, or None if that is unknown."""
    action: str = ""
    """One of "start", "monitor", "pause", "resume", or "" for none."""
    within_s: float = 0.0
    """For "pause": how long to wait for the running transactions."""
