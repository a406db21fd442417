"""Who answers for each VIP on the wire, asked from this node: the third truth of `hamgr status`.

Whose a MAC is, is known from this node's own interfaces; from the kernel's table of neighbours, for
every network that is a ring; and, for others, from what the agents say in ZooKeeper, which is asked
only if a MAC is unknown otherwise.

What this node's kernel has, and its wire answers, without an agent: just then a VIP may be left
behind.
"""

import ipaddress
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from hamgr.adapters.net import interfaces
from hamgr.adapters.net.vip import Vip
from hamgr.config.load import IdentityError, host_names, identify_node, local_node_addresses
from hamgr.config.schema import Config
from hamgr.control import AgentStatus
from hamgr.model.types import NodeName
from hamgr.status.build import Here, named
from hamgr.status.model import ProbeReply, ProbeResult, VipRow

WITHIN_S = 0.2
INTERFACES = Path("/sys/class/net")
NO_INTERFACE = "no interface of this node is in its subnet"


def probe_vips(status: AgentStatus) -> dict[str, ProbeResult]:
    """Ask for every VIP at once; return by address who answers."""
    here = Path("/proc/self/ns/net").stat().st_ino
    if here != status.process.network_namespace:
        elsewhere = ProbeResult(asked=False, reason="the agent lives in another network namespace")
        return {vip.address: elsewhere for vip in status.addresses}
    wires = answers([(vip.address, vip.interface) for vip in status.addresses])
    owners = owners_here(status.node, status.rings)
    if unknown(wires, owners) and status.snapshot and status.snapshot.zookeeper:
        owners = _told(Path(status.process.config)) | owners
    return named(wires, owners)


def answers(vips: Sequence[tuple[str, str]]) -> dict[str, ProbeResult]:
    """Ask for VIPs, each (address with prefix length, interface); the MACs have no names yet."""
    if not vips:
        return {}
    with ThreadPoolExecutor(len(vips)) as threads:
        found = threads.map(lambda vip: _ask(*vip), vips)
        return {address: wire for (address, _), wire in zip(vips, found, strict=True)}


def owners_here(node: NodeName, rings: Mapping[NodeName, Iterable[str]]) -> dict[str, NodeName]:
    """Return whose each MAC is, by the kernel: this node's own, and its neighbours' on the rings.

    `rings` are the addresses of each node.
    """
    from hamgr.adapters.net.netlink import neighbours

    nodes = {
        ipaddress.ip_address(address.partition("%")[0]).packed: name
        for name, addresses in rings.items()
        for address in addresses
    }
    try:
        table = neighbours()
    except OSError:
        table = {}  # then a MAC has no name, which is said
    return {mac: nodes[packed] for packed, mac in table.items() if packed in nodes} | {
        mac: node for mac in _own_macs() if node
    }


def _own_macs() -> Iterator[str]:
    for path in INTERFACES.glob("*/address"):
        with suppress(OSError):  # that interface has gone meanwhile
            yield path.read_text().strip()


def unknown(wires: Mapping[str, ProbeResult], owners: Mapping[str, NodeName]) -> bool:
    """Tell whether anybody answered whose MAC has no name."""
    return any(answer.mac not in owners for wire in wires.values() for answer in wire.answers)


def _ask(address: str, interface: str) -> ProbeResult:
    if not interface:
        return ProbeResult(asked=False, reason=NO_INTERFACE)
    from hamgr.adapters.net.probe import wire_owners

    try:
        macs = tuple(wire_owners(address.partition("/")[0], interface, WITHIN_S))
    except OSError as error:
        return ProbeResult(
            asked=False, reason=f"cannot ask on {interface}: {error.strerror or error}"
        )
    return ProbeResult(
        asked=True, mac=macs[0] if macs else "", answers=tuple(ProbeReply(mac=mac) for mac in macs)
    )


def _told(config: Path) -> dict[str, NodeName]:
    from hamgr.client import zookeeper
    from hamgr.config.load import load
    from hamgr.options.issues import ConfigError

    try:
        return zookeeper.macs(load(config))
    except (ConfigError, zookeeper.ZooKeeperUnavailable):
        return {}  # then a MAC has no name, which is said


def look(document: Config, *, deserted: bool) -> Here:
    """Look at the node that this machine is; return an empty Here if it is none of them.

    deserted: no agent is here, for certain.
    """
    try:
        node = identify_node(
            document, os.environ.get("HAMGR_NODE"), host_names(), local_node_addresses(document)
        )
    except IdentityError:
        return Here()
    try:
        rows = {row.address: row for row in _rows(document)}
    except OSError:
        return Here()  # the kernel does not even list its addresses
    rings = {
        name: [str(address) for address in spec.addresses] for name, spec in document.node.items()
    }
    here = Here(node=node, deserted=deserted, vips=rows, macs=owners_here(node, rings))
    return here.told({})


def _rows(document: Config) -> Iterator[VipRow]:
    vips = {
        str(vip.address): Vip(
            str(vip.address.ip), vip.address.network.prefixlen, vip.interface or None
        )
        for group in document.group.values()
        for vip in group.vips
    }
    places = dict(zip(vips, interfaces.look(list(vips.values())), strict=True))
    wires = answers([(address, place.interface) for address, place in places.items()])
    for address, place in places.items():
        yield VipRow(
            address=address,
            plan="",
            kernel=place.present,
            interface=place.interface,
            lifetime_s=place.lifetime_s,
            wire=wires[address],
        )
