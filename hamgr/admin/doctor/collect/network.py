"""Facts about this node's interfaces, routes and network settings."""

import fcntl
import socket
import struct
from collections.abc import Iterable
from ipaddress import ip_address
from pathlib import Path

from hamgr.adapters.net import interfaces
from hamgr.adapters.net.rtnetlink import Rtnetlink
from hamgr.adapters.net.source_address import source_address
from hamgr.adapters.net.vip import Nic
from hamgr.admin.doctor.facts import Link, LocalNode, NetworkFacts, VipInterface
from hamgr.admin.doctor.network import UNROUTED_ADDRESS
from hamgr.config.network import local_vip

SYSCTL = Path("/proc/sys/net")
_SIOCGIFMTU = 0x8921
_SETTINGS = ("arp_ignore", "arp_announce", "arp_filter", "rp_filter")


def network(here: LocalNode) -> NetworkFacts:
    """Return this node's interfaces, VIP locations and source addresses. Raises OSError."""
    config = here.config
    peers = [
        str(address)
        for name, node in config.node.items()
        if name != here.node
        for address in node.addresses
    ]
    vips = {
        vip.label: local_vip(vip, here.node)
        for group in config.group.values()
        if here.node in group.nodes
        for vip in group.vips
    }
    seen = interfaces.locate_vips(list(vips.values()))
    return NetworkFacts(
        links=tuple(_links()),
        vips=tuple(
            VipInterface(address=address, interface=location.interface)
            for address, location in zip(vips, seen, strict=True)
        ),
        sources={peer: source_address(peer) for peer in (*peers, UNROUTED_ADDRESS)},
        settings={
            f"{family}.ip_nonlocal_bind": _setting(SYSCTL / family / "ip_nonlocal_bind")
            for family in ("ipv4", "ipv6")
        },
    )


def _links() -> Iterable[Link]:
    netlink = Rtnetlink()
    try:
        found = netlink.links()
        addresses = netlink.addresses()
    finally:
        netlink.close()
    for nic in found:
        try:
            mtu = _mtu(nic)
        except OSError:
            continue  # The interface has been removed.
        yield Link(
            name=nic.name,
            mtu=mtu,
            fault=nic.problem,
            settings=_settings(nic.name),
            addresses=tuple(
                f"{ip_address(address_entry.packed)}/{address_entry.prefix}"
                for address_entry in addresses
                if address_entry.ifindex == nic.index
            ),
        )


def _mtu(nic: Nic) -> int:
    """Return the MTU by ioctl (netdevice(7)), because /sys may show another network namespace."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        answer = fcntl.ioctl(sock, _SIOCGIFMTU, struct.pack("16si", nic.name.encode(), 0))
    mtu: int = struct.unpack("16si", answer)[1]
    return mtu


def _settings(name: str) -> dict[str, int]:
    own = SYSCTL / "ipv4/conf"
    found = {key: max(_setting(own / "all" / key), _setting(own / name / key)) for key in _SETTINGS}
    return {**found, "disable_ipv6": _setting(SYSCTL / "ipv6/conf" / name / "disable_ipv6")}


def _setting(path: Path) -> int:
    """Return an integer sysctl setting, or 0 if this kernel does not have it."""
    try:
        return int(path.read_text())
    except (OSError, ValueError):
        return 0
