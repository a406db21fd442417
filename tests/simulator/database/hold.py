"""Checks a suspension from the moment at which the driver holds the clients (rule R11)."""

from hamgr.databases.promotion.member import Member
from hamgr.model.types import SECOND, SUSPENSION_MAX, Duration
from tests.simulator.database.server import Server, Violation


class Hold:
    """The hold of one primary's clients."""

    def __init__(self, member: Member) -> None:
        self.is_granted = False
        """The member has received a new grant, and had not been replaced by then."""
        self._record = member.stored.sync_set
        self._age: Duration = 0

    def has_ended(self, member: Member, server: Server, elapsed: Duration) -> bool:
        """Return whether clients are admitted after a step of the worker. Raises Violation."""
        self._age += elapsed
        before, record = self._record, member.stored.sync_set
        if member.is_suspended and before and record and before.members != record.members:
            raise Violation("shrunk while suspended", f"{server.node} stores {record}")
        has_ended = member.admits_clients or self._age > SUSPENSION_MAX + 5 * SECOND
        if has_ended and server.primary and not (self.is_granted and member.admits_clients):
            raise Violation("stale read", f"{server.node} admits clients although it may not serve")
        return has_ended
