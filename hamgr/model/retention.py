"""Decides which backups may expire. The files and all databases use these rules.

Neither a wrong clock nor a pause of the backups may remove the history, so age is measured in days
that have backups. A mass deletion must not outlast the last backup with the data, so nothing
expires while there is a `Shrinkage`. Times are Unix times in seconds.
"""

import math
from collections.abc import Iterable, Sequence
from itertools import pairwise

from msgspec import Struct

DAY_S = 86400
CLOCK_TOLERANCE_S = 5
"""The difference up to which two clocks count as equal."""
ACCEPT_DELETION = "accept-deletion"
"""The argument of a backup job with which an operator ends a shrinkage."""
SHRINKAGE = "shrinkage"
"""The detail of a backup job's run that describes a shrinkage."""
_RETURNED = 0.9
"""The share of the former count at which deleted data counts as put back."""


class ContentUnit(Struct, frozen=True):
    """What is counted, and the smallest loss that is more than a user's ordinary work."""

    name: str
    loss_min: int


FILE_UNIT = ContentUnit("files", 20)
ROW_UNIT = ContentUnit("rows", 500)


class ContentCount(Struct, frozen=True, kw_only=True):
    """The amount of data at a backup. It is kept in the repository, where every node finds it."""

    counts: dict[str, int]
    """The files of each directory, or the rows of each database."""
    restores: tuple[str, ...] = ()
    """Identifies the restores that have led to the data."""
    is_accepted: bool = False
    """An operator has confirmed that all deletions so far were intended."""


class Shrinkage(Struct, frozen=True):
    """A directory or a database that has lost most of its content."""

    name: str
    before: int
    after: int
    unit: ContentUnit

    def __str__(self) -> str:
        # The agent would drop a job's value that is too long, and with it the alert.
        name = "".join(filter(str.isprintable, self.name)).encode()[:64].decode(errors="ignore")
        return f"{name} has shrunk from {self.before} to {self.after} {self.unit.name}"

    @property
    def is_sharp(self) -> bool:
        """Whether the loss is more than half, and not small."""
        lost = self.before - self.after
        return lost > self.after and lost >= self.unit.loss_min

    @property
    def job_value(self) -> str:
        """The line of a job's output that brings this to the status."""
        return f"hamgr-value {SHRINKAGE}={self}"

    def added_to(self, result: str) -> str:
        """Return the last line of a job's output with a warning."""
        return f"{result}; warning: {self}; see `hamgr status`"


def find_shrinkage(history: Iterable[ContentCount], unit: ContentUnit) -> Shrinkage | None:
    """Return the largest unresolved loss in the retained counts, which are in order of writing.

    Each count is compared with the highest earlier one, so a deletion that spans several backups
    is found too. A restore may return to less data, but does not excuse a loss that it leaves.
    """
    highest: dict[str, int] = {}
    losses: dict[str, Shrinkage] = {}
    restores: set[str] = set()
    for content in history:
        if content.is_accepted:
            highest = {}
            losses = {}
        elif not restores.issuperset(content.restores):
            highest = {name: loss.before for name, loss in losses.items()}
            losses = {}
        restores.update(content.restores)
        for name in sorted({*highest, *content.counts}):
            count = content.counts.get(name, 0)
            highest[name] = max(count, highest.get(name, 0))
            change = Shrinkage(name, highest[name], count, unit)
            if change.is_sharp or (name in losses and count < _RETURNED * change.before):
                losses[name] = change
            else:
                losses.pop(name, None)
    return max(losses.values(), key=lambda each: each.before - each.after, default=None)


def is_future(at: float, now: float) -> bool:
    """Return whether a recorded time shows that its clock, or the present one, is wrong."""
    return at > now + CLOCK_TOLERANCE_S


def retention_start(
    times: Iterable[float], now: float, days: int, interval_s: float = DAY_S
) -> float:
    """Return the earliest time that must stay restorable, or -inf if that is every time.

    `times` are those of the backups; future ones do not count. A pause between two backups, which
    a jump of the clock resembles, counts for at most `interval_s`.
    """
    remaining_s: float = days * DAY_S
    past = sorted((each for each in times if each <= now), reverse=True)
    for later, earlier in pairwise((now, *past)):
        counted_s = min(later - earlier, interval_s)
        if counted_s >= remaining_s:
            return later - remaining_s
        remaining_s -= counted_s
    return -math.inf


def expired_count(times: Sequence[float], start: float, now: float) -> int:
    """Return how many of the first backups no restore to a time from `start` on needs.

    `times` are in order of writing. The last backup before `start` stays, and so does all that was
    written after it, whichever time a wrong clock has given it.
    """
    count = 0
    for index, at in enumerate(times):
        if at < start:
            count = index
        elif not is_future(at, now):
            break
    return count
