"""Keeps a second machine from joining under the name of a running node (rule 26).

A member record names the boot of the machine that wrote it. An agent in any other boot may run on a
copy of that machine, even one with the same hardware ID. If the record is still live, the agent
therefore writes a claim into it and waits. The recorded machine, and every node that still receives
its heartbeats, refuses the claim. A refused agent exits.
"""

from collections.abc import Callable

from msgspec.structs import replace

from hamgr.engine.record_cache import KnownMember
from hamgr.engine.view import ClusterView
from hamgr.model.effects import Effect, Log, Op, Write
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import MemberRecord, member_path
from hamgr.model.types import (
    MILLISECOND,
    NEVER,
    Instant,
    MemberState,
    NodeName,
    OpKind,
    Outcome,
    RequestKind,
)

MACHINE_MAX = 120
"""The maximum length of a machine's description in a claim, in characters."""


class Admission:
    """Decides whether this agent may write its node's member record, and refuses others' claims."""

    def __init__(
        self, view: ClusterView, number: Callable[[], int], machine: str, has_address: bool
    ) -> None:
        """`machine` describes this machine to operators. `number` returns a unique write ID."""
        self._view = view
        self._number = number
        self._claim = f"{machine[:MACHINE_MAX]} (boot {view.boot})".lstrip()
        self.has_address = has_address
        """The machine has one of the node's configured addresses."""
        self.refusal: Reason | None = None
        """Why this agent must exit. None unless its claim was refused."""
        self.wait_reason: Reason | None = None
        """Why this agent may not join yet, or None."""
        self.wake: Instant = NEVER
        """When `act` must be called even if no event arrives."""
        self._claimed: tuple[str, int] | None = None
        """The recorded boot and the version of the record that contained this agent's claim."""
        self._usable_since: Instant = NEVER
        self._pending: tuple[int, MemberRecord] | None = None
        self._retry_at: Instant = 0
        self._duplicates: dict[NodeName, str] = {}
        """The refused machine that was last logged for each node."""
        self._old_clears: set[str] = set()
        """The `clear` requests that precede the duplicate in this node's own record."""

    def is_recorded_boot(self) -> bool:
        """Return whether this node's member record was written in this boot of this machine."""
        member = self._view.members.get(self._view.node)
        return member is not None and member.record.boot == self._view.boot

    def may_join(self, now: Instant) -> bool:
        """Return whether this agent may overwrite its node's member record (rules 26.2, 26.3)."""
        view = self._view
        if self.is_recorded_boot():
            return True
        if not self.has_address or member_path(view.node) not in view.records.versions:
            return False
        member = self._other_boot()
        # Wait before overwriting a live record: if this machine is a clone of a running one,
        # registering its higher incarnation would evict the original (rule 21.4).
        return member is None or (
            member.record.claim == self._claim and now >= self._unanswered_at(member)
        )

    def answered(
        self, write: int, outcome: Outcome, versions: tuple[int, ...], now: Instant
    ) -> bool:
        """Process the response to a write. Return False if this class did not send the write."""
        if self._pending is None or self._pending[0] != write:
            return False
        record = self._pending[1]
        self._pending = None
        self._retry_at = now + self._view.timing.interval
        if outcome is Outcome.DONE and record.claim == self._claim:
            self._claimed = record.boot, versions[0]
        return True

    def act(self, now: Instant, *, has_joined: bool, is_writing: bool) -> list[Effect]:
        """Return the writes and log messages that claim this node's name or refuse a claim.

        `has_joined` means that this incarnation has had a lease. `is_writing` means that another
        write to this node's member record is in flight.
        """
        view = self._view
        self.wake = NEVER
        if view.zk_problem():
            self._usable_since = NEVER
            self._claimed = None
            return []
        self._usable_since = min(self._usable_since, now)
        effects = self._update_wait(has_joined)
        if not has_joined and (member := self._other_boot()) is not None:
            effects += self._advance_claim(member, now)
        for node, member in view.members.items():
            if member.record.claim or member.record.duplicate or node in self._duplicates:
                effects += self._log_duplicate(node, member.record)
                if node != view.node or not is_writing:
                    effects += self._answer_claim(node, member, now)
        return effects

    def _other_boot(self) -> KnownMember | None:
        """Return this node's member record if another boot wrote it and may still be running."""
        member = self._view.members.get(self._view.node)
        if member is None or member.record.boot == self._view.boot:
            return None
        return member if member.record.state in (MemberState.ONLINE, MemberState.ZK_LEASE) else None

    def _unanswered_at(self, member: KnownMember) -> Instant:
        return max(member.since, self._usable_since) + member.record.lease_wait(self._view.timing)

    def _update_wait(self, has_joined: bool) -> list[Effect]:
        before, self.wait_reason = self.wait_reason, None
        if has_joined or self.is_recorded_boot():
            return []
        if not self.has_address:
            self.wait_reason = Code.NO_NODE_ADDRESS(node=self._view.node)
        elif (member := self._other_boot()) is not None:
            wait = member.record.lease_wait(self._view.timing)
            self.wait_reason = Code.CLAIMING(node=self._view.node, wait_ms=wait // MILLISECOND)
        if self.wait_reason is None or self.wait_reason == before:
            return []
        return [Log(reason=self.wait_reason, node=self._view.node)]

    def _advance_claim(self, member: KnownMember, now: Instant) -> list[Effect]:
        """Write this agent's claim, or notice that it has been refused (rules 26.3, 26.4)."""
        record = member.record
        due = self._unanswered_at(member)
        if record.incarnation >= self._view.incarnation:
            return []  # The agent first needs a higher incarnation (rule 21.4).
        if record.claim == self._claim:
            self._claimed = record.boot, member.version
        elif self._claimed is not None and self._claimed[0] == record.boot and not record.claim:
            if member.version > self._claimed[1]:
                self.refusal = Code.DUPLICATE_SELF(node=self._view.node)
            return []
        elif not record.claim or now >= due:
            return self._write(self._view.node, member, replace(record, claim=self._claim), now)
        self.wake = min(self.wake, due)
        return []

    def _answer_claim(self, node: NodeName, member: KnownMember, now: Instant) -> list[Effect]:
        """Refuse a claim on a machine that is running, or remove an acknowledged duplicate."""
        record = member.record
        if record.claim and record.state in (MemberState.ONLINE, MemberState.ZK_LEASE):
            # Unless it is refused, the claim of a duplicate succeeds after the wait, and the
            # duplicate displaces the running machine.
            if self._has_run_since_claim(node, member):
                refused = replace(record, claim="", duplicate=record.claim)
                return self._write(node, member, refused, now)
            self.wake = min(self.wake, now + self._view.timing.interval)
        elif (
            record.duplicate
            and node == self._view.node
            and self.is_recorded_boot()
            and self._clears() - self._old_clears
        ):
            return self._write(node, member, replace(record, duplicate=""), now)
        return []

    def _has_run_since_claim(self, node: NodeName, member: KnownMember) -> bool:
        """Return whether the recorded boot is proven to have run after the claim was written.

        A recent heartbeat is no proof, because the machine may have rebooted since it was sent. The
        heartbeat must echo one that this node sent after it read the claim.
        """
        view = self._view
        if node == view.node:
            return self.is_recorded_boot()
        peer = view.detector.peers.get(node)
        if peer is None or peer.heartbeat is None or peer.heartbeat.boot != member.record.boot:
            return False
        echo = peer.echo_for(view.incarnation)
        return echo is not None and echo.sent >= member.since

    def _clears(self) -> set[str]:
        return {
            name
            for name, (request, _) in self._view.requests.items()
            if request.kind == RequestKind.CLEAR and request.node in ("", self._view.node)
        }

    def _log_duplicate(self, node: NodeName, record: MemberRecord) -> list[Effect]:
        if self._duplicates.get(node, "") == record.duplicate:
            return []
        self._duplicates[node] = record.duplicate
        if node == self._view.node:
            self._old_clears = self._clears()
        if not record.duplicate or record.duplicate == self._claim:
            return []
        return [Log(reason=Code.DUPLICATE_NODE(peer=node, machine=record.duplicate))]

    def _write(
        self, node: NodeName, member: KnownMember, record: MemberRecord, now: Instant
    ) -> list[Effect]:
        if self._pending is not None or now < self._retry_at:
            self.wake = min(self.wake, now + self._view.timing.interval)
            return []
        op = Op(kind=OpKind.SET, path=member_path(node), version=member.version, record=record)
        self._pending = self._number(), record
        return [Write(write=self._pending[0], ops=(op,))]
