"""Every plan change is safe, whatever state the leader starts from (rules 16 to 19, 22 to 24).

A leader is given a random plan, member records and heartbeats, and plans until it has nothing more
to write. Each transaction is checked against the rules, which are implemented here independently of
the engine.
"""

from random import Random
from types import SimpleNamespace
from typing import cast

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from hamgr.engine.leader.leader import Leadership
from hamgr.engine.lease import LeaseManager
from hamgr.engine.view import ClusterView
from hamgr.model.effects import Op, Write
from hamgr.model.heartbeat import Echo, GroupReport, Heartbeat, Suspicion
from hamgr.model.records import (
    LEADER,
    PLAN,
    REQUESTS,
    ROOT,
    Grant,
    GroupPlan,
    Leader,
    MemberRecord,
    Plan,
    Request,
    Root,
    Voters,
    member_path,
)
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec
from hamgr.model.timing import Timing, timing_for_interval, timing_violations
from hamgr.model.types import (
    MILLISECOND,
    SECOND,
    Instant,
    LeaseId,
    Maintenance,
    MemberState,
    Outcome,
)

pytestmark = pytest.mark.quick


NODES = ("n1", "n2", "n3", "n4")
GROUPS = ("crm", "erp")
TIMING = Timing()
SPEC = ClusterSpec(
    name="t",
    nodes=tuple(NodeSpec(name=node) for node in NODES),
    groups=(
        GroupSpec(name="crm", nodes=NODES),
        GroupSpec(name="erp", nodes=("n2", "n1", "n3"), stop_within=100 * MILLISECOND),
    ),
)
MAX_EPOCH = 8
START: Instant = 100 * SECOND
MEMBER_STATES = (
    MemberState.ONLINE,
    MemberState.ONLINE,
    MemberState.ZK_LEASE,
    MemberState.DEAD,
    MemberState.LEFT,
)


def random_group_plan(rng: Random, members: dict[str, MemberRecord]) -> GroupPlan:
    """Return a group whose grants have distinct epochs and lease ids no newer than the records."""
    grants: list[Grant] = []
    for epoch in rng.sample(range(1, MAX_EPOCH + 1), rng.randint(0, 4)):
        node = rng.choice(NODES)
        lease_id = min(
            rng.choice((members[node].lease_id, members[node].lease_id, LeaseId(1, 1))),
            members[node].lease_id,
        )
        grants.append(
            Grant(
                node=node,
                incarnation=lease_id.incarnation,
                generation=lease_id.generation,
                epoch=epoch,
            )
        )
    vacant = rng.random() < 0.2
    holder, others = (None, grants) if vacant or not grants else (grants[0], grants[1:])
    successor = others.pop() if holder and others and rng.random() < 0.5 else None
    state = rng.choice(
        (Maintenance.OFF, Maintenance.OFF, Maintenance.OFF, Maintenance.ENTERING, Maintenance.ON)
    )
    if state is Maintenance.ON:
        others, successor = [], None
    return GroupPlan(
        holder=holder,
        successor=successor,
        revoked=tuple(others),
        max_epoch=MAX_EPOCH if grants else rng.choice((0, MAX_EPOCH)),
        maintenance=state if holder else Maintenance.OFF,
        handover=rng.random() < 0.5 and successor is not None,
    )


def random_heartbeat(rng: Random, node: str, member: MemberRecord, plan: Plan) -> Heartbeat:
    """Return a heartbeat that mostly agrees with the node's member record and its grants."""
    lease_id = rng.choice(
        (member.lease_id, member.lease_id, member.lease_id, LeaseId(2, 3), LeaseId(1, 1))
    )
    reports = []
    for name in GROUPS:
        own = [0, 0, *(grant.epoch for grant in plan.groups[name].grants if grant.node == node)]
        reports.append(
            GroupReport(
                name,
                rng.choice(own),
                rng.choice(own),
                *(rng.choice((True, True, False)) for _ in range(3)),
            )
        )
    suspected = rng.sample(NODES, rng.randint(0, 2))
    return Heartbeat(
        cluster="c1",
        sender=node,
        incarnation=lease_id.incarnation,
        generation=lease_id.generation,
        sequence=1,
        sent=0,
        is_reply=False,
        lease_state=rng.choice(("online", "online", "zk-lease")),
        expired=rng.choice((False, False, False, True)),
        lease=TIMING.lease,
        revision=rng.choice((5, 5, 4)),
        voters=rng.choice((3, 3, 2)),
        lateness=0,
        echo=Echo(1, 1, START, True),
        groups=tuple(reports),
        suspicions=tuple(Suspicion(other, 2, 3) for other in suspected if other != node),
        ackers=tuple(rng.sample(NODES, rng.randint(2, 4))),
        stale_suspicions=("n3",) if rng.random() < 0.2 else (),
        zk_usable=rng.choice((True, True, True, False)),
    )


