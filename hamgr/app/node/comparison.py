"""Checks that an application gives the same HTTP answers under hamgr as before its adoption.

The *old server* is the web server of the installation that is being adopted. The *new servers* are
the web servers that hamgr has started. This code runs on the old server's machine.
"""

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
    """Return the add-on module `names` found in none of `directories`, which are glob patterns."""
    found = [path for each in directories for path in glob.glob(each)]
    return tuple(name for name in names if not any(os.path.exists(f"{d}/{name}") for d in found))


def lasting_differences(app: Application, nodes: Iterable[str]) -> list[str]:
    """Return the result of `differences`, retrying for up to _SETTLE_S seconds until it is empty.

    The comparison is repeated because answers can differ briefly, while a server is starting or
    when a user changes data between two requests.
    """
    if not app.adoption.origin:
        # No address of the old web server is known, so there is nothing to compare with. The
        # operator has accepted that when confirming the adoption's plan.
        return []
    origins = {node: server_origin(app, node) for node in nodes}
    return wait_while(lambda: [*differences(app, origins)], _SETTLE_S, _RETRY_S)


def differences(app: Application, origins: Mapping[str, str]) -> Iterator[str]:
    """Compare hamgr's web servers with the web server that is being adopted.

    Yields a message for each HTTP answer that differs or is missing. `origins` maps each node to
    the "SCHEME://ADDRESS:PORT" of hamgr's web server there.
    """
    for template, pattern in {app.profile.health.path: "", **app.profile.adopt.requests}.items():
        path = app.render(template)
        server = "the old server"
        try:
            old = _request(app, app.adoption.origin, path, pattern)
            # Skip the path if the old web server denies access, as there is no page to compare.
            # `hamgr app adopt` has already shown that web server's access rules to the operator.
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
            # Do not verify the old server's certificate, which is safe because the request has no
            # credentials. Still send the host name, which selects the server's virtual host.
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
