"""The requests of the driver to its worker process, which pushes `ServiceDetails`."""

from typing import Any

from msgspec import Struct

from hamgr.drivers.units.definition import Unit
from hamgr.model.types import Epoch


class PoolerSetup(Struct, frozen=True, kw_only=True):
    """The configuration of one pooler."""

    settings: dict[str, Any]
    host: str | None
    """The address of the primary, "" if there is none, or None if that is unknown."""
    port: int
    passwords: dict[str, str]
    directory: str
    """A directory in memory for this pooler's files."""
    unit: Unit
    secret_error: str | None = None
    """Why a role is missing from `passwords`."""
    in_maintenance: bool = False
    authorities: tuple[bytes, ...] = ()
    """The secrets of the CAs from which the server's certificate must be, if hamgr issues it."""


class StartPooler(Struct, frozen=True, tag="Start"):
    """Start the pooler, and end any pause."""


class PingPooler(Struct, frozen=True, tag="Ping"):
    """Test that the pooler answers."""


class Pause(Struct, frozen=True, tag=True):
    """Make new transactions wait, and give the running ones `within_s` to end."""

    within_s: float


class Resume(Struct, frozen=True, tag=True):
    """End a pause."""


Action = StartPooler | PingPooler | Pause | Resume


class PoolerRequest(Struct, frozen=True):
    """The current state, and perhaps an action. The result is a `PoolerReply`."""

    setup: PoolerSetup
    epoch: Epoch | None
    """The epoch under which the database is up, 0 if it is down, or None if that is unknown."""
    action: Action | None = None


class PoolerReply(Struct, frozen=True):
    """The result of a request that has not failed."""

    obstacle: str | None = None
    """After `Pause`, why the pooler is not drained."""