def random_request(rng: Random) -> Request:
    times = rng.choice(
        (timing_for_interval(50 * MILLISECOND), timing_for_interval(200 * MILLISECOND), TIMING)
    )
    return Request(
        id="",
        group=rng.choice((*GROUPS, "")),
        node=rng.choice(NODES),
        kind=rng.choice(("switchover", "standby", "resume", "maintenance-on", "voters", "times")),
        voters=rng.choice((NODES, NODES[:3], ("n1", "n2"), ("n1", "n3", "n4"))),
        times=replace(times, lease_ttl=TIMING.lease_ttl),
    )


VALID_LEASE = cast(LeaseManager, SimpleNamespace(is_valid=lambda _: True, pending=None))
"""A stub for the leader's lease manager. The lease is always valid."""


class Planning:
    """A leader on n1 with a random cluster view."""

    def __init__(self, rng: Random) -> None:
        self.now = START
        members = {
            node: MemberRecord(
                incarnation=lease_id.incarnation,
                generation=lease_id.generation,
                by=node,
                state=rng.choice(MEMBER_STATES if node != "n1" else MEMBER_STATES[:3]),
            )
            for node in NODES
            for lease_id in [LeaseId(rng.randint(1, 2) if node != "n1" else 1, rng.randint(1, 3))]
        }
        voters = rng.choice(
            (
                Voters(number=3, names=NODES[:3]),
                Voters(number=3, names=NODES),
                Voters(number=3, names=NODES[:3], pending=("n1", "n2")),
                Voters(number=3, names=NODES[:3], outgoing=("n1", "n3", "n4")),
            )
        )
        plan = Plan(
            revision=5,
            by="n1",
            voters=voters,
            times=TIMING,
            groups={name: random_group_plan(rng, members) for name in GROUPS},
        )
        self.view = view = ClusterView(SPEC, "n1", 1, 0, "c1", 5)
        view.connected = True
        view.apply_record(ROOT, Root(cluster_id="c1"), 0, 0)
        view.apply_record(LEADER, Leader(term=1, node="n1", incarnation=1), 7, 0)
        view.apply_record(PLAN, plan, 9, 0)
        for node, member in members.items():
            long_ago = rng.choice((True, True, False))
            view.apply_record(
                member_path(node), member, 4, 0 if long_ago else START - 10 * MILLISECOND
            )
        for number in range(rng.choice((0, 0, 1, 2))):
            view.apply_record(f"{REQUESTS}/{number}", random_request(rng), 2, START)
        self.heartbeats = {
            node: random_heartbeat(rng, node, members[node], plan)
            for node in NODES[1:]
            if rng.choice((True, True, False))
        }
        view.detector.suspect_unreachable(START)
        for heartbeat in self.heartbeats.values():
            view.receive(heartbeat, 0, START)
        self.own = replace(
            random_heartbeat(rng, "n1", members["n1"], plan),
            incarnation=1,
            generation=members["n1"].generation,
            expired=False,
            zk_usable=True,
        )
        self.numbers = 0
        self.leadership = Leadership(view, self._number, "c1")

    def _number(self) -> int:
        self.numbers += 1
        return self.numbers

    def check(self) -> int:
        """Plan up to six steps, check each, and return the number of plans written."""
        plans = 0
        for _ in range(6):
            old = self.view.plan
            assert old is not None
            effects = self.leadership.act(lambda _: self.own, VALID_LEASE, self.now)
            writes = [effect for effect in effects if isinstance(effect, Write)]
            if not writes:
                break
            ops = writes[0].ops
            check_transaction(self, ops)
            for new in (op.record for op in ops if isinstance(op.record, Plan)):
                check_plan(self, old, new, ops)
                plans += 1
            versions = tuple(-1 if op.record is None else op.version + 1 for op in ops)
            self.leadership.answered(writes[0].write, Outcome.DONE, versions, self.now)
        return plans


