"""Find the hosts that answer ARP or neighbor solicitations for an address, for `hamgr status`."""

import ipaddress
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator

from hamgr.adapters.net.frames import (
    ETH_P_ARP,
    TARGET_MAC_OPTION,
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
_LATE_MAX = 256
"""Limits the packets that are read after a deadline, so that a flood cannot prolong a probe."""
_ICMP6_FILTER = 1
_ADVERTISEMENT = 136
_SOLICITED_NODE_PREFIX = ipaddress.IPv6Address("ff02::1:ff00:0").packed[:13]
_ReplyParser = Callable[[bytes], bytes | None]
"""Returns the MAC address in a reply to the probe, or None for any other packet."""


def probe_address(address: str, interface: str, timeout_s: float = 0.2) -> Iterator[str]:
    """Yield the MAC address of each other host that answers for `address`, as replies arrive.

    Requires CAP_NET_RAW. Raises OSError if the probe cannot be sent, and ValueError if `address` is
    not an IP address.
    """
    target = ipaddress.ip_address(address)
    with _open_arp_socket(interface) as arp:
        local_mac: bytes = arp.getsockname()[4]
        if target.version == 4:
            probe = fill_frame(ARP_PROBE_TEMPLATE, target.packed, local_mac)
            replies = _exchange(arp, lambda: arp.send(probe), _arp_parser(target.packed), timeout_s)
        else:
            replies = _solicit(target.packed, interface, local_mac, timeout_s)
        seen = {local_mac}
        for mac in replies:
            if mac not in seen:
                seen.add(mac)
                yield mac.hex(":")


def _open_arp_socket(interface: str) -> socket.socket:
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    try:
        sock.bind((interface, ETH_P_ARP))
    except OSError:
        sock.close()
        raise
    return sock


def _arp_parser(target: bytes) -> _ReplyParser:
    def parse(frame: bytes) -> bytes | None:
        sender = parse_arp(frame)
        return sender.mac if sender is not None and sender.packed == target else None

    return parse


def _solicit(target: bytes, interface: str, mac: bytes, timeout_s: float) -> Iterator[bytes]:
    """Send neighbor solicitations (RFC 4861) and yield the MAC address in each reply."""
    group = socket.inet_ntop(socket.AF_INET6, _SOLICITED_NODE_PREFIX + target[-3:])
    destination = (group, 0, 0, socket.if_nametoindex(interface))
    message = replace_placeholders(SOLICITATION_TEMPLATE, target, mac)
    with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as sock:
        # Each set bit blocks one ICMPv6 type. Only advertisements pass.
        blocked = [0xFFFFFFFF] * 8
        blocked[_ADVERTISEMENT // 32] ^= 1 << _ADVERTISEMENT % 32
        sock.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, struct.pack("=8I", *blocked))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        # Receivers discard solicitations with any other hop limit (RFC 4861, section 7.1.1).
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        yield from _exchange(
            sock,
            lambda: sock.sendto(message, destination),
            _advertisement_parser(target),
            timeout_s,
        )


def _advertisement_parser(target: bytes) -> _ReplyParser:
    def parse(message: bytes) -> bytes | None:
        matches = message[8:24] == target and message[24:26] == TARGET_MAC_OPTION
        return message[26:32] if matches else None

    return parse


def _exchange(
    sock: socket.socket, send: Callable[[], object], parse: _ReplyParser, timeout_s: float
) -> Iterator[bytes]:
    """Send probes at even intervals and yield the MAC address in each reply until the timeout."""
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    for _ in range(ATTEMPTS):
        send()
        deadline = time.monotonic() + timeout_s / ATTEMPTS
        # Replies that arrived in time count even if this thread resumes after the deadline.
        late = 0
        while late < _LATE_MAX and poll.poll(max(0, deadline - time.monotonic()) * 1000):
            late += time.monotonic() > deadline
            mac = parse(sock.recv(2048))
            if mac is not None:
                yield mac
