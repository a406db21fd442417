"""The network probes of health checks. This module is imported only in their worker process."""

import asyncio
import contextlib
import http.client
import os
import re
import socket
import ssl
import time
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from urllib.parse import quote, urlsplit

import hamgr
from hamgr.adapters.net.icmp import IcmpEcho
from hamgr.adapters.net.neighbours import known_macs
from hamgr.adapters.net.probe import probe_address
from hamgr.adapters.process.worker_server import Handler, abandonable, run_blocking
from hamgr.adapters.zookeeper_commands import FORBIDDEN, membership, parsed, pending_after, query
from hamgr.drivers.checks.probe_batch import run_batch
from hamgr.drivers.checks.query import OverdueError, check_query
from hamgr.drivers.checks.settings import (
    BODY_BYTES_MAX,
    SECRET_PLACE,
    SERVER_TIMEOUT_S,
    CheckSample,
    Probe,
    ProbeAnswer,
    ProbeBatch,
    QueryProbe,
    ServerQuery,
)
from hamgr.model.probes import ProbeReply
from hamgr.model.traffic import BUSY_HEADER, OWN_AGENT
from hamgr.model.types import NodeName
from hamgr.options.secrets import SecretFileError, client_context, read_secret, resolve_path
from hamgr.options.values import ZooKeeperAddress

ERROR_MAX = 200
"""The maximum length of an error in characters. A server chooses parts of its text."""

Register = Callable[[socket.socket], None]
"""Registers a connection that is shut down at the deadline, which ends the probe's thread."""


class ProbeError(Exception):
    """The target answered, but not as required."""


class BusyError(ProbeError):
    """A proxy refused the request, because it had waited too long for a server."""


class ProbeHandler(Handler):
    """Takes one sample per request, each in its own thread."""

    request_type = Probe | QueryProbe | ProbeBatch | ServerQuery
    _macs: Mapping[str, NodeName] = {}

    async def handle(
        self, request: Probe | QueryProbe | ProbeBatch | ServerQuery
    ) -> CheckSample | list[ProbeAnswer]:
        """Return the sample of a check, or the answers to the agent's own probes."""
        if isinstance(request, ProbeBatch):
            return await run_blocking(lambda: self._run_batch(request))
        if isinstance(request, ServerQuery):
            return [await run_blocking(lambda: _ask_server(request))]
        return await self.sample(request)

    def _run_batch(self, request: ProbeBatch) -> list[ProbeAnswer]:
        answers = run_batch(request.questions)
        if any(reply.mac not in self._macs for answer in answers for reply in answer.replies):
            self._macs = known_macs(request.node, request.rings)
        for answer in answers:
            macs = (reply.mac for reply in answer.replies)
            answer.replies = tuple(
                ProbeReply(mac=mac, node=self._macs.get(mac, "")) for mac in macs
            )
        return answers

    async def sample(self, request: Probe | QueryProbe) -> CheckSample:
        """Return the result and the latency of a check."""
        connections: list[socket.socket] = []
        started = time.monotonic()
        error = ""
        is_overdue = False
        is_busy = False
        if isinstance(request, QueryProbe):
            probe = partial(check_query, request)
            target = f"database {request.database}"
        else:
            probe = partial(_PROBES[request.kind], request, connections.append)
            # A URL can have a key in its path or query, and errors are sent to alert receivers.
            target = urlsplit(request.target).netloc if request.kind == "http" else request.target
        try:
            async with asyncio.timeout(request.timeout_s):
                await abandonable(run_blocking(probe))
        except TimeoutError:
            error = f"no answer in {request.timeout_s:g} s"
            is_busy = True
        except OSError as failure:
            error = failure.strerror or str(failure)
        except (ProbeError, OverdueError, ValueError) as failure:
            error = str(failure)
            is_overdue = isinstance(failure, OverdueError)
            is_busy = isinstance(failure, BusyError)
        except http.client.HTTPException as failure:  # Its text can be an echo of the request.
            error = f"invalid HTTP response ({type(failure).__name__})"
        except SecretFileError as failure:
            return CheckSample(f"the check could not be run: {failure}")
        finally:
            for connection in connections:
                with contextlib.suppress(OSError):
                    socket.socket.shutdown(connection, socket.SHUT_RDWR)
        error = "".join(filter(str.isprintable, error[:ERROR_MAX]))
        return CheckSample(
            error and f"{target}: {error}",
            time.monotonic() - started,
            is_overdue=is_overdue,
            is_busy=is_busy,
        )


