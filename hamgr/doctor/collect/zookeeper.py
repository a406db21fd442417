"""Concurrent queries to the ZooKeeper servers with four-letter commands, over TLS if enabled."""

import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

from hamgr.config.schema import Config, ZooKeeperSettings
from hamgr.doctor.facts import Ensemble, Server
from hamgr.options.secrets import SecretFileError, client_context
from hamgr.options.values import Server as Address

COMMANDS = ("srvr", "mntr", "conf")
WITHIN_S = 2.0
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
        ask = partial(_server, _tls(config.zookeeper))
        return Ensemble(servers=tuple(threads.map(ask, addresses)))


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


def _server(tls: ssl.SSLContext | None, address: Address) -> Server:
    answers, forbidden, serves, took = {}, [], True, 0.0
    try:
        for command in COMMANDS:
            began = time.monotonic()
            answer = _query(tls, address, command)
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
    )


def _query(tls: ssl.SSLContext | None, address: Address, command: str) -> bytes:
    """Send a four-letter command and return the answer, which is empty after a timeout.

    Raises OSError if the connection fails, ssl.SSLError if a certificate is rejected, and
    _ClosedError if the server has probably rejected this node's certificate.
    """
    answer, until = b"", time.monotonic() + 2 * WITHIN_S
    with ExitStack() as stack:
        sock = stack.enter_context(
            socket.create_connection((address.host, address.port), timeout=WITHIN_S)
        )
        if tls is not None:
            sock = stack.enter_context(tls.wrap_socket(sock, server_hostname=address.host))
        try:
            sock.sendall(command.encode())
            while (
                len(answer) < ANSWER_MAX
                and time.monotonic() < until
                and (chunk := sock.recv(65536))
            ):
                answer += chunk
        except TimeoutError:
            return answer  # The server accepted the connection but sent nothing more.
        except OSError as error:
            if tls is None or answer:
                return answer
            # With TLS 1.3, a rejected client certificate is reported only at the first read.
            if isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError):
                raise
            raise _ClosedError from error
    return answer
