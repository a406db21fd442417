"""Maintenance of groups, by the plan: entry, and the two ways out (rule 22)."""

from msgspec.structs import replace

from hamgr.core.heartbeat import STRAY
from hamgr.core.records import UNPLANNED, GroupPlan, Request
from hamgr.core.types import SECOND, Duration, GroupName, Maintenance, NodeName
from hamgr.leader.draft import Draft
from hamgr.leader.planner import seen_active
from hamgr.leader.wishes import Wishes, groups_of, wait_or_answer, who_may_hear, word_of

SEARCH_MAX: Duration = 20 * SECOND
"""Probes that hang keep nobody in maintenance for longer: well within the patience for requests."""


def maintenance_on(draft: Draft, request: Request, wishes: Wishes) -> None:
    """Rule 22, entry: first nobody may inherit, then the record, then the holder disarms.

    The record is written only for a holder that is heard to read plans. From `ending` there is no
    way but back: what is in place at a silent owner may still run.
    """
    names = groups_of(draft, request)
    waits = []
    for name in names:
        wishes.maintenance.add(name)
        group = draft.plan.groups.get(name, UNPLANNED)
        if _is_being_released(draft, group, name):
            waits.append(f"{name}: its owner to hand over")
            continue
        if group.maintenance is Maintenance.OFF:
            changed = replace(group, maintenance=Maintenance.ENTERING)
            group = draft.set_group(name, changed, "enters maintenance")
        reads = group.holder is None or draft.has_read(group.holder.node)
        bare = group.heir is None and not group.leaving and not group.handover
        if group.maintenance is Maintenance.ENDING or (
                group.maintenance is Maintenance.ENTERING and bare and reads):
            changed = replace(group, maintenance=Maintenance.ON)
            group = draft.set_group(name, changed, "is in maintenance")
        if group.maintenance is Maintenance.ENTERING:
            waits.append(f"{name}: {'its owner to read the plan' if bare else 'heir to step back'}")
        elif group.holder is not None and _armed(draft, group, name) is not False:
            waits.append(f"{name}: its owner to disarm")
    down = [name for name in names if _is_nowhere(draft, name)]
    left = f"; active nowhere: {', '.join(down)}" if down else ""
    wait_or_answer(draft, request, wishes, waits, f"in maintenance: {', '.join(names)}{left}")


def _is_being_released(draft: Draft, group: GroupPlan, name: GroupName) -> bool:
    """Tell whether a holder stops of its own accord, for an heir: withdrawing that one would leave
    the group down for as long as maintenance lasts."""
    heartbeat = draft.says(group.holder.node) if group.holder is not None else None
    word = heartbeat.word(name) if heartbeat is not None else None
    return (group.maintenance is Maintenance.OFF and group.heir is not None and word is not None
            and heartbeat is not None and not word.up and not word.stuck
            and (heartbeat.leaving or not word.fit))


def _is_nowhere(draft: Draft, name: GroupName) -> bool:
    """Tell whether nothing of a group on one node is active, which maintenance leaves as it is."""
    spec, holder = draft.knowledge.spec.group(name), draft.plan.groups.get(name, UNPLANNED).holder
    return spec is not None and not spec.everywhere and not (
        holder is not None and seen_active(draft, holder, name))


def _armed(draft: Draft, group: GroupPlan, name: GroupName) -> bool | None:
    """Return whether a group's holder says that its switch guards it; None if it is silent."""
    heartbeat = draft.says(group.holder.node) if group.holder is not None else None
    word = heartbeat.word(name) if heartbeat is not None else None
    return word.armed if word is not None else None


def disarmed(draft: Draft) -> list[GroupName]:
    """Return the groups that are in maintenance, by their owners' words too."""
    return [name for name, group in draft.plan.groups.items()
            if group.maintenance is Maintenance.ON and _armed(draft, group, name) is False]


def leave_half_way(draft: Draft, wishes: Wishes) -> None:
    """Rule 22: what nobody asks for any more and has not entered maintenance does not enter."""
    for name, group in draft.plan.groups.items():
        if name in wishes.maintenance:
            continue
        if group.maintenance is Maintenance.ENTERING:
            draft.set_group(name, replace(group, maintenance=Maintenance.OFF),
                            "does not enter maintenance after all")
        elif name in wishes.given_up and group.maintenance is Maintenance.ON and (
                _armed(draft, group, name) is not False):
            draft.set_group(name, replace(group, maintenance=Maintenance.ENDING),
                            "leaves maintenance, its owner has not disarmed")


