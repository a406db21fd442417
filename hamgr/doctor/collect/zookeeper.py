"""Concurrent queries to the ZooKeeper servers with four-letter commands, over TLS if enabled."""

import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from hamgr.config.schema import Config, ZooKeeperSettings
from hamgr.doctor.facts import Ensemble, Server
from hamgr.model.types import SECOND
from hamgr.options.secrets import SecretFileError, client_context, expiry_notice
from hamgr.options.values import Server as Address
from hamgr.provision.files import ZOO_CFG
from hamgr.provision.zookeeper import is_managed, weak_settings

COMMANDS = ("srvr", "mntr", "conf")
WITHIN_S = 8.0
"""A server that has just started on a busy machine needs seconds for its first TLS handshake."""
ANSWER_MAX = 1 << 20
FORBIDDEN = b"is not executed because it is not in the whitelist"
NOT_SERVING = b"not currently serving requests"
"""Part of the answer that a server outside a quorum gives to every command except ruok."""


class _ClosedError(OSError):
    """The server completed the TLS handshake and then closed the connection without an answer."""


def ensemble(config: Config) -> Ensemble:
    """Query all servers, waiting a few seconds at most.

    Raises OSError if a TLS certificate or key file cannot be used.
    """
    addresses = config.cluster.zookeeper
    with ThreadPoolExecutor(len(addresses)) as threads:
        within_s = max(WITHIN_S, config.timing.failure_timeout / SECOND)
        servers = tuple(threads.map(partial(_server, _tls(config.zookeeper), within_s), addresses))
    is_serving = any(server.serves and not server.fault + server.refusal for server in servers)
    return Ensemble(
        servers=servers,
        open_znodes=_open_znodes(config) if is_serving and config.zookeeper.set_acls else None,
        weak_settings=_weak_settings() if is_managed(config) else (),
    )


def _open_znodes(config: Config) -> tuple[str, ...] | None:
    from hamgr.client import zookeeper  # Imported here because it loads kazoo.

    try:
        return tuple(zookeeper.read_open_znodes(config))
    except zookeeper.ZooKeeperUnavailable:
        return None


def _weak_settings() -> tuple[str, ...]:
    try:
        return tuple(weak_settings(Path(ZOO_CFG).read_text(errors="replace")))
    except FileNotFoundError:
        return ()  # This node runs no server.


def _tls(access: ZooKeeperSettings) -> ssl.SSLContext | None:
    if access.ca_file is None:
        return None
    try:
        return client_context(access.ca_file, access.cert_file, access.key_file)
    except SecretFileError as error:
        raise OSError(str(error)) from error


def parsed(answer: str) -> dict[str, str]:
    """Parse an answer into keys and values. mntr separates them by tab, conf by =, srvr by :."""
    found = {}
    for line in answer.splitlines():
        for separator in ("\t", "=", ": "):
            key, matched, value = line.partition(separator)
            if matched:
                found[key.strip()] = value.strip()
                break
    return found


def _server(tls: ssl.SSLContext | None, within_s: float, address: Address) -> Server:
    answers, forbidden, serves, took = {}, [], True, 0.0
    expires = ""
    try:
        for command in COMMANDS:
            began = time.monotonic()
            answer, expires = _query(tls, address, command, within_s)
            took = took or (time.monotonic() - began) * 1000
            if FORBIDDEN in answer:
                forbidden.append(command)
            elif NOT_SERVING in answer:
                serves = False
            elif answer:
                answers[command] = parsed(answer.decode(errors="replace"))
    except _ClosedError:
        return Server(
            name=str(address),
            refusal="closed the connection without answering; it probably rejects this "
            "node's certificate (cert_file), or it is shutting down",
        )
    except ssl.SSLError as error:
        from hamgr.adapters.zookeeper import (
            describe_tls_error,  # Imported here because it loads kazoo.
        )

        return Server(name=str(address), refusal=describe_tls_error(error))
    except OSError as error:
        return Server(name=str(address), fault=error.strerror or str(error))
    return Server(
        name=str(address),
        answer_ms=round(took, 1),
        answers=answers,
        forbidden=tuple(forbidden),
        serves=serves,
        expires=expires,
    )


def _query(
    tls: ssl.SSLContext | None, address: Address, command: str, within_s: float
) -> tuple[bytes, str]:
    """Send a four-letter command. Return the answer and the notice for an expiring certificate.

    The answer is empty after a timeout. Raises OSError if the connection fails, ssl.SSLError if a
    certificate is rejected, and _ClosedError if the server has probably rejected this node's.
    """
    with socket.create_connection((address.host, address.port), timeout=within_s) as sock:
        if tls is None:
            return _exchange(sock, command, within_s), ""
        with tls.wrap_socket(sock, server_hostname=address.host) as encrypted:
            not_after = str((encrypted.getpeercert() or {})["notAfter"])
            end = datetime.fromtimestamp(ssl.cert_time_to_seconds(not_after), UTC)
            return _exchange(encrypted, command, within_s), expiry_notice(end, datetime.now(UTC))


def _exchange(sock: socket.socket, command: str, within_s: float) -> bytes:
    answer, until = b"", time.monotonic() + 2 * within_s
    try:
        sock.sendall(command.encode())
        while len(answer) < ANSWER_MAX and time.monotonic() < until and (chunk := sock.recv(65536)):
            answer += chunk
    except TimeoutError:
        return answer  # The server accepted the connection but sent nothing more.
    except OSError as error:
        if not isinstance(sock, ssl.SSLSocket) or answer:
            return answer
        # With TLS 1.3, a rejected client certificate is reported only at the first read.
        if isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError):
            raise
        raise _ClosedError from error
    return answer
