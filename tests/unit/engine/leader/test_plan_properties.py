"""From plan to plan, whatever a leader knows: only steps that are safe (rules 16 to 19, 22 to 24).

A leader with any plan, seats and words of others plans as often as it has something to write; each
transaction is held against the rules, stated here apart from the code that follows them.
"""

from random import Random
from types import SimpleNamespace
from typing import cast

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
TOP = 8
START: Instant = 100 * SECOND
SEAT_STATES = (
    MemberState.ONLINE,
    MemberState.ONLINE,
    MemberState.ZK_LEASE,
    MemberState.DEAD,
    MemberState.LEFT,
)


def group_plan(dice: Random, members: dict[str, MemberRecord]) -> GroupPlan:
    """Rights under epochs of their own, which name lives that their seats have reached."""
    rights: list[Grant] = []
    for epoch in dice.sample(range(1, TOP + 1), dice.randint(0, 4)):
        node = dice.choice(NODES)
        life = min(
            dice.choice((members[node].lease_id, members[node].lease_id, LeaseId(1, 1))),
            members[node].lease_id,
        )
        rights.append(
            Grant(node=node, incarnation=life.incarnation, generation=life.generation, epoch=epoch)
        )
    vacant = dice.random() < 0.2
    holder, others = (None, rights) if vacant or not rights else (rights[0], rights[1:])
    successor = others.pop() if holder and others and dice.random() < 0.5 else None
    state = dice.choice(
        (Maintenance.OFF, Maintenance.OFF, Maintenance.OFF, Maintenance.ENTERING, Maintenance.ON)
    )
    if state is Maintenance.ON:
        others, successor = [], None
    return GroupPlan(
        holder=holder,
        successor=successor,
        revoked=tuple(others),
        max_epoch=TOP if rights else dice.choice((0, TOP)),
        maintenance=state if holder else Maintenance.OFF,
        handover=dice.random() < 0.5 and successor is not None,
    )


def said(dice: Random, node: str, seat: MemberRecord, plan: Plan) -> Heartbeat:
    """What a node may say: mostly of the life that its seat shows, and of rights that it has."""
    life = dice.choice((seat.lease_id, seat.lease_id, seat.lease_id, LeaseId(2, 3), LeaseId(1, 1)))
    words = []
    for name in GROUPS:
        own = [0, 0, *(grant.epoch for grant in plan.groups[name].grants if grant.node == node)]
        words.append(
            GroupReport(
                name,
                dice.choice(own),
                dice.choice(own),
                *(dice.choice((True, True, False)) for _ in range(3)),
            )
        )
    accused = dice.sample(NODES, dice.randint(0, 2))
    return Heartbeat(
        cluster="c1",
        sender=node,
        incarnation=life.incarnation,
        generation=life.generation,
        sequence=1,
        sent=0,
        is_reply=False,
        lease_state=dice.choice(("online", "online", "zk-lease")),
        expired=dice.choice((False, False, False, True)),
        lease=TIMING.lease,
        revision=dice.choice((5, 5, 4)),
        voters=dice.choice((3, 3, 2)),
        lateness=0,
        echo=Echo(1, 1, START, True),
        groups=tuple(words),
        suspicions=tuple(Suspicion(one, 2, 3) for one in accused if one != node),
        ackers=tuple(dice.sample(NODES, dice.randint(2, 4))),
        stale_suspicions=("n3",) if dice.random() < 0.2 else (),
        zk_usable=dice.choice((True, True, True, False)),
    )


def request(dice: Random) -> Request:
    times = dice.choice(
        (timing_for_interval(50 * MILLISECOND), timing_for_interval(200 * MILLISECOND), TIMING)
    )
    return Request(
        id="",
        group=dice.choice((*GROUPS, "")),
        node=dice.choice(NODES),
        kind=dice.choice(("switchover", "standby", "resume", "maintenance-on", "voters", "times")),
        voters=dice.choice((NODES, NODES[:3], ("n1", "n2"), ("n1", "n3", "n4"))),
        times=replace(times, lease_ttl=TIMING.lease_ttl),
    )


HOLDS = cast(LeaseManager, SimpleNamespace(holds=lambda _: True, pending=None))
"""The leader's own seat: nothing of it changes meanwhile."""


