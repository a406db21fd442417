"""Observe heartbeats and count frames on the lab's Ethernet switch."""

import json
import select
import socket
import struct
import time
from collections.abc import Callable
from typing import NamedTuple

from hamgr.model.types import SECOND, Instant
from tests.lab import netns, network
from tests.lab.lab import Lab
from tests.lab.spec import CLIENT, SWITCH, LabError, namespace

HeartbeatFilter = Callable[[bytes], bool]
"""Returns whether a packet, starting at its IPv4 header, is a periodic heartbeat."""
_ETH_P_ALL, _ETH_P_IP = 3, 0x0800
_ETHERNET = struct.Struct("!6s6sH")
_TABLE = "bridge bench"
_FORWARDED = "bridge forwarded"
_BUFFER = 1 << 20
"""Receive buffer in bytes, large enough for the client traffic between two heartbeats."""


class Counted(NamedTuple):
    """Frames that one node has sent since the counting began."""

    heartbeats: int
    all: int


def count(lab: Lab) -> None:
    """Install nftables counters for each node's frames, ahead of the rules that drop frames."""
    names = [name for node in lab.spec.node_names for name in (f"{node}-heartbeats", f"{node}-all")]
    counters = "\n".join(f"counter {name} {{ }}" for name in names)
    rules = [
        f'iifname "{node}-r*" {selector} counter name {node}-{kind}'
        for node in lab.spec.node_names
        for selector, kind in (
            ("", "all"),
            *((match, "heartbeats") for match in network.HEARTBEATS),
        )
    ]
    chain = "\n".join(("type filter hook prerouting priority -400; policy accept;", *rules))
    _nft(lab, "-f", "-", script=f"table {_TABLE} {{\n{counters}\nchain sent {{\n{chain}\n}}\n}}\n")


def counted(lab: Lab) -> dict[str, Counted]:
    """Return the frame counters by node."""
    packets = _packets(lab, _TABLE)
    return {
        node: Counted(packets[f"{node}-heartbeats"], packets[f"{node}-all"])
        for node in lab.spec.node_names
    }


def count_forwarded(lab: Lab) -> None:
    """Install counters for the frames between nodes, before and after the rules that drop them."""
    client = network.port(CLIENT, 1)
    chains = "".join(
        f"counter {name} {{ }}\nchain {name} {{\ntype filter hook forward priority {priority};\n"
        f'iifname != "{client}" oifname != "{client}" counter name {name}\n}}\n'
        for name, priority in (("offered", -1), ("passed", 1))
    )
    _nft(lab, "-f", "-", script=f"table {_FORWARDED} {{\n{chains}}}\n")


def forwarded(lab: Lab) -> tuple[int, int]:
    """Return how many frames between nodes reached the switch, and how many it passed on."""
    packets = _packets(lab, _FORWARDED)
    return packets["offered"], packets["passed"]


def _packets(lab: Lab, table: str) -> dict[str, int]:
    listed = json.loads(_nft(lab, "-j", "list", "counters", "table", *table.split()))
    return {
        entry["counter"]["name"]: entry["counter"]["packets"]
        for entry in listed["nftables"]
        if "counter" in entry
    }


def wait_heartbeat(
    lab: Lab, node: str, ring: int, heartbeats: HeartbeatFilter, within_s: float
) -> Instant:
    """Wait for the node's next heartbeat and return its time. Raise LabError on timeout."""
    with netns.open_socket(
        namespace(lab.spec.name, SWITCH),
        socket.AF_PACKET,
        socket.SOCK_RAW,
        socket.htons(_ETH_P_ALL),
    ) as sock:
        # On a bridge port, only ETH_P_ALL sockets receive incoming frames.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER)
        sock.bind((network.port(node, ring), _ETH_P_ALL))
        end = time.monotonic_ns() + int(within_s * SECOND)
        while (left := end - time.monotonic_ns()) > 0:
            if select.select([sock], [], [], left / SECOND)[0] and _receive_heartbeat(
                sock, heartbeats
            ):
                return time.monotonic_ns()
    raise LabError(f"{node} sent no heartbeat within {within_s:g} s")


def _receive_heartbeat(sock: socket.socket, heartbeats: HeartbeatFilter) -> bool:
    frame, (_, _, kind, *_) = sock.recvfrom(2048)
    if kind == socket.PACKET_OUTGOING or len(frame) < _ETHERNET.size:
        return False
    ip = _ETHERNET.unpack_from(frame)[2] == _ETH_P_IP
    return ip and heartbeats(frame[_ETHERNET.size :])


def _nft(lab: Lab, *arguments: str, script: str = "") -> str:
    space = netns.NETNS / namespace(lab.spec.name, SWITCH)
    return netns.run("nsenter", f"--net={space}", "nft", *arguments, script=script)
