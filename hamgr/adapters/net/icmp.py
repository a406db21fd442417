"""ICMP echo messages for raw sockets (RFC 792, RFC 4443)."""

import os
import socket
import struct

_TYPES = {socket.AF_INET: (8, 0), socket.AF_INET6: (128, 129)}
"""The types of a request and of its reply."""
_TOKEN_BYTES = 20
"""The identifier, the sequence number and the data, all of which a reply repeats."""


class IcmpEcho:
    """One echo request to an IP address. The constructor raises OSError for an invalid address."""

    def __init__(self, target: str) -> None:
        family, _, _, _, address = socket.getaddrinfo(target, None, flags=socket.AI_NUMERICHOST)[0]
        self._family = family
        self._address = address
        self._is_ipv4 = self._family == socket.AF_INET
        self._token = os.urandom(_TOKEN_BYTES)

    def open_socket(self) -> socket.socket:
        """Open a raw ICMP or ICMPv6 socket. Raises OSError, for example without CAP_NET_RAW."""
        protocol = socket.IPPROTO_ICMP if self._is_ipv4 else socket.IPPROTO_ICMPV6
        return socket.socket(self._family, socket.SOCK_RAW, protocol)

    def send(self, sock: socket.socket) -> None:
        """Connect the socket, and send the request. Raises OSError."""
        request = bytes((_TYPES[self._family][0], 0, 0, 0)) + self._token
        if self._is_ipv4:  # The kernel computes the checksum only for IPv6.
            request = request[:2] + internet_checksum(request) + self._token
        sock.connect(self._address)
        sock.send(request)

    def is_reply(self, packet: bytes) -> bool:
        """Return whether a packet from the socket answers this request."""
        message = packet[(packet[0] & 0x0F) * 4 :] if self._is_ipv4 else packet
        return message[4:] == self._token and message[0] == _TYPES[self._family][1]


def internet_checksum(message: bytes) -> bytes:
    """Return the Internet checksum of a message of even length (RFC 1071)."""
    total: int = sum(struct.unpack(f"!{len(message) // 2}H", message))
    while total > 0xFFFF:
        total = (total & 0xFFFF) + (total >> 16)
    return (~total & 0xFFFF).to_bytes(2, "big")
