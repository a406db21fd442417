"""Compares the logs of two members by their histories (rules R3, R8 and R10).

Invariant: a log counts as a prefix of another only if the same ballots have written both up to its
end. Timeline numbers and offsets alone do not show that.
"""

from collections.abc import Collection
from enum import Enum, auto
from itertools import pairwise

from hamgr.databases.promotion.model import Branch, CommitLoss, History, Position
from hamgr.model.database.state import Ballot

BRANCHES_MAX = 16
"""The length of a history. A member that has missed more promotions is rewound."""


class Relation(Enum):
    """How a member can come to follow another."""

    PREFIX = auto()
    """The member's log is a prefix of the other's."""
    DIVERGED = auto()
    """The member must be rewound."""
    AMBIGUOUS = auto()
    """One timeline number has two meanings, so the database cannot find the divergence."""


def known_part(history: History, timeline: int) -> History:
    """Return the branches up to `timeline`. A member stores a branch before its data has it."""
    return tuple(branch for branch in history if branch.timeline <= timeline)


def position(history: History, timeline: int, offset: int) -> Position | None:
    """Return the position of a log, or None if `history` does not describe the log.

    That happens if the database has followed a promotion that the member did not learn of.
    """
    known = known_part(history, timeline)
    written = [branch for branch in known if branch.start < offset]
    if not written or known[-1].timeline != timeline:
        return None
    return Position(written[-1].ballot, offset)


def extend(history: History, branch: Branch) -> History:
    """Return the history of a member that is promoted at `branch.start`."""
    earlier = known_part(history, branch.timeline - 1)
    return (*(each for each in earlier if each.start <= branch.start), branch)[-BRANCHES_MAX:]


def is_ambiguous(own: History, other: History) -> bool:
    """Return whether the histories use one timeline number for different ballots."""
    ballots = {branch.timeline: branch.ballot for branch in other}
    return any(ballots.get(branch.timeline, branch.ballot) != branch.ballot for branch in own)


def relation(own: History, end: Position | None, other: History) -> Relation:
    """Compare a log with history `own` that ends at `end` to a log with history `other`."""
    # A rewind would take the two branches for one, and leave a part of the wrong one in the data.
    if is_ambiguous(own, other):
        return Relation.AMBIGUOUS
    ballots = [branch.ballot for branch in other]
    if end is None or end.ballot not in ballots or own[-1].ballot not in ballots:
        return Relation.DIVERGED
    later = other[ballots.index(end.ballot) + 1 :]
    # A log that continues past the next promotion has writes that the other log lacks.
    return Relation.DIVERGED if later and end.offset > later[0].start else Relation.PREFIX


def is_lost_by_author(end: Position, other: History, authored: Collection[Ballot]) -> bool:
    """Return whether the node that wrote `end` was the next primary in `other`, but lacked `end`.

    `authored` are ballots of one node. A primary sends only what it has flushed, so that node has
    lost data (rule R10).
    """
    for before, branch in pairwise(other):
        if before.ballot <= end.ballot < branch.ballot:
            is_same_node = end.ballot in authored and branch.ballot in authored
            return is_same_node and Position(before.ballot, branch.start) < end
    return False


def divergence(own: History, other: History) -> tuple[int, CommitLoss]:
    """Return the offset up to which two logs agree, and what discarding the rest could lose."""
    shared = [branch.ballot for branch in own if branch in other]
    if not shared:
        return 0, max(CommitLoss.POSSIBLE, *(branch.loss for branch in (*own, *other)))
    later = [branch for branch in (*own, *other) if branch.ballot > shared[-1]]
    return (
        min((branch.start for branch in later), default=0),
        max((branch.loss for branch in later), default=CommitLoss.NONE),
    )
