"""Concurrent queries to the ZooKeeper servers with four-letter commands, over TLS if enabled."""

import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from hamgr.adapters.zookeeper_commands import FORBIDDEN, NOT_SERVING, ClosedError, parsed, query
from hamgr.admin.doctor.facts import EnsembleFacts, ZooKeeperServerFacts
from hamgr.admin.provision.files import ZOO_CFG
from hamgr.admin.provision.zookeeper import is_managed, weak_settings
from hamgr.config.schema import Config, ZooKeeperSettings
from hamgr.model.types import SECOND
from hamgr.options.secrets import SecretFileError, client_context
from hamgr.options.values import ZooKeeperAddress as Address

COMMANDS = ("srvr", "mntr", "conf")
WITHIN_S = 8.0
"""A server that has just started on a busy machine needs seconds for its first TLS handshake."""


def ensemble(config: Config) -> EnsembleFacts:
    """Query all servers, waiting a few seconds at most.

    Raises OSError if a TLS certificate or key file cannot be used.
    """
    addresses = config.cluster.zookeeper
    with ThreadPoolExecutor(len(addresses)) as threads:
        within_s = max(WITHIN_S, config.timing.failure_timeout / SECOND)
        servers = tuple(threads.map(partial(_server, _tls(config.zookeeper), within_s), addresses))
    is_serving = any(server.serves and not server.fault + server.refusal for server in servers)
    return EnsembleFacts(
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


def _server(tls: ssl.SSLContext | None, within_s: float, address: Address) -> ZooKeeperServerFacts:
    answers = {}
    forbidden = []
    serves = True
    took = 0.0
    expires = ""
    try:
        for command in COMMANDS:
            began = time.monotonic()
            answer, expires = query(tls, address, command, within_s)
            took = took or (time.monotonic() - began) * 1000
            if FORBIDDEN in answer:
                forbidden.append(command)
            elif NOT_SERVING in answer:
                serves = False
            elif answer:
                answers[command] = parsed(answer.decode(errors="replace"))
    except ClosedError:
        return ZooKeeperServerFacts(
            name=str(address),
            refusal="closed the connection without answering; it probably rejects this "
            "node's certificate (cert_file), or it is shutting down",
        )
    except ssl.SSLError as error:
        from hamgr.adapters.zookeeper import (
            describe_tls_error,  # Imported here because it loads kazoo.
        )

        return ZooKeeperServerFacts(name=str(address), refusal=describe_tls_error(error))
    except OSError as error:
        return ZooKeeperServerFacts(name=str(address), fault=error.strerror or str(error))
    return ZooKeeperServerFacts(
        name=str(address),
        answer_ms=round(took, 1),
        answers=answers,
        forbidden=tuple(forbidden),
        serves=serves,
        expires=expires,
    )
