"""Find the hosts that answer ARP or neighbor solicitations for an address."""

import ipaddress
import select
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress

from hamgr.adapters.net.frames import (
    ETH_P_ARP,
    TARGET_MAC_OPTION,
    Announcement,
    fill_frame,
    parse_arp,
    replace_placeholders,
)

# Cached output of `python -m hamgr.adapters.net.scapy_frames`. Running scapy would add about a
# second to every `hamgr status`. A unit test checks that scapy still builds the same bytes.
ARP_PROBE_TEMPLATE = bytes.fromhex(
    "ffffffffffff02a1a2a3a4a50806000108000604000102a1a2a3a4a500000000000000000000c00002b1"
)
SOLICITATION_TEMPLATE = bytes.fromhex(
    "870000000000000020010db80000000000000000b1b2b3b4010102a1a2a3a4a5"
)

ATTEMPTS = 2
"""Number of probes sent within the timeout, in case a frame is lost."""
_READS_MAX = 1024
"""Limits the packets that are read in one go, so that a flood cannot prolong a probe."""
_ICMP6_FILTER = 1
_ADVERTISEMENT = 136
_SOLICITED_NODE_PREFIX = ipaddress.IPv6Address("ff02::1:ff00:0").packed[:13]


class NeighborSocket:
    """Sends ARP probes (RFC 5227) or neighbor solicitations (RFC 4861) on one interface.

    It requires CAP_NET_RAW. All methods raise OSError, and the owner closes `socket`.
    """

    def __init__(self, interface: str, *, is_ipv4: bool) -> None:
        self._index = socket.if_nametoindex(interface)
        self._is_ipv4 = is_ipv4
        with ExitStack() as opened:
            sock = opened.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0))
            sock.bind((interface, ETH_P_ARP))
            self._mac: bytes = sock.getsockname()[4]
            if not is_ipv4:
                sock.close()
                sock = opened.enter_context(
                    socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
                )
                _prepare_icmp6(sock, interface)
            sock.setblocking(False)
            opened.pop_all()
        self.socket = sock

    def ask(self, packed: bytes) -> None:
        """Send one request for a packed IP address."""
        if self._is_ipv4:
            self.socket.send(fill_frame(ARP_PROBE_TEMPLATE, packed, self._mac))
            return
        group = socket.inet_ntop(socket.AF_INET6, _SOLICITED_NODE_PREFIX + packed[-3:])
        message = replace_placeholders(SOLICITATION_TEMPLATE, packed, self._mac)
        self.socket.sendto(message, (group, 0, 0, self._index))

    def replies(self) -> Iterator[tuple[bytes, str]]:
        """Yield the packed IP address and the MAC address in each waiting packet of other hosts."""
        parse = parse_arp if self._is_ipv4 else _parse_advertisement
        with suppress(BlockingIOError):
            for _ in range(_READS_MAX):
                if (sender := parse(self.socket.recv(2048))) and sender.mac != self._mac:
                    yield sender.packed, sender.mac.hex(":")


def probe_address(address: str, interface: str, timeout_s: float = 0.2) -> Iterator[str]:
    """Yield the MAC address of each other host that answers for `address`, as replies arrive.

    Requires CAP_NET_RAW. Raises OSError if the probe cannot be sent, and ValueError if `address` is
    not an IP address.
    """
    target = ipaddress.ip_address(address)
    seen = set()
    neighbors = NeighborSocket(interface, is_ipv4=target.version == 4)
    with neighbors.socket:
        poll = select.poll()
        poll.register(neighbors.socket, select.POLLIN)
        for _ in range(ATTEMPTS):
            neighbors.ask(target.packed)
            remaining_s = timeout_s / ATTEMPTS
            deadline = time.monotonic() + remaining_s
            # Replies that arrived in time count even if this thread resumes after the deadline.
            while remaining_s > 0:
                poll.poll(remaining_s * 1000)
                remaining_s = deadline - time.monotonic()
                for packed, mac in neighbors.replies():
                    if packed == target.packed and mac not in seen:
                        seen.add(mac)
                        yield mac


def _prepare_icmp6(sock: socket.socket, interface: str) -> None:
    # Each set bit blocks one ICMPv6 type. Only advertisements pass.
    blocked = [0xFFFFFFFF] * 8
    blocked[_ADVERTISEMENT // 32] ^= 1 << _ADVERTISEMENT % 32
    sock.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, struct.pack("=8I", *blocked))
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
    # Receivers discard solicitations with any other hop limit (RFC 4861, section 7.1.1).
    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)


def _parse_advertisement(message: bytes) -> Announcement | None:
    has_mac = message[24:26] == TARGET_MAC_OPTION
    return Announcement(message[8:24], message[26:32]) if has_mac else None
