"""Checks the actions that engines run on services.

The services of a group must start in order and stop in reverse order. A healthy service must not be
stopped without a cause, or started twice. After the faults have ended, replicas and clones must run
on every node of their group.
"""

from collections.abc import Callable, Iterator

from hamgr.model.effects import RunService
from hamgr.model.records import UNPLANNED, Grant, GroupPlan, Plan
from hamgr.model.spec import GroupSpec, ServiceSpec
from hamgr.model.types import (
    SECOND,
    Duration,
    GroupName,
    Instant,
    Maintenance,
    NodeName,
    OnFailure,
    Role,
    ServiceName,
)
from tests.simulator.cluster import ScenarioCluster
from tests.simulator.hosts.host import Host
from tests.simulator.hosts.services import REACHES, UPWARD

PROPAGATION_MAX: Duration = 3 * SECOND
"""How long a node may still act on an outdated plan or replica state."""


class ServiceChecker:
    """Checks the service actions on all nodes, and the leader's choice of failover targets."""

    def __init__(self, world: ScenarioCluster, violate: Callable[[str, str], None]) -> None:
        self._world = world
        self._violate = violate
        self._standby_at: dict[NodeName, Instant] = {}
        """The last time at which a plan listed each node as in standby."""
        self._plan: Plan | None = None

    def planned(self, plan: Plan) -> None:
        """Check that the leader does not choose a node with a broken replica as a group's failover
        target.
        """
        for node in plan.standby:
            self._standby_at[node] = self._world.now
        before, self._plan = self._plan, plan
        reconfigured = self._world.counts["fault configure"]
        for group in self._world.spec.groups if not reconfigured else ():
            successor = plan.groups.get(group.name, UNPLANNED).successor
            known = before.groups.get(group.name, UNPLANNED).max_epoch if before is not None else 0
            if (
                successor is not None
                and successor.epoch > known
                and _long_broken(self._world.hosts[successor.node], group, self._world.now)
            ):
                self._violate(
                    "misplaced",
                    f"{successor.node} is made successor of {group.name} despite a broken replica",
                )

    def on_effect(self, host: Host, effect: RunService) -> None:
        """Check that a service action is in the correct order and is necessary."""
        group = self._world.spec.group(effect.group)
        if group is None or self._world.counts["fault configure"]:
            return  # nodes may have different configurations, and so a different order
        names = [service.name for service in group.services]
        if effect.service not in names:
            return
        at = names.index(effect.service)
        if effect.epoch:
            self._check_order(host, effect, group, at)
        elif group.clone:
            self._check_copy_order(host, effect, names[:at], names[at + 1 :])
        if (
            effect.action == "stop"
            and group.clone
            and self._works(host, effect)
            and (
                not any((group.name, name) in host.services.failed for name in names[:at])
                and not self._may_stop_clones(host)
                and not _known_plan(host, group).stop
                and host.agent is not None
                and not self._is_excluded(group, host.name, host.agent.engine.view.plan)
            )
        ):
            self._violate("needless action", f"{host.name} stops healthy service {effect.service}")
        if effect.action == "stop" and not effect.epoch and group.services[at].promotable:
            self._check_replica_stop(host, effect, group)
        if effect.action == "start" and group.services[at].has_status and self._runs(host, effect):
            self._violate("needless action", f"{host.name} starts running service {effect.service}")

    def _check_replica_stop(self, host: Host, effect: RunService, group: GroupSpec) -> None:
        """Check that a stop order leaves the replicas running for the primary (rule 34.3)."""
        known = _known_plan(host, group)
        if (
            known.stop
            and known.holder is not None
            and known.holder.node != host.name
            and self._works(host, effect)
            and not self._may_stop_clones(host)
        ):
            self._violate("stop order", f"{host.name} stops its replica before the primary")

    def _check_order(self, host: Host, effect: RunService, group: GroupSpec, at: int) -> None:
        completed = host.services.last_action
        action = f"{host.name} runs {effect.action} on {effect.service}"
        if effect.action in UPWARD:
            for earlier in group.services[:at]:
                if completed.get((group.name, earlier.name)) != _last_start_action(earlier):
                    self._violate("service order", f"{action} before {earlier.name} is up")
        elif effect.action in ("demote", "stop"):
            for later in group.services[at + 1 :]:
                if completed.get((group.name, later.name)) in _exclusive_actions(later):
                    self._violate("service order", f"{action} before {later.name} is down")

    def _check_copy_order(
        self, host: Host, effect: RunService, before: list[ServiceName], after: list[ServiceName]
    ) -> None:
        """Check that a clone group's services start in order and stop in reverse order.

        Services that were only found by a probe, and not started or stopped, are ignored.
        """
        for name in {"start": before, "stop": after}.get(effect.action, ()):
            last = host.services.last_action.get((effect.group, name), effect.action)
            if last != effect.action and host.services.is_in(effect.group, name, REACHES[last]):
                self._violate(
                    "service order",
                    f"{host.name} runs {effect.action} on {effect.service} before {name}",
                )

    def _works(self, host: Host, effect: RunService) -> bool:
        """Return whether the current agent started the service and it has run without failure."""
        return (effect.group, effect.service) in host.services.last_action and self._runs(
            host, effect
        )

    def _runs(self, host: Host, effect: RunService) -> bool:
        key, services = (effect.group, effect.service), host.services
        return key not in services.failed and (
            services.is_in(*key, Role.STARTED) or services.is_in(*key, Role.PROMOTED)
        )

    def _may_stop_clones(self, host: Host) -> bool:
        recently_in_standby = (
            self._world.now - self._standby_at.get(host.name, -PROPAGATION_MAX) < PROPAGATION_MAX
        )
        plan = self._world.plan()
        return (
            recently_in_standby
            or host.agent is None
            or bool(host.agent.engine.stopping)
            or not host.kernel.has_carrier
            or (plan is not None and host.name in plan.standby)
        )

    def missing_services(self) -> Iterator[str]:
        """Yield a message for each replica or clone service that should be running but is not."""
        plan = self._world.plan()
        if plan is None:
            return
        for group in self._world.spec.groups:
            planned = plan.groups.get(group.name)
            if planned is not None and planned.maintenance is not Maintenance.OFF:
                continue
            for name in group.nodes:
                host = self._world.hosts[name]
                if (
                    host.agent is None
                    or name in plan.standby
                    or not host.powered
                    or (group.clone and self._is_excluded(group, name, plan))
                ):
                    continue
                for service in group.services:
                    if (group.clone or service.promotable) and not _is_running(
                        host, group, service
                    ):
                        yield f"{service.name} of {group.name} does not run on {name}"

    def _is_abandoned(self, group: GroupName, grant: Grant) -> bool:
        """Return whether the node has given up its permission to run the group, even if the leader
        has not recorded that yet.
        """
        agent = self._world.hosts[grant.node].agent
        managed = agent.engine.controller.groups.get(group) if agent and agent.engine else None
        return managed is not None and managed.grants.abandoned >= grant.epoch

    def _is_excluded(self, group: GroupSpec, node: NodeName, plan: Plan | None) -> bool:
        """Return whether a colocation or anti-colocation keeps a clone off the node."""
        if plan is None:
            return False
        held = {
            name
            for name, planned in plan.groups.items()
            if planned.holder is not None
            and planned.holder.node == node
            and not self._is_abandoned(name, planned.holder)
        }
        services = self._world.hosts[node].services
        if any(
            not services.is_fully_up(target) if target.clone else target.name not in held
            for target in self._world.spec.colocation_targets(group)
        ):
            return True
        return any(
            other in held or self._world.hosts[node].serving(other)
            for other in self._world.spec.anti_colocated.get(group.name, ())
        )


