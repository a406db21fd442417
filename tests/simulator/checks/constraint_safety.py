"""Checks `start_after` and anti-colocation whenever a node starts a group.

A node learns the state of other groups from heartbeats, so the checks allow for reports that are
slightly out of date.
"""

from collections.abc import Callable

from hamgr.model.effects import AddAddresses, RunService
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.spec import GroupSpec
from hamgr.model.types import SECOND, Duration, Epoch, GroupName, Instant, NodeName
from tests.simulator.cluster import ScenarioCluster
from tests.simulator.hosts.host import Host
from tests.simulator.hosts.services import UPWARD

REPORT_LIFETIME: Duration = SECOND
"""An upper bound on how long a node relies on a group report that is not repeated."""


class ConstraintChecker:
    """Checks the starts of groups that have constraints."""

    def __init__(self, world: ScenarioCluster, violate: Callable[[str, str], None]) -> None:
        self._world = world
        self._violate = violate
        self._required = tuple(
            dict.fromkeys(name for group in world.spec.groups for name in group.start_after)
        )
        self._reported_up: dict[GroupName, Instant] = {}
        """For each group named in a `start_after`, the last time a heartbeat reported it up."""
        self._started: dict[tuple[NodeName, GroupName], Epoch] = {}

    def on_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Record which groups a heartbeat reports as up, among those other groups depend on."""
        for name in self._required:
            report = heartbeat.report(name)
            if report is not None and report.up:
                self._reported_up[name] = self._world.now

    def on_effect(self, host: Host, effect: AddAddresses | RunService) -> None:
        """Check a group's placement and order constraints if the engine's action is part of
        starting it.
        """
        group = self._world.spec.group(effect.group)
        if (
            not effect.epoch
            or group is None
            or self._world.counts["fault configure"]
            or (isinstance(effect, RunService) and effect.action not in UPWARD)
        ):
            return
        for other in self._world.spec.anti_colocated.get(group.name, ()):
            if host.active(other):
                self._violate(
                    "anti-colocation",
                    f"{host.name} starts {group.name} while running anti-colocated group {other}",
                )
        if self._started.get((host.name, group.name)) != effect.epoch:
            self._started[host.name, group.name] = effect.epoch
            self._check_required(host, group)

    def _check_required(self, host: Host, group: GroupSpec) -> None:
        assert host.agent is not None
        now, lifetime = self._world.now, REPORT_LIFETIME
        if now - host.agent.thawed_at < REPORT_LIFETIME:
            # An agent extends the timeouts of its peers by its own delay (rule 8.4).
            lifetime += host.agent.thawed_at - host.agent.frozen_at
        for name in group.start_after:
            reported_up = name in self._reported_up and now - self._reported_up[name] < lifetime
            managed = host.agent.engine.controller.groups.get(name)
            if not reported_up and (managed is None or not managed.local.is_up()):
                self._violate(
                    "start_after",
                    f"{host.name} starts {group.name} before its prerequisite {name} is up",
                )