def check_transaction(planning: Planning, ops: tuple[Op, ...]) -> None:
    """Check the version conditions, and the suspicions behind each `dead` record (rules 16, 17)."""
    view = planning.view
    plans = [op for op in ops if op.path == PLAN]
    if plans:
        assert (ops[0].kind, ops[0].path, ops[0].version) == ("check", LEADER, view.leader_version)
        assert plans[0].version == view.plan_version and ops[1] is plans[0]
    checked = {op.path for op in ops if op.path.startswith("members/")}
    for op in ops:
        if op.path.startswith("members/"):
            assert op.version == view.members[op.path.partition("/")[2]].version
        if not isinstance(op.record, MemberRecord):
            continue
        node = op.path.partition("/")[2]
        known = view.members[node]
        assert op.record.incarnation == known.record.incarnation
        if op.record.state is MemberState.DEAD:
            assert node != "n1" and op.record.lease_id == known.record.lease_id
            suspecters = [
                other
                for other in NODES
                if other != node
                and member_path(other) in checked
                and _suspects(planning, other, node, known.record.lease_id)
            ]
            assert view.quorum.evicts(node, suspecters), f"{node} is suspected only by {suspecters}"
            if known.record.state is MemberState.ZK_LEASE:
                assert planning.now - known.since >= TIMING.lease_ttl * 11 // 10
        else:
            assert (
                op.record.generation == known.record.generation + 1
                and op.record.state is MemberState.ZK_LEASE
            )


def _suspects(planning: Planning, voter: str, node: str, lease_id: LeaseId) -> bool:
    """Return whether the voter suspects the node, or has been gone for the failure timeout."""
    known = planning.view.members[voter]
    if known.record.state in (MemberState.DEAD, MemberState.LEFT) and (
        planning.now - known.since >= TIMING.failure_timeout
    ):
        return True
    if voter == "n1":
        return planning.view.detector.peers[node].suspected >= lease_id
    heartbeat = planning.heartbeats.get(voter)
    if heartbeat is None or planning.view.detector.peers[voter].heartbeat is None:
        return False
    return any(other.node == node and other.lease_id >= lease_id for other in heartbeat.suspicions)


def has_ended(planning: Planning, grant: Grant, group: str, ops: tuple[Op, ...]) -> bool:
    """Return whether the grant has ended (rule 17), judged from the generated state alone."""
    member = planning.view.members[grant.node].record
    if (
        member.lease_id > grant.lease_id
        or member.incarnation == grant.incarnation
        and (member.state in (MemberState.DEAD, MemberState.LEFT))
    ):
        return True
    if any(
        op.path == member_path(grant.node)
        and isinstance(op.record, MemberRecord)
        and op.record.state is MemberState.DEAD
        for op in ops
    ):
        return True
    if grant.node == "n1":
        report = planning.own.report(group)
        return grant.incarnation == 1 and report is not None and report.released >= grant.epoch
    peer = planning.view.detector.peers[grant.node].heartbeat
    if peer is None:
        return False
    report = peer.report(group)
    released = (
        report is not None
        and peer.incarnation == grant.incarnation
        and report.released >= grant.epoch
    )
    idle = peer.expired and peer.lease_id == grant.lease_id and (report is None or not report.epoch)
    return peer.incarnation > grant.incarnation or released or idle


def is_reported_active(planning: Planning, grant: Grant, group: str) -> bool:
    heartbeat = (
        planning.own if grant.node == "n1" else (planning.view.detector.peers[grant.node].heartbeat)
    )
    report = heartbeat.report(group) if heartbeat is not None else None
    return (
        heartbeat is not None
        and report is not None
        and report.epoch == grant.epoch
        and heartbeat.incarnation == grant.incarnation
    )


