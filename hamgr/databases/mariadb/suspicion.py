"""Extends Galera's timeout while the other members are known to work (rule M23).

Galera's connections use TCP, on which three lost packets in a row cause 1.4 seconds of silence. The
workers' reports use UDP, so they continue meanwhile.
"""

import math
import time

from hamgr.databases.mariadb import options, state
from hamgr.databases.mariadb.session import MariadbSession
from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.databases.mariadb.state import GaleraState
from hamgr.model.types import SECOND, NodeName

_REPORTED_WITHIN_S = 1.1
"""This permits the loss of one report."""


class SuspectTimeout:
    """Chooses `evs.suspect_timeout` for one member."""

    def __init__(self, settings: MariadbSettings) -> None:
        self._session = MariadbSession(settings)
        self._within_s = min(_REPORTED_WITHIN_S, (settings.suspect_timeout or math.inf) / SECOND)
        self._worked_at: dict[NodeName, float] = {}
        self._applied = "", False
        """The server's UUID, and whether its timeout is extended."""

    def reported(self, node: NodeName, *, is_working: bool) -> None:
        """Take note of a peer's report."""
        self._worked_at[node] = time.monotonic() if is_working else 0.0

    def is_due(self, seen: GaleraState) -> bool:
        """Return whether `adjust` has anything to do."""
        return seen.is_ready and self._applied != (seen.member, self._others_work(seen))

    def adjust(self, seen: GaleraState) -> None:
        """Set the timeout. This blocks, and raises StatementError."""
        is_extended = self._others_work(seen)
        self._applied = ("", False)
        [(running,)] = self._session.query("SELECT @@wsrep_provider_options")
        if option := options.suspect_timeout(running or "", is_extended=is_extended):
            state.set_provider_option(self._session, option)
        self._applied = seen.member, is_extended

    def _others_work(self, seen: GaleraState) -> bool:
        """An arbitrator never counts as working, because its own timeout cannot be changed."""
        since = time.monotonic() - self._within_s
        others = [name for member, name in seen.component.items() if member != seen.member]
        return bool(others) and all(self._worked_at.get(name, 0.0) > since for name in others)
