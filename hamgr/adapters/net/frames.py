"""Fill in templates of ARP and neighbor discovery frames, and parse received frames.

A template is a frame that scapy has built for placeholder addresses (see `scapy_frames`). The frame
for a VIP is the template with the placeholders replaced and, for IPv6, the checksum recomputed.

`hamgr status` imports this module, so it must not import scapy, pyroute2 or asyncio.
"""

import re
import socket
import struct
from collections.abc import Mapping
from ipaddress import ip_address
from typing import NamedTuple

from hamgr.adapters.net.icmp import internet_checksum

# These byte sequences must not occur anywhere else in a template.
PLACEHOLDER_MAC = bytes.fromhex("02a1a2a3a4a5")
PLACEHOLDER_ADDRESSES = {4: ip_address("192.0.2.177"), 6: ip_address("2001:db8::b1b2:b3b4")}

Templates = Mapping[str, bytes]
"""The templates of one IP version, by name."""

ETH_P_ARP = 0x0806
ETH_P_IPV6 = 0x86DD

# Positions in an Ethernet frame without a VLAN tag or IPv6 extension headers.
_SOURCE_MAC = slice(6, 12)
_ETHERTYPE = slice(12, 14)
_ARP_SENDER_MAC = slice(22, 28)
_ARP_SENDER = slice(28, 32)
_ARP_TARGET_MAC = slice(32, 38)
_ARP_TARGET = slice(38, 42)
_REFRESH_MARK = b"\xff" * 6
_IPV6_ADDRESSES = slice(22, 54)
_ICMPV6 = slice(54, None)
_ICMPV6_CHECKSUM = slice(56, 58)
_NA_TARGET = slice(62, 78)
_NA_OPTION = slice(78, 80)
_NA_MAC = slice(80, 86)
TARGET_MAC_OPTION = b"\x02\x01"
"""Type and length of the Target Link-Layer Address option (RFC 4861, section 4.6.1)."""


class Frames(NamedTuple):
    """The Ethernet frames for one VIP on one interface."""

    announcements: tuple[bytes, ...]
    """A gratuitous ARP request and reply, or an unsolicited neighbor advertisement."""
    probe: bytes
    """An ARP probe (RFC 5227) or a solicitation for duplicate address detection (RFC 4862).

    The source IP address is unspecified, so receivers do not update their neighbor caches.
    """


def frames_for(
    templates: Templates, address: bytes, mac: bytes, *, router: bool, virtual_mac: bytes = b""
) -> Frames:
    """Return the frames for a packed IP address on an interface with this MAC address.

    Only announcements use a `virtual_mac`. A probe from it would divert the holder's traffic.

    `router` sets the Router flag of a neighbor advertisement. A node that forwards IPv6 must set
    it, or hosts stop using the address as their router (RFC 4861, section 7.2.5).
    """
    if len(address) == 4:
        names = ["request", "reply"]
    else:
        names = ["advertisement_as_router" if router else "advertisement"]
    return Frames(
        announcements=tuple(
            fill_frame(templates[name], address, virtual_mac or mac) for name in names
        ),
        probe=fill_frame(templates["probe"], address, mac),
    )


def refresh_request(probe: bytes) -> bytes:
    """Return a variant of a probe that makes the holder of the VIP announce it to all hosts.

    The kernel already answers an IPv6 probe by multicast (RFC 4861, section 7.2.4). An ARP probe is
    marked in its target hardware address, which other hosts ignore (RFC 5227, section 2.1.1).
    """
    frame = bytearray(probe)
    if ethertype(probe) == ETH_P_ARP:
        frame[_ARP_TARGET_MAC] = _REFRESH_MARK
    return bytes(frame)


def parse_refresh_request(frame: bytes) -> bytes | None:
    """Return the packed address in an ARP frame from `refresh_request`, or None for other ones."""
    is_request = frame[_ARP_SENDER] == bytes(4) and frame[_ARP_TARGET_MAC] == _REFRESH_MARK
    return frame[_ARP_TARGET] if is_request else None


def fill_frame(template: bytes, address: bytes, mac: bytes) -> bytes:
    """Return an Ethernet frame with the placeholders replaced and a correct checksum."""
    frame = bytearray(replace_placeholders(template, address, mac))
    if ethertype(template) == ETH_P_IPV6:
        frame[_ICMPV6_CHECKSUM] = bytes(2)
        frame[_ICMPV6_CHECKSUM] = _icmpv6_checksum(bytes(frame))
    return bytes(frame)


def replace_placeholders(template: bytes, address: bytes, mac: bytes) -> bytes:
    """Return `template` with a packed IP address and a MAC address in place of the placeholders."""
    placeholder = PLACEHOLDER_ADDRESSES[4 if len(address) == 4 else 6].packed
    values = {PLACEHOLDER_MAC: mac, placeholder: address}
    if len(address) == 16:
        # Solicited-node multicast addresses end in the target's last 24 bits (RFC 4291, 2.7.1).
        values[placeholder[-3:]] = address[-3:]
    # Replace in a single pass, because a real address may contain the bytes of a placeholder.
    return re.sub(b"|".join(map(re.escape, values)), lambda match: values[match[0]], template)


def ethertype(frame: bytes) -> int:
    """Return the protocol number in the header of an Ethernet frame."""
    return int.from_bytes(frame[_ETHERTYPE])


def _icmpv6_checksum(frame: bytes) -> bytes:
    """Return the checksum for a frame whose checksum field is zero (RFC 4443, section 2.3)."""
    message = frame[_ICMPV6]
    pseudo_header = frame[_IPV6_ADDRESSES] + struct.pack("!II", len(message), socket.IPPROTO_ICMPV6)
    return internet_checksum(pseudo_header + message)


class Announcement(NamedTuple):
    """The statement in a received frame that an IP address belongs to a MAC address."""

    packed: bytes
    """The IP address in network byte order."""
    mac: bytes


def parse_arp(frame: bytes) -> Announcement | None:
    """Return the sender addresses of an ARP frame, or None if the frame is too short."""
    return Announcement(frame[_ARP_SENDER], frame[_ARP_SENDER_MAC]) if len(frame) >= 42 else None


def parse_advertisement(frame: bytes) -> Announcement | None:
    """Return the target addresses of a neighbor advertisement, or None if it is too short."""
    if len(frame) < 78:
        return None
    has_option = len(frame) >= 86 and frame[_NA_OPTION] == TARGET_MAC_OPTION
    return Announcement(frame[_NA_TARGET], frame[_NA_MAC if has_option else _SOURCE_MAC])