def check_group(
    planning: Planning, name: str, old: GroupPlan, new: GroupPlan, ops: tuple[Op, ...]
) -> None:
    """Check the grants that were kept, added and removed (rules 17 to 19)."""
    view = planning.view
    before, after = ({grant.epoch: grant for grant in group.grants} for group in (old, new))
    assert len(after) == len(new.grants), "an epoch is granted only once"
    assert new.max_epoch >= old.max_epoch and all(epoch <= new.max_epoch for epoch in after)
    assert (new.holder is not None) or new.successor is None
    for epoch, grant in after.items():
        if epoch in before:
            previous = before[epoch]
            moved = any(
                op.path == member_path(grant.node)
                and isinstance(op.record, MemberRecord)
                and op.record.lease_id == grant.lease_id
                for op in ops
            )
            assert (
                grant == previous
                or moved
                and grant == replace(previous, generation=previous.generation + 1)
            )
            continue
        assert epoch > old.max_epoch
        member = next(op for op in ops if op.path == member_path(grant.node))
        written = (
            member.record
            if isinstance(member.record, MemberRecord)
            else view.members[grant.node].record
        )
        assert grant.lease_id == written.lease_id and written.state is not MemberState.DEAD
    for epoch in before.keys() - after.keys():
        assert old.maintenance is not Maintenance.ON, "no grant ends in maintenance (rule 22)"
        assert has_ended(planning, before[epoch], name, ops), f"{before[epoch]} may be in use"
    fresh = after.keys() - before.keys()
    assert len(fresh) <= 2
    if new.holder is not None and new.holder.epoch in fresh:
        assert not before.keys() & after.keys(), "a new holder requires all other grants to end"
    if new.successor is not None and new.successor.epoch in fresh:
        assert new.holder is not None and not new.revoked
        for grant in (new.holder, new.successor):
            assert view.members[grant.node].record.state is MemberState.ONLINE
            assert any(op.path == member_path(grant.node) for op in ops)
    check_succession(planning, name, old, new)


def check_succession(planning: Planning, name: str, old: GroupPlan, new: GroupPlan) -> None:
    """Check the role changes among the nodes that already had a grant (rule 18)."""
    remaining = {grant.epoch for grant in new.grants}
    if old.holder is not None and new.holder is not None:
        inherits = old.successor is not None and new.holder.epoch == old.successor.epoch
        if new.holder.epoch != old.holder.epoch and old.holder.epoch in remaining:
            assert new.holder.epoch > old.holder.epoch
            assert is_reported_active(planning, new.holder, name)
        if inherits and old.holder.epoch not in remaining:
            event("the successor becomes holder")
    if (
        new.successor is not None
        and old.successor is not None
        and new.successor.epoch != old.successor.epoch
    ):
        inherited = new.holder is not None and new.holder.epoch == old.successor.epoch
        assert inherited or old.successor.epoch not in remaining, (
            "a revoked successor's grant must end before the next successor is assigned"
        )
    for grant in old.revoked:
        assert new.successor is None or new.successor.epoch != grant.epoch, (
            "a revoked grant must not become the successor again"
        )
        if new.holder is not None and new.holder.epoch == grant.epoch:
            assert is_reported_active(planning, new.holder, name)


def check_voters_and_timing(old: Plan, new: Plan) -> None:
    """Check that the voters and the timing change one step at a time (rules 23, 24)."""
    previous, current = old.voters, new.voters
    assert current.number >= previous.number
    if current.names != previous.names:
        assert (
            current.number == previous.number + 1
            and current.outgoing == previous.names
            and not previous.outgoing
        )
        assert current.names == previous.pending, "new voters must be pending before they count"
        for group in new.groups.values():
            assert group.successor is None and not group.revoked
    assert (current.names, current.pending) == (
        previous.names,
        previous.pending,
    ) or current.number > previous.number
    assert not timing_violations(new.times) and new.times.lease_ttl == old.times.lease_ttl


def check_plan(planning: Planning, old: Plan, new: Plan, ops: tuple[Op, ...]) -> None:
    assert new.revision == old.revision + 1 and new.by == "n1"
    assert old.groups.keys() <= new.groups.keys(), "epochs are never forgotten"
    for name in new.groups:
        check_group(planning, name, old.groups.get(name, GroupPlan()), new.groups[name], ops)
    check_voters_and_timing(old, new)


@pytest.mark.ci
@settings(max_examples=1500)
@given(st.integers(0, 2**32))
def test_every_plan_change_is_safe(seed: int) -> None:
    event(f"{Planning(Random(seed)).check()} plans")
