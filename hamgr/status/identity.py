"""Health checks on which machine runs as which node (protocol rule 26)."""

from collections.abc import Iterator

from hamgr.model.reasons import Code
from hamgr.model.snapshot import Snapshot
from hamgr.model.spec import ClusterSpec
from hamgr.status.inputs import ClusterRecords, StatusInputs
from hamgr.status.model import (
    Problem,
    ProblemCode,
    degraded,
)


def identity_problems(inputs: StatusInputs) -> Iterator[Problem]:
    """Yield the duplicate machines, and the machines and groups that wait after a reboot."""
    records = inputs.records
    for node, member in records.members.items() if records is not None else ():
        if member.duplicate:
            text = str(Code.DUPLICATE_NODE(peer=node, machine=member.duplicate))
            yield degraded(ProblemCode.NODE_DUPLICATE, node, text)
    if records is not None and inputs.spec is not None:
        yield from _unconfirmed_boots(records, inputs.spec)
    snapshot = inputs.agent.snapshot if inputs.agent is not None else None
    if snapshot is None:
        return
    if snapshot.join_wait is not None:
        yield degraded(ProblemCode.NODE_NOT_JOINED, snapshot.node, str(snapshot.join_wait))
    for peer in snapshot.peers:
        if peer.unjoined:
            yield degraded(
                ProblemCode.NODE_NOT_JOINED,
                peer.node,
                f"a rebooted or second machine sends heartbeats as {peer.node}, but has not "
                "joined; it needs ZooKeeper to do so",
            )


def _unconfirmed_boots(records: ClusterRecords, spec: ClusterSpec) -> Iterator[Problem]:
    """Report the groups that wait for the fencing of a node that has since rejoined."""
    plan = records.plan
    if plan is None:
        return
    for name, group in plan.groups.items():
        configured = spec.group(name)
        for grant in group.unclean if configured is not None else ():
            member = records.members.get(grant.node)
            fence = plan.fences.get(grant.node)
            if (
                member is not None
                and grant.incarnation <= member.unconfirmed
                and (fence is None or fence.lease_id < grant.lease_id)
                and (
                    grant.epoch in group.stop_failed or (configured and configured.fencing_required)
                )
            ):
                yield degraded(
                    ProblemCode.BOOT_UNCONFIRMED,
                    f"{name}/{grant.node}",
                    f"{name} waits for {grant.node} to be fenced, because the machine that now "
                    f"runs as {grant.node} may be a copy",
                    "if it has only rebooted, or the original "
                    f"is off, run `hamgr fence --confirm {grant.node}`",
                )


def identity_notes(snapshot: Snapshot) -> Iterator[str]:
    """Yield a note for each peer in whose name heartbeats of another cluster have arrived."""
    for peer in snapshot.peers:
        if peer.foreign:
            yield (
                f"{snapshot.node} has dropped heartbeats from {peer.node} that name another "
                f"cluster ID ({peer.foreign} since it joined); they are replayed, or {peer.node} "
                "has the state directory of a former cluster"
            )
