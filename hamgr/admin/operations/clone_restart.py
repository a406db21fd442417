"""The rolling restart of a clone group (protocol rule 11.7)."""

import time
from dataclasses import dataclass
from functools import partial

from hamgr.admin.operations.execution import OperationAttempt, OperationError, find_request
from hamgr.admin.operations.procedure import cluster_of, is_down, standby_nodes, started_group
from hamgr.model.types import SECOND, CheckState, GroupName, InstanceState, NodeName, RequestKind
from hamgr.status.inputs import StatusInputs

RETRY_S = 10.0
"""The leader decides by heartbeats, which can be older than the status that a step has seen."""
_RESTARTED = "restarted"


class _NodeLostError(Exception):
    """The node that is being restarted has failed, or its agent has forgotten the request."""


@dataclass(frozen=True)
class CloneRestart:
    """Restarts a clone on `node`, or on all nodes. The methods raise OperationError."""

    group: GroupName
    node: NodeName = ""

    def check(self, inputs: StatusInputs) -> list[NodeName]:
        """Return the nodes to restart, in order."""
        nodes = self._nodes(inputs)
        for name in nodes:
            view = inputs.group_view(self.group, name)
            if not (view and view.up) or (name != nodes[0] and not self._works(inputs, name)):
                raise OperationError(
                    f"{self.group} does not work on {name}",
                    "repair that node, put it in standby, or restart single nodes with --node",
                )
        return nodes

    def run(self, run: OperationAttempt) -> str:
        """Restart the nodes in turn. A node that fails meanwhile is awaited, and restarted last."""
        nodes = run.remember("nodes", lambda: " ".join(self._nodes(run.inputs()))).split()
        for node in nodes:
            run.remember(f"{node}: result", partial(self.attempt, run, node, nodes, node))
        for node in self._not_restarted(run):
            label = f"{node} again"
            run.wait(f"{node}: waiting for the node to return", partial(self._absence, node=node))
            if not run.remember(f"{label}: result", partial(self.attempt, run, node, nodes, label)):
                raise OperationError(f"{node} has failed twice during the restart")
        return f"restarted {self.group} on {', '.join(nodes)}"

    def remainder(self, run: OperationAttempt) -> str:
        """Name the nodes that an interrupted restart has not completed."""
        nodes = self._not_restarted(run)
        return f"the restart is not complete on {', '.join(nodes)}" if nodes else ""

    def _not_restarted(self, run: OperationAttempt) -> list[NodeName]:
        results = run.checkpoint.results
        return [
            node
            for node in results.get("nodes", "").split()
            if not (results.get(f"{node}: result") or results.get(f"{node} again: result"))
        ]

    def _nodes(self, inputs: StatusInputs) -> list[NodeName]:
        spec = started_group(inputs, self.group)
        if self.node and self.node not in spec.nodes:
            raise OperationError(f"{self.node} is not a node of {self.group}", "see `hamgr status`")
        nodes = [name for name in spec.nodes if name not in standby_nodes(inputs)]
        if not nodes and not self.node:
            raise OperationError("all of its nodes are in standby", "run `hamgr resume NODE` first")
        nodes.sort(key=partial(self._is_excluded, inputs), reverse=True)
        return [self.node] if self.node else sorted(nodes, key=partial(self._works, inputs))

    def serves(self, inputs: StatusInputs, node: NodeName) -> bool:
        """Return whether a node's instance works, and no balancer still waits for its checks."""
        if self._is_excluded(inputs, node):
            return False
        states = self._backend_states(inputs, node).values()
        return self._works(inputs, node) and "starting" not in states

    def attempt(
        self, run: OperationAttempt, node: NodeName, nodes: list[NodeName], label: str
    ) -> str:
        """Restart one node while the other `nodes` work. Return "" if the node fails meanwhile."""
        try:
            self._restart(run, node, [name for name in nodes if name != node], label)
        except _NodeLostError:
            return ""
        except OperationError:
            if run.cancelled_by or not is_down(run.inputs(), node):
                raise
            return ""
        return _RESTARTED

    def _restart(
        self, run: OperationAttempt, node: NodeName, others: list[NodeName], label: str
    ) -> None:
        obstacle = partial(self._obstacle, node=node, others=others)

        def prepare() -> str:
            run.require(obstacle)
            for name in cluster_of(run.inputs()).dependents.get(self.group, ()):
                if (holder := run.inputs().group_plan(name).holder) and holder.node == node:
                    move = f"{label}: moving {name} away, which needs {self.group}"
                    run.request(move, RequestKind.SWITCHOVER, RETRY_S, group=name)
            states = self._backend_states(run.inputs(), node)
            return " ".join(name for name, state in states.items() if state in ("up", "down"))

        balancers = run.remember(f"{label}: prepare", prepare).split()
        text = f"{label}: draining and restarting"
        if text not in run.checkpoint.log:
            run.require(obstacle)  # Another instance may have failed during the moves.
        run.save(restarting={self.group: node})
        began = time.monotonic()
        request = run.request(text, RequestKind.RESTART, RETRY_S, group=self.group, node=node)
        run.require(lambda inputs: self._unfinished(inputs, node, request, balancers, began))

    def _obstacle(self, inputs: StatusInputs, node: NodeName, others: list[NodeName]) -> str:
        """Return why a node must not restart yet. At least one of the `others` must serve."""
        if is_down(inputs, node):
            raise _NodeLostError
        remaining = [each for each in others if not is_down(inputs, each)] or others
        if remaining and all(self._is_excluded(inputs, each) for each in remaining):
            return f"{self.group} fails its checks on {', '.join(remaining)}"
        for name in remaining:
            if not self._works(inputs, name):
                return f"{self.group} does not work on {name}"
        broken = self._broken_balancer(inputs, node) if others else ""
        return broken or self._absence(inputs, node)

    def _broken_balancer(self, inputs: StatusInputs, node: NodeName) -> str:
        for name, state in self._backend_states(inputs, node).items():
            if state == "unknown":
                return f"the balancer {name} cannot update its backends; see `hamgr status`"
        return ""

    def _unfinished(
        self, inputs: StatusInputs, node: NodeName, request: str, balancers: list[str], began: float
    ) -> str:
        assert inputs.records is not None
        order = find_request(inputs, request)
        member = inputs.records.members.get(node)
        if is_down(inputs, node) or (order and member and member.incarnation > order.incarnation):
            raise _NodeLostError
        view = inputs.group_view(self.group, node)
        for service in view.services if view is not None else ():
            age = service.last_error_ago
            if age is not None and age / SECOND < time.monotonic() - began:
                raise OperationError(
                    f"service {service.name} failed on {node}: {service.last_error}"
                )
        if view is None or view.restarted_by != request:
            return f"{self.group} has not stopped on {node}"
        states = self._backend_states(inputs, node)
        if not self._works(inputs, node) or any(states.get(n, "up") != "up" for n in balancers):
            return self._absence(inputs, node) or f"a load balancer does not use {node}"
        return ""

    def _absence(self, inputs: StatusInputs, node: NodeName) -> str:
        view = inputs.group_view(self.group, node)
        return "" if view is not None and view.up else f"{self.group} is not up on {node}"

    def _works(self, inputs: StatusInputs, node: NodeName) -> bool:
        """Return whether a node's instance can take traffic while another one restarts."""
        view = inputs.group_view(self.group, node)
        return (
            view is not None
            and view.up
            and not any(
                service.state in (InstanceState.BLOCKED, InstanceState.FAILED)
                for service in view.services
            )
            and "down" not in self._backend_states(inputs, node).values()
        )

    def _is_excluded(self, inputs: StatusInputs, node: NodeName) -> bool:
        """Return whether only other instances pass their `pool_checks` (rule 12.25).

        Such an instance is up, but its users would get errors if it became the last one.
        """
        checked = set()
        unverified = set()
        for name, agent in inputs.agents.items():
            for check in agent.checks:
                if check.selects_backends and check.group == self.group:
                    checked.add(name)
                    if check.state is not CheckState.PASSING:
                        unverified.add(name)
        return node in unverified and unverified != checked

    def _backend_states(self, inputs: StatusInputs, node: NodeName) -> dict[str, str]:
        """Return the state that each running balancer reports for a node's instance."""
        return {
            f"{host}/{group}/{name}": state
            for host, status in inputs.agents.items()
            for group, services in status.service_details.items()
            if (view := inputs.group_view(group, host)) is not None and view.up
            for name, details in services.items()
            if details.values.get("backends") == self.group
            for state in (
                [each.state for each in details.backends if each.name == node]
                if details.backends
                else ["unknown"]
            )
        }
