"""Keeps all members but one read-only (rule M19). Galera itself lets every member write.

The members agree through one replicated row. Galera commits in the same order everywhere, so a
member that has committed its claim has applied every earlier commit.
"""

import logging
import re
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from pymysql.constants import CR, ER

from hamgr.databases.bootstrap.membership import BootstrapObservation, ServerPhase
from hamgr.databases.mariadb import state
from hamgr.databases.mariadb.rejoin_guard import RejoinGuard
from hamgr.databases.mariadb.session import SYSTEM_USER, MariadbSession, MariadbStatementError
from hamgr.databases.mariadb.settings import ARBITRATOR_NAME, MariadbSettings
from hamgr.databases.mariadb.state import GaleraState
from hamgr.databases.runtime.system import ServerError
from hamgr.databases.self_electing.server import SWITCHOVER_S
from hamgr.model.types import NodeName

log = logging.getLogger(__name__)

_POLL_S = 0.02
_BLOCKED_S = 3.0
_EVICT_AFTER_S = 3.0
_WAITING = re.compile(r"(?i)Waiting (for .*lock|to execute in isolation)")
"""An applier that waits for LOCK TABLES has the second state."""
_SERVER_THREADS = (SYSTEM_USER, "event_scheduler")


class WriterRole:
    """One member's part in the agreement. Its actions block, and raise ServerError or OSError."""

    def __init__(self, settings: MariadbSettings, node: NodeName, guard: RejoinGuard) -> None:
        self._node = node
        self._user = settings.user
        self._guard = guard
        self._local = MariadbSession(settings)
        self._replicated = MariadbSession(settings, SWITCHOVER_S, is_local=False)
        self.is_reporting: Callable[[NodeName], bool] = lambda node: True
        """Whether the worker on another node sends reports."""
        self._was_writable = {ARBITRATOR_NAME: False}
        """What each node has last reported, however long ago."""
        self._lock = threading.Lock()
        self._connected_to = ""
        self._blocked_until = 0.0
        self._has_clients = False
        """Clients may have connected while this member was the writer."""

    @property
    def is_blocked(self) -> bool:
        """Whether a claim has just timed out, so that another member should get the group."""
        return time.monotonic() < self._blocked_until

    def reported(self, node: NodeName, server: BootstrapObservation) -> None:
        """Take note of a peer's report."""
        if server.phase is not ServerPhase.UNKNOWN or node not in self._was_writable:
            self._was_writable[node] = server.is_writable

    def take(self) -> None:
        """Become the writer as soon as the present one has given up the role or left."""
        began = asked_at = time.monotonic()
        while time.monotonic() - began < SWITCHOVER_S:
            with self._lock:
                try:
                    seen = state.read(self._local)
                    if self._try_to_take(seen):
                        return
                    if not (silent := self._evictable(seen)):
                        asked_at = time.monotonic()
                    elif time.monotonic() - asked_at > _EVICT_AFTER_S:
                        asked_at = time.monotonic()
                        self._evict(silent)
                except MariadbStatementError as error:
                    if error.number in (ER.LOCK_WAIT_TIMEOUT, CR.CR_SERVER_LOST):
                        self._blocked_until = time.monotonic() + _BLOCKED_S
                    if error.number != ER.LOCK_DEADLOCK:  # A conflict, or a change of the members
                        raise
            time.sleep(_POLL_S)
        raise ServerError("the writer has not given up its role", "see `hamgr database status`")

    def is_due(self, seen: GaleraState) -> bool:
        """Return whether `correct` has anything to do."""
        is_named = seen.is_ready and seen.claim.member == seen.member
        return (
            (seen.is_writable and not is_named)
            or (is_named and seen.is_other(seen.claim.successor))
            or (self._has_clients and seen.is_other(seen.claim.member))
            or (seen.is_ready and self._connected_to != seen.member)
        )

    def correct(self) -> None:
        """Give up a role that is lost or asked for, and restore a row that someone has replaced."""
        with self._lock:
            seen = state.read(self._local)
            claim = seen.claim
            is_asked = claim.member == seen.member and seen.is_other(claim.successor)
            is_outside = not seen.is_ready or seen.is_unlisted
            if seen.is_writable and (is_asked or seen.is_other(claim.member) or is_outside):
                self._refuse_writes()
            elif seen.is_writable and claim.member != seen.member:
                self._claim(seen)
            if is_asked:
                self._update(seen, "member = ''")
            if self._has_clients and seen.is_other(claim.member):
                # Their address has moved, so they would keep their locks until they time out.
                self._disconnect(only_remote=True)
                self._has_clients = False
            if seen.is_ready:
                self._replicated.query("DO 0")  # A failover must not need a free connection.
                self._connected_to = seen.member

    def unblock_applier(self) -> None:
        """End the sessions on a replica if the applier waits for one of their locks (rule M20)."""
        with self._lock:
            threads = self._local.threads()
            if any(each.user == SYSTEM_USER and _WAITING.match(each.state) for each in threads):
                log.warning("ending the replica's sessions, because a lock holds back the writer")
                self._disconnect(only_remote=False)

    def forget_evictions(self) -> None:
        """Empty Galera's list of evicted members (rule M19).

        Galera would keep an entry for a day, and a member that joins later does not get it. If a
        node then fails, Galera can abort on a member that has the entry ("not found from known
        map"), which leaves the last member without a quorum.
        """
        with self._lock:
            state.set_provider_option(self._local, "evs.evict=")

    def _try_to_take(self, seen: GaleraState) -> bool:
        if not seen.is_ready:
            raise ServerError("the member is not in a primary component")
        if seen.is_unlisted:  # The writer would seem to have left, and would ignore the claim.
            raise ServerError(state.UNLISTED)
        if seen.is_other(seen.claim.member):
            if seen.claim.successor != seen.member:
                self._update(seen, "successor = %s", seen.member)
            return False
        if self._reported_writers(seen):
            return False  # A dump may have replaced the row, which the writer then restores.
        if not self._claim(seen):
            return False
        self._guard.set_writable(True)
        self._local.query("SET GLOBAL read_only = OFF")
        return True

    def _reported_writers(self, seen: GaleraState) -> list[str]:
        """Return the other members of the component that are not known to be read-only."""
        others = filter(seen.is_other, seen.component)
        return [each for each in others if self._was_writable.get(seen.component[each], True)]

    def _evictable(self, seen: GaleraState) -> str:
        """Return a writer for which no worker can answer, if a majority would stay, or ""."""
        writers = self._reported_writers(seen)
        if seen.is_other(seen.claim.member):
            writers = [seen.claim.member] if seen.claim.successor == seen.member else []
        silent = (each for each in writers if not self.is_reporting(seen.component[each]))
        return next(silent, "") if seen.votes > 2 else ""

    def _evict(self, member: str) -> None:
        log.warning("evicting the writer from the cluster, because hamgr does not answer there")
        state.set_provider_option(self._local, f"evs.evict={member}")

    def _claim(self, seen: GaleraState) -> bool:
        if not seen.claim.term:
            state.write(self._replicated, "INSERT IGNORE hamgr.writer VALUES (1, 0, '', '', '')")
        changes = "term = term + 1, node = %s, member = %s, successor = ''"
        return self._update(seen, changes, self._node, seen.member)

    def _update(self, seen: GaleraState, changes: str, *values: object) -> bool:
        """Change the row, unless another member has claimed the role since `seen`."""
        statement = f"UPDATE hamgr.writer SET {changes} WHERE id = 1 AND term = %s"
        self._replicated.query(statement, *values, seen.claim.term)
        return bool(self._replicated.matched)

    def _refuse_writes(self) -> None:
        self._has_clients = True
        try:
            self._local.query("SET GLOBAL read_only = ON")
        except MariadbStatementError:  # It waits a second for running statements and table locks.
            self._disconnect(only_remote=False)
            self._local.query("SET GLOBAL read_only = ON")
        self._guard.set_writable(False)

    def _disconnect(self, *, only_remote: bool) -> None:
        for each in self._local.threads():
            is_client = each.user not in (*_SERVER_THREADS, self._user)
            if is_client and (":" in each.host or not only_remote):
                with suppress(MariadbStatementError):  # The session has ended, or is committing.
                    self._local.query("KILL CONNECTION %s", each.id)
