"""Finds the addresses on which a server has failed to listen.

PostgreSQL starts if it can bind any one of its addresses, and never tries the others again.
"""

import errno
import os
import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_address
from itertools import islice, takewhile

from hamgr.options.values import Address

_LISTEN = "0A"


def missing(listen_addresses: str, port: int, node_addresses: Iterable[str]) -> list[str]:
    """Return the `listen_addresses` on which the caller's user does not listen. Raises OSError.

    "*" requires IPv6 only if the node uses it. Host names, and addresses that this machine does
    not have, are skipped.
    """
    names = {name.strip(' \t"') for name in listen_addresses.split(",")}
    if "*" in names:
        names |= {"0.0.0.0", *("::" for each in node_addresses if ":" in each)}
    wanted = set()
    for name in names:
        with suppress(ValueError):
            wanted.add(ip_address(name))
    bound = set(_own_listeners(port))
    complete = {each.version for each in bound if each.is_unspecified}
    return sorted(str(a) for a in wanted - bound if a.version not in complete and _is_local(a))


def _own_listeners(port: int) -> Iterator[Address]:
    for table in ("tcp", "tcp6"):
        with suppress(FileNotFoundError), open(f"/proc/net/{table}") as file:
            # The kernel lists the listeners before the connections, of which there may be many.
            rows = map(str.split, islice(file, 1, None))
            for row in takewhile(lambda row: row[3] == _LISTEN, rows):
                if (int(row[1][-4:], 16), int(row[7])) == (port, os.geteuid()):
                    words = struct.iter_unpack("!I", bytes.fromhex(row[1][:-5]))
                    yield ip_address(b"".join(struct.pack("=I", *word) for word in words))


def _is_local(address: Address) -> bool:
    try:
        with socket.socket(socket.AF_INET if address.version == 4 else socket.AF_INET6) as probe:
            probe.bind((str(address), 0))
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return True
