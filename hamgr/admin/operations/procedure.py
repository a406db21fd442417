"""The base class of procedures, and the checks that they share."""

from typing import ClassVar

import msgspec

from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.model.operation import Operation
from hamgr.model.spec import ClusterSpec, GroupSpec
from hamgr.model.types import (
    GroupName,
    Maintenance,
    MemberState,
    NodeName,
    RequestKind,
    RequestState,
)
from hamgr.status.inputs import StatusInputs
from hamgr.status.peers import reachable_peers

ONE_NODE_DOWNTIME = "There is only one node, so users cannot work until this has finished."


class Procedure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The steps of one kind of operation. The fields are its arguments, and must not be secret.

    The methods run on whichever node leads, and raise OperationError.
    """

    name: ClassVar[str]
    needs_other_nodes: ClassVar[bool] = False
    """Whether users depend on other nodes meanwhile, so that a single node has a downtime."""

    def warning(self, inputs: StatusInputs) -> str:
        """Return the result of `check`, with the downtime that a single node has."""
        text = self.check(inputs)
        if text and self.needs_other_nodes and cluster_of(inputs).has_one_node:
            return f"{text} {ONE_NODE_DOWNTIME}"
        return text

    def check(self, inputs: StatusInputs) -> str:
        """Verify that the operation can begin. Return what the operator must confirm, or ""."""
        raise NotImplementedError

    def run(self, run: OperationAttempt) -> str:
        """Run the steps, and return a description of the result."""
        raise NotImplementedError

    def undo(self, run: OperationAttempt) -> str | None:
        """Run the steps that follow a failure or a cancellation. Describe the state they leave."""
        return None

    def must_finish(self, run: OperationAttempt) -> bool:
        """Return whether `run` is to continue although the checkpoint has a failure."""
        return False

    def as_operation(self, timeout_s: float) -> Operation:
        """Return the content of the request for this procedure."""
        return Operation(name=self.name, arguments=msgspec.to_builtins(self), timeout_s=timeout_s)


def cluster_of(inputs: StatusInputs) -> ClusterSpec:
    """Return the nodes and groups that the agent uses."""
    assert inputs.spec is not None
    return inputs.spec


def managed_group(inputs: StatusInputs, name: GroupName) -> GroupSpec:
    """Return a group. Raises OperationError if it is unknown or in maintenance."""
    spec = cluster_of(inputs).group(name)
    if spec is None:
        raise OperationError(f"no group is named {name}", "see `hamgr status`")
    if inputs.group_plan(name).maintenance is not Maintenance.OFF:
        raise OperationError(f"{name} is in maintenance", "run `hamgr maintenance off` first")
    return spec


def started_group(inputs: StatusInputs, name: GroupName) -> GroupSpec:
    """Like `managed_group`, and also refuse a group that an operator has stopped."""
    spec = managed_group(inputs, name)
    if stop := inputs.group_plan(name).stop:
        raise OperationError(f"{stop.by} has stopped {name}", f"first {stop.remedy}")
    return spec


def require_no_trial(inputs: StatusInputs) -> None:
    """Raise OperationError if a trial would blame its revision for a restart (rule 35.5)."""
    for status in inputs.agents.values():
        change = status.process.config_change
        snapshot = status.snapshot
        is_current = snapshot and snapshot.zookeeper and not status.process.config_refused
        if change is not None and change.is_on_trial and is_current:
            raise OperationError(
                "a configuration change is still on trial",
                "wait until `hamgr config history` shows its result",
            )


def standby_nodes(inputs: StatusInputs) -> tuple[NodeName, ...]:
    """Return the nodes that are in standby."""
    plan = inputs.records.plan if inputs.records is not None else None
    return plan.standby if plan is not None else ()


def is_down(inputs: StatusInputs, node: NodeName) -> bool:
    """Return whether a node sends neither its status nor heartbeats."""
    assert inputs.agent is not None
    reachable = (peer.node for peer in reachable_peers(inputs.agent))
    return node not in inputs.agents and node not in reachable


def has_ended(inputs: StatusInputs, node: NodeName) -> bool:
    """Return whether a node's last agent has shut down, was fenced, or is confirmed to be off."""
    records = inputs.records
    assert records is not None and records.plan is not None
    if (member := records.members.get(node)) is None or member.state is MemberState.LEFT:
        return True
    fence = records.plan.fences.get(node)
    confirmation = (RequestKind.CONFIRM_DOWN, node, RequestState.DONE)
    return bool(fence and fence.lease_id >= member.lease_id) or any(
        (each.kind, each.node, each.state) == confirmation
        and (each.incarnation, each.generation) >= member.lease_id
        for each in records.requests
    )
