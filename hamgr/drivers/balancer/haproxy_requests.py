"""Receives HAProxy's record of each HTTP request, for the figures and for the access log.

HAProxy has no histograms, and its counters include hamgr's test requests. It sends each record as a
datagram, and drops it if the worker does not read, so logging never delays a request.

Source: HAProxy 2.6 Configuration Manual, sections 8.2.6, 8.4 and 8.5.
"""

import re
import socket
import threading
import time
from collections import deque
from collections.abc import Container, Iterator
from http import HTTPStatus
from pathlib import Path

from hamgr.drivers.balancer.access_log import AccessLog
from hamgr.drivers.balancer.proxy import give_to_group
from hamgr.drivers.balancer.request_meter import FinishedRequest, RequestMeter, RequestOutcome
from hamgr.drivers.balancer.settings import HaproxySettings
from hamgr.model.traffic import BUSY_HEADER, OWN_AGENT, ProxyTraffic

SOCKET = "log.sock"
_RECORD_BYTES_MAX = 1024
_PENDING_MAX = 10_000
"""The records that are kept between two calls of `collect`. This bounds its cost in a flood."""
# The path comes last, so that a client cannot have other fields cut off. %HPO omits the query.
_FORMAT = (
    "%[var(txn.hamgr_own)] %[var(txn.hamgr_busy)] %Tr %Td "
    "[%trl] %ci %ST %B %Ta %ts {server} %HM %HPO"
)
_RECORD = re.compile(
    rb"(?P<own>\S) (?P<busy>\S) (?P<server_ms>-?\d+) (?P<transfer_ms>-?\d+) "
    rb"(?P<line>\[.+?\] (?P<client>\S+) (?P<status>-?\d+) \S+ (?P<total_ms>[-+]?\d+) "
    rb"(?P<state>\S\S) \S+ (?P<method>\S+) ?(?P<path>.*))"
)


def log_lines(directory: Path, server: str) -> Iterator[str]:
    """Yield the configuration for the users' listener. It must precede rules that can answer.

    `server` is the log format of the name of the server that has answered.
    """
    yield f"log {directory / SOCKET} len {_RECORD_BYTES_MAX} format raw daemon info"
    yield "option dontlognull"  # The other nodes probe the VIP with empty connections.
    yield f"log-format '{_FORMAT.format(server=server)}'"
    is_own = f"METH_GET {{ req.fhdr(user-agent) -m beg {OWN_AGENT} }}"
    yield f"http-request set-var(txn.hamgr_own) int(1) if {is_own}"
    is_busy = f"{{ res.hdr({BUSY_HEADER}) -m found }}"
    yield f"http-after-response set-var(txn.hamgr_busy) int(1) if {is_busy}"


class RequestReceiver:
    """Listens until the worker ends. Its threads sleep while there are no requests."""

    def __init__(self, directory: Path, log_file: Path) -> None:
        """Replace the socket of an earlier worker. Raises OSError."""
        self._path = directory / SOCKET
        self._path.unlink(missing_ok=True)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(str(self._path))
        self._path.chmod(0o620)
        self._group: int | None = None
        self._pending = deque[bytes](maxlen=_PENDING_MAX)
        self._meter = RequestMeter()
        self._log = AccessLog(log_file)
        threading.Thread(target=self._receive, name="requests", daemon=True).start()

    def admit(self, group: int) -> None:
        """Let only this group send, so that no application can forge records. Raises OSError."""
        if group == self._group:
            return
        give_to_group(self._path, group)
        self._group = group

    def _receive(self) -> None:
        while True:
            self._pending.append(self._socket.recv(_RECORD_BYTES_MAX))

    def collect(
        self, queued: int, nodes: Container[str], settings: HaproxySettings
    ) -> ProxyTraffic:
        """Count and log the requests since the last call. `nodes` has the nodes' addresses."""
        routes = tuple(f"{each.path.rstrip('/')}/".encode() for each in settings.routes)
        finished = []
        lines = []
        for _ in range(len(self._pending)):
            record = _RECORD.match(self._pending.popleft())
            if record is None:
                continue  # HAProxy also reports failed handshakes and the states of servers.
            is_own = record["own"] == b"1"
            # Anybody can send hamgr's User-Agent, so that alone must not hide a request.
            if not (is_own and record["client"].decode().removeprefix("::ffff:") in nodes):
                lines.append(record["line"] + b"\n")
            is_tunnel = int(record["status"]) == HTTPStatus.SWITCHING_PROTOCOLS
            if not is_tunnel and record["method"] != b"<BADREQ>":
                time_ms = int(record["total_ms"]) - max(0, int(record["transfer_ms"]))
                is_routed = (record["path"] + b"/").startswith(routes)
                finished.append(
                    FinishedRequest(
                        _outcome(record), max(0, time_ms), is_own=is_own, is_routed=is_routed
                    )
                )
        if lines and settings.access_log:
            self._log.append(b"".join(lines))
        return self._meter.update(finished, queued, time.monotonic())


def _outcome(record: re.Match[bytes]) -> RequestOutcome:
    """The state's first letter says who ended the request, and the second in which phase."""
    status = int(record["status"])
    state = record["state"]
    has_response = int(record["server_ms"]) >= 0
    if state == b"CQ":
        return RequestOutcome.ABANDONED
    if state.startswith((b"C", b"c")) and not has_response:
        return RequestOutcome.REJECTED
    if state in (b"SC", b"sC"):
        return RequestOutcome.UNAVAILABLE
    if state == b"sQ" or record["busy"] == b"1":
        return RequestOutcome.REFUSED
    if status < HTTPStatus.INTERNAL_SERVER_ERROR:
        return RequestOutcome.ANSWERED if has_response else RequestOutcome.REJECTED
    if status == HTTPStatus.SERVICE_UNAVAILABLE and (state == b"PH" or not has_response):
        return RequestOutcome.UNAVAILABLE
    return RequestOutcome.FAULT
