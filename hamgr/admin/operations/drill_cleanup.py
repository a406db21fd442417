"""Undoes the lasting reactions to a drill, even if its command has been killed."""

import time

from hamgr.admin.operations.execution import OperationAttempt
from hamgr.admin.operations.procedure import Procedure, standby_nodes
from hamgr.model.drill import RESERVATION_MARGIN_S
from hamgr.model.types import GroupName, InstanceState, NodeName, RequestKind
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import NodeState

VISIBLE_S = 2.0
"""How long the effect of the fault remains, so that the drill's observer sees it."""


class DrillCleanup(Procedure, frozen=True):
    """Begins before the fault. It is ready for the fault when its log has a line."""

    name = "drill cleanup"
    group: GroupName
    node: NodeName
    service: str
    """The service that the drill kills, whose failure must be cleared; or empty."""
    resume: bool
    """End the standby into which fencing puts the node."""

    def check(self, inputs: StatusInputs) -> str:
        """The drill has made its own checks."""
        return ""

    def run(self, run: OperationAttempt) -> str:
        """Wait for the fault and for the recovery, and then clean up."""
        began = time.monotonic()
        before = run.remember("state", lambda: self._state(run.inputs()))
        fence = run.remember("fence", lambda: self._last_fence(run.inputs()))

        def no_fault(inputs: StatusInputs) -> str:
            view = inputs.group_view(self.group, self.node)
            elapsed_ns = (time.monotonic() - began) * 1e9
            has_failed = any(
                each.state
                not in (InstanceState.STARTED, InstanceState.PROMOTED, InstanceState.UNKNOWN)
                or (each.last_error_ago is not None and each.last_error_ago <= elapsed_ns)
                for each in (view.services if view is not None else ())
                if each.name == self.service
            )
            return "" if has_failed or self._state(inputs) != before else "the fault has no effect"

        def recovery() -> None:
            time.sleep(VISIBLE_S)
            run.require(_not_recovered)

        # A fault that leaves no trace, or that never comes, must not block other operations.
        run.step("waiting for the fault", lambda: run.poll(no_fault, 2 * RESERVATION_MARGIN_S))
        run.step("waiting for the recovery", recovery)
        if self.service:
            text = f"clearing the failures on {self.node}"
            run.request(text, RequestKind.CLEAR, group=self.group, node=self.node)
        inputs = run.inputs()
        if self.resume and self.node in standby_nodes(inputs) and self._last_fence(inputs) != fence:
            run.request(f"resuming {self.node}", RequestKind.RESUME, node=self.node)
        return "the cluster has recovered"

    def _state(self, inputs: StatusInputs) -> str:
        holder = inputs.group_plan(self.group).holder
        member = inputs.records.members.get(self.node) if inputs.records else None
        return f"{holder and holder.epoch} {member and member.lease_id} {member and member.state}"

    def _last_fence(self, inputs: StatusInputs) -> str:
        plan = inputs.records.plan if inputs.records else None
        return str(plan.fences[self.node].lease_id) if plan and self.node in plan.fences else ""


def _not_recovered(inputs: StatusInputs) -> str:
    status = build_status(inputs)
    waits = [
        f"{node.name} is {node.state}" for node in status.nodes if node.state != NodeState.ONLINE
    ]
    waits += [f"{row.name} is not running" for row in status.groups if row.moving or not row.active]
    return "; ".join(waits)
