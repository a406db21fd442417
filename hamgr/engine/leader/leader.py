"""Acquire and resign the leader record, and write plans (rules 15, 16).

Safety does not depend on there being only one node that considers itself leader. Every plan write
checks the version of the leader record, so the writes of a replaced leader fail. The delays in an
election only reduce contention.
"""

from collections.abc import Callable
from enum import Enum, auto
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
from hamgr.engine.leader.preparation import Preparations
from hamgr.engine.leader.rebalance import Rebalancer
from hamgr.engine.leader.requests import end_maintenance, process_requests
from hamgr.engine.lease import LeaseManager, WriteKind
from hamgr.engine.view import ClusterView
from hamgr.model import records as rec
from hamgr.model.effects import Effect, Log, Op, Write
from hamgr.model.operation import OperationState
from hamgr.model.reasons import Code, Reason, describe_error
from hamgr.model.types import (
    NEVER,
    SECOND,
    Duration,
    GroupName,
    Instant,
    Maintenance,
    MemberState,
    NodeName,
    OpKind,
    Outcome,
    RequestState,
)

HISTORY_KEPT = 200
"""The number of plan revisions whose history entries are kept in ZooKeeper."""
SUMMARY_CHANGES_MAX = 20
"""The maximum number of changes in a plan's log message. The history entry has all changes."""
REQUESTS_KEPT = 16
"""The number of answered requests that are kept in ZooKeeper for clients to read."""
OPERATIONS_KEPT = 10
"""The same for operations, which their own requests must not displace."""
ERROR_BACKOFF: Duration = 60 * SECOND
"""How long a node refrains from leading after planning has raised an exception."""


class _Purpose(Enum):
    """What a ZooKeeper transaction for the leader election or the leader's work is meant to do."""

    CREATE_ROOT = auto()
    ACQUIRE = auto()
    RESIGN = auto()
    WRITE_PLAN = auto()
    ANSWER_REQUESTS = auto()
    PRUNE_REQUEST = auto()


class _Transaction(NamedTuple):
    """A transaction that was sent to ZooKeeper and awaits its result."""

    write: int
    purpose: _Purpose
    ops: tuple[Op, ...]
    lines: tuple[str, ...] = ()
    """The plan's changes, or the reason for acquiring the leader record."""


