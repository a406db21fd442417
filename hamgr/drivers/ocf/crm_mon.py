"""Builds the subset of crm_mon's XML output that resource agents read.

Source: Pacemaker's crm_mon.rng and the output of crm_mon 2.1.5. The pgsql, redis and galera agents
parse it with regular expressions, so each element must stay on one line with its attributes in this
order.
"""

from collections.abc import Iterator, Mapping

from hamgr.drivers.ocf.agent import ResourceAgent, instance_name
from hamgr.drivers.ocf.quoting import quoted
from hamgr.model.topology import ClusterTopology, ServiceLocations
from hamgr.model.types import GroupName, NodeName, ServiceName

Agents = Mapping[tuple[GroupName, ServiceName], ResourceAgent]


def xml(topology: ClusterTopology, agents: Agents, command: str) -> str:
    """Return the XML for `--output-as=xml`. It is also used for the older `--as-xml`."""
    return "\n".join(
        (
            f'<pacemaker-result api-version="2.25" request={quoted(command)}>',
            "  <summary>",
            f'    <current_dc present="true" with_quorum="{_bool(topology.quorate)}"/>',
            "  </summary>",
            "  <nodes>",
            *(_node(topology, name) for name in topology.nodes),
            "  </nodes>",
            "  <resources>",
            *_resources(topology, agents),
            "  </resources>",
            '  <status code="0" message="OK"/>',
            "</pacemaker-result>",
            "",
        )
    )


def _node(topology: ClusterTopology, name: NodeName) -> str:
    online = name in topology.online
    return (
        f'    <node name={quoted(name)} id="{topology.node_id(name)}" '
        f'online="{_bool(online)}" standby="false" standby_onfail="false" '
        'maintenance="false" pending="false" unclean="false" '
        f'shutdown="false" expected_up="{_bool(online)}" is_dc="false" type="member"/>'
    )


def _resources(topology: ClusterTopology, agents: Agents) -> Iterator[str]:
    for (group, service), agent in agents.items():
        name = instance_name(group, service)
        locations = topology.locate(group, service)
        if agent.promotable:
            yield f'    <clone id={quoted(name + "-clone")} multi_state="true" unique="false">'
        yield from _instances(name, agent, topology, locations)
        if agent.promotable:
            yield "    </clone>"


def _instances(
    name: str, agent: ResourceAgent, topology: ClusterTopology, locations: ServiceLocations
) -> Iterator[str]:
    unpromoted_role = "Unpromoted" if agent.promotable else "Started"
    roles = [
        *((node, "Promoted") for node in locations.promoted),
        *((node, unpromoted_role) for node in locations.unpromoted),
    ]
    for node, role in roles:
        yield (
            f'{_resource(name, agent, role)} nodes_running_on="1">'
            f'<node name={quoted(node)} id="{topology.node_id(node)}" cached="true"/>'
            "</resource>"
        )
    if not roles:
        yield f'{_resource(name, agent, "Stopped")} nodes_running_on="0"/>'


def _resource(name: str, agent: ResourceAgent, role: str) -> str:
    return (
        f"      <resource id={quoted(name)} resource_agent={quoted(agent.name)} "
        f'role="{role}" active="{_bool(role != "Stopped")}" orphaned="false" '
        'blocked="false" managed="true" failed="false" failure_ignored="false"'
    )


def _bool(value: bool) -> str:
    return "true" if value else "false"
