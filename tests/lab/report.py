"""Reports the state of a lab from its processes and interfaces, without querying agents."""

import json

from msgspec import Struct

from tests.lab import netns, zookeeper
from tests.lab.lab import Lab
from tests.lab.spec import Faults


class NodeReport(Struct, frozen=True, kw_only=True):
    """The state of one node."""

    name: str
    power: bool
    agent: str
    """`running`, `stopped` (by SIGSTOP), `frozen` (by its control group) or `down`."""
    deadman: bool
    """Whether the deadman process exists."""
    deadman_state: str
    """The state of the deadman, with the same values as `agent`."""
    zookeeper: str
    """`leader`, `follower`, `down`, or "" for a node without a ZooKeeper server."""
    vips: tuple[str, ...]


class LabReport(Struct, frozen=True, kw_only=True):
    """The state of all nodes, and the injected faults."""

    name: str
    directory: str
    nodes: tuple[NodeReport, ...]
    faults: Faults


def report(lab: Lab) -> LabReport:
    """Return the current state of a lab."""
    faults = lab.faults
    nodes = tuple(_node(lab, name, name not in faults.off) for name in lab.nodes)
    return LabReport(name=lab.spec.name, directory=str(lab.directory), nodes=nodes, faults=faults)


def describe_faults(faults: Faults) -> list[str]:
    """Return a description of each injected fault."""
    isolated = [node for node in faults.inbound_dropped if node in faults.outbound_dropped]
    return [
        *(f"{node} has no power" for node in faults.off),
        *(f"{node} has no carrier on ring {ring}" for node, ring in faults.cut),
        *(f"{node} is isolated" for node in isolated),
        *(
            f"traffic to {node} is dropped"
            for node in faults.inbound_dropped
            if node not in isolated
        ),
        *(
            f"traffic from {node} is dropped"
            for node in faults.outbound_dropped
            if node not in isolated
        ),
        *(f"traffic from {source} to {target} is dropped" for source, target in faults.blocked),
        *([f"{faults.loss} % of the frames between nodes are lost"] if faults.loss else []),
        *(
            [f"{faults.heartbeat_loss} % of the heartbeats are lost"]
            if faults.heartbeat_loss
            else []
        ),
        *(
            f"{action} {f'of {service} ' if service else ''}{fault}s on {node}"
            for node, action, fault, service in faults.hooks
        ),
    ]


def _node(lab: Lab, name: str, power: bool) -> NodeReport:
    node = lab.nodes[name]
    zookeeper_mode = zookeeper.mode(lab.spec, name) or "down" if name in lab.spec.servers else ""
    links = json.loads(netns.run("ip", "-n", node.namespace, "-json", "address", "show"))
    addresses = {info["local"] for link in links for info in link.get("addr_info", ())}
    return NodeReport(
        name=name,
        power=power,
        agent=node.agent_state,
        zookeeper=zookeeper_mode,
        deadman=node.deadman_pid() is not None,
        deadman_state=node.deadman_state,
        vips=tuple(vip for vip in lab.spec.vips if vip in addresses),
    )


def rows(lab_report: LabReport) -> list[tuple[str, ...]]:
    """Return a header row followed by one row per node."""
    header = ("NODE", "POWER", "AGENT", "DEADMAN", "ZOOKEEPER", "VIP")
    return [
        header,
        *(
            (
                node.name,
                "on" if node.power else "off",
                node.agent,
                node.deadman_state,
                node.zookeeper or "-",
                " ".join(node.vips) or "-",
            )
            for node in lab_report.nodes
        ),
    ]
