"""Decides whether a primary whose lease has expired may wait for a new one (rule R11).

Invariant: a suspended primary answers no client until it has a new grant, and a majority of the
voters has known of no higher ballot since.
"""

from msgspec.structs import replace

from hamgr.databases.promotion.local import LocalState
from hamgr.databases.promotion.model import CommitMode
from hamgr.databases.promotion.sync_set import is_committed
from hamgr.model.database.state import State
from hamgr.model.types import SECOND, SUSPENSION_MAX, Instant

SUSPENDED = (
    "the primary is suspended because its lease expired; its clients wait until it resumes or "
    f"stops, for at most {SUSPENSION_MAX // SECOND} s; check the network"
)


class Suspension:
    """One period in which a primary runs without a grant, while the driver holds its clients."""

    def __init__(self, local: LocalState, now: Instant) -> None:
        self._local = local
        self._until = now + SUSPENSION_MAX
        self.is_resuming = False
        """Whether the node has a new grant, and waits for the voters."""

    def obstacle(self, now: Instant) -> str | None:
        """Return why the server must stop instead of waiting, or None."""
        if self._local.policy.mode is CommitMode.ASYNCHRONOUS:
            return "an asynchronous primary can commit after it has been replaced"
        # That client could read outdated rows after another member has been promoted.
        if self._local.seen.has_local_clients:
            return "a client uses the Unix socket, whose traffic cannot be held"
        # The kernel ends the hold after a fixed time, and clients would then reach this server.
        if now >= self._until:
            return f"the suspended primary could not resume within {SUSPENSION_MAX // SECOND} s"
        return None

    def resume(self) -> None:
        """Ask the voters to confirm the ballot by storing a new version of the same record.

        A voter that has promised a higher ballot refuses it, and no earlier report contains it.
        """
        record = self._local.stored.sync_set
        assert record is not None
        # Reports with the present version can be older than a promotion of another member.
        self._local.store(sync_set=replace(record, version=record.version + 1))
        self.is_resuming = True

    def is_confirmed(self, now: Instant) -> bool:
        """Return whether a majority knew of no higher ballot after the new grant was issued."""
        local = self._local
        record = self._local.stored.sync_set
        assert record is not None
        reports = [local.report(State.PRIMARY), *local.peers(now)]
        # Without the grant, the server would admit clients while another node is the holder.
        # Without the majority, it could have been replaced before it got the grant.
        return self.is_resuming and is_committed(record, reports)
