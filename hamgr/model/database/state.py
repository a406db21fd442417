"""The state of a database's member, and the ballot of a promotion."""

from enum import StrEnum
from typing import NamedTuple

from hamgr.model.types import Epoch


class Ballot(NamedTuple):
    """Identifies one attempt to become primary. A holder may need several under one epoch."""

    epoch: Epoch
    attempt: int


NO_BALLOT = Ballot(0, 0)


class State(StrEnum):
    """What a node is doing, as shown to operators."""

    WITNESS = "witness"
    STOPPED = "stopped"
    STARTING = "starting"
    WAITING = "waiting"
    """The replica runs, but receives no log."""
    STREAMING = "streaming"
    REWINDING = "rewinding"
    COPYING = "copying"
    PROMOTING = "promoting"
    PRIMARY = "primary"