def _ask_server(request: ServerQuery) -> ProbeAnswer:
    """Test that a ZooKeeper server is in a quorum."""
    ca_file, cert_file, key_file = request.tls
    server = ZooKeeperAddress.parse(request.target.endpoint)
    command = "srvr"
    conf = b""
    try:
        tls = _server_context(ca_file, cert_file, key_file) if ca_file else None
        reply, _ = query(tls, server, command, SERVER_TIMEOUT_S)
        fields = parsed(reply.decode(errors="replace"))
        if request.checks_membership and "Mode" in fields:
            command = "conf"
            conf, _ = query(tls, server, command, SERVER_TIMEOUT_S)
    except SecretFileError as error:
        return ProbeAnswer(error=str(error), is_skipped=True)
    except OSError as error:
        return ProbeAnswer(error=error.strerror or str(error) or "it closes the connection")
    if FORBIDDEN in reply + conf:
        return ProbeAnswer(error=f"4lw.commands.whitelist lacks {command}", is_skipped=True)
    members = membership(conf)
    mode = fields.get("Mode")
    if members and members.own_id not in members.hosts:
        return ProbeAnswer(error="it has no vote, because a node change is unfinished")
    is_serving = mode in ("leader", "follower", "observer") or (
        mode == "standalone" and not request.has_peers
    )
    if is_serving and (members or not request.checks_membership):
        return ProbeAnswer(pending_after=pending_after(fields))
    return ProbeAnswer(error="it is not in the quorum" if reply else "it does not answer")


def _server_context(ca_file: str, cert_file: str | None, key_file: str | None) -> ssl.SSLContext:
    """Like `client_context`, which is slow, but load the files only when they have changed."""
    try:
        paths = map(resolve_path, filter(None, (ca_file, cert_file, key_file)))
        changed = tuple(path.stat().st_ctime_ns for path in paths)
    except OSError:
        return client_context(ca_file, cert_file, key_file)  # Its error has the remedy.
    return _load_server_context(ca_file, cert_file, key_file, changed)


@lru_cache(maxsize=1)
def _load_server_context(
    ca_file: str, cert_file: str | None, key_file: str | None, changed: tuple[int, ...]
) -> ssl.SSLContext:
    return client_context(ca_file, cert_file, key_file)


def _tcp(probe: Probe, register: Register) -> None:
    server = ZooKeeperAddress.parse(probe.target)
    socket.create_connection((server.host, server.port), probe.timeout_s).close()


def probe_http(
    probe: Probe, register: Register = lambda _: None, context: ssl.SSLContext | None = None
) -> None:
    """Send one request. Raises ProbeError, OSError and http.client.HTTPException."""
    secret = read_secret(probe.secret_file) if probe.secret_file else ""
    url = urlsplit(probe.target.replace(SECRET_PLACE, quote(secret, "")))
    is_tls = url.scheme == "https"
    hostname = url.hostname or ""
    port = url.port or (443 if is_tls else 80)
    headers = {
        "Host": probe.host or url.netloc,
        "User-Agent": OWN_AGENT + hamgr.__version__,
        "Connection": "close",
        **probe.headers,
    }
    if secret and SECRET_PLACE not in probe.target:
        headers["Authorization"] = secret.encode().decode("latin-1")
    with contextlib.closing(http.client.HTTPConnection(hostname, port)) as connection:
        connection.sock = socket.create_connection((hostname, port), probe.timeout_s)
        if is_tls:
            name = urlsplit(f"//{probe.host}").hostname or hostname
            context = context or _tls_context(probe)
            connection.sock = context.wrap_socket(connection.sock, server_hostname=name)
        register(connection.sock)
        path = (url.path or "/") + (f"?{url.query}" if url.query else "")
        connection.request("GET", path, headers=headers)
        with connection.getresponse() as response:
            if response.status not in (probe.status or range(200, 300)):
                reason = http.client.responses.get(response.status, "")
                kind = BusyError if response.getheader(BUSY_HEADER) else ProbeError
                raise kind(f"HTTP status {response.status} {reason}".strip())
            # Reading the body spares the server a reset connection.
            body = response.read(BODY_BYTES_MAX).decode(errors="replace")
    if not re.search(probe.body, body):
        raise ProbeError(f"the body does not match {probe.body!r}")


def _tls_context(probe: Probe) -> ssl.SSLContext:
    try:
        changed = os.stat(probe.ca_file).st_ctime_ns if probe.ca_file else 0
        return _load_context(probe.ca_file, probe.verify, changed)
    except OSError as error:
        raise ProbeError(f"cannot load {probe.ca_file}: {error.strerror}") from error


@lru_cache(maxsize=32)
def _load_context(ca_file: str, verify: bool, changed: int) -> ssl.SSLContext:
    """Loading is slow, so it is repeated only when the file has `changed`."""
    if verify:
        return ssl.create_default_context(cafile=ca_file or None)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _ping(probe: Probe, register: Register) -> None:
    echo = IcmpEcho(probe.target)
    deadline = time.monotonic() + probe.timeout_s
    with echo.open_socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, probe.interface.encode())
        echo.send(sock)
        while (remaining_s := deadline - time.monotonic()) > 0:
            sock.settimeout(remaining_s)
            if echo.is_reply(sock.recv(2048)):
                return
    raise TimeoutError


def _arp(probe: Probe, register: Register) -> None:
    if next(probe_address(probe.target, probe.interface, probe.timeout_s), None) is None:
        raise TimeoutError


_PROBES = {"tcp": _tcp, "http": probe_http, "ping": _ping, "arp": _arp}
