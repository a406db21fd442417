"""Checks of the interfaces, routes and kernel settings that affect heartbeats and VIPs.

The kernel's Documentation/networking/ip-sysctl.rst ("ip-sysctl" in messages) describes the
settings. Most matter only if two interfaces share a subnet. Linux then answers ARP requests on
both, and clients can learn the wrong MAC address for a VIP.
"""

from collections.abc import Iterator
from ipaddress import ip_interface

from hamgr.admin.doctor.facts import Link, LocalNode, NetworkFacts
from hamgr.admin.doctor.finding import DoctorFinding, fault, note, ok, warning

MTU_MIN = 1280
"""The minimum IPv6 MTU in bytes (RFC 8200, section 5). A heartbeat needs up to 1,252."""
UNROUTED_ADDRESS = "192.0.2.1"
"""An unrouted address (TEST-NET-1, RFC 5737), used to look up the default route."""
ARP_NEVER = 8
STRICT = 1


def ring_links(here: LocalNode, network: NetworkFacts) -> Iterator[DoctorFinding]:
    """Check that each ring address is on a working interface with a sufficient MTU."""
    for ring, address in enumerate(_own(here), 1):
        where = f"ring {ring}, {address}"
        link = network.link_of(address)
        if link is None:
            yield fault(
                where,
                "no interface of this node has this address",
                f"add the address to an interface, or correct it in [node.{here.node}]",
            )
        elif link.fault:
            yield fault(where, link.fault, f"check the cable and the switch port of {link.name}")
        elif link.mtu < MTU_MIN:
            yield fault(
                where,
                f"{link.name} has an MTU of {link.mtu}, so large heartbeats are fragmented "
                "or dropped",
                f"run `ip link set {link.name} mtu 1500` and make the setting permanent",
            )
        else:
            yield ok(where, f"on {link.name}, MTU {link.mtu}")


def ring_routes(here: LocalNode, network: NetworkFacts) -> Iterator[DoctorFinding]:
    """Check that heartbeats leave by the interface of their ring and pass no router."""
    for ring, address in enumerate(_own(here)):
        link = network.link_of(address)
        for node, peer in _peers(here, ring):
            where = f"{node}, ring {ring + 1}"
            source = network.sources.get(peer, "")
            out = network.link_of(source) if source else None
            if not source:
                yield fault(
                    where,
                    f"this node has no route to {peer}",
                    "correct the addresses and prefix lengths on this ring",
                )
            elif link is not None and out is not None and out.name != link.name:
                yield _wrong_interface(where, peer, link, out)
            elif link is not None and not _direct(link, address, peer):
                yield warning(
                    where,
                    f"{peer} is not in the subnet of {address}, so heartbeats depend on a router",
                    "put all addresses of a ring in the same subnet",
                )


def vip_links(here: LocalNode, network: NetworkFacts) -> Iterator[DoctorFinding]:
    """Check that this node has a working interface for each VIP that it may hold."""
    for vip in _vips(here):
        place = next((item for item in network.vips if item.address == vip), None)
        link = next(
            (item for item in network.links if place and item.name == place.interface), None
        )
        if link is None:
            yield fault(
                vip,
                "no interface has an address in its subnet, so this node cannot hold it",
                "add an address in that subnet, or name the interface: "
                f'{{ address = "{vip}", interface = "NAME" }}',
            )
        elif link.fault:
            yield fault(
                vip,
                f"its interface is unusable: {link.fault}",
                f"check the cable and the switch port of {link.name}",
            )
        elif ":" in vip and link.settings.get("disable_ipv6"):
            yield fault(
                vip,
                f"IPv6 is turned off on {link.name} (ip-sysctl: disable_ipv6)",
                f"`sysctl {_setting('ipv6', link, 'disable_ipv6')}=0`",
            )
        else:
            yield ok(vip, f"belongs on {link.name}")


def arp(here: LocalNode, network: NetworkFacts) -> Iterator[DoctorFinding]:
    """Check that only the interface that has a VIP uses it in ARP replies and requests."""
    for link in _vip_links(here, network):
        ignore = link.settings.get("arp_ignore", 0)
        others = _sharing(link, network)
        names = ", ".join(other.name for other in others)
        if ignore >= ARP_NEVER:
            yield fault(
                link.name,
                f"arp_ignore is {ignore}, so this node answers no ARP request and clients "
                "cannot reach a VIP on it (ip-sysctl: arp_ignore)",
                f"run `sysctl {_setting('ipv4', link, 'arp_ignore')}=1`, and check conf.all too",
            )
            continue
        if others and not ignore and not link.settings.get("arp_filter"):
            yield warning(
                link.name,
                f"shares a subnet with {names} and arp_ignore is 0, so each interface answers "
                "ARP for a VIP and clients may learn the wrong MAC (ip-sysctl: arp_ignore)",
                "run `sysctl net.ipv4.conf.all.arp_ignore=1`, or use separate subnets",
            )
        if others and link.settings.get("arp_announce", 0) < 2:
            yield warning(
                link.name,
                f"shares a subnet with {names} and arp_announce is below 2, so ARP requests "
                "from another interface can use a VIP as their source and misdirect clients "
                "(ip-sysctl: arp_announce)",
                "`sysctl net.ipv4.conf.all.arp_announce=2`",
            )
        if not others:
            yield ok(
                link.name,
                "shares no subnet with another interface, so the ARP settings need no change",
            )


