"""Arranges one observation for display. The status has already decided what is a problem."""

from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

from hamgr.admin.operations import tracking
from hamgr.control import nodes_in_standby
from hamgr.model.database.summary import Summary
from hamgr.model.event_log import EntryKind
from hamgr.model.probes import Expectations
from hamgr.model.types import GroupName, InstanceState, NodeName
from hamgr.ports import DetailValue
from hamgr.status.causes import RootCause, by_cause
from hamgr.status.codes import Trait
from hamgr.status.formatting import listed, plural
from hamgr.status.model import (
    SEVERITIES,
    GroupRow,
    Health,
    NodeRow,
    Problem,
    ProblemCode,
    Requirement,
    ServiceRole,
    overall_health,
)
from hamgr.status.user_impact import can_judge, outage_origins, unserved_groups, unverified_groups
from hamgr.status.what_if import Loss, WhatIf
from hamgr.web.monitoring.collector import PollResult

STALE_AFTER_S = 8.0
"""An older observation is not presented as the current state."""


class Label(NamedTuple):
    """A text and the CSS class that colours it: a `Health`, `ready` or `idle`."""

    level: str
    text: str


class DatabaseView(NamedTuple):
    """A replicated database. `details` are those of its primary."""

    group: GroupName
    name: str
    summary: Summary | None
    details: dict[str, DetailValue]
    has_backups: bool
    recoverable: Requirement | None


