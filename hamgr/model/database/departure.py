"""Decides whether a database can do without some of its members."""

from collections.abc import Collection

from hamgr.model.database.state import State
from hamgr.model.database.summary import LOGICAL_SLOTS, Summary
from hamgr.model.types import NodeName, majority


def working_members(summary: Summary) -> set[NodeName]:
    """Return the primary, and the replicas and the arbitrator that acknowledge its commits."""
    arbitrators = {summary.arbitrator} if summary.has_arbitrator and summary.arbitrator else set()
    return arbitrators | {
        member.node
        for member in summary.members
        if member.state is State.PRIMARY
        or (member.state is State.STREAMING and (member.in_sync_set or not summary.is_strict))
    }


def members_needed(summary: Summary) -> int:
    """Return how many working members a commit needs, or 0 if the primary suffices."""
    if summary.self_electing:
        return majority(tuple(each.node for each in summary.members))
    return 2 if summary.is_strict else 0


def commit_risk(
    name: str, summary: Summary, leaving: Collection[NodeName], standby: Collection[NodeName] = ()
) -> str:
    """Return why the database `name` could not commit without the `leaving` members, or "".

    The nodes in `standby` are about to stop, even if they still work.
    """
    working = working_members(summary)
    needed = members_needed(summary)
    if working.isdisjoint(leaving) or len(working.difference(leaving, standby)) >= needed:
        return ""
    rule = "needs a majority of its members" if summary.self_electing else "is in strict mode"
    return (
        f"{name} {rule}, and could not commit without {', '.join(sorted(leaving))}; "
        "bring another member back first"
    )


def copy_risk(name: str, summary: Summary, leaving: Collection[NodeName]) -> str:
    """Return a message if no other member is known to have the current data, or ""."""
    if {*leaving} == {summary.arbitrator} or any(
        member.state is State.PRIMARY or (member.state is State.STREAMING and member.is_candidate)
        for member in summary.members
        if member.node not in leaving
    ):
        return ""
    return (
        f"the last good copy of {name} may be on {', '.join(sorted(leaving))}; wait until "
        "`hamgr database status` shows another member that is up to date"
    )


def slot_risk(name: str, summary: Summary, node: NodeName) -> str:
    """Return what the database `name` discards if its primary leaves `node`, or ""."""
    for each in summary.members:
        if (each.node, each.state) == (node, State.PRIMARY) and LOGICAL_SLOTS in each.details:
            slots = each.details[LOGICAL_SLOTS]
            return f"a switchover of {name} discards its logical replication slots ({slots})"
    return ""


def standby_risk(name: str, summary: Summary, node: NodeName, standby: Collection[NodeName]) -> str:
    """Return why a standby of `node` would stop the commits, or ""."""
    is_primary = any(each.node == node and each.state is State.PRIMARY for each in summary.members)
    if node == summary.arbitrator:
        return ""  # It keeps running.
    if is_primary and not summary.self_electing:
        return ""  # The primary stays until the others can commit without it (rule 33).
    return commit_risk(name, summary, [node], standby)
