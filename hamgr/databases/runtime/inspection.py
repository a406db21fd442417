"""Compares a running server with the one that hamgr would start. This module knows no database."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from hamgr.model.errors import Finding

_SECRET = re.compile(
    r"password$|passphrase|secret|conninfo|sst_auth|(_pwd|command|filekey|token)$", re.IGNORECASE
)
"""Settings whose values may contain a password."""
_VALUE_MAX = 120
PRESENT_UNIT = "unit"
"""The `Obstacle.key` of those that end when the server's present unit is disabled and masked."""


class Obstacle(NamedTuple):
    """A reason to refuse the adoption."""

    key: str
    """The configuration key concerned, relative to the service's table."""
    cause: str
    remedy: str

    @property
    def finding(self) -> Finding:
        """The cause and the remedy, without the location."""
        return Finding(self.cause, self.remedy)


class Essential(NamedTuple):
    """A setting whose change would lock clients out, or keep the server from working."""

    key: str
    consequence: str
    """Continues "..., so"."""
    remedy: str


class Inspection(NamedTuple):
    """What a driver has found out about a server that hamgr did not start."""

    running: Mapping[str, str] = {}
    intended: Mapping[str, str] = {}
    """The settings after a start by hamgr, spelled as in `running`. A missing one is not set."""
    essential: Mapping[str, Essential] = {}
    obstacles: Sequence[Obstacle] = ()
    notes: Sequence[str] = ()
    """Further sentences for the preview."""


class NodeAssessment(NamedTuple):
    """The result of the check on one node."""

    obstacles: tuple[Obstacle, ...] = ()
    changes: tuple[str, ...] = ()
    """The sentences of the preview."""


def assess(inspection: Inspection) -> NodeAssessment:
    """Return each difference as an obstacle if its setting is essential, or else as a change."""
    obstacles = list(inspection.obstacles)
    changes = list(inspection.notes)
    for name, difference in _differences(inspection):
        if rule := inspection.essential.get(name):
            message = f"{name} would change{difference}, so {rule.consequence}"
            obstacles.append(Obstacle(rule.key, message, rule.remedy))
        else:
            changes.append(f"{name} changes{difference}")
    return NodeAssessment(tuple(obstacles), tuple(changes))


def _differences(inspection: Inspection) -> Iterator[tuple[str, str]]:
    for name in sorted({*inspection.running, *inspection.intended}):
        old = inspection.running.get(name, "")
        new = inspection.intended.get(name, "")
        if old != new:
            yield name, "" if _SECRET.search(name) else f" from {_shown(old)} to {_shown(new)}"


def _shown(value: str) -> str:
    return repr(value[:_VALUE_MAX]) if value else "unset"
