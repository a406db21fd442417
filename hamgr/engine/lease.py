"""The lease: credits and a claim make one deadline (rules 4, 6, 24).

A node's own seat: joining, claiming, giving the claim up, lapsing, leaving (rules 4 to 7, 19).

    JOINING --claim answered--> CLAIMED --ten good intervals--> SETTLING --answered--> MEMBER
       ^                           |                               |                     |
       +--- all stopped --- LAPSED <--------- the lease ran out ---+---------------------+

A round that ended never comes back. Whatever an answer says and whenever it comes, what counts is
the version that ZooKeeper gave to the seat.

When an inactive node that is accused, and yet heard, begins a new round (rule 19).

Between two rounds a voter credits nobody, for as long as ZooKeeper takes to write its claim. So it
must not leave those that are active without a majority, and voters that were scarred by the same
fault go one after the other, in the order of the voters: each waits while one before it has a scar,
but not for ever, since that one may have a reason to wait.

Of two voters that lose each other, who has more to lose goes on first (rule 5).

The one with the more important groups has to stop them before it can claim a new round; the other
one, which has less to stop, leaves it `priority_delay` for that. Pacemaker's priority-fencing-delay
is for the same race: there who is fenced last wins it, here who claims first.
"""

from collections.abc import Callable
from typing import NamedTuple

from hamgr.engine.detector import Quorum
from hamgr.engine.view import ClusterView, is_confirmed_down, is_stop_confirmed
from hamgr.model.effects import Effect, Log, Op, Read, SetDeadline, Write
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import PLAN, UNPLANNED, MemberRecord, member_path
from hamgr.model.types import (
    LEASED_STATES,
    MILLISECOND,
    NEVER,
    SECOND,
    Duration,
    Instant,
    LeaseId,
    LeaseState,
    Maintenance,
    MemberState,
    NodeName,
    Outcome,
)


class Lease:
    """How long a node may run anything exclusive in its present round."""

    def __init__(self, length: Duration) -> None:
        self.length = length
        """What our heartbeats name."""
        self._named: list[tuple[Instant, Duration]] = [(0, length)]  # since when, and how long
        self._credits: dict[NodeName, Instant] = {}
        self.zk_deadline: Instant = 0
        """Until when the claim is good; 0 without one: then we live on credits alone (rule 7)."""
        self._computed: tuple[Quorum, Instant] | None = None
        """The credits' deadline, until a credit or the electorate changes it."""

    def set_length(self, length: Duration, now: Instant) -> None:
        """Use another lease length for heartbeats sent from now on (rule 24)."""
        self.length = length
        self._named.append((now, length))

    def reset(self) -> None:
        """Forget all credits and the claim: they die with their round."""
        self._credits.clear()
        self.zk_deadline = 0
        self._computed = None

    def add_ack(self, voter: NodeName, sent: Instant) -> None:
        """Take in a credit, named by the send time of our heartbeat on our own clock.

        It lasts for the lease that the heartbeat named, no longer (rule 24).
        """
        expiry = sent + next(length for since, length in reversed(self._named) if sent >= since)
        if expiry > self._credits.get(voter, 0):
            self._credits[voter] = expiry
            self._computed = None

    def extend_zk_lease(self, until: Instant) -> None:
        """Trust the claim until then; answers may come out of order, so it only grows."""
        self.zk_deadline = max(self.zk_deadline, until)

    def ack_deadline(self, quorum: Quorum, node: NodeName) -> Instant:
        """Until when credits make a majority of voters with ourselves."""
        if self._computed is None or self._computed[0] is not quorum:
            self._computed = (quorum, self._compute(quorum, node))
        return self._computed[1]

    def _compute(self, quorum: Quorum, node: NodeName) -> Instant:
        needed = quorum.acks_needed(node)
        if needed <= 0:
            return NEVER
        expiry_dates = sorted(
            (self._credits.get(voter, 0) for voter in quorum.names if voter != node),
            reverse=True,
        )
        return expiry_dates[needed - 1] if len(expiry_dates) >= needed else 0

    def deadline(self, quorum: Quorum, node: NodeName) -> Instant:
        """Until when the lease is valid, by credits or by claim."""
        return max(self.zk_deadline, self.ack_deadline(quorum, node))

    def ackers(self, now: Instant) -> tuple[NodeName, ...]:
        """Return the voters whose credits have not run out."""
        return tuple(voter for voter, expiry in self._credits.items() if expiry > now)