class DashboardView:
    """What the pages show of the cluster at the Unix time `now`."""

    def __init__(self, observation: PollResult, now: float) -> None:
        self.status = status = observation.status
        self.agent = agent = observation.agent
        self._observation = observation
        self.age_s = abs(now - observation.time)
        self.health = status.health if self.age_s <= STALE_AFTER_S else Health.UNKNOWN
        self.is_known = can_judge(status) and self.age_s <= STALE_AFTER_S
        self.groups = {each.name: each for each in status.groups}
        self.nodes = {each.name: each for each in status.nodes}
        self.expected = (agent and agent.expected) or Expectations()
        self.members = {each.name: each.nodes for each in agent.spec.groups} if agent else {}
        self.standby = nodes_in_standby(agent) if agent else ()
        self.operations = tracking.reports(agent)[::-1] if agent else []
        self.problems = [each for each in status.problems if each.text]
        self.causes = by_cause(self.problems)
        self.unserved = unserved_groups(status)
        self._unverified = unverified_groups(status)

    @property
    def headline(self) -> Label:
        """The answer to whether users are served."""
        if not self.is_known:
            return Label(self.health, "This node cannot tell whether users are served")
        if label := self._application_headline():
            return label
        if self.unserved:
            origins = listed(outage_origins(self.status))
            return Label(Health.FAILED, f"Users are affected by an outage of {origins}")
        if self.status.health is Health.FAILED:
            return Label(Health.FAILED, "Users or their data are at risk")
        if self._unverified:
            return Label(Health.UNKNOWN, "Nothing confirms that all users are served")
        if not self.groups:
            return Label(self.status.health, "No group is configured")
        if self.status.problems:
            return Label(self.status.health, "Users are served, but the cluster needs attention")
        return Label(self.status.health, "Users are served")

    def _application_headline(self) -> Label | None:
        """Return the state of the worst application, unless the cluster has something worse."""
        rows = sorted(self.status.applications, key=lambda each: -SEVERITIES.index(each.health))
        if not rows or {*self.unserved, *self._unverified} & {*self.other_groups}:
            return None
        if self.status.health is Health.FAILED and rows[0].health is not Health.FAILED:
            return None
        level = max(rows[0].health, self.status.health, key=SEVERITIES.index)
        return Label(level, f"{rows[0].name}: {rows[0].text}")

    @cached_property
    def other_groups(self) -> list[GroupName]:
        """The groups that belong to no application, the worst first."""
        described = {name for each in self.status.applications for name in each.groups}
        return [name for name in self.states if name not in described]

    @property
    def evidence(self) -> list[list[Requirement]]:
        """The requirements that are met, by code, with those about clients first."""
        found: dict[ProblemCode, list[Requirement]] = {}
        for each in sorted(self.status.met, key=lambda each: not each.code.has(Trait.OUTAGE)):
            found.setdefault(each.code, []).append(each)
        return list(found.values())

    def losses(self) -> list[Loss]:
        """Return what the failure of each running node would do; nothing if that is unknown."""
        return WhatIf(self.agent, self.status).losses() if self.agent and self.is_known else []

    def began(self, problem: Problem) -> float | None:
        """Return the Unix time since which the event log has had a problem without a break."""
        now = self._observation.time
        times = (
            each.began
            for each in self._observation.entries
            if each.kind is EntryKind.PROBLEM and each.ended >= now and each.subject == problem.key
        )
        return min(times, default=None)

    def causes_of(self, problems: Sequence[Problem]) -> list[RootCause]:
        """Return the causes to which some problems belong."""
        keys = {each.cause or each.key for each in problems}
        return [each for each in self.causes if each.problem.key in keys]

    def group_problems(self, name: GroupName) -> list[Problem]:
        """Return the problems whose subject begins with a group."""
        return [each for each in self.problems if each.about.group == name]

    def node_problems(self, name: NodeName) -> list[Problem]:
        """Return the problems whose subject ends with a node."""
        return [each for each in self.problems if each.about.node == name]

    def is_stopped(self, name: GroupName) -> bool:
        """Return whether an operator has stopped a group."""
        return any(each.code is ProblemCode.GROUP_STOPPED for each in self.group_problems(name))

    @cached_property
    def states(self) -> dict[GroupName, Label]:
        """The state of each group, the worst first, and then those that have lost a node."""
        lost = {node.name for node in self.status.nodes if not node.alive}
        names = sorted(self.groups, key=lambda name: lost.isdisjoint(self.members.get(name, ())))
        states = ((name, self._group_state(self.groups[name])) for name in names)
        return dict(sorted(states, key=lambda each: -SEVERITIES.index(each[1].level)))

    def in_request_order(self, names: Sequence[GroupName]) -> list[GroupName]:
        """Sort groups so that each precedes those that it needs, as a request passes them."""
        return sorted(names, key=lambda name: -len(self.expected.needs.get(name, ())))

    def _group_state(self, group: GroupRow) -> Label:
        health = overall_health(self.group_problems(group.name))
        if not self.is_known:
            return Label(Health.UNKNOWN, "Unknown")
        if group.name in self.unserved:
            return Label(health, "Stopped" if self.is_stopped(group.name) else "Not serving")
        if health is Health.FAILED:
            return Label(health, "At risk")
        if needed := set(self.unserved).intersection(self.expected.needs.get(group.name, ())):
            return Label(Health.FAILED, f"Needs {listed(sorted(needed), 1)}")
        if group.name in self._unverified:
            return Label(Health.UNKNOWN, "Unverified")
        if group.in_maintenance:
            return Label(health, "Maintenance")
        return Label(health, "Serving" if health is Health.HEALTHY else "Degraded")

    def node_state(self, node: NodeRow) -> Label:
        """Return the state of a node."""
        if not node.alive and not self.is_known:
            return Label(Health.UNKNOWN, "No contact")
        if not node.alive:
            return Label(Health.FAILED, node.state.capitalize())
        text = "Standby" if node.standby else node.state.capitalize()
        if found := self.node_problems(node.name):
            return Label(overall_health(found), f"{text}, {plural(len(found), 'problem')}")
        return Label("idle" if node.standby else Health.HEALTHY, text)

    def cell(self, group: GroupRow, node: NodeRow) -> Label | None:
        """Return what a node does for a group, or None if it is not one of its nodes."""
        is_active = node.name in (group.active or ())
        if not is_active and node.name not in self.members.get(group.name, ()):
            return None
        if not node.alive:
            return self.node_state(node)
        if node.name in (group.moving or ()):
            return Label(Health.DEGRADED, "Starting or stopping")
        rows = [row for row in group.services if row.node == node.name]
        for row in rows:
            if row.state in (InstanceState.FAILED, InstanceState.BLOCKED):
                return Label(Health.FAILED, row.state.capitalize())
        for row in rows:
            if not is_active and row.state in (InstanceState.STARTING, InstanceState.STOPPING):
                return Label(Health.DEGRADED, row.state.capitalize())
        roles = {row.role for row in rows if row.state is not InstanceState.STOPPED}
        has_problem = any(
            p.about.node == node.name and p.subject != group.name
            for p in self.group_problems(group.name)
        )
        if is_active:
            state = self.states[group.name]
            role = "Primary" if ServiceRole.PRIMARY in roles else "Active"
            if state.level in (Health.FAILED, Health.UNKNOWN):
                return Label(state.level, f"{role}, {state.text.lower()}")
            return Label(Health.DEGRADED if has_problem else Health.HEALTHY, role)
        parts = ["replica"] if ServiceRole.REPLICA in roles else []
        parts += ["successor"] if node.name == group.successor else []
        idle = "standby" if node.standby else "stopped" if group.clone else "passive"
        level = Health.DEGRADED if has_problem else "ready" if parts else "idle"
        return Label(level, (", ".join(parts) or idle).capitalize())

    @cached_property
    def databases(self) -> list[DatabaseView]:
        """The databases, with those of the worst groups first."""
        expected = self.expected
        return [
            self._database(self.groups[name], service, (name, service) in expected.backups)
            for name in self.states
            for group, service in expected.databases
            if group == name
        ]

    def _database(self, group: GroupRow, service: str, has_backups: bool) -> DatabaseView:
        name = f"{group.name}/{service}"
        agents = self._observation.agents
        active = group.active or ()
        views = (
            agents[node].databases.get(group.name, {}).get(service)
            for node in (*active, *agents)
            if node in agents
        )
        details = (
            row.details for row in group.services if row.name == service and row.node in active
        )
        # The period of an application's database also depends on the backups of its files.
        related = {g for a in self.status.applications if group.name in a.groups for g in a.groups}
        findings = (
            each
            for each in (*self.status.problems, *self.status.met)
            if each.code is ProblemCode.NOT_RECOVERABLE
            if each.subject == name
            or (each.about.group in related and each in self.status.problems)
        )
        summary = next(filter(None, views), None)
        return DatabaseView(
            group.name, name, summary, next(details, {}), has_backups, next(findings, None)
        )
