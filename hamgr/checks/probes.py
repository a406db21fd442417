"""The network probes of health checks. This module is imported only in their worker process."""

import asyncio
import contextlib
import http.client
import os
import re
import socket
import ssl
import struct
import time
from collections.abc import Callable
from functools import lru_cache
from urllib.parse import urlsplit

import hamgr
from hamgr.adapters.net.probe import probe_address
from hamgr.adapters.process.worker_server import Handler, run_blocking
from hamgr.checks.settings import BODY_BYTES_MAX, Probe, Sample
from hamgr.options.values import Server

_ECHO = {socket.AF_INET: (8, 0), socket.AF_INET6: (128, 129)}
"""The ICMP types of an echo request and its reply (RFC 792, RFC 4443)."""

ERROR_MAX = 200
"""The maximum length of an error in characters. A server chooses parts of its text."""

Register = Callable[[socket.socket], None]
"""Registers a connection that is shut down at the deadline, which ends the probe's thread."""


class ProbeError(Exception):
    """The target answered, but not as required."""


class ProbeHandler(Handler):
    """Takes one sample per request, each in its own thread."""

    request_type = Probe

    async def handle(self, request: Probe) -> Sample:
        """Return the result and the latency of a probe."""
        connections: list[socket.socket] = []
        probe, started, error = _PROBES[request.kind], time.monotonic(), ""
        try:
            async with asyncio.timeout(request.timeout_s):
                await run_blocking(lambda: probe(request, connections.append))
        except TimeoutError:
            error = f"no answer in {request.timeout_s:g} s"
        except OSError as failure:
            error = failure.strerror or str(failure)
        except (ProbeError, ValueError) as failure:
            error = str(failure)
        except http.client.HTTPException as failure:
            error = f"invalid HTTP response: {failure!r}"
        finally:
            for connection in connections:
                with contextlib.suppress(OSError):
                    socket.socket.shutdown(connection, socket.SHUT_RDWR)
        error = "".join(filter(str.isprintable, error[:ERROR_MAX]))
        return Sample(error and f"{request.target}: {error}", time.monotonic() - started)


def _tcp(probe: Probe, register: Register) -> None:
    server = Server.parse(probe.target)
    socket.create_connection((server.host, server.port), probe.timeout_s).close()


def _http(probe: Probe, register: Register) -> None:
    url = urlsplit(probe.target)
    is_tls, hostname = url.scheme == "https", url.hostname or ""
    port = url.port or (443 if is_tls else 80)
    headers = {
        "Host": probe.host or url.netloc,
        "User-Agent": f"hamgr/{hamgr.__version__}",
        "Connection": "close",
    }
    with contextlib.closing(http.client.HTTPConnection(hostname, port)) as connection:
        connection.sock = socket.create_connection((hostname, port), probe.timeout_s)
        if is_tls:
            name = urlsplit(f"//{probe.host}").hostname or hostname
            connection.sock = _tls_context(probe).wrap_socket(connection.sock, server_hostname=name)
        register(connection.sock)
        path = (url.path or "/") + (f"?{url.query}" if url.query else "")
        connection.request("GET", path, headers=headers)
        with connection.getresponse() as response:
            if response.status not in (probe.status or range(200, 300)):
                raise ProbeError(f"HTTP status {response.status} {response.reason}".strip())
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
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def _ping(probe: Probe, register: Register) -> None:
    """Send an ICMP echo request through a raw socket, which needs CAP_NET_RAW."""
    family, *_, address = socket.getaddrinfo(probe.target, None, flags=socket.AI_NUMERICHOST)[0]
    is_ipv4 = family == socket.AF_INET
    request_type, reply_type = _ECHO[family]
    token = os.urandom(20)  # Identifier, sequence number and data, which the reply repeats.
    request = bytes((request_type, 0, 0, 0)) + token
    if is_ipv4:  # The kernel computes the checksum only for IPv6.
        request = request[:2] + _checksum(request) + token
    protocol = socket.IPPROTO_ICMP if is_ipv4 else socket.IPPROTO_ICMPV6
    deadline = time.monotonic() + probe.timeout_s
    with socket.socket(family, socket.SOCK_RAW, protocol) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, probe.interface.encode())
        sock.connect(address)
        sock.send(request)
        while (remaining_s := deadline - time.monotonic()) > 0:
            sock.settimeout(remaining_s)
            packet = sock.recv(2048)
            message = packet[(packet[0] & 0x0F) * 4 :] if is_ipv4 else packet
            if message[4:] == token and message[0] == reply_type:
                return
    raise TimeoutError


def _checksum(message: bytes) -> bytes:
    """Return the Internet checksum of a message of even length (RFC 1071)."""
    total: int = sum(struct.unpack(f"!{len(message) // 2}H", message))
    while total > 0xFFFF:
        total = (total & 0xFFFF) + (total >> 16)
    return (~total & 0xFFFF).to_bytes(2, "big")


def _arp(probe: Probe, register: Register) -> None:
    if next(probe_address(probe.target, probe.interface, probe.timeout_s), None) is None:
        raise TimeoutError


_PROBES = {"tcp": _tcp, "http": _http, "ping": _ping, "arp": _arp}
