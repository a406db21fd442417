"""The leader record, and the writing of plans (rules 15, 16).

Taking the record is not what keeps two nodes from being active: every plan is written under its
version. So whoever has reason to may take it, politely.
"""

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.engine.leader import reconfigure
from hamgr.engine.leader.draft import Draft, FenceCounter
from hamgr.engine.leader.election import (
    Election,
    OwnHeartbeat,
    is_majority_reachable,
    peer_has_newer_config,
)
from hamgr.engine.leader.inputs import EligibleSince
from hamgr.engine.leader.planner import plan_group, planned_groups
from hamgr.engine.leader.rebalance import Rebalancer
from hamgr.engine.leader.requests import end_maintenance, process_requests
from hamgr.engine.lease import LeaseManager, WriteKind
from hamgr.engine.view import ClusterView
from hamgr.model import records as rec
from hamgr.model.effects import Effect, Log, Op, Write
from hamgr.model.reasons import Code, Reason, describe_error
from hamgr.model.types import (
    NEVER,
    SECOND,
    Duration,
    GroupName,
    Instant,
    MemberState,
    NodeName,
    OpKind,
    Outcome,
    RequestState,
)

HISTORY_KEPT = 200
"""Plan changes that the history in ZooKeeper keeps."""
SUMMARY_CHANGES_MAX = 20
"""Of a plan that changes more groups at once, all the lines are in the history alone."""
REQUESTS_KEPT = 16
"""Answered requests that are kept for whoever asked."""
ERROR_BACKOFF: Duration = 60 * SECOND
"""For so long a node whose planning raised an error does not lead."""


class PendingWrite(NamedTuple):
    """A transaction of ours that is not answered yet."""

    write: int
    kind: str
    """root, take, vacate or plan."""
    ops: tuple[Op, ...]
    lines: tuple[str, ...] = ()