def may_block(group: GroupSpec) -> bool:
    """Return whether any service of the group has `on_failure = "block"`."""
    return any(service.on_failure is OnFailure.BLOCK for service in group.services)


def broken_replica(host: Host, group: GroupSpec) -> bool:
    """Return whether any promotable service of the group is not running on the host."""
    return any(
        service.promotable and not _is_running(host, group, service) for service in group.services
    )


def _long_broken(host: Host, group: GroupSpec, now: Instant) -> bool:
    return host.powered and any(
        service.promotable
        and not _is_running(host, group, service)
        and now - host.services.since.get((group.name, service.name), now) > PROPAGATION_MAX
        for service in group.services
    )


def _is_running(host: Host, group: GroupSpec, service: ServiceSpec) -> bool:
    top = Role.PROMOTED if "promote" in service.actions else Role.STARTED
    return host.services.is_in(group.name, service.name, top) or (
        service.promotable and host.services.is_in(group.name, service.name, Role.STARTED)
    )


def _last_start_action(service: ServiceSpec) -> str:
    return "promote" if "promote" in service.actions else "start"


def _exclusive_actions(service: ServiceSpec) -> tuple[str, ...]:
    return ("promote",) if service.promotable else UPWARD


def _known_plan(host: Host, group: GroupSpec) -> GroupPlan:
    """Return a group's entry in the last plan that a node has read."""
    return host.agent.engine.view.planned.get(group.name, UNPLANNED) if host.agent else UNPLANNED