def reverse_path(here: LocalNode, network: NetworkFacts) -> Iterator[DoctorFinding]:
    """Check that strict reverse path filtering (RFC 3704) does not drop clients of a VIP.

    The filter drops a packet that arrives on another interface than the reply would use.
    """
    out = network.link_of(network.sources.get(UNROUTED_ADDRESS, ""))
    for link in _vip_links(here, network):
        if link.settings.get("rp_filter") != STRICT:
            yield ok(link.name, "does not filter sources strictly")
            continue
        if others := _sharing(link, network):
            yield warning(
                link.name,
                f"shares a subnet with {', '.join(other.name for other in others)} and rp_filter "
                "is 1, so packets on one of the interfaces are dropped (ip-sysctl: rp_filter)",
                "run `sysctl net.ipv4.conf.all.rp_filter=2`, or use separate subnets",
            )
        elif out is not None and out.name != link.name:
            yield note(
                link.name,
                f"rp_filter is 1 and the default route uses {out.name}, so packets from "
                "clients behind a router are dropped",
                "no action is needed if all clients are in the VIP's subnet; otherwise run "
                f"`sysctl {_setting('ipv4', link, 'rp_filter')}=2`",
            )
        else:
            yield ok(link.name, "filters sources strictly, but replies use the same interface")


def nonlocal_bind(here: LocalNode, network: NetworkFacts) -> Iterator[DoctorFinding]:
    """Check that a service can bind to a VIP, although services start before VIPs are added."""
    for name, group in here.config.group.items():
        families = {"ipv6" if ":" in str(vip.address) else "ipv4" for vip in group.vips}
        off = [
            family
            for family in sorted(families)
            if not network.settings.get(f"{family}.ip_nonlocal_bind")
        ]
        if group.service and off and here.node in group.nodes:
            yield note(
                name,
                f"ip_nonlocal_bind is 0 ({', '.join(off)}), so a service that binds to the VIP "
                "cannot start before the VIP is added (ip-sysctl: ip_nonlocal_bind)",
                "install systemd/hamgr.sysctl.conf, or make the service listen on all addresses",
            )


def _wrong_interface(where: str, peer: str, link: Link, out: Link) -> DoctorFinding:
    text = (
        f"packets to {peer} leave by {out.name} instead of {link.name}, so the rings are not "
        "independent"
    )
    if link.settings.get("rp_filter") == STRICT:
        return fault(
            where,
            f"{text}; rp_filter is 1 on {link.name}, so packets from that address are dropped "
            "(ip-sysctl: rp_filter)",
            "use a separate subnet for each ring",
        )
    return warning(where, text, "use a separate subnet for each ring")


def _setting(family: str, link: Link, name: str) -> str:
    """Return the sysctl(8) name of a setting. A dot in the interface name becomes a slash."""
    return f"net.{family}.conf.{link.name.replace('.', '/')}.{name}"


def _own(here: LocalNode) -> list[str]:
    return [str(address) for address in here.config.node[here.node].addresses]


def _peers(here: LocalNode, ring: int) -> list[tuple[str, str]]:
    return [
        (name, str(node.addresses[ring]))
        for name, node in here.config.node.items()
        if name != here.node and ring < len(node.addresses)
    ]


def _vips(here: LocalNode) -> list[str]:
    return [
        vip.label
        for group in here.config.group.values()
        if here.node in group.nodes
        for vip in group.vips
    ]


def _direct(link: Link, address: str, peer: str) -> bool:
    prefixes = [ip_interface(item) for item in link.addresses if item.partition("/")[0] == address]
    return any(ip_interface(peer).ip in prefix.network for prefix in prefixes)


def _vip_links(here: LocalNode, network: NetworkFacts) -> list[Link]:
    """Return the interfaces that carry IPv4 VIPs. IPv6 is not affected by the ARP settings."""
    local = {vip for vip in _vips(here) if ":" not in vip}
    names = dict.fromkeys(place.interface for place in network.vips if place.address in local)
    return [link for name in names for link in network.links if link.name == name]


def _sharing(link: Link, network: NetworkFacts) -> list[Link]:
    """Return the other working interfaces that share an IPv4 subnet with `link`."""
    local = _subnets(link)
    return [
        other
        for other in network.links
        if other.name != link.name and not other.fault and local & _subnets(other)
    ]


def _subnets(link: Link) -> set[str]:
    """Return the IPv4 subnets of an interface, ignoring /32 addresses."""
    return {
        str(ip_interface(item).network)
        for item in link.addresses
        if ":" not in item and not item.endswith("/32")
    }
