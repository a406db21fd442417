"""Definitions of all ARP and neighbor discovery frames, built with scapy.

`python -m hamgr.adapters.net.scapy_frames` prints the templates for IPv4 and IPv6 as
JSON: an object that maps each version to its frames by name, in hexadecimal. The agent runs this
command as a child process (see `frames`).
"""

import json
import os
import sys
from importlib import import_module
from ipaddress import IPv6Address

from hamgr.adapters.net.frames import PLACEHOLDER_ADDRESSES, PLACEHOLDER_MAC


def build(address: str, mac: str) -> dict[str, bytes]:
    """Return the frames for an IP address on an interface with this MAC address, by name."""
    return _neighbor_discovery(address, mac) if ":" in address else _arp(address, mac)


def templates(version: int) -> dict[str, bytes]:
    """Return the frames for the placeholder addresses of IP version 4 or 6, by name."""
    return build(str(PLACEHOLDER_ADDRESSES[version]), PLACEHOLDER_MAC.hex(":"))


def _arp(address: str, mac: str) -> dict[str, bytes]:
    from scapy.layers.l2 import ARP, Ether

    broadcast = Ether(dst="ff:ff:ff:ff:ff:ff", src=mac)
    return {
        "request": bytes(broadcast / ARP(op="who-has", hwsrc=mac, psrc=address, pdst=address)),
        # Some switches and older hosts learn only from replies. Linux treats a reply as gratuitous
        # only if the target hardware address equals the sender's (arp_is_garp in net/ipv4/arp.c).
        "reply": bytes(
            broadcast / ARP(op="is-at", hwsrc=mac, psrc=address, hwdst=mac, pdst=address)
        ),
        "probe": bytes(broadcast / ARP(op="who-has", hwsrc=mac, psrc="0.0.0.0", pdst=address)),
    }


def _neighbor_discovery(address: str, mac: str) -> dict[str, bytes]:
    from scapy.layers.inet6 import (
        ICMPv6ND_NA,
        ICMPv6ND_NS,
        ICMPv6NDOptDstLLAddr,
        ICMPv6NDOptSrcLLAddr,
        IPv6,
    )
    from scapy.layers.l2 import Ether

    def advertisement(router: bool) -> bytes:
        return bytes(
            Ether(dst="33:33:00:00:00:01", src=mac)
            / IPv6(src=address, dst="ff02::1", hlim=255)
            / ICMPv6ND_NA(tgt=address, R=router, S=0, O=1)
            / ICMPv6NDOptDstLLAddr(lladdr=mac)
        )

    suffix = IPv6Address(address).packed[-3:]
    solicited_node = IPv6Address(IPv6Address("ff02::1:ff00:0").packed[:13] + suffix)
    return {
        "advertisement": advertisement(router=False),
        "advertisement_as_router": advertisement(router=True),
        "probe": bytes(
            Ether(dst="33:33:ff:" + suffix.hex(":"), src=mac)
            / IPv6(src="::", dst=str(solicited_node), hlim=255)
            / ICMPv6ND_NS(tgt=address)
        ),
        # Only the ICMPv6 message, for a raw socket. The kernel adds the headers and the checksum.
        "solicitation": bytes(ICMPv6ND_NS(tgt=address, cksum=0) / ICMPv6NDOptSrcLLAddr(lladdr=mac)),
    }


def _ignore_host_network() -> None:
    """Keep scapy from reading the interfaces and routes, which the frames do not depend on.

    It would fail on an interface name that is not UTF-8. scapy 2.5 has no setting for this.
    """
    import_module("scapy.interfaces").NetworkInterfaceDict.reload = lambda _: None
    vars(import_module("scapy.arch")).update(read_routes=list, read_routes6=list)


def main() -> None:
    """Print the templates."""
    # Importing scapy takes about half a second and must not use the agent's real-time priority.
    # The imports are inside the functions so that they run after this call.
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    _ignore_host_network()
    output = {
        version: {name: frame.hex() for name, frame in templates(version).items()}
        for version in (4, 6)
    }
    json.dump(output, sys.stdout)


if __name__ == "__main__":
    main()
