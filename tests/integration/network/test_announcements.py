"""Content and timing of gratuitous ARP and unsolicited neighbor advertisements."""

import ctypes
import ipaddress
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from tests.integration.network.vips import V4, V6, VipHost
from tests.support.netns import EVENT_TIMEOUT_S, Segment

pytestmark = pytest.mark.nightly


SO_TIMESTAMPNS = 35
DUE_S = (0, 0.2, 1, 5, 65)
BROADCAST, ALL_NODES = bytes.fromhex("ffffffffffff"), bytes.fromhex("333300000001")


@pytest.fixture
def lan() -> Iterator[Segment]:
    with Segment("a", "client") as segment:
        yield segment


@pytest.fixture
def wire(lan: Segment) -> Iterator[socket.socket]:
    """A packet socket on the client, opened by a thread that entered its namespace."""
    opened: list[socket.socket] = []

    def there() -> None:
        with open(f"/run/netns/{lan.namespace('client')}") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0x40000000) == 0
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        sock.bind(("eth0", 3))
        sock.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        sock.settimeout(EVENT_TIMEOUT_S)
        opened.append(sock)

    thread = threading.Thread(target=there)
    thread.start()
    thread.join()
    with opened[0]:
        yield opened[0]


def announcements(lan: Segment) -> dict[str, Callable[[bytes], bool]]:
    """Return a matcher for each expected announcement, written from RFC 5227 and RFC 4861."""
    mac = bytes.fromhex(lan.mac("a").replace(":", ""))
    v4, v6 = (ipaddress.ip_address(vip[0]).packed for vip in (V4, V6))
    arp = BROADCAST + mac + struct.pack("!HHHBB", 0x0806, 1, 0x0800, 6, 4)
    nodes = ipaddress.ip_address("ff02::1").packed

    def advertisement(frame: bytes) -> bool:
        """Match an unsolicited advertisement to all nodes with Override set and hop limit 255."""
        return (
            frame.startswith(ALL_NODES + mac + b"\x86\xdd")
            and frame[20:22] == b"\x3a\xff"
            and frame[22:54] == v6 + nodes
            and frame[54] == 136
            and frame[58] & 0x60 == 0x20
            and frame[62:78] == v6
            and frame[78:86] == b"\x02\x01" + mac
        )

    return {
        "ARP request": lambda frame: frame.startswith(arp + b"\x00\x01" + mac + v4 + bytes(6) + v4),
        "ARP reply": lambda frame: frame.startswith(arp + b"\x00\x02" + mac + v4 + mac + v4),
        "advertisement": advertisement,
    }


def receive(wire: socket.socket) -> tuple[float, bytes]:
    """Return the kernel timestamp and the bytes of the next frame."""
    frame, [(_, _, stamp)], _, _ = wire.recvmsg(2048, 64)
    seconds, nanoseconds = struct.unpack("=qq", stamp)
    return seconds + nanoseconds / 1e9, frame


def test_client_receives_announcements_on_schedule(lan: Segment, wire: socket.socket) -> None:
    """Check the first four announcements. A unit test covers the periodic ones."""
    wanted = announcements(lan)
    times: dict[str, list[float]] = {kind: [] for kind in wanted}
    a = VipHost(lan, "a", g=[V4, V6])
    until = time.monotonic() + EVENT_TIMEOUT_S
    a.add()
    while any(len(of_kind) < 4 for of_kind in times.values()):
        assert time.monotonic() < until, times
        at, frame = receive(wire)
        for kind, is_one in wanted.items():
            if is_one(frame):
                times[kind].append(at)
    for kind, of_kind in times.items():
        assert len(of_kind) == 4, (kind, of_kind)
        for at, due, next_due in zip(of_kind, DUE_S, DUE_S[1:], strict=False):
            # Allow 10 ms for a delay in sending the first announcement.
            assert due - 0.01 <= at - of_kind[0] < next_due, (kind, of_kind)
