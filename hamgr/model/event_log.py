"""The entries of the event log, which the web processes store and exchange."""

from enum import StrEnum, auto
from typing import Annotated

from msgspec import Meta, Struct

TEXT_MAX = 240
PAGE = 12
"""The number of entries that a web process passes to its peers at a time."""
_Text = Annotated[str, Meta(max_length=TEXT_MAX)]
_Time = Annotated[float, Meta(ge=0, le=2**36)]


class EntryKind(StrEnum):
    """What an entry records."""

    OBSERVED = auto()
    """A web process was in contact with the cluster. The subject is its node."""
    PROBLEM = auto()
    """A requirement was not met. The subject is its key."""
    OUTAGE = auto()
    """Clients were not served. The subject of this kind and the next four is a group."""
    UNVERIFIED = auto()
    """The group was assigned to a node, but nothing showed whether clients were served."""
    FAILOVER = auto()
    SWITCHOVER = auto()
    RESTART = auto()
    """The group failed, and started again on the same node."""
    CONFIGURATION = auto()
    """The subject is the revision."""


class Entry(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An event or a lasting state according to one node. Times are Unix times in seconds."""

    id: _Text
    kind: EntryKind
    subject: _Text
    began: _Time
    ended: _Time
    """When the state was last seen. It advances while the state lasts."""
    text: _Text = ""
    epoch: int = 0
    is_planned: bool = False
    """Planned work causes this problem or outage."""
