"""The steps by which an operation changes an application's software (rule 35.11).

A *release* is an entry in the configuration with the commands that install and revert a version.
The operation only adds or removes this entry. Each node then stops its own servers and runs the
command by itself. A node that is down does so when it returns.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, partial

from hamgr.admin.operations.clone_restart import RETRY_S, CloneRestart
from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.procedure import is_down, standby_nodes
from hamgr.admin.operations.revision import (
    applied_record,
    await_revision,
    settled_record,
    store_revision,
)
from hamgr.app import edits
from hamgr.app.cluster import checks
from hamgr.app.cluster.checks import reports, running_on
from hamgr.app.cluster.downtime import Downtime
from hamgr.app.cluster.setup import applied_application
from hamgr.app.health import check_server
from hamgr.app.restart import RestartApp
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import StoredRelease
from hamgr.model.types import SECOND, GroupName, NodeName, RequestKind
from hamgr.status.inputs import StatusInputs

CHECK_S = 30.0
"""How long to wait for a newly started server to pass the health check."""


@dataclass(frozen=True)
class ReleaseChange:
    """The actions that upgrade or downgrade the nodes' software. They raise OperationError."""

    run: OperationAttempt
    name: str

    @cached_property
    def app(self) -> Application:
        """The application's configuration. It is cached, so it misses later changes of releases."""
        return applied_application(self.run, self.name)

    def serving_nodes(self) -> list[NodeName]:
        """Return the nodes that run the application's servers.

        With `single_server`, the nodes to which the application can fail over are listed first.
        """
        return checks.usable_nodes(self.run.inputs(), self._servers)

    def version(self) -> str:
        """Return the version of the nodes' software, for a message."""
        return " and ".join(checks.versions(self.run.inputs(), self.name)) or "unknown"

    def next_number(self) -> str:
        """Return the configuration's next revision number, which identifies a new release."""
        return str(applied_record(self.run.run_dir).revision + 1)

    def require_no_stray(self) -> None:
        """Refuse if an unreachable node could go on serving users with its present version."""
        checks.require_no_stray(self.run.inputs(), self.name)

    def add(self, number: str, release: StoredRelease) -> None:
        """Add `release` to the configuration, which makes the nodes install its software."""
        change = partial(edits.with_release, name=self.name, number=number, release=release)
        digest = store_revision(self.run, change)
        # Wait until the local agent has read the stored revision from ZooKeeper. Later actions ask
        # this agent for the configuration, and would otherwise get it without the release.
        self.run.require(lambda _: "" if self._digest() == digest else "reading the revision")

    def await_one_version(self) -> None:
        """Wait until the running nodes have installed the release. Fail if versions differ."""
        await_revision(self.run, self._digest())
        self.await_software()
        versions = checks.versions(self.run.inputs(), self.name)
        if len(versions) > 1:
            raise OperationError(f"the nodes have got the versions {' and '.join(versions)}")

    def withdraw(self, number: str) -> None:
        """Remove release `number` from the configuration, so that the nodes revert its software.

        Wait until the running nodes have read the change, but not until they have reverted.
        """
        self._remove(number)
        self._clear_failures()

    def roll_out(self, number: str, release: StoredRelease, nodes: Sequence[NodeName]) -> None:
        """Add `release` to the configuration, and have `nodes` install it one at a time.

        Each node must pass the health check before the next one begins.
        """
        self.run.remember("spare all", lambda: self._spare([*self.app.nodes]))
        self.add(number, release)
        await_revision(self.run, self._digest())
        self._roll(nodes, is_return=False)

    def roll_back(self, number: str, nodes: Sequence[NodeName]) -> None:
        """Undo all or a part of `roll_out`, on one node after the other."""
        self.run.remember("spare all", lambda: self._spare([*self.app.nodes]))
        self._remove(number)
        self._roll(nodes, is_return=True)
        self.run.remember("restart", self._restart_outdated)

    def vacate_primary(self) -> None:
        """Move the schedulers and services away from the node of the database's primary."""
        if self._has_one_node:
            return
        with self.run.part("rehearsal"):
            for node in running_on(self.run.inputs(), self.app.group("db")):
                self._vacate(node)

    def follow_rehearsal(self) -> None:
        """In a one-node cluster, stop the application while a test upgrade replaces its software.

        A rehearsal restores a backup, installs the new version, tests it, and reverts it. Call this
        method repeatedly meanwhile. It stops the application only for the last three parts, so
        users keep working during the slow restore.
        """
        if not self._has_one_node:
            return
        for report in reports(self.run.inputs(), self.name).values():
            if report.is_outdated:
                self.run.remember("pause", self._pause)
            elif self.run.checkpoint.closed:
                self._resume()

    def end_rehearsal(self) -> None:
        """Wait until the node that has tested an upgrade has reverted its software.

        If `follow_rehearsal` has stopped the application, start it again.
        """
        if not self._has_one_node:
            self.await_software()
            return
        # Stop the application if the node still has to revert its software, as after an interrupted
        # rehearsal. The node does not begin to revert while the application runs.
        self.follow_rehearsal()
        self.await_software()
        if self.run.checkpoint.planned_until:
            self._resume()

    def await_software(self) -> None:
        """Wait until each running node has installed the version that its configuration names."""
        self._await_software([*self.app.nodes])

    @property
    def _has_one_node(self) -> bool:
        return len(self.app.nodes) == 1

    def _pause(self) -> None:
        """Stop the application for a change of its software.

        The data is not changed, so the operator may end this stop with a plain `hamgr app start`.
        """
        Downtime(self.run, self.name).begin("", keeps_backups=True)

    def _resume(self) -> None:
        Downtime(self.run, self.name).end()
        # Clear the downtime's deadline, so that a later downtime of this operation gets a new one.
        self.run.save(planned_until=0)

    def _switch_in_place(self) -> None:
        """Stop the application in a one-node cluster, change its software, and start it again.

        Users get the maintenance page until the servers pass the health check.
        """
        downtime = Downtime(self.run, self.name)
        self.run.remember("pause", self._pause)
        self._spare([])
        self.run.step("changing the software", self.await_software)
        self._clear_failures()
        downtime.start_services()
        downtime.start_servers()
        self.await_servers([*self.app.nodes])
        self._resume()

    def _digest(self) -> str:
        return applied_record(self.run.run_dir).digest

    def _remove(self, number: str) -> None:
        # First prevent a delayed write of `add` from succeeding. Otherwise, we could find no
        # release to remove, and the release could appear afterwards. The nodes would then run the
        # upgraded software on data that was never migrated.
        settled_record(self.run)
        change = partial(edits.without_release, name=self.name, number=number)
        await_revision(self.run, store_revision(self.run, change))

    def _roll(self, nodes: Sequence[NodeName], *, is_return: bool) -> None:
        run = self.run
        if self._has_one_node:
            self._switch_in_place()
            return
        for index, node in enumerate(nodes):
            with run.part(node):
                run.step("changing the software", partial(self._switch, node, nodes[index + 1 :]))
                if is_return:
                    self._clear_failures()
                if self.app.profile.single_server:
                    self._move_to(node)
                run.step("checking the new servers", partial(self._return, node))

    def _move_to(self, node: NodeName) -> None:
        """Move the application's only server to `node`, to test the software on that node."""

        def is_absent(inputs: StatusInputs) -> bool:
            return is_down(inputs, node) or node in standby_nodes(inputs)

        def obstacle(inputs: StatusInputs) -> str:
            view = inputs.group_view(self._servers, node)
            is_ready = view and view.eligible and inputs.group_plan(self._servers).holder
            return "" if is_ready or is_absent(inputs) else f"{node} cannot run the server yet"

        self.run.remember("eligible", partial(self.run.require, obstacle))
        if not is_absent(self.run.inputs()):
            text = "moving the server here"
            self.run.request(text, RequestKind.SWITCHOVER, RETRY_S, group=self._servers, node=node)

    def _restart_outdated(self) -> None:
        """Restart the application if its configuration files have changed since it started.

        This happens when an upgrade is undone. All nodes had the upgrade's settings for a while,
        even those that never installed its software. A process may have started with them.
        """
        if any(each.needs_restart for each in reports(self.run.inputs(), self.name).values()):
            self.run.remember("restart begun", lambda: None)
        # Finish a restart that an earlier leader has begun, because it may have stopped a process.
        if self.run.result("restart begun") is not None:
            with self.run.part("restart"):
                RestartApp(self.name).run(self.run)

    def _vacate(self, node: NodeName) -> None:
        """Move the groups that run on only one node, such as the scheduler, away from `node`.

        Changing the node's software would otherwise stop them, and cause an unplanned failover.
        """
        groups = [group for group in self.app.process_groups if group != self._servers]
        # If the application has only one server, move that server; its scheduler moves with it.
        for group in [self._servers] if self.app.profile.single_server else groups:
            if node in running_on(self.run.inputs(), group):
                text = f"moving {group} away"
                self.run.request(text, RequestKind.SWITCHOVER, RETRY_S, group=group)

    def _clear_failures(self) -> None:
        """Clear the groups' recorded failures, which would delay their next start."""
        for group in self.app.process_groups:
            self.run.request(f"clearing the failures of {group}", RequestKind.CLEAR, group=group)

    def _await_software(self, nodes: Sequence[NodeName]) -> None:
        def obstacle(inputs: StatusInputs) -> str:
            found = reports(inputs, self.name)
            waiting = []
            for node in (each for each in nodes if not is_down(inputs, each)):
                if node not in found or found[node].is_outdated:
                    waiting.append(node)
                if node in found and found[node].has_failed:
                    raise OperationError(f"on {node}, {found[node].problems[0].cause}")
                if node in found and (refusal := inputs.agents[node].process.config_refused):
                    raise OperationError(f"{node} has rejected the revision: {refusal}")
            return f"waiting for {', '.join(waiting)}" if waiting else ""

        self.run.require(obstacle)

    def await_servers(self, nodes: Sequence[NodeName]) -> None:
        """Wait until the application servers on `nodes` run and pass the health check.

        Nodes that are down or in standby are skipped. With `single_server`, only the node that runs
        the application is checked.
        """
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
            if self.app.profile.single_server and running_on(inputs, self._servers):
                return ""
            return f"waiting for {', '.join(missing)}" if missing else ""

        def unhealthy(inputs: StatusInputs) -> str:
            checked = expected(inputs)
            if self.app.profile.single_server:
                checked = [n for n in checked if n in running_on(inputs, self._servers)] or checked
            errors = (check_server(self.app, node) for node in checked)
            return next(filter(None, errors), "")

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
            if self.app.profile.single_server:
                serving = checks.usable_nodes(inputs, self._servers)
            return "no other node serves" if serving == [node] else ""

        if (report := reports(self.run.inputs(), self.name).get(node)) and report.is_outdated:
            self.run.require(obstacle)
            self._vacate(node)
        self._spare(later)
        self._await_software([node])

    def _return(self, node: NodeName) -> None:
        def obstacle(inputs: StatusInputs) -> str:
            is_up = node in running_on(inputs, self._servers)
            is_unused = is_up and not CloneRestart(self._servers).serves(inputs, node)
            return f"a proxy does not use {node}" if is_unused else ""

        self.await_servers([node])
        self.run.require(obstacle)
