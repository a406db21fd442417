"""The rolling restart of a clone group, through the local agent."""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from hamgr.client import agent, operations
from hamgr.client.agent import Progress
from hamgr.model.records import UNPLANNED, Request
from hamgr.model.types import GroupName, NodeName, RequestKind, RequestState
from hamgr.status.inputs import StatusInputs

POLL_S = 0.3


class RestartError(Exception):
    """The restart was refused, or an instance has failed. No further node has been touched."""


class RestartTimeoutError(Exception):
    """A step did not finish in time. It may still be in progress."""


@dataclass(frozen=True)
class RollingRestart:
    """Restarts one clone group. Methods also raise AgentDown and AgentRefused."""

    run_dir: Path
    group: GroupName
    timeout_s: float
    """The time for each step on each node."""
    progress: Progress

    def plan(self, node: NodeName = "") -> list[NodeName]:
        """Return `node`, or else the nodes that are not in standby. Raises RestartError."""
        inputs = self._inputs()
        spec = inputs.spec.group(self.group) if inputs.spec is not None else None
        if spec is None or not spec.clone:
            raise RestartError(
                f"no clone group is named {self.group}; for other groups, use `hamgr switchover` "
                "or `hamgr database restart`"
            )
        if node and node not in spec.nodes:
            raise RestartError(f"{node} is not a node of {self.group}; see `hamgr status`")
        plan = inputs.records.plan if inputs.records is not None else None
        standby = plan.standby if plan is not None else ()
        nodes = [node] if node else [name for name in spec.nodes if name not in standby]
        if not nodes:
            raise RestartError("all of its nodes are in standby; run `hamgr resume NODE` first")
        return nodes

    def run(self, nodes: list[NodeName]) -> None:
        """Restart the nodes in turn. Raises RestartError or RestartTimeoutError."""
        for node in nodes:
            inputs = self._inputs()
            for name in nodes:
                if name != node and not self._works(inputs, name):
                    raise RestartError(
                        f"{self.group} does not work on {name}; repair that node, put it in "
                        "standby, or restart single nodes with --node"
                    )
            for dependent in self._dependents(inputs, node):
                self.progress(f"{node}: moving {dependent} away, which needs {self.group}")
                self._submit(RequestKind.SWITCHOVER, dependent, "")
            balancers = {*self._balancers(inputs, node), *self._balancers(inputs, node, "down")}
            self._restart(node, balancers)

    def _works(self, inputs: StatusInputs, node: NodeName) -> bool:
        """Return whether a node's instance can take traffic while another one restarts."""
        view = inputs.group_view(self.group, node)
        return (
            view is not None
            and view.up
            and not any(service.state in ("blocked", "failed") for service in view.services)
            and not any(self._balancers(inputs, node, "down"))
        )

    def _restart(self, node: NodeName, balancers: set[tuple[NodeName, GroupName, str]]) -> None:
        self.progress(f"{node}: draining and restarting")
        began = time.monotonic()
        request = self._submit(RequestKind.RESTART, self.group, node)

        def is_up(inputs: StatusInputs) -> bool:
            view = inputs.group_view(self.group, node)
            for service in view.services if view is not None else ():
                age = service.last_error_ago
                if age is not None and age / 1e9 < time.monotonic() - began:
                    raise RestartError(
                        f"service {service.name} failed on {node}: {service.last_error}; the "
                        "remaining nodes were not restarted"
                    )
            return view is not None and view.restarted_by == request and view.up

        def is_used(inputs: StatusInputs) -> bool:
            return is_up(inputs) and balancers <= set(self._balancers(inputs, node))

        self._wait(is_up, f"{self.group} is not up on {node}")
        self._wait(is_used, f"a load balancer does not report {node} as up")
        self.progress(f"{node}: ready")

    def _wait(self, condition: Callable[[StatusInputs], bool], failure: str) -> None:
        deadline = time.monotonic() + self.timeout_s
        while not condition(self._inputs()):
            if time.monotonic() >= deadline:
                raise RestartTimeoutError(
                    f"{failure} after {self.timeout_s:g} s; the remaining nodes were not restarted"
                )
            time.sleep(POLL_S)

    def _submit(self, kind: RequestKind, group: GroupName, node: NodeName) -> str:
        """Have the leader complete a request, and return its ID."""
        identifier, operator = operations.new_request_id(), operations.current_operator()
        request = Request(id=identifier, kind=kind, group=group, node=node, by=operator)
        result = operations.submit_to_agent(request, self.run_dir, self.timeout_s, lambda _: None)
        if result is None:
            raise RestartTimeoutError(f"the {kind} of {group} has no result; see `hamgr status`")
        if result.state != RequestState.DONE:
            raise RestartError(f"{kind} of {group}: {result.reason}")
        return identifier

    def _dependents(self, inputs: StatusInputs, node: NodeName) -> Iterator[GroupName]:
        """Yield the groups on `node` that must be colocated with the clone."""
        plan = inputs.records.plan if inputs.records is not None else None
        if inputs.spec is not None and plan is not None:
            for name in inputs.spec.dependents.get(self.group, ()):
                holder = plan.groups.get(name, UNPLANNED).holder
                if holder is not None and holder.node == node:
                    yield name

    def _balancers(
        self, inputs: StatusInputs, node: NodeName, state: str = "up"
    ) -> Iterator[tuple[NodeName, GroupName, str]]:
        """Yield the node, group and name of each balancer that has the instance in `state`."""
        for host, status in inputs.agents.items():
            for group, services in status.service_details.items():
                for name, details in services.items():
                    states = {backend.name: backend.state for backend in details.backends}
                    if details.values.get("backends") == self.group and states.get(node) == state:
                        yield host, group, name

    def _inputs(self) -> StatusInputs:
        return StatusInputs.from_agent(agent.status(self.run_dir, peers=True))
