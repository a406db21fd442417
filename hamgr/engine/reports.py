"""Facts collected from heartbeats that must outlast the heartbeat that carried them."""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from hamgr.model.heartbeat import FenceReport, GroupReport
from hamgr.model.records import EPOCHS_SKIPPED, UNPLANNED, Plan
from hamgr.model.types import NEVER, NO_LEASE_ID, Epoch, GroupName, LeaseId, NodeName


class GroupTracker:
    """Keeps each node's newest report on each group, and the epochs used and released.

    The tracker ignores unknown groups, and tokens (epochs) that the leader cannot have issued, so
    that a faulty peer cannot fill memory or block a group (protocol rule 3.4).
    """

    def __init__(self, groups: Iterable[GroupName]) -> None:
        self.reports: dict[GroupName, dict[NodeName, tuple[int, GroupReport]]] = {}
        """Each node's newest report on a group, with the incarnation that sent it."""
        self.epochs: dict[GroupName, Epoch] = {}
        """The highest epoch known to have been in use on any node, including this one."""
        self._released: dict[tuple[NodeName, GroupName], tuple[int, Epoch]] = {}
        self._cleared_stop_failures: dict[GroupName, set[Epoch]] = {}
        self._known = set(groups)
        self._plan: Plan | None = None

    def add_groups(self, groups: Iterable[GroupName]) -> None:
        """Accept reports on these groups from now on."""
        self._known.update(groups)

    def apply_plan(self, plan: Plan) -> None:
        """Update the tracker from the leader's new plan.

        It shows which groups exist, which epochs are plausible, and which failed stops have been
        resolved.
        """
        previous = self._plan.groups if self._plan is not None else {}
        for name in {**previous, **plan.groups}:
            before = previous.get(name, UNPLANNED).stop_failed
            after = plan.groups.get(name, UNPLANNED).stop_failed
            if before != after:
                cleared = self._cleared_stop_failures.setdefault(name, set())
                cleared.update(epoch for epoch in before if epoch not in after)
                cleared.difference_update(epoch for epoch in after if epoch not in before)
        self._plan = plan
        # Epochs received before the first plan could not be checked.
        self.epochs = {
            group: epoch for group, epoch in self.epochs.items() if epoch <= self._max_epoch(group)
        }
        self.add_groups(plan.groups)

    def add_report(
        self, node: NodeName, incarnation: int, report: GroupReport, unconfirmed: int = 0
    ) -> None:
        """Store a node's report on a group.

        The node's incarnations up to `unconfirmed` may have run on another machine, so the report
        does not clear their stop failures (rule 26.5).
        """
        group = report.group
        if group not in self._known:
            return
        reports = self.reports.setdefault(group, {})
        reporter, previous = reports.get(node, (0, None))
        if report.stop_failed:
            self._cleared_stop_failures.get(group, set()).discard(report.epoch)
        elif previous is not None and previous.stop_failed and reporter > unconfirmed:
            self._cleared_stop_failures.setdefault(group, set()).add(previous.epoch)
        reports[node] = (incarnation, report)
        self.observe_epoch(group, report.epoch)
        self.add_release(node, incarnation, group, report.released)

    def observe_epoch(self, group: GroupName, epoch: Epoch) -> None:
        """Record that a group runs with `epoch`, if that epoch is plausible."""
        if group in self._known and self.epochs.get(group, 0) < epoch <= self._max_epoch(group):
            self.epochs[group] = epoch

    def add_release(self, node: NodeName, incarnation: int, group: GroupName, epoch: Epoch) -> None:
        """Record that a node has released its grants of a group, up to `epoch`.

        `incarnation` identifies the run of the node's agent that did so.
        """
        if epoch and group in self._known:
            key = (node, group)
            self._released[key] = max(self._released.get(key, (0, 0)), (incarnation, epoch))

    def released(self, node: NodeName, group: GroupName) -> tuple[int, Epoch]:
        """Return the latest grant of a group that a node has released.

        The result is (incarnation, epoch), or (0, 0) if there is none.
        """
        return self._released.get((node, group), (0, 0))

    def is_stop_failure_cleared(self, group: GroupName, epoch: Epoch) -> bool:
        """Return whether a group's stop failed under `epoch` but has since succeeded.

        The node's heartbeat and the leader's record can each be older than the other. The source
        that last cleared the failure therefore wins, until a source reports the failure again
        (protocol rule 13.6).
        """
        return epoch in self._cleared_stop_failures.get(group, ())

    def _max_epoch(self, group: GroupName) -> Epoch:
        """Return the highest epoch that a peer can plausibly report for a group.

        This is the highest token known to be issued, plus the numbers that two rebuilds of the
        ZooKeeper data would skip.
        """
        granted = self._plan.groups.get(group, UNPLANNED).max_epoch if self._plan else NEVER
        return granted + 2 * EPOCHS_SKIPPED


class FenceOperation(NamedTuple):
    """The latest known attempt to fence a node and power it on again."""

    by: NodeName
    """The node that runs the fence devices."""
    incarnation: int
    """The incarnation of `by`. A later incarnation does not continue the operation."""
    lease_id: LeaseId
    """The lease ID of the target."""
    finished: bool = False


class FenceTracker:
    """Tracks ongoing and completed fencing, even before it is in ZooKeeper (protocol rule 13)."""

    def __init__(self) -> None:
        self.ended: dict[NodeName, LeaseId] = {}
        """The highest lease ID of each node for which a device has confirmed a fence."""
        self.operations: dict[NodeName, FenceOperation] = {}
        """The latest operation on each target."""

    def add_reports(self, by: NodeName, incarnation: int, reports: Collection[FenceReport]) -> None:
        """Store all fence reports of one heartbeat. An operation that they omit has finished."""
        in_progress = set()
        for report in reports:
            if report.confirmed:
                self.confirm(report.node, report.lease_id)
            if report.in_progress:
                in_progress.add(report.node)
                self.operations[report.node] = FenceOperation(by, incarnation, report.lease_id)
        for node, operation in self.operations.items():
            if node not in in_progress and (operation.by, operation.incarnation) == (
                by,
                incarnation,
            ):
                self.finish(node, operation)

    def finish(self, node: NodeName, operation: FenceOperation) -> None:
        """Record an operation on a node as finished."""
        self.operations[node] = operation._replace(finished=True)

    def confirm(self, node: NodeName, lease_id: LeaseId) -> None:
        """Record that a node was fenced, which ends the given lease and its earlier ones."""
        self.ended[node] = max(self.ended.get(node, lease_id), lease_id)

    def has_ended(self, node: NodeName, lease_id: LeaseId) -> bool:
        """Return whether a node is known to have been fenced during or after the given lease."""
        return self.ended.get(node, NO_LEASE_ID) >= lease_id
