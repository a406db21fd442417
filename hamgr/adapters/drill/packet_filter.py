"""Builds the nftables scripts that drop a node's cluster traffic for a limited time.

The addresses are set elements with a timeout (nft(8), "Sets"). The kernel therefore ends the fault
even if no process of hamgr survives, and a reboot ends it too.
"""

from collections.abc import Collection, Iterator
from ipaddress import IPv4Address, IPv6Address

from hamgr.adapters.net.nftables import delete_table, filter_chain, replace_table

TABLE = "inet hamgr_drill"
REMOVE = delete_table(TABLE)
_PRIORITY = -350
"""Before connection tracking, which would record the dropped packets."""

Address = IPv4Address | IPv6Address


def drop_script(
    peers: Collection[Address], servers: Collection[tuple[Address, int]], seconds: int
) -> str:
    """Return a script that drops all traffic with `peers`, and TCP traffic to `servers`."""
    return replace_table(TABLE, _body(peers, servers, seconds))


def _body(
    peers: Collection[Address], servers: Collection[tuple[Address, int]], seconds: int
) -> Iterator[str]:
    inbound = []
    outbound = []
    for version, family in ((4, "ip"), (6, "ip6")):
        kind = f"ipv{version}_addr"
        hosts = [_unscoped(peer) for peer in peers if peer.version == version]
        ends = [f"{_unscoped(host)} . {port}" for host, port in servers if host.version == version]
        if hosts:
            yield _set(f"peers{version}", kind, hosts, seconds)
            inbound.append(f"{family} saddr @peers{version} drop")
            outbound.append(f"{family} daddr @peers{version} drop")
        if ends:
            yield _set(f"servers{version}", f"{kind} . inet_service", ends, seconds)
            outbound.append(f"{family} daddr . tcp dport @servers{version} drop")
    yield filter_chain("input", _PRIORITY, inbound)
    yield filter_chain("output", _PRIORITY, outbound)


def _set(name: str, kind: str, elements: list[str], seconds: int) -> str:
    listed = ", ".join(f"{element} timeout {seconds}s" for element in dict.fromkeys(elements))
    return f"set {name} {{ type {kind}; flags timeout; elements = {{ {listed} }}; }}"


def _unscoped(address: Address) -> str:
    return str(address).partition("%")[0]
