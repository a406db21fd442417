"""Checks that a group's clients wait only for its move (rule 33.7)."""

from collections.abc import Callable

from hamgr.model.effects import RunService
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.types import CLIENTS, Epoch, GroupName, NodeName
from tests.simulator.cluster import ScenarioCluster
from tests.simulator.hosts.host import Host
from tests.simulator.hosts.services import READ_ONLY


class QuiescingChecker:
    """Checks when clients are held back, and that they are released if their group stays."""

    def __init__(self, world: ScenarioCluster, violate: Callable[[str, str], None]) -> None:
        self._world = world
        self._violate = violate
        self._held: dict[NodeName, dict[GroupName, Epoch]] = {}

    def on_incarnation(self, host: Host) -> None:
        """Leave the clients that a former agent has held back to their deadline."""
        self._held.pop(host.name, None)

    def on_effect(self, host: Host, effect: RunService) -> None:
        """Track the held clients, and check that they need not wait for another preparation."""
        held = self._held.setdefault(host.name, {})
        if (effect.service, effect.action) != (CLIENTS, "prepare"):
            if effect.service == CLIENTS or effect.action not in READ_ONLY:
                held.pop(effect.group, None)
            return
        held[effect.group] = effect.epoch
        if self._world.counts["fault configure"]:
            return  # The node may know other constraints.
        together = [group.name for group in self._world.spec.colocation_set(effect.group)]
        for each in host.services.actions():
            if each.action == "prepare" and each.service != CLIENTS and each.group in together:
                self._violate(
                    "quiescing",
                    f"{host.name} holds the clients of {effect.group} while {each.group} prepares",
                )

    def on_heartbeat(self, host: Host, heartbeat: Heartbeat) -> None:
        """Check that no clients wait for a group that serves and has no preparation order."""
        held = self._held.get(host.name, {})
        for report in heartbeat.groups if held else ():
            if not report.up or held.get(report.group) != report.epoch:
                held.pop(report.group, None)
                continue
            assert host.agent is not None
            group = host.agent.engine.controller.groups[report.group]
            # A reply is built before the engine acts, so the same event can have stopped the group.
            if group.local.is_up() and group.preparation.order is None:
                self._violate("quiescing", f"{host.name} still holds the clients of {report.group}")
