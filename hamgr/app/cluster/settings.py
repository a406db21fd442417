"""The actions by which an operation changes an application's settings, or restores them."""

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from msgspec import Struct

from hamgr.admin.changes.proposal import absence
from hamgr.admin.changes.trial_rules import TrialAssessment, new_trial
from hamgr.admin.operations.clone_restart import CloneRestart
from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.groups import RestartGroup, stop_groups, with_dependents
from hamgr.admin.operations.procedure import cluster_of, is_down, standby_nodes
from hamgr.admin.operations.revision import (
    applied_record,
    await_revision,
    settled_record,
    store_revision,
    valid_config,
)
from hamgr.app.cluster.checks import reports, running_on
from hamgr.app.cluster.releases import CHECK_S
from hamgr.app.cluster.setup import applied_application, failed_groups
from hamgr.app.health import check_server
from hamgr.config.apps.application import Application
from hamgr.config.revisions import revisions, unpack
from hamgr.control import text_hash
from hamgr.model.records import Trial
from hamgr.model.types import SECOND, GroupName, NodeName, RequestKind
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs

STABLE_S = 10.0
"""How long restarted processes must keep running. One without a health check, such as a scheduler,
counts as started before it has read its settings."""


class Baseline(Struct, frozen=True, kw_only=True):
    """The state of an application before a change."""

    running: tuple[NodeName, ...] = ()
    """The nodes on which its servers were up."""
    is_healthy: bool = False
    """Whether one of them passed the health check."""
    is_failing: bool = False
    """Whether the servers were down or crashing. They then restart together, because a rolling
    restart depends on those that still have the faulty settings."""
    stopped: tuple[GroupName, ...] = ()
    """The groups that an operator had stopped. They stay stopped."""
    inactive: tuple[GroupName, ...] = ()
    """The groups that ran nowhere."""
    trial: Trial | None = None


