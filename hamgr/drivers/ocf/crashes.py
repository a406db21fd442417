"""Keeps a crashed instance of a promotable service from being promoted over better data.

A resource agent reports no position, and a service such as Redis restarts empty or from an old
snapshot. The condition of each instance is therefore kept in a cluster attribute, which all nodes
store. See "Crashed instances" in docs/reference/drivers/ocf.md.
"""

import logging
from collections.abc import Collection
from enum import StrEnum

from msgspec.structs import replace

from hamgr.adapters.attributes.store import CLUSTER, Attributes, InvalidAttributeError, Lifetime
from hamgr.drivers.ocf.agent import OcfService, instance_name
from hamgr.model.database.requests import RequestRefusedError
from hamgr.model.database.state import State
from hamgr.model.database.summary import MemberSummary, Summary
from hamgr.model.topology import ClusterTopology, ServiceLocations
from hamgr.model.types import NodeName, ObservedState, ServiceAction

log = logging.getLogger(__name__)

INFIX = "-condition-"
"""Separates the instance name from the node name in the name of the attribute."""
_DURABLE_AGENTS = ("drbd", "galera", "mariadb", "mysql", "pgsql", "pgsqlms")
"""These agents compare data that survives a crash, and may accept only the former primary."""
_TRUE = ("yes", "true", "1", "on", "ja")
"""The values that ocf_is_true accepts."""


class DataCondition(StrEnum):
    """What is known about the data of one instance."""

    PRIMARY = "primary"
    REPLICA = "replica"
    """The instance has run without interruption since it was, or followed, a primary."""
    STOPPED = "stopped"
    """The instance was stopped in good order, and has not followed a primary since."""
    CRASHED_PRIMARY = "crashed-primary"
    CRASHED_REPLICA = "crashed-replica"
    ACCEPTED = "loss-accepted"


_INTACT = (DataCondition.PRIMARY, DataCondition.REPLICA)


def is_guarded(service: OcfService) -> bool:
    """Return whether a crash must be assumed to lose data that other instances have."""
    settings = service.settings
    # With this parameter, the redis agent gives no other instance a score.
    awaits_primary = str(settings.parameters.get("wait_last_known_master")).lower() in _TRUE
    is_durable = service.restart_primary or settings.agent.rpartition(":")[2] in _DURABLE_AGENTS
    return service.promotable and len(service.nodes) > 1 and not (is_durable or awaits_primary)


class CrashGuard:
    """Records whether each instance of a service has crashed, to keep it from being promoted."""

    def __init__(self, service: OcfService, attributes: Attributes) -> None:
        self._service = service
        self._attributes = attributes

    def record_action(
        self, node: NodeName, action: ServiceAction, ok: bool, state: ObservedState
    ) -> None:
        """Update the condition after an action that has left the instance in `state`."""
        before = self._get(node)
        if ok and state is ObservedState.PROMOTED:
            # An instance that was started by hand can claim the role with any data.
            if action is not ServiceAction.PROBE:
                self._set(node, DataCondition.PRIMARY)
        elif before not in _INTACT:
            return
        elif ok and action is ServiceAction.STOP:
            self._set(node, DataCondition.STOPPED)
        elif not ok or state is ObservedState.STOPPED or action is ServiceAction.START:
            was_primary = before == DataCondition.PRIMARY
            self._set(
                node,
                DataCondition.CRASHED_PRIMARY if was_primary else DataCondition.CRASHED_REPLICA,
            )
        elif action is ServiceAction.DEMOTE:
            self._set(node, DataCondition.REPLICA)

    def record_following(self, node: NodeName) -> None:
        """Record that an instance works as a replica of a running primary."""
        self._set(node, DataCondition.REPLICA)

    def locate(self, topology: ClusterTopology) -> ServiceLocations:
        """Return where the service runs. A holder whose promotion is refused is no primary.

        An intact replica would otherwise wait for it, or copy its data.
        """
        locations = topology.locate(*self._service.key)
        up = [each.node for each in topology.instances(self._service.group) or () if each.up]
        refused = [
            n for n in locations.promoted if n not in up and self.obstacle(n, topology.online)
        ]
        promoted = tuple(node for node in locations.promoted if node not in refused)
        return replace(locations, promoted=promoted, unpromoted=(*locations.unpromoted, *refused))

    def primaries(self, topology: ClusterTopology) -> set[NodeName]:
        """Return the holders that have completed their promotion."""
        up = [each.node for each in topology.instances(self._service.group) or () if each.up]
        holders = topology.locate(*self._service.key).promoted
        return {node for node in holders if node in up or self._get(node) == DataCondition.PRIMARY}

    def obstacle(self, node: NodeName, online: Collection[NodeName]) -> str:
        """Return why an instance must not be promoted, or ""."""
        own = self._get(node)
        nodes = self._service.nodes
        better = []
        if own == DataCondition.CRASHED_PRIMARY:
            better = [
                each for each in nodes if self._get(each) in (*_INTACT, DataCondition.STOPPED)
            ]
        elif own in (DataCondition.CRASHED_REPLICA, None):
            better = [each for each in nodes if each in online and self._get(each) in _INTACT]
        if not better:
            return ""
        cause = "has crashed" if own else "has never followed a primary"
        return f"{node} {cause}, and may lack data that {' or '.join(better)} still has"

    def accept_loss(self, node: NodeName, topology: ClusterTopology) -> None:
        """Permit the promotion of a crashed instance. Raises RequestRefusedError."""
        if self.primaries(topology):
            raise RequestRefusedError(
                "the service has a primary", "use `hamgr switchover` to move it"
            )
        if not self.obstacle(node, topology.online):
            raise RequestRefusedError(
                f"no crash prevents the promotion of {node}", "see `hamgr status`"
            )
        self._set(node, DataCondition.ACCEPTED)

    def summarize(self, topology: ClusterTopology) -> Summary:
        """Describe the instances. There is an obstacle if only a crashed one could be promoted."""
        nodes = self._service.nodes
        locations = topology.locate(*self._service.key)
        states = dict.fromkeys(topology.online, State.STOPPED)
        states |= dict.fromkeys(locations.active, State.WAITING)
        states |= dict.fromkeys(self.primaries(topology), State.PRIMARY)
        members = tuple(MemberSummary(node=node, state=states.get(node)) for node in nodes)
        refused = [n for n in nodes if n in topology.online and self.obstacle(n, topology.online)]
        has_candidate = any(
            each.eligible and not each.leaving and each.node not in refused
            for each in topology.instances(self._service.group) or ()
        )
        if locations.promoted or has_candidate or not refused:
            return Summary(members=members)
        obstacle = self.obstacle(refused[0], topology.online)
        return Summary(members=members, obstacle=obstacle, newest=refused[0], has_positions=False)

    def _name(self, node: NodeName) -> str:
        return instance_name(*self._service.key) + INFIX + node

    def _get(self, node: NodeName) -> str | None:
        return self._attributes.get(CLUSTER, self._name(node), Lifetime.FOREVER)

    def _set(self, node: NodeName, condition: DataCondition) -> None:
        try:
            if self._get(node) != condition:
                self._attributes.set(CLUSTER, self._name(node), condition.value, Lifetime.FOREVER)
        except InvalidAttributeError as error:
            log.warning("cannot set attribute %s: %s", self._name(node), error)
