"""Find out which hosts have each VIP, by inspecting the local kernel and sending ARP/ND probes.

The MAC address of a reply is mapped to a node using the local interfaces, the kernel's neighbour
table for the heartbeat networks, and the MAC addresses that the agents publish in ZooKeeper.
"""

import errno
import os
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from hamgr.adapters.net.neighbours import known_macs
from hamgr.adapters.net.probe import probe_address
from hamgr.control import AgentStatus
from hamgr.model.types import NodeName
from hamgr.ports import KernelAddress
from hamgr.status.inputs import LocalVips
from hamgr.status.model import ProbeReply, ProbeResult

if TYPE_CHECKING:  # `hamgr status` normally does without the configuration's modules.
    from hamgr.config.schema import Config

PROBE_TIMEOUT_S = 0.2
NO_INTERFACE = "this node has no interface in the VIP's subnet"


def probe_vips(status: AgentStatus) -> dict[str, ProbeResult]:
    """Probe all VIPs known to the agent and return the results by address."""
    if Path("/proc/self/ns/net").stat().st_ino != status.process.network_namespace:
        skipped = ProbeResult(sent=False, reason="the agent runs in another network namespace")
        return {vip.address: skipped for vip in status.addresses}
    probes = _probe_all(status.addresses)
    if not any(probe.replies for probe in probes.values()):
        return probes
    macs = known_macs(status.node, status.rings)
    unidentified = any(
        reply.mac not in macs for probe in probes.values() for reply in probe.replies
    )
    if unidentified and status.snapshot and status.snapshot.zookeeper:
        macs = _published_macs(Path(status.process.config)) | macs
    return _identify(probes, macs)


def inspect_local_node(
    config: "Config", published_macs: Mapping[str, NodeName]
) -> LocalVips | None:
    """Inspect and probe the configured VIPs without the agent's help.

    Returns None if this machine is not a cluster node or its addresses cannot be listed.
    """
    from hamgr.config.load import IdentityError, host_names, identify_node, local_node_addresses

    try:
        node = identify_node(
            config, os.environ.get("HAMGR_NODE"), host_names(), local_node_addresses(config)
        )
        addresses = _kernel_addresses(config, node)
    except (IdentityError, OSError):
        return None
    rings = {name: map(str, settings.addresses) for name, settings in config.node.items()}
    probes = _identify(_probe_all(addresses), {**published_macs, **known_macs(node, rings)})
    return LocalVips(node=node, addresses=addresses, probes=probes)


def _published_macs(config_file: Path) -> dict[str, NodeName]:
    from hamgr.client import zookeeper
    from hamgr.config.load import load
    from hamgr.options.issues import ConfigError

    try:
        return zookeeper.read_macs(load(config_file))
    except (ConfigError, zookeeper.ZooKeeperUnavailable):
        return {}


def _kernel_addresses(config: "Config", node: NodeName) -> tuple[KernelAddress, ...]:
    from hamgr.adapters.net import interfaces
    from hamgr.config.network import local_vip

    configured = [(name, vip) for name, group in config.group.items() for vip in group.vips]
    locations = interfaces.locate_vips([local_vip(vip, node) for _, vip in configured])
    return tuple(
        KernelAddress(
            group=group,
            address=vip.label,
            interface=location.interface,
            present=location.present,
            lifetime_s=location.lifetime_s,
            virtual_mac=config.group[group].virtual_mac or "",
        )
        for (group, vip), location in zip(configured, locations, strict=True)
    )


def _probe_all(vips: Sequence[KernelAddress]) -> dict[str, ProbeResult]:
    """Probe the VIPs in parallel, because every probe waits for its full timeout."""
    if not vips:
        return {}
    with ThreadPoolExecutor(len(vips)) as threads:
        results = threads.map(_probe, vips)
        return {vip.address: result for vip, result in zip(vips, results, strict=True)}


def _probe(vip: KernelAddress) -> ProbeResult:
    if not vip.interface:
        return ProbeResult(sent=False, reason=NO_INTERFACE)
    address = vip.address.partition("/")[0]
    try:
        macs = tuple(probe_address(address, vip.interface, PROBE_TIMEOUT_S))
    except OSError as error:
        if error.errno == errno.EPERM and os.geteuid():
            return ProbeResult(sent=False, reason="only root can probe", needs_root=True)
        reason = f"cannot send a probe on {vip.interface}: {error.strerror or error}"
        return ProbeResult(sent=False, reason=reason)
    return ProbeResult(sent=True, replies=tuple(ProbeReply(mac=mac) for mac in macs))


def _identify(
    probes: Mapping[str, ProbeResult], macs: Mapping[str, NodeName]
) -> dict[str, ProbeResult]:
    """Return the probe results with the node filled in for each known MAC address."""
    return {
        address: replace(
            probe,
            replies=tuple(replace(reply, node=macs.get(reply.mac, "")) for reply in probe.replies),
        )
        for address, probe in probes.items()
    }
