"""The steps by which an operation changes an application's software (rule 35.11).

The operation only adds a release to the configuration, or withdraws it. Each node then drains
itself and follows, also one that returns later.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial

from hamgr.admin.operations.clone_restart import RETRY_S, CloneRestart
from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.procedure import is_down, standby_nodes
from hamgr.admin.operations.revision import (
    applied_record,
    await_revision,
    store_revision,
    valid_config,
)
from hamgr.app.health import check_health
from hamgr.config.apps.application import Application, bracketed
from hamgr.config.apps.profile import MAIN_SERVER
from hamgr.model.types import SECOND, GroupName, NodeName, RequestKind
from hamgr.ports import AppReport
from hamgr.status.inputs import StatusInputs

CHECK_S = 30.0
"""How long a server that has started may fail the health check."""


def reports(inputs: StatusInputs, app: str) -> dict[NodeName, AppReport]:
    """Return the report of each node of an application that answers."""
    return {node: each.apps[app] for node, each in inputs.agents.items() if app in each.apps}


def running_on(inputs: StatusInputs, group: GroupName) -> list[NodeName]:
    """Return the nodes that answer, and on which a group is up."""
    return [n for n in sorted(inputs.agents) if (view := inputs.group_view(group, n)) and view.up]


@dataclass(frozen=True)
class ReleaseChange:
    """One change of the releases. The methods raise OperationError."""

    run: OperationAttempt
    name: str

    @cached_property
    def app(self) -> Application:
        """The application, before or after the change."""
        return valid_config(applied_record(self.run.run_dir).document).application(self.name)

    def serving_nodes(self) -> list[NodeName]:
        """Return the nodes whose servers ran at the first call."""
        run = self.run
        return run.remember(
            "nodes", lambda: " ".join(running_on(run.inputs(), self._servers))
        ).split()

    def store(self, change: Callable[[str], str]) -> str:
        """Run a step that stores the revision, and return its digest."""
        return self.run.remember("revision", lambda: store_revision(self.run, change))

    def roll(self, change: Callable[[str], str], nodes: Sequence[NodeName]) -> None:
        """Store the revision, and let one node after the other follow it and pass the check."""
        run = self.run
        run.remember("spared", lambda: self._spare([*self.app.nodes]))
        digest = self.store(change)
        run.remember("adopted", lambda: await_revision(run, digest))
        for index, node in enumerate(nodes):
            with run.part(node):
                run.step("changing the software", partial(self._switch, node, nodes[index + 1 :]))
                if run.checkpoint.failure:
                    self.clear_failures()
                run.step("checking the new servers", partial(self._return, node))

    def vacate(self, node: NodeName) -> None:
        """Within a step, move the single processes away, which would otherwise fail over."""
        for group in self.app.process_groups:
            inputs = self.run.inputs()
            if group != self._servers and node in running_on(inputs, group):
                self.run.request(
                    f"moving {group} away", RequestKind.SWITCHOVER, RETRY_S, group=group
                )

    def clear_failures(self) -> None:
        """Run steps after which the failures of one version no longer delay another."""
        for group in self.app.process_groups:
            self.run.request(f"clearing the failures of {group}", RequestKind.CLEAR, group=group)

    def await_software(self, nodes: Sequence[NodeName]) -> None:
        """Within a step, wait until those of the nodes that run have the revision's software."""

        def obstacle(inputs: StatusInputs) -> str:
            found = reports(inputs, self.name)
            waiting = []
            for node in (each for each in nodes if not is_down(inputs, each)):
                if node not in found or found[node].is_outdated:
                    waiting.append(node)
                if node in found and found[node].has_failed:
                    raise OperationError(f"on {node}, {found[node].problems[0].partition('; ')[0]}")
                if node in found and (refusal := inputs.agents[node].process.config_refused):
                    raise OperationError(f"{node} has rejected the revision: {refusal}")
            return f"waiting for {', '.join(waiting)}" if waiting else ""

        self.run.require(obstacle)

    def await_servers(self, nodes: Sequence[NodeName]) -> None:
        """Within a step, wait until the servers of those nodes that can serve pass the check."""
        run = self.run
        began = time.monotonic()

        def expected(inputs: StatusInputs) -> list[NodeName]:
            return [n for n in nodes if not (is_down(inputs, n) or n in standby_nodes(inputs))]

        def starting(inputs: StatusInputs) -> str:
            for node in expected(inputs):
                view = inputs.group_view(self._servers, node)
                for service in view.services if view else ():
                    if 0 < (service.last_error_ago or 0) / SECOND < time.monotonic() - began:
                        raise OperationError(
                            f"{service.name} fails on {node}: {service.last_error}"
                        )
            missing = [n for n in expected(inputs) if n not in running_on(inputs, self._servers)]
            return f"waiting for {', '.join(missing)}" if missing else ""

        def unhealthy(inputs: StatusInputs) -> str:
            for node in expected(inputs):
                origin = f"http://{bracketed(str(self.app.nodes[node][0]))}:{self.app.ports[MAIN_SERVER]}"
                if error := check_health(self.app, origin):
                    return f"{node} fails the health check: {error}"
            return ""

        run.require(starting)
        if error := run.poll(unhealthy, CHECK_S):
            raise OperationError(error)

    @property
    def _servers(self) -> GroupName:
        return f"{self.name}-app"

    def _spare(self, nodes: Sequence[NodeName]) -> None:
        self.run.save(spared=tuple(f"{self.name}/{node}" for node in nodes))

    def _switch(self, node: NodeName, later: Sequence[NodeName]) -> None:
        def obstacle(inputs: StatusInputs) -> str:
            serving = [n for n in self.app.nodes if CloneRestart(self._servers).serves(inputs, n)]
            return "no other node serves" if serving == [node] else ""

        if (report := reports(self.run.inputs(), self.name).get(node)) and report.is_outdated:
            self.run.require(obstacle)
            self.vacate(node)
        self._spare(later)
        self.await_software([node])

    def _return(self, node: NodeName) -> None:
        def obstacle(inputs: StatusInputs) -> str:
            is_up = node in running_on(inputs, self._servers)
            is_unused = is_up and not CloneRestart(self._servers).serves(inputs, node)
            return f"a proxy does not use {node}" if is_unused else ""

        self.await_servers([node])
        self.run.require(obstacle)
