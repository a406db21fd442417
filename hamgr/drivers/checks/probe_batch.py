"""Probes many VIPs and ports at once, in one thread of the health check worker."""

import errno
import os
import selectors
import socket
import struct
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from ipaddress import ip_address, ip_network

from hamgr.adapters.net.icmp import IcmpEcho
from hamgr.adapters.net.probe import NeighborSocket
from hamgr.drivers.checks.settings import BATCH_TIMEOUT_S, ProbeAnswer, Question
from hamgr.model.probes import ProbeKind, ProbeReply

RESEND_S = 0.2
"""The time between requests. A batch also waits this long for a second host with a VIP."""
_READS_MAX = 1024
"""Limits the packets that are read in one go, so that a flood cannot prolong a batch."""
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)


def run_batch(questions: tuple[Question, ...]) -> list[ProbeAnswer]:
    """Return the answer to each question. Blocks for up to BATCH_TIMEOUT_S."""
    with ExitStack() as resources:
        return _Batch(resources).run(questions)


class _Batch:
    def __init__(self, resources: ExitStack) -> None:
        self._resources = resources
        self._selector = resources.enter_context(selectors.DefaultSelector())
        self._neighbor_sockets: dict[tuple[str, int], NeighborSocket] = {}
        self._neighbors: dict[tuple[NeighborSocket, bytes], list[ProbeAnswer]] = {}

    def run(self, questions: tuple[Question, ...]) -> list[ProbeAnswer]:
        silence = f"no answer in {BATCH_TIMEOUT_S:g} s"
        answers = [ProbeAnswer(error=silence) for _ in questions]
        senders = list(map(self._prepare, questions, answers))
        # Requests are counted, so that a stall of this process does not look like silence.
        for _ in range(round(BATCH_TIMEOUT_S / RESEND_S)):
            for send, answer in zip(senders, answers, strict=True):
                if send is not None and answer.error is silence:
                    with suppress(OSError):  # The request counts as lost.
                        send()
            self._receive(time.monotonic() + RESEND_S)
            pairs = zip(questions, answers, strict=True)
            if not any(each.expects_answer and answer.error is silence for each, answer in pairs):
                break
        return answers

    def _receive(self, deadline: float) -> None:
        remaining_s = RESEND_S
        while remaining_s > 0:
            remaining_s = deadline - time.monotonic()
            for key, _ in self._selector.select(remaining_s):
                with suppress(OSError):
                    key.data()

    def _prepare(self, question: Question, answer: ProbeAnswer) -> Callable[[], None] | None:
        """Open what a question needs. Return the function that sends its request, if any."""
        host = question.target.host.partition("%")[0]
        try:
            if not (question.interface or question.target.node):
                raise OSError("this node has no interface in the VIP's subnet")
            address = ip_address(host)
            if address.version == 6 and address.is_link_local:
                host += f"%{question.interface}"
            if question.target.kind is ProbeKind.PORT:
                self._connect(host, question, answer)
                return None
            answer.source = _source_on_link(host)
            if question.target.kind is ProbeKind.ARP:
                return self._solicit(address.packed, question.interface, answer)
            if not answer.source:
                raise OSError("this node has no address in the VIP's subnet")
            return self._ping(IcmpEcho(host), answer)
        except OSError as error:
            answer.error = error.strerror or str(error)
            answer.is_skipped = True
            return None

    def _solicit(self, packed: bytes, interface: str, answer: ProbeAnswer) -> Callable[[], None]:
        key = (interface, len(packed))
        if key not in self._neighbor_sockets:
            new = self._neighbor_sockets[key] = NeighborSocket(interface, is_ipv4=len(packed) == 4)
            self._resources.enter_context(new.socket)
            self._selector.register(new.socket, selectors.EVENT_READ, partial(self._read, new))
        neighbors = self._neighbor_sockets[key]
        self._neighbors.setdefault((neighbors, packed), []).append(answer)
        return partial(neighbors.ask, packed)

    def _read(self, neighbors: NeighborSocket) -> None:
        for packed, mac in neighbors.replies():
            for answer in self._neighbors.get((neighbors, packed), ()):
                answer.error = ""
                answer.replies = tuple(dict.fromkeys((*answer.replies, ProbeReply(mac=mac))))[:8]

    def _ping(self, echo: IcmpEcho, answer: ProbeAnswer) -> Callable[[], None]:
        def read() -> None:
            if any(echo.is_reply(sock.recv(2048)) for _ in range(_READS_MAX)):
                answer.error = ""

        sock = self._resources.enter_context(echo.open_socket())
        sock.setblocking(False)
        self._selector.register(sock, selectors.EVENT_READ, read)
        return partial(echo.send, sock)

    def _connect(self, host: str, question: Question, answer: ProbeAnswer) -> None:
        def finish(error: int = 0) -> None:
            answer.error = os.strerror(error) if error else ""
            self._selector.unregister(sock)
            sock.close()

        def connected() -> None:
            error = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if error == errno.ECONNRESET and target.must_accept:
                # The proxy has accepted the connection, and then rejected it by an access rule. It
                # works, although this node is no client of it. A closed port gives ECONNREFUSED.
                finish()
            elif error or not target.must_accept:
                finish(error)
            else:  # Only a running process reacts to the end of the stream.
                self._selector.modify(sock, selectors.EVENT_READ, finish)
                sock.shutdown(socket.SHUT_WR)

        target = question.target
        family, *_, address = socket.getaddrinfo(host, target.port, flags=socket.AI_NUMERICHOST)[0]
        sock = self._resources.enter_context(socket.socket(family))
        sock.setblocking(False)
        if not target.must_accept:
            # A reset replaces the handshake's last ACK, so that the server sees no connection.
            # PostgreSQL would fork for it, MongoDB would log it, and MySQL could block this host.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        with suppress(BlockingIOError):
            sock.connect(address)
        self._selector.register(sock, selectors.EVENT_WRITE, connected)


def _source_on_link(host: str) -> str:
    """Return this node's address in the subnet of `host`, or "" if it has none. Sends nothing."""
    family, *_, address = socket.getaddrinfo(host, 9, flags=socket.AI_NUMERICHOST)[0]
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_DONTROUTE, 1)
        sock.connect(address)
        source: str = sock.getsockname()[0].partition("%")[0]
        # IPv6 ignores SO_DONTROUTE, but its subnets have at least 64 bits in common.
        if family == socket.AF_INET or ip_address(address[0]) in ip_network(
            (source, 64), strict=False
        ):
            return source
    return ""