class Planning:
    """A leader on n1, with what it knows; it plans until it has nothing more to write."""

    def __init__(self, dice: Random) -> None:
        self.now = START
        members = {
            node: MemberRecord(
                incarnation=life.incarnation,
                generation=life.generation,
                by=node,
                state=dice.choice(SEAT_STATES if node != "n1" else SEAT_STATES[:3]),
            )
            for node in NODES
            for life in [LeaseId(dice.randint(1, 2) if node != "n1" else 1, dice.randint(1, 3))]
        }
        voters = dice.choice(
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
            groups={name: group_plan(dice, members) for name in GROUPS},
        )
        self.known = known = ClusterView(SPEC, "n1", 1, 0, "c1", 5)
        known.connected = True
        known.take(ROOT, Root(cluster_id="c1"), 0, 0)
        known.take(LEADER, Leader(term=1, node="n1", incarnation=1), 7, 0)
        known.take(PLAN, plan, 9, 0)
        for node, seat in members.items():
            long_ago = dice.choice((True, True, False))
            known.take(member_path(node), seat, 4, 0 if long_ago else START - 10 * MILLISECOND)
        for number in range(dice.choice((0, 0, 1, 2))):
            known.take(f"{REQUESTS}/{number}", request(dice), 2, START)
        self.heard = {
            node: said(dice, node, members[node], plan)
            for node in NODES[1:]
            if dice.choice((True, True, False))
        }
        known.detector.suspect_unreachable(START)
        for heartbeat in self.heard.values():
            known.hear(heartbeat, 0, START)
        self.own = replace(
            said(dice, "n1", members["n1"], plan),
            incarnation=1,
            generation=members["n1"].generation,
            expired=False,
            zk_usable=True,
        )
        self.numbers = 0
        self.leadership = Leadership(known, self._number, "c1")

    def _number(self) -> int:
        self.numbers += 1
        return self.numbers

    def check(self) -> int:
        """Hold every step against the rules; return how many plans were written."""
        plans = 0
        for _ in range(6):
            old = self.known.plan
            assert old is not None
            effects = self.leadership.act(lambda _: self.own, HOLDS, self.now)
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
    """Rules 16, 17: under which versions, and who is declared dead on whose word."""
    known = planning.known
    plans = [op for op in ops if op.path == PLAN]
    if plans:
        assert (ops[0].kind, ops[0].path, ops[0].version) == ("check", LEADER, known.leader_version)
        assert plans[0].version == known.plan_version and ops[1] is plans[0]
    checked = {op.path for op in ops if op.path.startswith("members/")}
    for op in ops:
        if op.path.startswith("members/"):
            assert op.version == known.members[op.path.partition("/")[2]].version
        if not isinstance(op.record, MemberRecord):
            continue
        node = op.path.partition("/")[2]
        seen = known.members[node]
        assert op.record.incarnation == seen.record.incarnation
        if op.record.state is MemberState.DEAD:
            assert node != "n1" and op.record.lease_id == seen.record.lease_id
            accusers = [
                one
                for one in NODES
                if one != node
                and member_path(one) in checked
                and _accuses(planning, one, node, seen.record.lease_id)
            ]
            assert known.quorum.evicts(node, accusers), f"{node} on the word of {accusers}"
            if seen.record.state is MemberState.ZK_LEASE:
                assert planning.now - seen.since >= TIMING.lease_ttl * 11 // 10
        else:
            assert (
                op.record.generation == seen.record.generation + 1
                and op.record.state is MemberState.ZK_LEASE
            )


def _accuses(planning: Planning, voter: str, node: str, life: LeaseId) -> bool:
    """By its fresh word, our own silence heard, or as a voter that has been gone for long."""
    seen = planning.known.members[voter]
    if seen.record.state in (MemberState.DEAD, MemberState.LEFT) and (
        planning.now - seen.since >= TIMING.failure_timeout
    ):
        return True
    if voter == "n1":
        return planning.known.detector.peers[node].accused >= life
    heard = planning.heard.get(voter)
    if heard is None or planning.known.detector.peers[voter].heartbeat is None:
        return False
    return any(one.node == node and one.lease_id >= life for one in heard.suspicions)