def maintenance_off(draft: Draft, request: Request, wishes: Wishes) -> None:
    """Rule 22, exit: the owner guards it again, or is certainly down."""
    names = groups_of(draft, request)
    if not _is_searched(draft, request, wishes, names):
        return
    waits = []
    for name in names:
        group = draft.plan.groups.get(name, UNPLANNED)
        if group.maintenance is Maintenance.ON:
            group = draft.set_group(name, replace(group, maintenance=Maintenance.ENDING),
                                    "leaves maintenance")
            waits.append(f"{name}: {_takes_back(draft, group)}")
        elif group.maintenance is Maintenance.ENDING:
            down = _is_down(draft, group, request)
            if down:
                draft.set_group(name, replace(group, maintenance=Maintenance.OFF, holder=None),
                                f"{down} is down by {word_of(request)}")
            else:
                waits.append(f"{name}: {_takes_back(draft, group)}")
    wait_or_answer(draft, request, wishes, waits, f"out of maintenance: {', '.join(names)}")


def _is_searched(draft: Draft, request: Request, wishes: Wishes, names: list[GroupName]) -> bool:
    """Tell whether all who can read the request have found that nothing was started there by hand.
    Refuse it if one has: the owner would start a second copy, and nobody knows which has the data.
    """
    kept = {name for name in names
            if draft.plan.groups.get(name, UNPLANNED).maintenance is Maintenance.ON}
    late = [(said.sender, word) for said in (draft.own, *draft.knowledge.liveness.heard(draft.now))
            for word in said.groups if said.sound and word.waits and word.group in kept]
    for node, word in late:
        if word.why.startswith(STRAY):
            draft.answer(request, "refused", (
                f"{word.group}: {word.why.removeprefix(STRAY)} on {node}, which has no right to "
                "that; stop or demote it there, then say `hamgr maintenance off` again"))
            return False
    return not late or draft.now >= wishes.since.get(request.id, draft.now) + SEARCH_MAX


def _takes_back(draft: Draft, group: GroupPlan) -> str:
    """Say who has yet to take a group back, and what an operator can do if that one is dead."""
    owner = group.holder.node if group.holder is not None else "its owner"
    if group.holder is None or draft.says(owner) is not None:
        return f"{owner} to take it back"
    return (f"{owner} to take it back, which is not heard; if it is down for certain, say so: "
            "`hamgr maintenance off --owner-is-down`")


def _is_down(draft: Draft, group: GroupPlan, request: Request) -> NodeName:
    """Return the owner of a group that leaves maintenance if an operator says that it is down."""
    node = group.holder.node if group.holder is not None and request.confirmed else ""
    return "" if draft.says(node) is not None or who_may_hear(draft, node) else node


def end_maintenance(draft: Draft) -> None:
    """Rule 22, exit: the owner guards it again and says so, or says that nothing was there, or was
    fenced."""
    for name, group in draft.plan.groups.items():
        if group.maintenance is not Maintenance.ENDING:
            continue
        holder = group.holder
        if holder is None or draft.is_out(holder, name, group.maintenance):
            spec = draft.knowledge.spec.group(name)
            found = "" if spec is not None and spec.everywhere else ", nothing was in place"
            draft.set_group(name, replace(group, maintenance=Maintenance.OFF, holder=None),
                            f"out of maintenance{found}")
            continue
        if holder.node in draft.vouched:
            draft.set_group(name, replace(group, maintenance=Maintenance.OFF, holder=None),
                            f"{holder.node} is down by {draft.vouched[holder.node]}")
            continue
        heartbeat, seen = draft.says(holder.node), draft.knowledge.seats.get(holder.node)
        if heartbeat is None and seen is not None and draft.knowledge.is_fenced(
                holder.node, max(holder.life, seen.seat.life)):
            draft.set_group(name, replace(group, maintenance=Maintenance.OFF, holder=None),
                            f"{holder.node} was fenced")
            continue
        word = heartbeat.word(name) if heartbeat is not None else None
        if heartbeat is None or word is None or seen is None or heartbeat.lapsed:
            continue
        # One that has not read `ending` may yet disarm for the `on` before it.
        if not draft.has_read(holder.node):
            continue
        if word.armed and word.epoch == holder.epoch and seen.seat.life == heartbeat.life:
            draft.check_seat(holder.node)
            same = replace(holder, incarnation=heartbeat.incarnation, round=heartbeat.round)
            draft.set_group(name, replace(group, maintenance=Maintenance.OFF, holder=same),
                            f"out of maintenance, {holder.node} guards it")