@dataclass(frozen=True)
class SettingsChange:
    """The actions of `hamgr app configure`. They raise OperationError."""

    run: OperationAttempt
    name: str

    def baseline(self, revision: int, *, is_undo: bool) -> Baseline:
        """Return what works now. Refuse if `revision` is outdated, or a restart would be unsafe."""
        if applied_record(self.run.run_dir).revision != revision:
            raise OperationError("the configuration has just changed", "repeat this command")
        inputs = self.run.inputs()
        status = build_status(inputs)
        names = [spec.name for spec in cluster_of(inputs).groups]
        running = running_on(inputs, self._servers)
        present = (node for node in status.nodes if not absence(inputs.agents.get(node.name)))
        is_healthy = any(not self._health_error(node) for node in running)
        crashed = {node for node in inputs.agents if _has_crashed(inputs, self._servers, node)}
        # With an undo, the operator blames the settings, so the other nodes are expected to follow.
        is_suspect = is_undo and (bool(crashed) or not is_healthy)
        before = Baseline(
            running=tuple(running),
            is_healthy=is_healthy,
            is_failing=is_suspect or crashed.issuperset(running),
            stopped=tuple(name for name in names if inputs.group_plan(name).stop),
            inactive=tuple(name for name in names if not running_on(inputs, name)),
            trial=new_trial(status, {node.name: node.incarnation or 0 for node in present}),
        )
        for group in self._groups(before) if is_healthy and not before.is_failing else ():
            if not self._is_rolling(group):
                RestartGroup(group).check(inputs)
        return before

    def store(self, wanted: str) -> None:
        """Store the proposal whose text has the hash `wanted`, and wait until the nodes have it."""

        def change(present: str) -> str:
            proposal = applied_record(self.run.run_dir).proposal
            for text in (present, unpack(proposal.packed) if proposal else ""):
                if text_hash(text) == wanted:
                    return text
            raise OperationError("the tested change has been withdrawn", "repeat this command")

        await_revision(self.run, store_revision(self.run, change))

    def watch(self, before: Baseline) -> None:
        """Fail if the stored revision harms a group, by the rules of a trial (rule 36.3).

        The same command may have changed something that needs no restart, such as the address.
        """
        assert before.trial is not None
        record = applied_record(self.run.run_dir)
        former = valid_config(unpack(record.history[0].packed))
        assessment = TrialAssessment(former, valid_config(record.document), before.trial)
        began = time.monotonic()

        def obstacle(inputs: StatusInputs) -> str:
            age_s = time.monotonic() - began
            assessment.observe(build_status(inputs), age_s, age_s)
            if assessment.has_failed:
                raise OperationError("; ".join(assessment.failures))
            return "" if assessment.has_passed or assessment.is_overdue else "watching the result"

        self.run.poll(obstacle, math.inf)

    def withdraw(self, revision: int) -> None:
        """Store the text of `revision` again, and wait until the nodes have it."""

        def choose() -> str:
            # Settle the record first, or a delayed write of `store` could succeed afterwards. The
            # history of a very large configuration has only the previous revision.
            known = revisions(settled_record(self.run))
            return [each for each in known if each.revision >= revision][-1].text_hash

        wanted = self.run.remember("former text", choose)
        known = revisions(applied_record(self.run.run_dir))
        text = next(unpack(each.packed) for each in known if each.text_hash == wanted)
        await_revision(self.run, store_revision(self.run, lambda _: text))

    def restart(self, before: Baseline) -> None:
        """Restart the servers and then the other processes. Fail at the first error of one."""
        self._restart(before, is_return=False)

    def recover(self, before: Baseline) -> None:
        """After `withdraw`, restart what does not work or has started with other settings."""
        inputs = self.run.inputs()
        stopped = (g.name for g in cluster_of(inputs).groups if inputs.group_plan(g.name).stop)
        if interrupted := tuple(name for name in stopped if name not in before.stopped):
            self.run.request("ending the restart", RequestKind.START, groups=interrupted)
        if before.running:
            self._restart(before, is_return=True)

    def _restart(self, before: Baseline, *, is_return: bool) -> None:
        run = self.run
        groups = self._groups(before)
        self._clear_failures(groups)
        restarted: list[GroupName] = []
        for group in groups:
            if self._is_rolling(group) and not before.is_failing:
                self._roll(before, is_return=is_return)
            elif group not in restarted:
                choose = partial(self._stopping_with, group, is_return=is_return)
                if names := run.remember(f"{group}: groups", choose).split():
                    with run.scope(group):
                        run.remember("result", partial(self._stop_and_start, names, before))
                    restarted += names

    def _stopping_with(self, group: GroupName, *, is_return: bool) -> str:
        """Return the names of the groups that restart with `group`, or "" if it need not."""
        inputs = self.run.inputs()
        nodes = running_on(inputs, group)
        if is_return and nodes and not any(self._is_affected(group, node) for node in nodes):
            return ""
        return " ".join(with_dependents(inputs, group))

    def _stop_and_start(self, names: Sequence[GroupName], before: Baseline) -> None:
        stop_groups(self.run, names, scope=names[0], temporary=True)
        self._clear_failures(names)
        began = time.monotonic()
        self.run.request(f"starting {', '.join(names)}", RequestKind.START, groups=tuple(names))
        awaited = [name for name in names if name == self._servers or name not in before.inactive]
        self._verify(awaited, [*self._app.nodes], before, began)

    def _roll(self, before: Baseline, *, is_return: bool) -> None:
        def choose() -> str:
            inputs = self.run.inputs()
            nodes = before.running if is_return else self._app.server_nodes
            due = [n for n in nodes if not (is_down(inputs, n) or n in standby_nodes(inputs))]
            if is_return:
                due = [node for node in due if self._is_affected(self._servers, node)]
            # Begin with the nodes that serve nobody, so that the last working one never stops.
            return " ".join(sorted(due, key=partial(CloneRestart(self._servers).serves, inputs)))

        for node in self.run.remember("nodes", choose).split():
            self.run.remember(f"{node}: result", partial(self._restart_node, node, before))

    def _restart_node(self, node: NodeName, before: Baseline) -> None:
        clone = CloneRestart(self._servers)
        # A server that is not up reads the settings at its next attempt to start. If an attempt was
        # in progress when they changed, it may have read either version, and must start once more.
        if node not in running_on(self.run.inputs(), self._servers):
            self._verify([self._servers], [node], before, time.monotonic())
            if not self._is_outdated(node):
                return
        inputs = self.run.inputs()
        if node in running_on(inputs, self._servers):
            serving = [each for each in self._app.server_nodes if clone.serves(inputs, each)]
            if not clone.attempt(self.run, node, serving if node in serving else [], node):
                return  # The node has failed, and reads the settings when it returns.
        self._verify([self._servers], [node], before, time.monotonic())

    def _verify(
        self, groups: Sequence[GroupName], nodes: Sequence[NodeName], before: Baseline, began: float
    ) -> None:
        """Wait until each group works on one of `nodes`. Fail at an error since `began`."""

        def starting(inputs: StatusInputs) -> str:
            for group in groups:
                for node in nodes:
                    _require_no_error(inputs, group, node, time.monotonic() - began)
            if all(is_down(inputs, node) for node in nodes):
                return ""
            missing = [name for name in groups if {*nodes}.isdisjoint(running_on(inputs, name))]
            return f"waiting for {', '.join(missing)}" if missing else ""

        def unhealthy(inputs: StatusInputs) -> str:
            active = (node for node in running_on(inputs, self._servers) if node in nodes)
            return starting(inputs) or next(filter(None, map(self._health_error, active)), "")

        self.run.require(starting)
        self.run.poll(lambda inputs: starting(inputs) or "watching the processes", STABLE_S)
        # Servers that were already overloaded may fail the check although the change helps them.
        needs_health = self._servers in groups and before.is_healthy
        if needs_health and (error := self.run.poll(unhealthy, CHECK_S)):
            raise OperationError(error)

    def _is_affected(self, group: GroupName, node: NodeName) -> bool:
        if node not in running_on(self.run.inputs(), group) or self._is_outdated(node):
            return True
        return group == self._servers and bool(self._health_error(node))

    def _is_outdated(self, node: NodeName) -> bool:
        report = reports(self.run.inputs(), self.name).get(node)
        return bool(report and report.needs_restart)

    def _health_error(self, node: NodeName) -> str:
        self.run.save()  # Several checks can time out, and the agent kills a silent worker.
        return check_server(self._app, node)

    def _clear_failures(self, groups: Sequence[GroupName]) -> None:
        for group in failed_groups(self.run.inputs(), groups):
            self.run.request(f"clearing the failures of {group}", RequestKind.CLEAR, group=group)

    def _groups(self, before: Baseline) -> list[GroupName]:
        specs = map(cluster_of(self.run.inputs()).group, self._app.process_groups)
        return [s.name for s in specs if s and s.services and s.name not in before.stopped]

    def _is_rolling(self, group: GroupName) -> bool:
        cluster = cluster_of(self.run.inputs())
        spec = cluster.group(group)
        return bool(group == self._servers and spec and spec.clone and not cluster.has_one_node)

    @property
    def _app(self) -> Application:
        return applied_application(self.run, self.name)

    @property
    def _servers(self) -> GroupName:
        return f"{self.name}-app"


def _has_crashed(inputs: StatusInputs, group: GroupName, node: NodeName) -> bool:
    view = inputs.group_view(group, node)
    return view is not None and any(service.crashes for service in view.services)


def _require_no_error(inputs: StatusInputs, group: GroupName, node: NodeName, age_s: float) -> None:
    view = inputs.group_view(group, node)
    for service in view.services if view else ():
        if service.last_error_ago is not None and service.last_error_ago / SECOND < age_s:
            raise OperationError(f"{group}/{service.name} fails on {node}: {service.last_error}")
