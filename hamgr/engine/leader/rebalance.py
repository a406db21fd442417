"""Move groups away from healthy nodes when constraints or failback require it."""

from msgspec.structs import replace

from hamgr.engine.eligibility import MAX_STEP_DOWNS, STEP_DOWN_WINDOW
from hamgr.engine.leader.draft import Draft
from hamgr.engine.leader.inputs import EligibleSince, is_partitioned, node_ineligibility
from hamgr.engine.leader.planner import (
    anti_colocated_on,
    best_successor,
    draft_ineligibility,
    is_config_propagating,
    is_last_resort_node,
    planned_groups,
    revoke_successor,
)
from hamgr.model.reasons import Code
from hamgr.model.records import UNPLANNED
from hamgr.model.spec import GroupSpec
from hamgr.model.types import Epoch, GroupName, Instant, Maintenance, NodeName
from hamgr.placement.constraints import may_be_moved
from hamgr.placement.explain import summary
from hamgr.placement.model import Assignment

SUCCESSOR_REPLACEMENT_TIMEOUTS = 10
"""For how many failure timeouts a node must rank higher before it replaces the successor."""


class Rebalancer:
    """Decides when constraints or failback require moving a group off a healthy node."""

    def __init__(self) -> None:
        self.eligible_since: EligibleSince = {}
        self._better_since: dict[GroupName, tuple[NodeName, Instant]] = {}
        """For each group, the node that would be a better successor, and since when."""
        self._compared_at: Instant = 0
        self._stops: dict[GroupName, list[Instant]] = {}
        """The times of each group's recent forced stops, newest first."""
        self._epochs: dict[GroupName, Epoch] = {}
        """Each group's epoch at the last update of `eligible_since`."""
        self._active_clones: set[tuple[NodeName, GroupName]] = set()
        self._clones_settled_at: Instant = 0
        """Until when more reports are expected after a change in `_active_clones`."""

    def plan_moves(
        self, draft: Draft, requested: dict[GroupName, NodeName]
    ) -> dict[GroupName, NodeName]:
        """Return the target node of each group that an operator, a constraint or failback moves.

        If a group must leave its node and no other node can take it, its stop is ordered in
        `draft`.
        """
        handovers = {
            name: group.successor.node
            for name, group in draft.plan.groups.items()
            if group.handover and group.successor is not None
        }
        moves = requested | _partitioned_handovers(draft, requested)
        draft.placer.reset(handovers | moves, self.eligible_since)
        specs = [
            spec
            for spec in draft.view.spec.groups
            if may_be_moved(draft.view.spec, spec) and not spec.clone
        ]
        if not specs:
            return moves
        self._track_eligibility(draft, specs)
        if not is_config_propagating(draft) and not self._clones_are_settling(draft):
            for spec in specs:
                # This also computes the placement before `_rebalance` changes the draft.
                assignment = draft.placer.assignment(spec.name)
                if spec.name not in moves and (target := self._rebalance(draft, spec, assignment)):
                    moves[spec.name] = target
        draft.wake_at(draft.placer.wake)
        return moves

    def _rebalance(self, draft: Draft, spec: GroupSpec, assignment: Assignment) -> NodeName:
        """Return the node to which the leader must move the group, or "" for no move.

        If the group must leave its node but cannot move directly, order it to stop instead.
        """
        group = draft.plan.groups.get(spec.name, UNPLANNED)
        holder = group.holder
        if (
            holder is None
            or holder.node in assignment.nodes
            or group.stop is not None
            or group.maintenance is not Maintenance.OFF
            or node_ineligibility(holder.node, draft.view, draft.heartbeat_of, standby=())
        ):
            return ""
        breaks_deadlock = _must_break_deadlock(draft, spec)
        if breaks_deadlock and group.successor is not None:
            return group.successor.node
        if (
            breaks_deadlock
            or not assignment.node
            or is_last_resort_node(draft, spec, assignment.node)
        ):
            self._stop_group(draft, spec)
            return ""
        # An ineligible holder steps down by itself, unless the group is a dependent or waits.
        steps_down = (
            draft_ineligibility(draft, spec, holder.node)
            and not draft.view.spec.is_dependent(spec)
            and not draft.is_waiting(holder, spec.name)
        )
        return "" if steps_down else assignment.node

    def _clones_are_settling(self, draft: Draft) -> bool:
        """Return whether a clone instance started or stopped within about one heartbeat interval.

        Clones often fail or recover on all nodes at once, but the reports arrive one at a time.
        Acting on the first report would move groups needlessly.
        """
        up = {
            (node, spec.name)
            for spec in draft.view.spec.groups
            if spec.clone
            for node in spec.nodes
            if (heartbeat := draft.heartbeat_of(node)) is not None
            and (report := heartbeat.report(spec.name)) is not None
            and report.up
        }
        if up != self._active_clones and draft.now >= self._clones_settled_at:
            self._clones_settled_at = draft.now + draft.view.timing.interval * 11 // 10
        self._active_clones = up
        if draft.now < self._clones_settled_at:
            draft.wake_at(self._clones_settled_at)
        return draft.now < self._clones_settled_at

    def replace_successors(self, draft: Draft, moves: dict[GroupName, NodeName]) -> None:
        """Revoke each group's successor if another has ranked higher for long.

        The group itself does not move (protocol rule 18.8).
        """
        failure_timeout = draft.view.timing.failure_timeout
        if draft.now < self._compared_at + failure_timeout:
            if self._better_since:
                draft.wake_at(self._compared_at + failure_timeout)
            return
        self._compared_at = draft.now
        before, self._better_since = self._better_since, {}
        scored = {
            report.group
            for heartbeat in (draft.own, *draft.view.detector.reachable_heartbeats(draft.now))
            for report in heartbeat.groups
            if report.score or report.health
        }
        for spec in planned_groups(draft):
            better = (
                "" if spec.name in moves else _better_successor(draft, spec, spec.name in scored)
            )
            if not better:
                continue
            since = before.get(spec.name, ("", 0))
            if since[0] != better:
                since = better, draft.now
            self._better_since[spec.name] = since
            if draft.now - since[1] >= SUCCESSOR_REPLACEMENT_TIMEOUTS * failure_timeout:
                revoke_successor(draft, spec, Code.BETTER_SUCCESSOR(node=better))
            draft.wake_at(self._compared_at + failure_timeout)

    def _stop_group(self, draft: Draft, spec: GroupSpec) -> None:
        """Order the node that runs the group to stop it, with no node designated to take over.

        These stops have the same rate limit as a node's giving up a group by itself (protocol rule
        12).
        """
        group = draft.plan.groups[spec.name]
        stops = self._stops.get(spec.name, [])
        if (
            group.holder is None
            or group.successor is not None
            or group.revoked
            or group.handover
            or (not draft.has_read(group.holder.node))
        ):
            return
        if len(stops) == MAX_STEP_DOWNS and draft.now < stops[-1] + STEP_DOWN_WINDOW:
            draft.wake_at(stops[-1] + STEP_DOWN_WINDOW)
            return
        self._stops[spec.name] = [draft.now, *stops][:MAX_STEP_DOWNS]
        decision = draft.placer.decision(spec.name)
        assert decision is not None
        draft.set_group(
            spec.name,
            replace(group, handover=True),
            Code.TEXT(detail=summary(decision)),
        )

    def _track_eligibility(self, draft: Draft, specs: list[GroupSpec]) -> None:
        """Update since when each node has been eligible for each group that has failback enabled.

        A new assignment of a group resets its times, so that the group does not fail back
        immediately after a switchover.
        """
        before, self.eligible_since = self.eligible_since, {}
        epochs, self._epochs = self._epochs, {}
        for spec in specs:
            holder = draft.plan.groups.get(spec.name, UNPLANNED).holder
            self._epochs[spec.name] = epoch = holder.epoch if holder is not None else 0
            if epochs.get(spec.name) != epoch:
                before = {key: since for key, since in before.items() if key[0] != spec.name}
            for node in spec.nodes if spec.failback is not None else ():
                if not draft_ineligibility(draft, spec, node) and _clone_targets_are_up(
                    draft, spec, node
                ):
                    self.eligible_since[spec.name, node] = before.get((spec.name, node), draft.now)
        draft.placer.reset(draft.placer.requested, self.eligible_since)