def is_out(planning: Planning, grant: Grant, group: str, ops: tuple[Op, ...]) -> bool:
    """Rule 17, by what was generated, not by what the code made of it."""
    seat = planning.known.members[grant.node].seat
    if (
        seat.lease_id > grant.lease_id
        or seat.incarnation == grant.incarnation
        and (seat.state in (MemberState.DEAD, MemberState.LEFT))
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
        word = planning.own.report(group)
        return grant.incarnation == 1 and word is not None and word.released >= grant.epoch
    peer = planning.known.detector.peers[grant.node].heartbeat
    if peer is None:
        return False
    word = peer.report(group)
    done = (
        word is not None and peer.incarnation == grant.incarnation and word.released >= grant.epoch
    )
    idle = peer.expired and peer.lease_id == grant.lease_id and (word is None or not word.epoch)
    return peer.incarnation > grant.incarnation or done or idle


def seen_active(planning: Planning, grant: Grant, group: str) -> bool:
    says = (
        planning.own
        if grant.node == "n1"
        else (planning.known.detector.peers[grant.node].heartbeat)
    )
    word = says.report(group) if says is not None else None
    return (
        says is not None
        and word is not None
        and word.epoch == grant.epoch
        and says.incarnation == grant.incarnation
    )


def check_group(
    planning: Planning, name: str, old: GroupPlan, new: GroupPlan, ops: tuple[Op, ...]
) -> None:
    """Rules 17, 18, 19: what became of every right, and who may have got a new one."""
    known = planning.known
    before, after = ({grant.epoch: grant for grant in group.grants} for group in (old, new))
    assert len(after) == len(new.grants), "an epoch is given once"
    assert new.max_epoch >= old.max_epoch and all(epoch <= new.max_epoch for epoch in after)
    assert (new.holder is not None) or new.successor is None
    for epoch, grant in after.items():
        if epoch in before:
            was = before[epoch]
            moved = any(
                op.path == member_path(grant.node)
                and isinstance(op.record, MemberRecord)
                and op.record.lease_id == grant.lease_id
                for op in ops
            )
            assert grant == was or moved and grant == replace(was, generation=was.generation + 1)
            continue
        assert epoch > old.max_epoch
        seat = next(op for op in ops if op.path == member_path(grant.node))
        written = (
            seat.record if isinstance(seat.record, MemberRecord) else known.members[grant.node].seat
        )
        assert grant.lease_id == written.lease_id and written.state is not MemberState.DEAD
    for epoch in before.keys() - after.keys():
        assert old.maintenance is not Maintenance.ON, "never out under maintenance (rule 22)"
        assert is_out(planning, before[epoch], name, ops), f"{before[epoch]} may be in use"
    fresh = after.keys() - before.keys()
    assert len(fresh) <= 2
    if new.holder is not None and new.holder.epoch in fresh:
        assert not before.keys() & after.keys(), "a new holder needs every other right out"
    if new.successor is not None and new.successor.epoch in fresh:
        assert new.holder is not None and not new.revoked
        for grant in (new.holder, new.successor):
            assert known.members[grant.node].seat.state is MemberState.ONLINE
            assert any(op.path == member_path(grant.node) for op in ops)
    check_succession(planning, name, old, new)


def check_succession(planning: Planning, name: str, old: GroupPlan, new: GroupPlan) -> None:
    """Rule 18: who follows whom among those that had a right already."""
    left = {grant.epoch for grant in new.grants}
    if old.holder is not None and new.holder is not None:
        inherits = old.successor is not None and new.holder.epoch == old.successor.epoch
        if new.holder.epoch != old.holder.epoch and old.holder.epoch in left:
            assert new.holder.epoch > old.holder.epoch
            assert seen_active(planning, new.holder, name)
        if inherits and old.holder.epoch not in left:
            event("the heir inherits")
    if (
        new.successor is not None
        and old.successor is not None
        and new.successor.epoch != old.successor.epoch
    ):
        inherited = new.holder is not None and new.holder.epoch == old.successor.epoch
        assert inherited or old.successor.epoch not in left, (
            "a withdrawn heir is out before the next is named"
        )
    for grant in old.revoked:
        assert new.successor is None or new.successor.epoch != grant.epoch, (
            "what leaves is no heir again"
        )
        if new.holder is not None and new.holder.epoch == grant.epoch:
            assert seen_active(planning, new.holder, name)


def check_ground(old: Plan, new: Plan) -> None:
    """Rules 23, 24: the set of voters and the times change one step at a time."""
    was, now = old.voters, new.voters
    assert now.number >= was.number
    if now.names != was.names:
        assert now.number == was.number + 1 and now.former == was.names and not was.former
        assert now.names == was.coming, "they have credited before they count"
        for group in new.groups.values():
            assert group.successor is None and not group.revoked
    assert (now.names, now.coming) == (was.names, was.coming) or now.number > was.number
    assert not timing_violations(new.times) and new.times.lease_ttl == old.times.lease_ttl


def check_plan(planning: Planning, old: Plan, new: Plan, ops: tuple[Op, ...]) -> None:
    assert new.revision == old.revision + 1 and new.by == "n1"
    assert old.groups.keys() <= new.groups.keys(), "epochs are never forgotten"
    for name in new.groups:
        check_group(planning, name, old.groups.get(name, GroupPlan()), new.groups[name], ops)
    check_ground(old, new)


@settings(max_examples=1500)
@given(st.integers(0, 2**32))
def test_from_plan_to_plan_every_step_is_safe(seed: int) -> None:
    event(f"{Planning(Random(seed)).check()} plans")