class Leadership:
    """Whether this node leads, and what it writes while it does."""

    def __init__(self, view: ClusterView, number: Callable[[], int], fresh_id: str) -> None:
        self._view = view
        self._number = number
        self._fresh_id = fresh_id
        self._pending: PendingWrite | None = None
        self._wanted_since: Instant | None = None
        self._taken: list[Instant] = []
        self._retry_at: Instant = 0
        self._wake: Instant = NEVER
        self._led_since: Instant = 0
        self._unplaced_since: dict[GroupName, Instant] = {}
        self._lease_invalid_since: Instant = NEVER
        """Since when we have no valid lease: a leader that may not plan gives way."""
        self._zk_lease_renewal_pending = False
        """Our claim is being renewed: ZooKeeper takes what we write in order, and our seat has the
        next version by then. Where writes are slow it is always so (rule 16)."""
        self._request_since: dict[str, Instant] = {}
        self._acked: tuple[int, Instant] = (0, 0)
        """A plan revision, and when every living node was first heard to have read it."""
        self._rebalancer = Rebalancer()
        self._fences = FenceCounter()
        self._bumped_at: dict[str, Instant] = {}
        """When the round of each seat was renewed by us last."""
        self._election = Election(view)
        self._needed_since: Instant = NEVER
        self._not_before: Instant = 0
        self._backoff_until: Instant = 0
        self._quorum_reachable_at: Instant = view.started

    @property
    def is_leader(self) -> bool:
        """Tell whether the leader record, as last read, names this incarnation."""
        leader = self._view.leader
        return (
            leader is not None
            and leader.node == self._view.node
            and leader.incarnation == self._view.incarnation
        )

    @property
    def eligible_since(self) -> EligibleSince:
        """Return since when each node could have each group, as far as it was asked."""
        return self._rebalancer.eligible_since

    def on_rebuild(self, now: Instant) -> None:
        """ZooKeeper's data was written anew: leave all the time to write their seats (rule 25)."""
        self._not_before = now + self._view.timing.failure_timeout

    def wake(self) -> Instant:
        """Return when `act` may have something to do without any event."""
        return NEVER if self._pending is not None else max(self._wake, self._retry_at)

    def record_read(self) -> None:
        """News from ZooKeeper: what failed may be tried again."""
        self._retry_at = 0

    def disconnected(self) -> None:
        """Start afresh with the next connection."""
        self._wanted_since = None

    def answered(
        self, write: int, outcome: Outcome, versions: tuple[int, ...], now: Instant
    ) -> list[Effect]:
        """Take in the answer to a transaction of ours."""
        pending = self._pending
        if pending is None or pending.write != write:
            return []
        self._pending = None
        if outcome is not Outcome.DONE:
            self._retry_at = self._wake = now + self._view.timing.interval
            if outcome is Outcome.CONFLICT:
                self._view.records.note_conflict(pending.ops)
            return []
        for op, version in zip(pending.ops, versions, strict=True):
            if op.record is not None:
                self._view.apply_record(op.path, op.record, version, now)
        if pending.kind == "plan":
            self._bumped_at |= {
                op.path: now
                for op in pending.ops
                if isinstance(op.record, rec.MemberRecord)
                and op.record.state is MemberState.ZK_LEASE
            }
            return self._planned(pending)
        leader = self._view.leader
        if pending.kind == "take" and leader is not None:
            self._led_since, self._unplaced_since = now, {}
            self._taken.append(now)
            return [Log(reason=Code.ELECTED(term=leader.term, cause=pending.lines[0]))]
        return []

    def _planned(self, pending: PendingWrite) -> list[Effect]:
        plan = next(op.record for op in pending.ops if op.path == rec.PLAN)
        assert isinstance(plan, rec.Plan)
        history = rec.History(revision=plan.revision, by=plan.by, lines=pending.lines)
        path = f"{rec.HISTORY}/{plan.revision}"
        effects: list[Effect] = [
            Log(reason=Code.PLAN_WRITTEN(revision=plan.revision, changes=plan.reason)),
            Write(write=self._number(), ops=(Op(kind=OpKind.CREATE, path=path, record=history),)),
        ]
        if plan.revision > HISTORY_KEPT:
            path = f"{rec.HISTORY}/{plan.revision - HISTORY_KEPT}"
            op = Op(kind=OpKind.DELETE, path=path, version=0)
            effects.append(Write(write=self._number(), ops=(op,)))
        return effects

    def act(self, own: OwnHeartbeat, seat: LeaseManager, now: Instant) -> list[Effect]:
        """Return what leading, or wanting to lead, asks for now.

        What raises here has written nothing, and each leader after us would meet the same: that
        costs the lead for a while (rule 15), and never what is active.
        """
        try:
            return self._act(own, seat, now)
        except Exception as error:  # a bug of ours, whatever its kind
            self._backoff_until = now + ERROR_BACKOFF
            bug = Log(reason=Code.PLANNING_FAILED(detail=describe_error(error)))
            return [bug, *self._act(own, seat, now)]

    def _act(self, own: OwnHeartbeat, seat: LeaseManager, now: Instant) -> list[Effect]:
        holds = seat.is_valid(now)
        self._zk_lease_renewal_pending = (
            seat.pending is not None and seat.pending.kind is WriteKind.RENEW
        )
        self._lease_invalid_since = NEVER if holds else min(self._lease_invalid_since, now)
        self._wake = max(self._retry_at, self._not_before)
        if self._pending is not None or now < self._wake:
            return []
        self._wake = NEVER
        if self._view.zk_problem():
            return []
        outdated = self._view.timing.failure_timeout * peer_has_newer_config(self._view, now)
        if now < self._backoff_until or outdated:
            self._wake = max(self._backoff_until, now + outdated)
            vacate = self.resign_op()
            return [] if vacate is None else self._write("vacate", (vacate,))
        if self._view.records.root is None:
            return self._create_root(now)
        if self.is_leader:
            return self._lead(own, holds, now)
        reason = self._election.reason(own, now) if holds and self._view.is_voter else None
        self._wake = min(self._wake, self._election.wake)
        if not reason:
            self._wanted_since = None
            return []
        return self._take_when_due(reason, now)

    def _create_root(self, now: Instant) -> list[Effect]:
        """Found the cluster, if nobody has been heard to know one (rule 25)."""
        due = self._view.started + self._view.timing.failure_timeout
        if now < due:
            self._wake = due
            return []
        root = rec.Root(cluster_id=self._fresh_id)
        return self._write("root", (Op(kind=OpKind.CREATE, path=rec.ROOT, record=root),))

    def _take_when_due(self, reason: Reason, now: Instant) -> list[Effect]:
        timing = self._view.timing
        if self._wanted_since is None:
            self._wanted_since = now
        due = self._wanted_since + self._preceding_voters(now) * timing.interval
        self._taken = [at for at in self._taken if now - at < 10 * timing.failure_timeout]
        if len(self._taken) >= 2:
            due = max(due, self._taken[0] + 10 * timing.failure_timeout)
        if now < due:
            self._wake = due
            return []
        view, leader = self._view, self._view.leader
        record = rec.Leader(
            term=(leader.term if leader is not None else 0) + 1,
            node=view.node,
            incarnation=view.incarnation,
        )
        lead = Op(
            kind=OpKind.CREATE if leader is None else OpKind.SET,
            path=rec.LEADER,
            version=view.records.leader_version,
            record=record,
        )
        seen = view.members.get(leader.node) if leader is not None else None
        seat = (
            ()
            if leader is None or seen is None
            else (Op(kind=OpKind.CHECK, path=rec.member_path(leader.node), version=seen.version),)
        )
        return self._write("take", (lead, *seat), (str(reason),))

    def _preceding_voters(self, now: Instant) -> int:
        """Count the voters before us in the configuration that are heard with a valid lease."""
        node, names = self._view.node, self._view.voters.names
        before = names[: names.index(node)] if node in names else names
        words = [self._view.detector.last_heartbeat(name, now) for name in before]
        return sum(said is not None and not said.expired and said.generation > 0 for said in words)

    def resign_op(self) -> Op | None:
        """Return the operation that gives the record up, or None if it is not ours."""
        leader = self._view.leader
        if leader is None or not self.is_leader:
            return None
        return Op(
            kind=OpKind.SET,
            path=rec.LEADER,
            version=self._view.records.leader_version,
            record=replace(leader, node="", incarnation=0),
        )

    def _lead(self, own: OwnHeartbeat, holds: bool, now: Instant) -> list[Effect]:
        view = self._view
        late = self._lease_invalid_since + view.timing.failure_timeout
        if now >= late or not view.is_voter or not self._has_quorum(now):
            op = self.resign_op()
            assert op is not None
            return self._write("vacate", (op,))
        if not holds:
            self._wake = min(self._wake, late)
            return []
        if view.plan is None:
            plan = rec.Plan(
                revision=1,
                by=view.node,
                times=view.spec.timing,
                voters=rec.Voters(number=1, names=view.spec.voters),
                reason=str(Code.FIRST_PLAN()),
            )
            return self._write_plan(plan, (), (plan.reason,))
        draft = self._draft(own, now)
        self._wake = min(self._wake, draft.wake)
        return self._submit(draft)

    def _has_quorum(self, now: Instant) -> bool:
        """Rule 15: a leader deaf to a majority for `detection` gives way."""
        if is_majority_reachable(self._view, now):
            self._quorum_reachable_at = now
            return True
        # is_heard has waited for detection already; this is for the moment just after the start.
        due = max(self._quorum_reachable_at, self._led_since) + self._view.timing.failure_timeout
        self._wake = min(self._wake, due)
        return now < due

    def _draft(self, own: OwnHeartbeat, now: Instant) -> Draft:
        view = self._view
        draft = Draft(view, own(now), self._led_since, now)
        draft.unplaced_since = self._unplaced_since
        if reconfigure.all_have_read(draft, revision=view.records.revision):
            if self._acked[0] != view.records.revision:
                self._acked = (view.records.revision, now)
            draft.acked_at = self._acked[1]
        for name in view.requests:
            self._request_since.setdefault(name, now)
        changes = process_requests(draft, self._request_since)
        reconfigure.finish_voter_change(draft)
        self._fences.note(draft)
        end_maintenance(draft)
        if changes.settling:
            draft.wake_at(now + view.timing.interval)
        else:
            self._rebalancer.plan_moves(draft, changes.moves)
        bump_node = draft.bump_node = self._node_to_bump(draft, now)
        voters_change = changes.frozen or bool(draft.plan.voters.outgoing)
        for spec in planned_groups(draft):
            group = draft.plan.groups.get(spec.name)
            owned = group is not None and any(grant.node == bump_node for grant in group.grants)
            entering = group is not None and group.maintenance.value == "entering"
            plan_group(
                draft,
                spec,
                changes.moves.get(spec.name, ""),
                voters_change or entering or bool(bump_node and owned),
            )
        if bump_node:
            reconfigure.bump_generation(draft, bump_node)
        elif not voters_change:
            self._rebalancer.replace_successors(draft, changes.moves)
        draft.declare_evicted_dead()
        return draft

    def _node_to_bump(self, draft: Draft, now: Instant) -> NodeName:
        """Return the node whose round is being renewed; each once in ten `detection` (rule 19)."""
        pause = 10 * self._view.timing.failure_timeout
        for node in reconfigure.nodes_to_bump(draft) or [self._required_voter_due(draft, pause)]:
            due = self._bumped_at.get(rec.member_path(node), now - pause) + pause
            if now >= due or node == draft.plan.generation_bump:
                return node
            draft.wake_at(due)
        return ""

    def _required_voter_due(self, draft: Draft, pause: Duration) -> NodeName:
        """Return a scarred voter that has been needed for so long: mostly it heals before."""
        node = reconfigure.required_suspected_voter(draft)
        if not node:
            self._needed_since = NEVER
            return ""
        self._needed_since = min(self._needed_since, draft.now)
        due = self._needed_since + pause
        if draft.now < due:
            draft.wake_at(due)
        return node if draft.now >= due else ""

    def _submit(self, draft: Draft) -> list[Effect]:
        view = self._view
        extra = [
            Op(kind=OpKind.SET, path=rec.member_path(node), version=version, record=seat)
            for node, (seat, version) in draft.members.items()
        ]
        extra += [
            Op(
                kind=OpKind.CHECK,
                path=rec.member_path(node),
                version=version + (self._zk_lease_renewal_pending and node == view.node),
            )
            for node, version in draft.checks.items()
            if node not in draft.members
        ]
        answers = [
            Op(
                kind=OpKind.SET,
                path=f"{rec.REQUESTS}/{name}",
                record=request,
                version=view.requests[name][1],
            )
            for name, request in draft.requests.items()
        ]
        if draft.plan == view.plan and not draft.members:
            if answers:
                return self._write("answer", tuple(answers))
            return self._prune_requests()
        plan = replace(
            draft.plan,
            revision=draft.plan.revision + 1,
            by=view.node,
            reason=_summarize(draft.lines),
        )
        return self._write_plan(plan, (*extra, *answers), tuple(draft.lines))

    def _prune_requests(self) -> list[Effect]:
        answered = sorted(
            name
            for name, (request, _) in self._view.requests.items()
            if request.state != RequestState.OPEN
        )
        if len(answered) <= REQUESTS_KEPT:
            return []
        oldest = min(answered, key=lambda name: self._request_since.get(name, 0))
        self._request_since.pop(oldest, None)
        version = self._view.requests[oldest][1]
        return self._write(
            "prune", (Op(kind=OpKind.DELETE, path=f"{rec.REQUESTS}/{oldest}", version=version),)
        )

    def _write_plan(
        self, plan: rec.Plan, extra: tuple[Op, ...], lines: tuple[str, ...]
    ) -> list[Effect]:
        """Rule 16: one transaction, under the leader record's and the plan's version."""
        view = self._view
        lead = Op(kind=OpKind.CHECK, path=rec.LEADER, version=view.records.leader_version)
        if view.plan is None:
            op = Op(kind=OpKind.CREATE, path=rec.PLAN, record=plan)
        else:
            op = Op(kind=OpKind.SET, path=rec.PLAN, version=view.records.plan_version, record=plan)
        return self._write("plan", (lead, op, *extra), lines)

    def _write(self, kind: str, ops: tuple[Op, ...], lines: tuple[str, ...] = ()) -> list[Effect]:
        self._pending = PendingWrite(self._number(), kind, ops, lines)
        return [Write(write=self._pending.write, ops=ops)]


def _summarize(lines: list[str]) -> str:
    more = (
        [str(Code.MORE_CHANGES(count=len(lines) - SUMMARY_CHANGES_MAX))]
        if len(lines) > SUMMARY_CHANGES_MAX
        else []
    )
    return "; ".join((*lines[:SUMMARY_CHANGES_MAX], *more))