def _partitioned_handovers(
    draft: Draft, moves: dict[GroupName, NodeName]
) -> dict[GroupName, NodeName]:
    """Return {group: target node} for groups that cannot leave an ineligible node unaided.

    The leader must order such a move if the node has lost contact with the successor. Groups that
    must be colocated with another group are excluded, because they follow that group.
    """
    cluster = draft.view.spec
    handovers = {}
    for heartbeat in (draft.own, *draft.view.detector.reachable_heartbeats(draft.now)):
        for report in heartbeat.groups:
            spec = cluster.group(report.group)
            group = draft.plan.groups.get(report.group, UNPLANNED)
            if (
                # A former holder that is still stopping the group must not make it move again.
                group.holder is not None
                and (heartbeat.sender, report.epoch) == (group.holder.node, group.holder.epoch)
                and not report.eligible
                and report.group not in moves
                and (
                    spec is not None
                    and not cluster.is_dependent(spec)
                    and group.successor is not None
                    and group.maintenance is Maintenance.OFF
                    and is_partitioned(
                        group.successor.node, heartbeat.sender, draft.view, draft.heartbeat_of
                    )
                )
            ):
                handovers[report.group] = group.successor.node
    return handovers


def _clone_targets_are_up(draft: Draft, spec: GroupSpec, node: NodeName) -> bool:
    """Return whether all clones with which the group must be colocated are up on the node."""
    heartbeat = draft.heartbeat_of(node)
    cluster = draft.view.spec
    for target in cluster.colocation_targets(spec):
        report = heartbeat.report(target.name) if heartbeat is not None else None
        if target.clone and not (report is not None and report.up):
            return False
    return True


