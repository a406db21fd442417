"""Changes of the protocol's own ground while it carries weight: rounds, voters, times (19, 23, 24).

Each function takes one step at a time and reads from the plan how far the change has come, so that
a new leader can go on with it.

Writing ZooKeeper's data anew, when it was lost or restored from an old copy (rule 25).

The newest plan that a majority of voters knows is written under a new cluster id. Everybody who is
not heard must be vouched for as powered off: a node that read a later plan could act on it.

This is an operator's act, not a decision of the engine's: it reads what one engine knows, and what
it writes that one, like every other, learns by reading it.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from hamgr.engine.detector import Electorate, majority
from hamgr.engine.leader.draft import LIVE_STATES, Draft
from hamgr.engine.view import Knowledge
from hamgr.model import records as rec
from hamgr.model.effects import Op
from hamgr.model.heartbeat import VOTERS_MAX, Heartbeat
from hamgr.model.records import GroupPlan, Request, Voters
from hamgr.model.timing import timing_faults
from hamgr.model.types import Instant, Life, NodeName, SeatState

Answer = tuple[str, str]
"""("done" | "refused" | "" for not yet | FREEZE, what was done or what it waits for)."""
FREEZE = "freeze"
"""Not yet, and no heir may stand meanwhile."""


def nodes_to_bump(draft: Draft) -> list[NodeName]:
    """Return the active nodes that shall claim in their rounds, one after the other (19, 21)."""
    return (
        [draft.plan.renew]
        if draft.plan.renew
        else [
            owner.sender
            for owner in _holder_heartbeats(draft)
            if owner.scars
            or any(
                one.leaving and not any(word.epoch for word in one.groups)
                for one in _required_ackers(draft, owner)
            )
        ]
    )


def required_suspected_voter(draft: Draft) -> NodeName:
    """Return an inactive scarred voter that an owner cannot do without, or nothing (rule 19).

    It may not end its own round (see `scars`), and is carried into a new one as an owner is.
    """
    return next(
        (
            one.sender
            for owner in _holder_heartbeats(draft)
            for one in _required_ackers(draft, owner)
            if one.scars and one.sound and not any(word.epoch for word in one.groups)
        ),
        "",
    )


def _holder_heartbeats(draft: Draft) -> Iterator[Heartbeat]:
    """Yield what the holders in their present rounds say of themselves."""
    for node, life in dict.fromkeys(
        (group.holder.node, group.holder.life)
        for group in draft.plan.groups.values()
        if group.holder and group.maintenance.value == "off"
    ):
        heartbeat, seen = draft.says(node), draft.knowledge.seats.get(node)
        if heartbeat is None or seen is None or seen.seat.life != life:
            continue
        if heartbeat.life == life and heartbeat.sound and not heartbeat.lapsed:
            yield heartbeat


def _required_ackers(draft: Draft, owner: Heartbeat) -> Iterator[Heartbeat]:
    """Yield what those say without whose credits an owner would have no majority."""
    backers = {owner.sender, *owner.credits} if owner.seat != "claimed" else set()
    for name in owner.credits if backers else ():
        said = draft.says(name)
        if said is not None and not draft.knowledge.electorate.is_majority(backers - {name}):
            yield said


def bump_generation(draft: Draft, node: NodeName) -> None:
    """Carry a node into a new round, with no heir standing in its groups meanwhile (rule 19).

    The planner withdraws the heirs of its groups; then the node may claim in its present round;
    then seat and rights move on together, in one transaction.
    """
    seen, heartbeat = draft.knowledge.seats.get(node), draft.says(node)
    owned = {
        name: group
        for name, group in draft.plan.groups.items()
        if any(right.node == node for right in group.rights)
    }
    if (
        seen is None
        or seen.seat.state not in LIVE_STATES
        or node in draft.seats
        or (heartbeat is None or heartbeat.lapsed or not heartbeat.sound)
    ):
        if draft.plan.renew:
            draft.lines.append(f"{draft.plan.renew} needs no new round any more")
            draft.plan = replace(draft.plan, renew="")
        return
    if any(group.heir is not None or group.leaving for group in owned.values()):
        return
    if seen.seat.state is SeatState.MEMBER:
        if draft.plan.renew != node:
            draft.plan = replace(draft.plan, renew=node)
            draft.lines.append(f"{node} may claim in its round, to be given a new one")
        return
    _write_new_generation(draft, node, owned)


def _write_new_generation(draft: Draft, node: NodeName, owned: dict[str, GroupPlan]) -> None:
    seen = draft.knowledge.seats[node]
    old = seen.seat.life
    new = Life(old.incarnation, old.round + 1)
    by = draft.knowledge.node
    seat = replace(seen.seat, round=new.round, by=by, why="accused, but heard: a new round")
    draft.seats[node] = (seat, seen.version)
    if not owned:
        draft.lines.append(f"{node} goes on in round {new.round}")
    for name, group in owned.items():
        holder = group.holder
        if holder is not None and (holder.node, holder.life) == (node, old):
            holder = replace(holder, round=new.round)
        draft.set_group(name, replace(group, holder=holder), f"{node} goes on in round {new.round}")
    draft.plan = replace(draft.plan, renew="")


def change_voters(draft: Draft, request: Request) -> Answer:
    """Take the next step to another set of voters (rule 23).

    First its voters credit without counting, until nobody's lease would run out with the change;
    then, with no heir standing and nothing leaving, they count.
    """
    voters, coming = draft.plan.voters, request.voters
    if voters.former:
        return "", "every node to read the new voters"
    if set(coming) == set(voters.names):
        return "done", f"the voters are {', '.join(voters.names)}"
    fault = _voters_error(draft, coming)
    if fault:
        return "refused", fault
    if voters.coming != coming:
        draft.plan = replace(
            draft.plan, voters=replace(voters, number=voters.number + 1, coming=coming)
        )
        draft.lines.append(f"{', '.join(coming)} shall be the voters, and credit from now on")
        return "", "every node to read the coming voters"
    if not all_have_read(draft, voters=voters.number):
        return "", "every node to read the coming voters"
    weak = _node_without_quorum(draft, Electorate(coming))
    if weak:
        return "", f"{weak} to be credited by most of {', '.join(coming)}"
    for name, group in draft.plan.groups.items():
        if group.heir is not None or group.leaving:
            return FREEZE, f"{name} to have no heir"
    draft.plan = replace(
        draft.plan, voters=Voters(number=voters.number + 1, names=coming, former=voters.names)
    )
    draft.lines.append(f"voters become {', '.join(coming)}")
    return "", "every node to read the new voters"


def _voters_error(draft: Draft, coming: tuple[NodeName, ...]) -> str:
    names = draft.plan.voters.names
    if len(set(coming)) < len(coming):
        return "a voter is named twice"
    if len({*coming, *names}) > VOTERS_MAX:
        return f"more than {VOTERS_MAX} voters, old and new: change fewer at once"
    unknown = [name for name in coming if draft.knowledge.spec.node(name) is None]
    if unknown or not coming:
        return f"there is no node {', '.join(unknown) or 'named'}"
    for name, group in draft.plan.groups.items():
        if group.holder is not None and group.holder.node in {*names} - {*coming}:
            return f"{group.holder.node} has a right in {name}; put it in standby first"
    return ""


def _node_without_quorum(draft: Draft, electorate: Electorate) -> NodeName:
    """Return a living node whose credits would be no lease with these voters, or nothing."""
    for node in _live_nodes(draft):
        heartbeat = draft.says(node)
        if heartbeat is not None and (
            heartbeat.seat != "claimed" and not electorate.is_majority({node, *heartbeat.credits})
        ):
            return node
    return ""


def cancel_voter_change(draft: Draft) -> None:
    """Nobody asks for the coming voters any more: they leave no trace."""
    voters = draft.plan.voters
    if voters.coming:
        draft.plan = replace(
            draft.plan, voters=replace(voters, number=voters.number + 1, coming=())
        )
        draft.lines.append(f"the voters stay {', '.join(voters.names)}")


def finish_voter_change(draft: Draft) -> None:
    """Forget the former voters once every holder and member has read the new ones (rule 23)."""
    voters = draft.plan.voters
    if voters.former and all_have_read(draft, voters=voters.number):
        draft.plan = replace(draft.plan, voters=replace(voters, former=()))
        draft.lines.append(f"voters are {', '.join(voters.names)}")


def change_timing(draft: Draft, request: Request) -> Answer:
    """Take the next step from the present times to those asked for (rule 24).

    Growing: detection first, read by all, then lease. Shrinking: lease first, read by all and one
    old lease past, then detection. Detection is longer than any lease it was set beside, so it
    bounds the old lease.
    """
    target, times = request.times, draft.plan.times
    if target is None:
        return "refused", "no times given"
    faults = [sentence for _, sentence in timing_faults(target)]
    if target.claim != times.claim:
        faults.append("claim cannot be changed while the cluster runs")
    if faults:
        return "refused", "; ".join(faults)
    if times == target:
        return "done", f"lease {times.lease} ns, detection {times.detection} ns"
    if not all_have_read(draft, revision=draft.knowledge.revision):
        return "", "every node to read the times"
    if times.detection < target.detection:
        step = replace(times, detection=target.detection)
    elif (times.lease, times.interval) != (target.lease, target.interval):
        step = replace(times, lease=target.lease, interval=target.interval)
    else:
        due = draft.acked_at + times.detection
        if draft.now < due:
            draft.wake_at(due)
            return "", "the old lease to pass"
        step = target
    draft.plan = replace(draft.plan, times=step)
    draft.lines.append("times change")
    return "", "every node to read the times"


def all_have_read(draft: Draft, revision: int = 0, voters: int = 0) -> bool:
    """Tell whether every node with a living seat is heard to have read so much."""
    for node in _live_nodes(draft):
        heartbeat = draft.says(node)
        if heartbeat is None or heartbeat.revision < revision or heartbeat.voters < voters:
            return False
    return True


def _live_nodes(draft: Draft) -> list[NodeName]:
    """Return the nodes with a living seat; one that was taken out of the file has no say."""
    peers = draft.knowledge.liveness.peers
    return [
        node
        for node, seen in draft.knowledge.seats.items()
        if seen.seat.state in LIVE_STATES and (node in peers or node == draft.own.sender)
    ]


def rebuild_transaction(
    knowledge: Knowledge, cluster_id: str, down: tuple[NodeName, ...]
) -> tuple[tuple[Op, ...], str]:
    """Return what writes root, leader and plan anew, and a sentence; asked once nothing refuses it.

    `cluster_id`: the new random id. `down`: nodes that the operator vouches for as powered off.
    """
    assert knowledge.plan is not None
    plan = _rebuilt_plan(knowledge.plan, knowledge.node)
    root = rec.Root(
        cluster_id=cluster_id,
        follows=(*(knowledge.root.follows if knowledge.root else ()), knowledge.cluster_id),
    )
    leader = rec.Leader(term=(knowledge.leader.term if knowledge.leader else 0) + 1)
    ops = (
        _put(rec.ROOT, knowledge, root),
        _put(rec.LEADER, knowledge, leader),
        _put(rec.PLAN, knowledge, plan),
        *_dead_member_ops(knowledge, down),
    )
    return ops, f"plan {knowledge.plan.revision} is written anew as plan {plan.revision}"


def rebuild_refusal(knowledge: Knowledge, down: tuple[NodeName, ...], now: Instant) -> str:
    """Say why a rebuild would not be safe now, or not needed, or nothing."""
    if not knowledge.unsound():
        return "ZooKeeper has this cluster's data: there is nothing to rebuild"
    if not knowledge.connected or not knowledge.root_read or rec.PLAN not in knowledge.versions:
        return "this node cannot read ZooKeeper, which has to serve before"
    if knowledge.plan is None:
        return "this node knows no plan"
    peers, heard = knowledge.liveness.peers, [knowledge.node]
    for node in down:
        # Declared dead, it would lose rights on which it may be active.
        if knowledge.liveness.is_heard(node, now):
            return f"{node} is heard: it is not down"
        if node not in peers:
            return f"{node}, said to be down, is no node of this cluster"
    for node, peer in peers.items():
        if knowledge.liveness.is_heard(node, now) and peer.heartbeat is not None:
            if peer.heartbeat.revision > knowledge.plan.revision:
                return f"{node} knows a newer plan: rebuild from there"
            heard.append(node)
        elif node not in down:
            return f"{node} is not heard: see that it is powered off, and say so (--down {node})"
    names = knowledge.voters.names
    if sum(name in heard for name in names) < majority(names):
        return "no majority of voters is heard"
    return ""


def _rebuilt_plan(plan: rec.Plan, by: str) -> rec.Plan:
    groups: dict[str, rec.GroupPlan] = {
        name: replace(group, top_epoch=group.top_epoch + rec.EPOCHS_SKIPPED)
        for name, group in plan.groups.items()
    }
    return replace(
        plan,
        revision=plan.revision + rec.EPOCHS_SKIPPED,
        by=by,
        groups=groups,
        why="rebuilt by an operator",
    )


def _put(path: str, knowledge: Knowledge, record: rec.Record) -> Op:
    version = knowledge.versions.get(path, -1)
    if version >= 0:
        return Op(kind="set", path=path, version=version, record=record)
    return Op(kind="create", path=path, record=record)


def _dead_member_ops(knowledge: Knowledge, down: tuple[NodeName, ...]) -> list[Op]:
    """Declare dead whom the operator vouches for: their rights would stand for ever else."""
    ops = []
    for node in dict.fromkeys(down):
        life = max(knowledge.liveness.peers[node].known, Life(1, 0))
        seat = rec.Seat(
            incarnation=life.incarnation,
            round=life.round,
            state=SeatState.DEAD,
            by=knowledge.node,
            why="down by an operator's word",
        )
        ops.append(_put(rec.seat_path(node), knowledge, seat))
    return ops
