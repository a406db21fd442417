"""Identifies who has bound a UDP or TCP port, from /proc (proc(5))."""

import contextlib
import struct
from collections.abc import Container, Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import islice, takewhile
from pathlib import Path

_PROC = Path("/proc")
_ROW_BYTES = 150
_LISTEN = "0A"
_ESTABLISHED = "01"
_FINISHED = (_LISTEN, "05", "06", "07")
"""Also FIN_WAIT2, TIME_WAIT and CLOSE, in which the peer has acknowledged all that was sent."""


def describe_udp_owner(address: str, port: int) -> str:
    """Return who holds a port on a local address, such as "process 812 (nc) of user ID 65534".

    The process is omitted if this one may not inspect it. The result is "" if no socket is found.
    """
    for uid, inode in _sockets(address.partition("%")[0], port):
        return f"{_process(inode, uid)} of user ID {uid}"
    return ""


def tcp_listeners(port: int, uid: int) -> Iterator[IPv4Address | IPv6Address]:
    """Yield the addresses on which a user listens on a TCP port. Raises OSError."""
    return (address for address, owner in all_tcp_listeners(port) if owner == uid)


def all_tcp_listeners(port: int) -> Iterator[tuple[IPv4Address | IPv6Address, int]]:
    """Yield the address and the user ID of each listener on a TCP port. Raises OSError."""
    for table in ("tcp", "tcp6"):
        path = _PROC / "net" / table
        with contextlib.suppress(FileNotFoundError), open(path, "rb", _ROW_BYTES) as file:
            # The kernel lists the listeners first. To fill a larger buffer, it would search its
            # whole table of connections, which takes milliseconds even if that is empty.
            rows = (line.decode().split() for line in islice(file, 1, None))
            for row in takewhile(lambda row: row[3] == _LISTEN, rows):
                host, _, number = row[1].partition(":")
                if int(number, 16) == port:
                    yield _address(host), int(row[7])


def tcp_connections(ports: Container[int]) -> Iterator[str]:
    """Yield the local address of each unfinished connection to these ports. Raises OSError."""
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(FileNotFoundError), open(_PROC / "net" / table) as file:
            for row in map(str.split, islice(file, 1, None)):
                host, _, number = row[1].partition(":")
                if row[3] not in _FINISHED and int(number, 16) in ports:
                    address = _address(host)
                    yield str(getattr(address, "ipv4_mapped", None) or address)


def loopback_client(address: str, port: int) -> int:
    """Return the ID of the user who has a TCP connection from this loopback endpoint, or else 0."""
    with contextlib.suppress(OSError, ValueError):
        wanted = ip_address(address)
        wanted = getattr(wanted, "ipv4_mapped", None) or wanted
        if not wanted.is_loopback:
            return 0
        with open(_PROC / "net" / ("tcp" if wanted.version == 4 else "tcp6")) as file:
            for row in map(str.split, islice(file, 1, None)):
                host, _, number = row[1].partition(":")
                if row[3] == _ESTABLISHED and int(number, 16) == port and _address(host) == wanted:
                    return int(row[7])
    return 0


def _address(host: str) -> IPv4Address | IPv6Address:
    # The kernel prints each 32-bit chunk of the address in host byte order.
    chunks = [int(host[at : at + 8], 16) for at in range(0, len(host), 8)]
    return ip_address(struct.pack(f"{len(chunks)}I", *chunks))


def _sockets(address: str, port: int) -> Iterator[tuple[int, str]]:
    """Yield the user ID and inode of each socket that is bound to the address or to all."""
    wanted = ip_address(address)
    for table in ("udp", "udp6"):
        with contextlib.suppress(OSError):
            for line in (_PROC / "thread-self/net" / table).read_text().splitlines()[1:]:
                fields = line.split()
                host, _, number = fields[1].partition(":")
                bound = _address(host)
                if isinstance(bound, IPv6Address):
                    bound = bound.ipv4_mapped or bound
                if int(number, 16) == port and (bound.is_unspecified or bound == wanted):
                    yield int(fields[7]), fields[9]


def _process(inode: str, uid: int) -> str:
    """Return the process that has a socket open, searching only the processes of its user."""
    for directory in _PROC.glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has exited, or may not be inspected.
            if directory.stat().st_uid == uid and any(
                _target(descriptor) == f"socket:[{inode}]"
                for descriptor in (directory / "fd").iterdir()
            ):
                name = (directory / "comm").read_text(errors="replace").strip()
                return f"process {directory.name} ({name})"
    return "a process"


def _target(link: Path) -> str:
    try:
        return str(link.readlink())
    except OSError:
        return ""