def _must_break_deadlock(draft: Draft, spec: GroupSpec) -> bool:
    """Return whether the group must leave its node first to resolve a deadlock.

    If anti-colocated groups swap nodes, each waits for another to leave. The group that is placed
    last gives way, preferably a group that no operator has asked to move.
    """
    cycle = [
        spec,
        *(
            other
            for other in _groups_to_leave_first(draft, spec)
            if spec in _groups_to_leave_first(draft, other)
        ),
    ]
    return spec in _groups_to_leave_first(draft, spec) and spec is max(
        cycle,
        key=lambda other: (
            other.name not in draft.placer.requested,
            draft.placer.order(other.name),
        ),
    )


def _groups_to_leave_first(draft: Draft, spec: GroupSpec) -> list[GroupSpec]:
    """Return the groups that must leave their nodes before the group can use its assigned node.

    The result includes the groups for which those groups wait in turn.
    """
    blockers: list[GroupSpec] = []
    queue = [spec]
    while queue:
        waiter = queue.pop()
        target = draft.placer.assignment(waiter.name).node
        for other in anti_colocated_on(draft, waiter, target):
            if other not in blockers and target != draft.placer.assignment(other.name).node:
                blockers.append(other)
                queue.append(other)
    return blockers


def _better_successor(draft: Draft, spec: GroupSpec, is_scored: bool) -> NodeName:
    """Return a better successor for the group than the one now designated, or ""."""
    group = draft.plan.groups.get(spec.name, UNPLANNED)
    holder = group.holder
    successor = group.successor
    if (
        holder is None
        or successor is None
        or group.handover
        or group.revoked
        or (group.maintenance is not Maintenance.OFF)
    ):
        return ""
    others = [node for node in spec.nodes if node != holder.node]
    if (
        others
        and others[0] == successor.node
        and not spec.prefer
        and not is_scored
        and not any(service.promotable for service in spec.services)
        and (not may_be_moved(draft.view.spec, spec))
        and not is_partitioned(successor.node, holder.node, draft.view, draft.heartbeat_of)
    ):
        return ""  # Skip the ranking in the common case, as it is slow with many groups.
    best = best_successor(draft, spec, holder.node, "")
    return best if best != successor.node else ""
