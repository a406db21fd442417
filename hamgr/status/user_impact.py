"""Reads from the evaluated requirements whether users are served."""

from hamgr.control import OutageCause
from hamgr.model.types import GroupName, InstanceState
from hamgr.status.codes import Trait
from hamgr.status.model import ClusterStatus, Health, ProblemCode, RequirementState

CAUSES = {
    OutageCause.NODE_FAILURE: "node failure",
    OutageCause.LEASE_EXPIRED: "lease expired",
    OutageCause.LOCAL_FAILURE: "failed service, check or link",
    OutageCause.PLANNED: "planned",
    OutageCause.UNKNOWN: "cause unknown",
}


def can_judge(status: ClusterStatus) -> bool:
    """Return whether the status describes the cluster, and not only a node without contact."""
    return not any(
        each.severity is Health.UNKNOWN or each.code.has(Trait.NO_CONTACT)
        for each in status.problems
    )


def unserved_groups(status: ClusterStatus) -> list[GroupName]:
    """Return the groups that have an outage."""
    names = (each.about.group for each in status.problems if each.is_outage)
    return list(dict.fromkeys(names))


def outage_origins(status: ClusterStatus) -> list[GroupName]:
    """Return the groups that have an outage, except those that only pass one on to the users."""
    outages = [each for each in status.problems if each.is_outage]
    own = (
        p.about.group for p in outages if not (p.cause and p.code.has(Trait.CAUSED_BY_OTHER_GROUPS))
    )
    return list(dict.fromkeys(own)) or unserved_groups(status)


def unverified_groups(status: ClusterStatus) -> list[GroupName]:
    """Return the groups for which some evidence that they serve is missing."""
    unreachable = {p.subject for p in status.problems if p.code is ProblemCode.NODE_STATUS_MISSING}
    unknown = {
        each.about.group
        for each in status.problems
        if each.code.has(Trait.OUTAGE) and each.state is RequirementState.UNKNOWN
    }
    return [
        group.name
        for group in status.groups
        if group.name in unknown
        or unreachable.union(
            row.node for row in group.services if row.state is InstanceState.BLOCKED
        ).issuperset(group.active or ())
    ]