SHUTDOWN_TIMEOUT: Duration = 2 * SECOND
"""An orderly stop waits so long for its seat to say `left`, and for those who need it."""
STABLE_INTERVALS = 10
"""So many intervals in a row must credits have been good before a claim is given up (rule 7)."""


class PendingWrite(NamedTuple):
    """A write of the seat that is not answered yet."""

    write: int
    kind: str
    """claim, renew, member, reclaim or left."""
    seat: MemberRecord
    sent: Instant


class LeaseManager:
    """The part of the engine that writes this node's seat, and knows whether its round holds."""

    def __init__(self, view: ClusterView, number: Callable[[], int]) -> None:
        self._view = view
        self._number = number
        self.pending: PendingWrite | None = None
        self._version: int | None = None
        """Version of our seat in ZooKeeper; -1: there is none; None: not known."""
        self._next_write: Instant = 0
        self._has_written = False
        """A write of ours has, or may have, reached the seat."""
        self._good_intervals = 0
        self._confirming = 0
        """Serial of the lowered deadline that the switch has yet to confirm; 0: none."""
        self.state = LeaseState.JOINING
        self.generation = 0
        """The round that we hold, or held last."""
        self.lease = Lease(view.timing.lease)
        self.end_reason: Reason | None = None
        """Why this incarnation can never hold again; empty while it can."""
        self.end_incarnation = 0
        self.seat: MemberRecord | None = None
        self.has_left = False
        """Our seat says `left`."""
        self._leave_why = ""

    @property
    def lease_id(self) -> LeaseId:
        """Our incarnation and the round that we hold, or held last."""
        return LeaseId(self._view.incarnation, self.generation)

    @property
    def deadline(self) -> Instant:
        """Until when the lease is valid; 0 while no round is held."""
        if self.state not in LEASED_STATES:
            return 0
        view = self._view
        return self.lease.deadline(view.quorum, view.node)

    def is_valid(self, now: Instant) -> bool:
        """Tell whether the lease is valid."""
        return now < self.deadline

    def is_online(self) -> bool:
        """Tell whether our seat, as last answered to us, is `member` in this round (rule 10)."""
        return self.state is LeaseState.ONLINE

    def has_ended(self, lease_id: LeaseId) -> bool:
        """Tell whether a round of this incarnation is over for good (rules 4, 5)."""
        if lease_id.incarnation != self._view.incarnation:
            return True
        return lease_id.generation < self.generation or (
            lease_id.generation == self.generation and self.state not in LEASED_STATES
        )

    def expire(self) -> None:
        """End the present round for good (rule 4)."""
        assert self.state in LEASED_STATES
        self.state = LeaseState.EXPIRED
        self.lease.reset()
        self._confirming = 0
        self._good_intervals = 0

    def stopped(self) -> None:
        """Everything exclusive has stopped: a new round may be claimed (rule 5)."""
        assert self.state is LeaseState.EXPIRED
        self.state = LeaseState.JOINING

    def disconnected(self) -> None:
        """Wait for the seat to be read again over the next connection."""
        self._next_write = 0

    def forget(self) -> None:
        """What was known of the seat's record is of other data (rule 25)."""
        self._version = None

    def is_past(self, version: int) -> bool:
        """Tell whether our seat had a later version: as sessions go forward, it is old data."""
        return self._version is not None and 0 <= version < self._version

    def seat_read(self, now: Instant) -> None:
        """Take in our own seat from knowledge, or that there is none."""
        seen = self._view.members.get(self._view.node)
        if seen is None:
            self._version, self.seat = -1, None
            return
        if self._version is not None and seen.version < self._version:
            return
        self._version, self.seat = seen.version, seen.record
        incarnation = self._view.incarnation
        # One that we never wrote is of a former life, also where an empty disk repeats its number.
        former = not self._has_written and self.pending is None
        if seen.record.incarnation >= incarnation + (not former):
            self._end(
                Code.NEWER_INCARNATION(incarnation=seen.record.incarnation), seen.record.incarnation
            )
        elif seen.record.incarnation == incarnation:
            self._own_seat_read(seen.record)

    def _own_seat_read(self, seat: MemberRecord) -> None:
        if seat.state is MemberState.DEAD:
            self._end(Code.DECLARED_DEAD_BY(leader=seat.by, detail=seat.reason), seat.incarnation)
        elif (
            seat.generation == self.generation
            and self.state is LeaseState.SETTLING
            and (seat.state is MemberState.ONLINE)
        ):
            self.state = LeaseState.ONLINE
        elif (
            seat.generation in (self.generation, self.generation + 1)
            and self.state is LeaseState.ONLINE
            and (seat.state is MemberState.ZK_LEASE and self.pending is None)
        ):
            # A lost answer to a same-round claim: the record, not our memory, is what others see.
            self.state = LeaseState.SETTLING

    def _end(self, reason: Reason, above: int) -> None:
        if not self.end_reason:
            self.end_reason, self.end_incarnation = reason, above

    def bumped_generation(self) -> int:
        """Return the round to which a leader has carried our claimed seat, or 0 (rule 19).

        Nobody else writes a later round while we hold one. It may find us settling: then it is
        renewed there before it is adopted, while the credits of the old round still last.
        """
        seat = self.seat
        if seat is None or self.state not in (LeaseState.ZK_LEASE, LeaseState.SETTLING):
            return 0
        carried = (
            seat.lease_id == LeaseId(self._view.incarnation, self.generation + 1)
            and seat.state is MemberState.ZK_LEASE
        )
        return seat.generation if carried else 0

    def adopt(self, generation: int) -> None:
        """Go on in the round that a leader gave us; the claim carries it across (rule 19)."""
        assert self.state is LeaseState.ZK_LEASE and generation == self.generation + 1
        until = self.lease.zk_deadline
        self.lease.reset()
        self.lease.extend_zk_lease(until)
        self.generation = generation
        self._good_intervals = 0

    def interval_passed(self, now: Instant) -> None:
        """Count intervals in which credits were comfortable (rule 7)."""
        if self.state is not LeaseState.ZK_LEASE:
            return
        view = self._view
        left = self.lease.ack_deadline(view.quorum, view.node) - now
        good = left > view.timing.stable_margin
        self._good_intervals = self._good_intervals + 1 if good else 0

    def answered(
        self, write: int, outcome: Outcome, versions: tuple[int, ...], now: Instant
    ) -> bool:
        """Take in the answer to a write; False if it was not ours."""
        pending = self.pending
        if pending is None or pending.write != write:
            return False
        self.pending = None
        self._has_written |= outcome in (Outcome.DONE, Outcome.UNKNOWN)
        timing = self._view.timing
        if outcome is Outcome.DONE:
            self._done(pending, versions[0])
        elif outcome is not Outcome.REFUSED:
            if outcome is Outcome.CONFLICT:
                self._view.note_conflict((self._op(pending.seat),))
            # Not known, or another version is there: the coordinator reads it again.
            self._version = None
        if outcome is not Outcome.DONE:
            self._next_write = now + timing.interval // 2
        return True

    def _done(self, pending: PendingWrite, version: int) -> None:
        if self._version is None or version > self._version:
            self._version, self.seat = version, pending.seat
        good_until = pending.sent + self._view.timing.zk_lease_validity
        if pending.kind == "claim":
            self.state, self.generation = LeaseState.ZK_LEASE, pending.seat.generation
            self.lease.reset()
            self.lease.extend_zk_lease(good_until)
        elif pending.kind == "renew" and (
            self.state is LeaseState.ZK_LEASE
            or (self.state is LeaseState.SETTLING and pending.seat.generation > self.generation)
        ):
            # Of our round, or of the one that a leader has carried us to. A renewal that was sent
            # before the claim was given up does not bring it back.
            self.state, self._confirming = LeaseState.ZK_LEASE, 0
            self.lease.extend_zk_lease(good_until)
        elif pending.seat.generation != self.generation or (
            self.state not in LEASED_STATES and self.state is not LeaseState.LEFT
        ):
            return
        elif pending.kind == "reclaim" and self.state is LeaseState.ONLINE:
            self.state = LeaseState.ZK_LEASE
            self.lease.extend_zk_lease(good_until)
        elif pending.kind == "online" and self.state is LeaseState.SETTLING:
            self.state = LeaseState.ONLINE
        elif pending.kind == "left":
            self.has_left = True

    def deadline_set(self, serial: int) -> None:
        """The switch holds the lowered deadline: `member` may be written now (rule 7)."""
        if serial == self._confirming:
            self._confirming = 0

    def act(
        self,
        now: Instant,
        *,
        may_claim: bool,
        may_reclaim: bool,
        vacate: Op | None,
        serial: Callable[[], int],
    ) -> list[Effect]:
        """Return what the seat wants done now.

        `may_claim`: nothing exclusive is active (rule 5). `may_reclaim`: the plan lets us claim
        in the present round, with no heir and nothing leaving in our groups (rule 19). `vacate`:
        the write that gives up the leader record if it is ours, to go with `left`.
        """
        comfortable = self._good_intervals >= STABLE_INTERVALS
        if self.state is LeaseState.ZK_LEASE and comfortable and not self.bumped_generation():
            return self._give_claim_up(serial())
        if self.pending is not None or now < self._next_write or self.end_reason:
            return []
        if self._view.zk_problem() or self._view.root is None:
            return []
        if self._version is None:
            self._next_write = now + self._view.timing.interval
            return [Read(paths=(member_path(self._view.node),))]
        if self.state is LeaseState.LEFT:
            return (
                []
                if self.has_left
                else self._write(
                    "left", MemberState.LEFT, self.generation, now, vacate, self._leave_why
                )
            )
        outdated = self._version == -1 or (
            self.seat is not None and self.seat.lease_id < self.lease_id
        )
        if outdated and self.state in LEASED_STATES:
            # Only after a rebuild of lost or restored data: what is held goes on (rule 25).
            state = MemberState.ONLINE if self.is_online() else MemberState.ZK_LEASE
            return self._write("restore", state, self.generation, now)
        if self.state is LeaseState.JOINING and may_claim:
            return self._claim(now)
        if self.state is LeaseState.ZK_LEASE and now >= self._renew_at():
            return self._renew(now)
        if self.state is LeaseState.SETTLING and self.bumped_generation():
            return self._renew(now)
        if self.state is LeaseState.SETTLING and not self._confirming:
            return self._write("online", MemberState.ONLINE, self.generation, now)
        if self.state is LeaseState.ONLINE and may_reclaim:
            return self._write("reclaim", MemberState.ZK_LEASE, self.generation, now)
        return []

    def wake(self) -> Instant:
        """Return when `act` may have something to do without any event."""
        if self.pending is not None or self.end_reason or self.has_left:
            return NEVER
        if self.state is LeaseState.ZK_LEASE:
            return max(self._renew_at(), self._next_write)
        return self._next_write or NEVER

    def _renew_at(self) -> Instant:
        timing = self._view.timing
        # A quarter of its time between two renewals.
        return self.lease.zk_deadline - timing.zk_lease_validity + timing.lease_ttl // 4

    def _claim(self, now: Instant) -> list[Effect]:
        seat = self.seat
        if seat is not None and seat.incarnation == self._view.incarnation:
            self.generation = max(self.generation, seat.generation)
        # From here on nothing of an older round is held, whatever the answer (rule 5).
        return self._write("claim", MemberState.ZK_LEASE, self.generation + 1, now)

    def _renew(self, now: Instant) -> list[Effect]:
        generation = self.seat.generation if self.seat is not None else self.generation
        return self._write("renew", MemberState.ZK_LEASE, max(generation, self.generation), now)

    def _give_claim_up(self, serial: int) -> list[Effect]:
        self.state = LeaseState.SETTLING
        self.lease.zk_deadline = 0
        self._good_intervals = 0
        self._confirming = serial
        return [SetDeadline(deadline=self.deadline, serial=serial, confirm=True)]

    def leave(self, reason: str) -> None:
        """Hold nothing any more; `act` writes `left` (rule 21)."""
        self.state = LeaseState.LEFT
        self.lease.reset()
        self._leave_why = reason
        self._next_write = 0

    def _write(
        self,
        kind: str,
        state: MemberState,
        generation: int,
        now: Instant,
        beside: Op | None = None,
        reason: str = "",
    ) -> list[Effect]:
        view = self._view
        seat = MemberRecord(
            incarnation=view.incarnation,
            generation=generation,
            state=state,
            by=view.node,
            reason=reason,
        )
        ops = [self._op(seat)] if beside is None else [self._op(seat), beside]
        if kind == "reclaim":
            # Serialised against a plan that names an heir meanwhile: that one checks this seat.
            ops.append(Op(kind="check", path=PLAN, version=view.plan_version))
        self.pending = PendingWrite(self._number(), kind, seat, now)
        return [Write(write=self.pending.write, ops=tuple(ops))]

    def _op(self, seat: MemberRecord) -> Op:
        path = member_path(self._view.node)
        if self._version == -1:
            return Op(kind="create", path=path, record=seat)
        assert self._version is not None
        return Op(kind="set", path=path, version=self._version, record=seat)


