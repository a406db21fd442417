"""Compares the new servers of an adoption with the old installation, on the old server."""

import glob
import http.client
import os
import re
import ssl
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import urlsplit

from hamgr.app.health import peer_context, server_origin
from hamgr.config.apps.application import Application
from hamgr.waiting import wait_while

_SETTLE_S = 30
_RETRY_S = 3
_REQUEST_S = 60
_BODY_BYTES_MAX = 8 << 20
_SHOWN_CHARS_MAX = 120


class _Answer(NamedTuple):
    status: int
    matches: frozenset[str]


def absent_modules(names: Iterable[str], directories: Iterable[str]) -> tuple[str, ...]:
    """Return the modules that are in none of the directories, whose paths can contain `*`."""
    found = [path for each in directories for path in glob.glob(each)]
    return tuple(name for name in names if not any(os.path.exists(f"{d}/{name}") for d in found))


def lasting_differences(app: Application, nodes: Iterable[str]) -> list[str]:
    """Return `differences`, after waiting for those that a start or a user's change has caused."""
    if not app.adoption.origin:
        return []  # The operator has accepted this in the plan.
    origins = {node: server_origin(app, node) for node in nodes}
    return wait_while(lambda: [*differences(app, origins)], _SETTLE_S, _RETRY_S)


def differences(app: Application, origins: Mapping[str, str]) -> Iterator[str]:
    """Yield each answer of a new server that differs from the old one, or that is missing.

    `origins` has "SCHEME://ADDRESS:PORT" of the new server on each node.
    """
    for template, pattern in {app.profile.health.path: "", **app.profile.adopt.requests}.items():
        path = app.render(template)
        server = "the old server"
        try:
            old = _request(app, app.adoption.origin, path, pattern)
            # The old web server's access rules can exclude this machine. The plan has shown them.
            if old.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
                continue
            for server, origin in origins.items():
                new = _request(app, origin, path, pattern)
                if new.status != old.status:
                    yield f"{server} answers {path} with status {new.status}, not {old.status}"
                elif new != old:
                    yield f"{server} answers {path} with {_only(new, old)}, not {_only(old, new)}"
        except (OSError, http.client.HTTPException) as error:
            yield f"{server} does not answer {path}: {error}"


def _only(answer: _Answer, other: _Answer) -> str:
    return ", ".join(sorted(answer.matches - other.matches))[:_SHOWN_CHARS_MAX] or "nothing"


def _request(app: Application, origin: str, path: str, pattern: str) -> _Answer:
    target = urlsplit(origin)
    connection = http.client.HTTPConnection(target.netloc, timeout=_REQUEST_S)
    host = app.url.removeprefix("https://")
    with closing(connection):
        connection.connect()
        if target.scheme == "https" and origin != app.adoption.origin:
            connection.sock = peer_context(app).wrap_socket(connection.sock)
        elif target.scheme == "https":
            # The request has no credentials. The name selects one of the server's virtual hosts.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            name = app.table.hostname or None
            connection.sock = context.wrap_socket(connection.sock, server_hostname=name)
        headers = {"Host": host, "X-Forwarded-Host": host, "X-Forwarded-Proto": "https"}
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        body = response.read(_BODY_BYTES_MAX).decode(errors="replace")
    matches = (each[0] for each in re.finditer(pattern, body)) if pattern else ()
    return _Answer(response.status, frozenset(matches))