class Leadership:
    """Takes part in the leader election and, as leader, writes the plan.

    At most one ZooKeeper transaction is awaited at a time. `next_write_id` numbers the writes.
    `new_cluster_id` is used if this node has to create the cluster.
    """

    def __init__(
        self, view: ClusterView, next_write_id: Callable[[], int], new_cluster_id: str
    ) -> None:
        self._view = view
        self._next_write_id = next_write_id
        self._new_cluster_id = new_cluster_id
        self._pending: _Transaction | None = None
        self._candidate_since: Instant | None = None
        """Since when this node has had a reason to take the leader record."""
        self._elected_at: list[Instant] = []
        """The times of this node's recent elections, for the rate limit in rule 15.9."""
        self._retry_at: Instant = 0
        self._wake: Instant = NEVER
        self._led_since: Instant = 0
        self._zk_usable_since: Instant = NEVER
        self._unplaced_since: dict[GroupName, Instant] = {}
        self._lease_invalid_since: Instant = NEVER
        """Since when this node has had no valid lease. A leader without a lease must resign."""
        self._zk_lease_renewal_pending = False
        """A renewal of this node's ZooKeeper lease is in flight.

        ZooKeeper applies writes in order, so a plan transaction must expect the next version of the
        member record. With slow writes a renewal is always in flight (rule 16.2).
        """
        self._request_since: dict[str, Instant] = {}
        self._read_by_all: tuple[int, Instant] = (0, 0)
        """A plan revision, and when all live nodes were first known to have read it."""
        self._rebalancer = Rebalancer()
        self._fences = FenceCounter()
        self._bumped_at: dict[str, Instant] = {}
        """When this node last bumped a generation, by the path of the member record."""
        self._election = Election(view)
        self._required_voter_since: Instant = NEVER
        self._not_before: Instant = 0
        self._backoff_until: Instant = 0
        self._quorum_reachable_at: Instant = view.started

    @property
    def is_leader(self) -> bool:
        """Whether ZooKeeper, as last read, names this incarnation as the leader."""
        leader = self._view.leader
        return (
            leader is not None
            and leader.node == self._view.node
            and leader.incarnation == self._view.incarnation
        )

    @property
    def eligible_since(self) -> EligibleSince:
        """Since when each node has been eligible for each group that has failback enabled."""
        return self._rebalancer.eligible_since

    def on_rebuild(self, now: Instant) -> None:
        """Pause the leader's work after the cluster's lost ZooKeeper data has been recreated.

        The pause lets all nodes rewrite their records (protocol rule 25).
        """
        self._not_before = now + self._view.timing.failure_timeout

    def wake(self) -> Instant:
        """Return when `act` must be called again even if no event occurs."""
        return NEVER if self._pending is not None else max(self._wake, self._retry_at)

    def record_read(self) -> None:
        """Allow an immediate retry of a failed ZooKeeper write, because newer data was read."""
        self._retry_at = 0

    def disconnected(self) -> None:
        """Restart the election delay, because the ZooKeeper connection was lost."""
        self._candidate_since = None

    def answered(
        self, write: int, outcome: Outcome, versions: tuple[int, ...], now: Instant
    ) -> list[Effect]:
        """Process the result of a ZooKeeper write, and return follow-up writes and log messages.

        Results of writes by other components are ignored.
        """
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
        if pending.purpose is _Purpose.WRITE_PLAN:
            self._bumped_at |= {
                op.path: now
                for op in pending.ops
                if isinstance(op.record, rec.MemberRecord)
                and op.record.state is MemberState.ZK_LEASE
            }
            return self._planned(pending)
        leader = self._view.leader
        if pending.purpose is _Purpose.ACQUIRE and leader is not None:
            self._led_since = now
            self._unplaced_since = {}
            self._elected_at.append(now)
            return [Log(reason=Code.ELECTED(term=leader.term, cause=pending.lines[0]))]
        return []

    def _planned(self, pending: _Transaction) -> list[Effect]:
        """Return the log message and history writes that follow a stored change of assignments.

        The writes add a history entry and delete the oldest entry beyond HISTORY_KEPT.
        """
        plan = next(op.record for op in pending.ops if op.path == rec.PLAN)
        assert isinstance(plan, rec.Plan)
        history = rec.History(revision=plan.revision, by=plan.by, lines=pending.lines)
        path = f"{rec.HISTORY}/{plan.revision}"
        effects: list[Effect] = [
            Log(reason=Code.PLAN_WRITTEN(revision=plan.revision, changes=plan.reason)),
            Write(
                write=self._next_write_id(),
                ops=(Op(kind=OpKind.CREATE, path=path, record=history),),
            ),
        ]
        if plan.revision > HISTORY_KEPT:
            path = f"{rec.HISTORY}/{plan.revision - HISTORY_KEPT}"
            op = Op(kind=OpKind.DELETE, path=path, version=0)
            effects.append(Write(write=self._next_write_id(), ops=(op,)))
        return effects

    def act(self, own: OwnHeartbeat, lease_manager: LeaseManager, now: Instant) -> list[Effect]:
        """Run one step of the leader election or, as leader, of assigning groups to nodes.

        Return the ZooKeeper writes and log messages for the caller to carry out. If the step raises
        an exception, its changes are not written and no group is stopped. The node logs the error
        and refrains from leading for ERROR_BACKOFF (protocol rule 15.10).
        """
        try:
            return self._act(own, lease_manager, now)
        except Exception as error:  # A bug in planning must not crash the agent.
            self._backoff_until = now + ERROR_BACKOFF
            log = Log(reason=Code.PLANNING_FAILED(detail=describe_error(error)))
            return [log, *self._act(own, lease_manager, now)]

    def _act(self, own: OwnHeartbeat, lease_manager: LeaseManager, now: Instant) -> list[Effect]:
        has_lease = lease_manager.is_valid(now)
        self._zk_lease_renewal_pending = (
            lease_manager.pending is not None and lease_manager.pending.kind is WriteKind.RENEW
        )
        self._lease_invalid_since = NEVER if has_lease else min(self._lease_invalid_since, now)
        self._wake = max(self._retry_at, self._not_before)
        if self._pending is not None or now < self._wake:
            return []
        self._wake = NEVER
        if self._view.zk_problem():
            self._zk_usable_since = NEVER
            return []
        self._zk_usable_since = min(self._zk_usable_since, now)
        is_outdated = peer_has_newer_config(self._view, now)
        if now < self._backoff_until or is_outdated:
            recheck_at = now + self._view.timing.failure_timeout if is_outdated else now
            self._wake = max(self._backoff_until, recheck_at)
            resign = self.resign_op()
            return [] if resign is None else self._write(_Purpose.RESIGN, (resign,))
        if self._view.records.root is None:
            return self._create_root(now)
        if self.is_leader:
            return self._lead(own, has_lease, now)
        reason = self._election.reason(own, now) if has_lease and self._view.is_voter else None
        self._wake = min(self._wake, self._election.wake)
        if not reason:
            self._candidate_since = None
            return []
        return self._take_when_due(reason, now)

    def _create_root(self, now: Instant) -> list[Effect]:
        """Return the write that creates a new cluster in ZooKeeper, or [] if it is too early.

        After starting, the agent waits one failure timeout for a peer to report an existing cluster
        (protocol rule 25.1).
        """
        due = self._view.started + self._view.timing.failure_timeout
        if now < due:
            self._wake = due
            return []
        root = rec.Root(cluster_id=self._new_cluster_id)
        return self._write(
            _Purpose.CREATE_ROOT, (Op(kind=OpKind.CREATE, path=rec.ROOT, record=root),)
        )

    def _take_when_due(self, reason: Reason, now: Instant) -> list[Effect]:
        """Return the ZooKeeper write that makes this node the leader, or [] if it must still wait.

        The node waits for voters listed before it, and longer if it was elected twice recently
        (protocol rule 15.9).
        """
        timing = self._view.timing
        if self._candidate_since is None:
            self._candidate_since = now
        due = self._candidate_since + self._preceding_voters(now) * timing.interval
        self._elected_at = [at for at in self._elected_at if now - at < 10 * timing.failure_timeout]
        if len(self._elected_at) >= 2:
            due = max(due, self._elected_at[0] + 10 * timing.failure_timeout)
        if now < due:
            self._wake = due
            return []
        view = self._view
        leader = self._view.leader
        record = rec.Leader(
            term=(leader.term if leader is not None else 0) + 1,
            node=view.node,
            incarnation=view.incarnation,
        )
        leader_op = Op(
            kind=OpKind.CREATE if leader is None else OpKind.SET,
            path=rec.LEADER,
            version=view.records.leader_version,
            record=record,
        )
        ops = [leader_op]
        if leader is not None and (member := view.members.get(leader.node)) is not None:
            path = rec.member_path(leader.node)
            ops.append(Op(kind=OpKind.CHECK, path=path, version=member.version))
        return self._write(_Purpose.ACQUIRE, tuple(ops), (str(reason),))

    def _preceding_voters(self, now: Instant) -> int:
        """Count the reachable voters with a lease that precede this node in the voter list."""
        node = self._view.node
        names = self._view.voters.names
        before = names[: names.index(node)] if node in names else names
        heartbeats = [self._view.detector.last_heartbeat(name, now) for name in before]
        return sum(
            heartbeat is not None and not heartbeat.expired and heartbeat.generation > 0
            for heartbeat in heartbeats
        )

    def resign_op(self) -> Op | None:
        """Return the ZooKeeper operation that gives up leadership, or None if not the leader."""
        leader = self._view.leader
        if leader is None or not self.is_leader:
            return None
        return Op(
            kind=OpKind.SET,
            path=rec.LEADER,
            version=self._view.records.leader_version,
            record=replace(leader, node="", incarnation=0),
        )

    def _lead(self, own: OwnHeartbeat, has_lease: bool, now: Instant) -> list[Effect]:
        view = self._view
        resign_at = self._lease_invalid_since + view.timing.failure_timeout
        if now >= resign_at or not view.is_voter or not self._has_quorum(now):
            op = self.resign_op()
            assert op is not None
            return self._write(_Purpose.RESIGN, (op,))
        if not has_lease:
            self._wake = min(self._wake, resign_at)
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
        # Otherwise a suspended primary is replaced only because its heartbeat is not yet due.
        if now < (known_at := view.detector.reachability_known_at(now)):
            self._wake = min(self._wake, known_at)
            return []
        draft = self._draft(own, now)
        self._wake = min(self._wake, draft.wake)
        return self._submit(draft)

    def _has_quorum(self, now: Instant) -> bool:
        """Return False once no majority has been reachable for the failure timeout (rule 15.10)."""
        if is_majority_reachable(self._view, now):
            self._quorum_reachable_at = now
            return True
        # A new leader, or a node that has just started, needs time to receive heartbeats.
        due = max(self._quorum_reachable_at, self._led_since) + self._view.timing.failure_timeout
        self._wake = min(self._wake, due)
        return now < due

    def _draft(self, own: OwnHeartbeat, now: Instant) -> Draft:
        """Compute and return the next plan, without writing it.

        Operator requests and rebalancing are applied first. Then each group advances by one step.
        """
        view = self._view
        draft = Draft(view, own(now), self._led_since, now, self._unplaced_since)
        if reconfigure.all_have_read(draft, revision=view.records.revision):
            if self._read_by_all[0] != view.records.revision:
                self._read_by_all = (view.records.revision, now)
            draft.mark_plan_read(self._read_by_all[1])
        for name, (request, _) in view.requests.items():
            self._request_since.setdefault(name, now)
            if request.operation_state is OperationState.RUNNING:
                self._request_since[name] = now  # Operations are pruned in the order of their end.
        resumed_at = max(self._led_since, self._zk_usable_since)
        changes = process_requests(draft, self._request_since, resumed_at)
        reconfigure.finish_voter_change(draft)
        self._fences.note(draft)
        end_maintenance(draft)
        preparations = Preparations(draft)
        moves = preparations.permit_requested(changes.moves)
        if changes.settling:
            draft.wake_at(now + view.timing.interval)
        else:
            moves = preparations.permit_automatic(self._rebalancer.plan_moves(draft, moves))
        preparations.withdraw_unwanted()
        bump_node = self._node_to_bump(draft, now)
        draft.mark_bumping(bump_node)
        voters_change = changes.frozen or bool(draft.plan.voters.outgoing)
        for spec in planned_groups(draft):
            group = draft.plan.groups.get(spec.name, rec.UNPLANNED)
            frozen = (
                voters_change
                or group.maintenance is Maintenance.ENTERING
                or any(grant.node == bump_node for grant in group.grants)
            )
            plan_group(draft, spec, moves.get(spec.name, ""), frozen)
        if bump_node:
            reconfigure.bump_generation(draft, bump_node)
        elif not voters_change:
            self._rebalancer.replace_successors(draft, moves)
        draft.declare_evicted_dead()
        reconfigure.update_fallback(draft)
        return draft

    def _node_to_bump(self, draft: Draft, now: Instant) -> NodeName:
        """Return the node that should now get a new lease number (generation), or "".

        The new generation makes voters that had suspected the node acknowledge it again. A node
        gets one at most once in ten failure timeouts (protocol rule 19.7).
        """
        pause = 10 * self._view.timing.failure_timeout
        for node in reconfigure.nodes_to_bump(draft) or [self._required_voter_due(draft, pause)]:
            due = self._bumped_at.get(rec.member_path(node), now - pause) + pause
            if now >= due or node == draft.plan.generation_bump:
                return node
            draft.wake_at(due)
        return ""

    def _required_voter_due(self, draft: Draft, pause: Duration) -> NodeName:
        """Return a voter whose lease the leader should now renumber, or "" (protocol rule 19.6).

        Another node's lease depends on this voter, and a peer has wrongly suspected the voter for
        the duration `pause`. The delay lets the voter rejoin by itself, which it usually does.
        """
        node = reconfigure.required_suspected_voter(draft)
        if not node:
            self._required_voter_since = NEVER
            return ""
        self._required_voter_since = min(self._required_voter_since, draft.now)
        due = self._required_voter_since + pause
        if draft.now < due:
            draft.wake_at(due)
        return node if draft.now >= due else ""

    def _submit(self, draft: Draft) -> list[Effect]:
        """Return the ZooKeeper write that stores the drafted assignments and request answers.

        If nothing has changed, return the deletion of an old answered request, if one is due.
        """
        view = self._view
        extra = [
            Op(kind=OpKind.SET, path=rec.member_path(node), version=version, record=record)
            for node, (record, version) in draft.members.items()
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
                return self._write(_Purpose.ANSWER_REQUESTS, tuple(answers))
            return self._prune_requests()
        plan = replace(
            draft.plan,
            revision=draft.plan.revision + 1,
            by=view.node,
            reason=_summarize(draft.lines),
        )
        return self._write_plan(plan, (*extra, *answers), tuple(draft.lines))

    def _prune_requests(self) -> list[Effect]:
        requests = list[str]()
        operations = list[str]()
        for name, (request, _) in sorted(self._view.requests.items()):
            if request.state != RequestState.OPEN:
                (requests if request.operation is None else operations).append(name)
        if len(requests) <= REQUESTS_KEPT and len(operations) <= OPERATIONS_KEPT:
            return []
        answered = requests if len(requests) > REQUESTS_KEPT else operations
        oldest = min(answered, key=lambda name: self._request_since.get(name, 0))
        self._request_since.pop(oldest, None)
        version = self._view.requests[oldest][1]
        return self._write(
            _Purpose.PRUNE_REQUEST,
            (Op(kind=OpKind.DELETE, path=f"{rec.REQUESTS}/{oldest}", version=version),),
        )

    def _write_plan(
        self, plan: rec.Plan, extra: tuple[Op, ...], lines: tuple[str, ...]
    ) -> list[Effect]:
        """Return the ZooKeeper transaction that stores the plan.

        It fails if the leader or the stored assignment has changed meanwhile (protocol rule 16).
        """
        view = self._view
        leader_op = Op(kind=OpKind.CHECK, path=rec.LEADER, version=view.records.leader_version)
        if view.plan is None:
            op = Op(kind=OpKind.CREATE, path=rec.PLAN, record=plan)
        else:
            op = Op(kind=OpKind.SET, path=rec.PLAN, version=view.records.plan_version, record=plan)
        return self._write(_Purpose.WRITE_PLAN, (leader_op, op, *extra), lines)

    def _write(
        self, purpose: _Purpose, ops: tuple[Op, ...], lines: tuple[str, ...] = ()
    ) -> list[Effect]:
        self._pending = _Transaction(self._next_write_id(), purpose, ops, lines)
        return [Write(write=self._pending.write, ops=ops)]


def _summarize(lines: list[str]) -> str:
    more = (
        [str(Code.MORE_CHANGES(count=len(lines) - SUMMARY_CHANGES_MAX))]
        if len(lines) > SUMMARY_CHANGES_MAX
        else []
    )
    return "; ".join((*lines[:SUMMARY_CHANGES_MAX], *more))