REJOIN_PAUSE_TIMEOUTS = 10
"""A node ends its round of its own accord at most once in so many `detection`."""


class RejoinPolicy:
    """Waits for the moment to heal this node's scars."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._since: Instant = NEVER
        self._behind_since: Instant = NEVER
        self._dark_since: Instant = NEVER
        self._not_before: Instant = 0

    def may_heal(self, scars: tuple[NodeName, ...], now: Instant) -> bool:
        """Tell whether the round may be ended now, for these accusers that are heard."""
        if not scars:
            self._since = NEVER
            return False
        self._since = min(self._since, now)
        failure_timeout = self._view.timing.failure_timeout
        names, node = self._view.voters.names, self._view.node
        before = names[: names.index(node)] if node in names else ()
        its_turn = now >= self._since + len(before) * failure_timeout or not any(
            self._is_scarred(name, now) for name in before
        )
        if (
            now < self._not_before
            or self._view.zk_problem()
            or not (its_turn and self.can_be_spared(now))
        ):
            return False
        self._since = NEVER
        self._not_before = now + REJOIN_PAUSE_TIMEOUTS * failure_timeout
        return True

    def _is_scarred(self, node: NodeName, now: Instant) -> bool:
        """Tell whether a node that could heal itself, being heard and inactive, has a scar."""
        detector = self._view.detector
        said = detector.last_heartbeat(node, now)
        return (
            said is not None
            and not any(word.epoch for word in said.groups)
            and bool(detector.suspecters(node, said.lease_id, now))
        )

    def look_at_plans(self, now: Instant) -> None:
        """Note whether others read a plan that we cannot: we may be heir no more, and they wait for
        our word (rule 18)."""
        view = self._view
        view.missed_plan = bool(view.zk_problem()) and any(
            said.zk_usable and said.revision > view.revision
            for said in view.detector.reachable_heartbeats(now)
        )
        self._behind_since = min(self._behind_since, now) if view.missed_plan else NEVER
        self._dark_since = (
            min(self._dark_since, now) if (view.missed_plan and self._is_any_dark(now)) else NEVER
        )
        view.is_behind = now >= self._behind_since + self._patience

    @property
    def _patience(self) -> Duration:
        return REJOIN_PAUSE_TIMEOUTS * self._view.timing.failure_timeout

    def _is_any_dark(self, now: Instant) -> bool:
        """Tell whether a group is active nowhere: a plan that we did not read may have named us."""
        active = {
            word.group
            for said in self._view.detector.reachable_heartbeats(now)
            for word in said.groups
            if word.epoch
        }
        return any(
            name not in active
            and group.maintenance is Maintenance.OFF
            and self._view.spec.group(name) is not None
            for name, group in self._view.planned.items()
        )

    def is_one_too_many(self, now: Instant) -> bool:
        """Tell whether our round may end though we can begin no other: a majority of voters is
        there without us, and without any other one; or others vote by a set that we did not read,
        or wait for us with a group.
        """
        view = self._view
        if now >= self._dark_since + self._patience or any(
            said.voters > view.voters.number for said in view.detector.reachable_heartbeats(now)
        ):
            return self.can_be_spared(now)
        others = [
            name
            for name in view.voters.names
            if name != view.node
            and (said := view.detector.last_heartbeat(name, now)) is not None
            and not said.expired
        ]
        return len(others) > view.quorum.majority

    def can_be_spared(self, now: Instant) -> bool:
        """Tell whether every node that is active on credits keeps a majority without ours."""
        view = self._view
        on_credits = [
            one
            for one in view.detector.reachable_heartbeats(now)
            if not one.expired
            and one.lease_state != "zk-lease"
            and any(word.epoch and word.armed for word in one.groups)
        ]
        return not view.is_voter or all(
            view.quorum.is_majority(self._backers(one)) for one in on_credits
        )

    def _backers(self, active: Heartbeat) -> set[NodeName]:
        """Return who credits an active node, and goes on doing so."""
        peers = self._view.detector.peers
        return {active.sender} | {
            name
            for name in active.ackers
            if name in peers
            and not ((said := peers[name].heartbeat) and (said.expired or said.shutting_down))
        }


class PriorityDelay:
    """What we leave the other of two voters."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self.to: NodeName = ""
        """Whom we leave the time now: we do not claim."""
        self.until: Instant = NEVER

    def look(self, joining: bool, now: Instant) -> list[Log]:
        """Judge it anew; `joining`: we have no round, and would claim one. Return what is new."""
        other = self._other() if joining else ""
        if not other or self._goes_on(other, now) or not self._outweighs(other):
            self.to, self.until = "", NEVER
            return []
        if self.until == NEVER:
            delay = self._view.spec.priority_delay
            self.to, self.until = other, now + delay
            return [
                Log(
                    reason=Code.PRIORITY_DELAY(peer=other, wait_ms=delay // MILLISECOND),
                    node=self._view.node,
                )
            ]
        self.to = self.to if now < self.until else ""
        return []

    def _other(self) -> NodeName:
        view, voters = self._view, self._view.voters.names
        if not view.spec.priority_delay or len(voters) != 2 or view.node not in voters:
            return ""
        return next(name for name in voters if name != view.node)

    def _goes_on(self, node: NodeName, now: Instant) -> bool:
        """Tell whether it has a lease, by its fresh word or a claim; or will never have one."""
        view, peer = self._view, self._view.detector.peers.get(node)
        if peer is None or is_confirmed_down(node, peer.known, view):
            return True
        seen = view.members.get(node)
        if seen is not None and seen.record.state is not MemberState.ONLINE:
            return True
        said, fresh = peer.heartbeat, view.timing.interval * 3 // 2
        return (
            said is not None
            and not said.expired
            and peer.last_seen_at is not None
            and (now < peer.last_seen_at + fresh)
        )

    def _outweighs(self, node: NodeName) -> bool:
        """Tell whether it has more to lose than we have, by the priority of the groups."""
        view = self._view
        weight = {node: 0, view.node: 0}
        for group in view.spec.groups:
            grant = view.planned.get(group.name, UNPLANNED).holder
            if (
                grant is not None
                and grant.node in weight
                and not is_stop_confirmed(grant, group.name, view)
            ):
                weight[grant.node] += group.priority
        return weight[node] > weight[view.node]
