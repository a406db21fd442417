"""Asks the kernel from which of this node's addresses it would reach another address."""

import socket
from contextlib import suppress

_ANY_PORT = 9


def source_address(peer: str) -> str:
    """Return the source address of the route to an IP address, or "" if there is no route.

    Connecting a UDP socket sends nothing. Raises OSError if the kernel lacks the address family.
    """
    family = socket.AF_INET6 if ":" in peer else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as sock, suppress(OSError):
        sock.connect((peer, _ANY_PORT))
        return str(sock.getsockname()[0])
    return ""
