"""Find the time at which each of many IPv4 addresses first answers the lab's client.

Polling a thousand addresses continuously would take a whole CPU from the system under test. The
client therefore sends an ICMP echo request (RFC 792) to an address when it sees an ARP packet from
that address, and repeats it until the reply arrives. Once a second it also tries the addresses that
nobody has announced. Only an echo reply counts as an answer.
"""

import select
import socket
import time
from collections import deque
from collections.abc import Collection, Iterator
from contextlib import suppress

from hamgr.model.types import Instant
from tests.lab import netns, network
from tests.lab.lab import Lab
from tests.lab.realtime import realtime_section
from tests.lab.spec import CLIENT, LabError, namespace

_ECHO_REQUEST = bytes.fromhex("0800f7ff00000000")
"""Type 8 with its checksum. The identifier and the sequence number are 0."""
_ECHO_REPLY = 0
_ETH_P_ARP = 0x0806
_ARP_SENDER, _IP_SOURCE, _ICMP_TYPE_AT = slice(14, 18), slice(12, 16), 20
_SO_RCVBUFFORCE, _BUFFER = 33, 16 << 20
_BATCH = 32
"""The number of requests between two reads of the replies, which bounds the error of the times."""
_RETRY_S, _SCAN_S = 0.005, 1.0


class Pinger:
    """The client's sockets. They receive from their creation until `close`."""

    def __init__(self, lab: Lab) -> None:
        with netns.entered(namespace(lab.spec.name, CLIENT)):
            self._icmp = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
            self._arp = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
            self._arp.bind((network.interface(1), _ETH_P_ARP))
        for sock in (self._icmp, self._arp):
            sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER)
            sock.setblocking(False)

    def close(self) -> None:
        """Close the sockets."""
        self._icmp.close()
        self._arp.close()

    def first_answers(
        self, addresses: Collection[str], within_s: float, scan_after_s: float = _SCAN_S
    ) -> list[Instant]:
        """Return the time of each address's first reply, in ascending order.

        Addresses that are not announced are first tried after `scan_after_s`. Raises LabError if
        an address does not answer within `within_s`.
        """
        silent, announced = set(addresses), set[str]()
        due: deque[str] = deque()
        answers: list[Instant] = []
        end, scan_at = time.monotonic() + within_s, time.monotonic() + scan_after_s
        with realtime_section():
            while silent:
                if time.monotonic() > end:
                    raise LabError(
                        f"{len(silent)} of {len(addresses)} addresses did not answer "
                        f"within {within_s:g} s"
                    )
                if time.monotonic() >= scan_at:
                    due.extend(silent)
                    scan_at = time.monotonic() + _SCAN_S
                if not due and not select.select([self._arp, self._icmp], [], [], _RETRY_S)[0]:
                    due.extend(announced & silent)
                senders = {socket.inet_ntoa(arp[_ARP_SENDER]) for arp in _received(self._arp)}
                due.extend((senders & silent) - announced)
                announced |= senders
                for _ in range(min(_BATCH, len(due))):
                    with suppress(BlockingIOError):  # The request is repeated later.
                        self._icmp.sendto(_ECHO_REQUEST, (due.popleft(), 0))
                replied = silent & self._replies()
                answers += [time.monotonic_ns()] * len(replied)
                silent -= replied
        return answers

    def _replies(self) -> set[str]:
        return {
            socket.inet_ntoa(packet[_IP_SOURCE])
            for packet in _received(self._icmp)
            if packet[_ICMP_TYPE_AT] == _ECHO_REPLY
        }


def _received(sock: socket.socket) -> Iterator[bytes]:
    with suppress(BlockingIOError):
        while True:
            yield sock.recv(128)
