"""Sends requests to a VIP at a fixed rate, to measure an outage or to generate load.

A request never waits for earlier ones, so that slow replies cannot hide an outage.
"""

import asyncio
import contextlib
import math
import socket
import ssl
import struct
import threading
import time
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from hamgr.adapters.net.icmp import IcmpEcho
from hamgr.model.drill import LoadResult
from hamgr.model.types import MILLISECOND, SECOND, Instant

RATE_MAX = 1000
REQUEST_TIMEOUT_S = 2.0
_IN_FLIGHT_MAX = 500
"""Further requests count as failed. The limit leaves room below the usual 1024 descriptors."""
_RESET_ABOVE_RATE = 100
"""Above this rate, connections end with a reset. An orderly close occupies a local port for a
minute (TIME_WAIT), so the node would run out of ports for its own connections to the VIP."""
_LINGER_RESET = struct.pack("ii", 1, 0)


class _Reply(NamedTuple):
    """The reply to the request with this number."""

    number: int
    sent: Instant
    at: Instant


class TrafficTarget(NamedTuple):
    """A VIP and the way to probe it: by ping, by connecting to `port`, or by HTTP with `path`."""

    address: str
    port: int = 0
    path: str = ""
    tls: bool = False

    @property
    def authority(self) -> str:
        """The address and port as in a URL."""
        return (
            f"[{self.address}]:{self.port}"
            if ":" in self.address
            else f"{self.address}:{self.port}"
        )

    @property
    def probe_rate(self) -> int:
        """The requests per second with which an outage is measured. Connections cost more."""
        return 20 if self.port else 100

    def __str__(self) -> str:
        if not self.port:
            return f"ping {self.address}"
        scheme = ("https" if self.tls else "http") if self.path else "tls" if self.tls else "tcp"
        return f"{scheme}://{self.authority}{self.path}"


class DrillTraffic:
    """The requests of one thread. It ends after `limit_s`, or when `sending` stops it."""

    def __init__(self, endpoint: TrafficTarget, rate: int, limit_s: float) -> None:
        self._endpoint = endpoint
        self._rate = min(rate, RATE_MAX)
        self._limit_s = limit_s
        self._sent = 0
        self._replies: list[_Reply] = []
        self.stopping = threading.Event()
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # A certificate rarely names the VIP, and the requests contain nothing secret.
        self._tls.check_hostname = False
        self._tls.verify_mode = ssl.CERT_NONE

    @property
    def last_reply(self) -> Instant:
        """When the latest answered request was sent, or 0 if there is none."""
        return self._replies[-1].sent if self._replies else 0

    def is_served(self, now: Instant) -> bool:
        """Return whether a reply has arrived within a second before `now`, or since."""
        return bool(self._replies) and self._replies[-1].at >= now - SECOND

    def outage_s(self, since: Instant, until: Instant) -> float:
        """Return the longest time without a reply that overlaps the given period."""
        replies = [reply for reply in self._replies if reply.at < until]
        if not replies:
            return (until - since) / SECOND
        times = []
        newest = 0
        for reply in replies:
            # A restored link can deliver old replies, which do not show that the VIP serves now.
            if reply.number >= newest:
                newest = reply.number
                times.append(reply.at)
        longest = max(end - start for start, end in pairwise([*times, until]) if end > since)
        return round(longest / MILLISECOND / 1000, 3)

    def load_result(self) -> LoadResult:
        """Return the counts and the latency percentiles (nearest rank)."""
        latencies = sorted((reply.at - reply.sent) / MILLISECOND for reply in self._replies)
        p50, p95, p99, longest = (
            round(latencies[math.ceil(share * len(latencies)) - 1], 2) if latencies else None
            for share in (0.5, 0.95, 0.99, 1)
        )
        return LoadResult(
            rate_per_s=self._rate,
            requests=self._sent,
            errors=self._sent - len(latencies),
            p50_ms=p50,
            p95_ms=p95,
            p99_ms=p99,
            max_ms=longest,
        )

    async def run(self) -> None:
        """Send the requests, and then wait for the outstanding ones."""
        in_flight: set[asyncio.Task[None]] = set()
        due = time.monotonic()
        end = due + self._limit_s
        while due < end and not self.stopping.is_set():
            if len(in_flight) < _IN_FLIGHT_MAX:
                task = asyncio.create_task(self._request(self._sent))
                in_flight.add(task)
                task.add_done_callback(in_flight.discard)
            self._sent += 1
            # Requests that are overdue after a stall are skipped, not sent in a burst.
            due = max(due + 1 / self._rate, time.monotonic())
            await asyncio.sleep(due - time.monotonic())
        await asyncio.gather(*in_flight)

    async def _request(self, number: int) -> None:
        sent = time.monotonic_ns()
        with contextlib.suppress(OSError, ValueError):
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                await (self._connect() if self._endpoint.port else _ping(self._endpoint.address))
            self._replies.append(_Reply(number, sent, time.monotonic_ns()))

    async def _connect(self) -> None:
        address, port, path, tls = self._endpoint
        reader, writer = await asyncio.open_connection(
            address, port, ssl=self._tls if tls else None
        )
        try:
            if self._rate > _RESET_ABOVE_RATE and (sock := writer.get_extra_info("socket")):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
            if path:
                head = f"GET {path} HTTP/1.1\r\nHost: {self._endpoint.authority}\r\n"
                writer.write(f"{head}User-Agent: hamgr-drill\r\nConnection: close\r\n\r\n".encode())
                version, status, *_ = (await reader.readline()).split()
                if not version.startswith(b"HTTP/") or int(status) >= 500:
                    raise ConnectionError("the server has not served the request")
                while await reader.read(1 << 16):
                    pass
        finally:
            writer.close()


@contextlib.contextmanager
def sending(endpoint: TrafficTarget, rate: int, limit_s: float) -> Iterator[DrillTraffic]:
    """Send `rate` requests per second while the block runs, but for at most `limit_s`."""
    traffic = DrillTraffic(endpoint, rate, limit_s)
    thread = threading.Thread(target=lambda: asyncio.run(traffic.run()), daemon=True)
    thread.start()
    try:
        yield traffic
    finally:
        traffic.stopping.set()
        thread.join()


async def _ping(address: str) -> None:
    echo = IcmpEcho(address)
    loop = asyncio.get_running_loop()
    with echo.open_socket() as sock:
        sock.setblocking(False)
        echo.send(sock)
        while not echo.is_reply(await loop.sock_recv(sock, 256)):
            pass
