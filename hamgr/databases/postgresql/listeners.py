"""Finds the addresses on which a server has failed to listen.

PostgreSQL starts if it can bind any one of its addresses, and never tries the others again.
"""

import errno
import os
import socket
from collections.abc import Iterable
from ipaddress import ip_address

from hamgr.adapters.net.port_owner import all_tcp_listeners
from hamgr.options.values import Address


def missing(listen_addresses: str, port: int, node_addresses: Iterable[str]) -> list[str]:
    """Return the `listen_addresses` on which the caller's user does not listen. Raises OSError.

    "*" requires IPv6 only if the node uses it. Addresses that this machine does not have are
    skipped. "*" and host names also stand for every address on which another unprivileged user
    listens, because that user could collect the clients' passwords.
    """
    names = {name.strip(' \t"') for name in listen_addresses.split(",")}
    if "*" in names:
        names |= {"0.0.0.0", *("::" for each in node_addresses if ":" in each)}
    wanted = set()
    listeners = list(all_tcp_listeners(port))
    own = os.geteuid()
    for name in filter(None, names):
        try:
            wanted.add(ip_address(name))
        except ValueError:
            wanted |= {address for address, uid in listeners if uid not in (0, own)}
    bound = {address for address, uid in listeners if uid == own}
    complete = {each.version for each in bound if each.is_unspecified}
    return sorted(str(a) for a in wanted - bound if a.version not in complete and _is_local(a))


def _is_local(address: Address) -> bool:
    try:
        with socket.socket(socket.AF_INET if address.version == 4 else socket.AF_INET6) as probe:
            probe.bind((str(address), 0))
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return True
