"""The password for reading (RFC 7617), and the log of refused credentials."""

import base64
import hmac
import logging
import time
from typing import Any

from litestar.connection import ASGIConnection
from litestar.exceptions import NotAuthorizedException, ServiceUnavailableException
from litestar.handlers import BaseRouteHandler
from litestar.types import Guard

from hamgr.options.secrets import PASSWORD_LENGTH_MIN
from hamgr.web.monitoring.integration import IntegrationError, read_credential

log = logging.getLogger(__name__)

PASSWORD_SCHEME = "password"
_LOG_INTERVAL_S = 10.0
_Connection = ASGIConnection[Any, Any, Any, Any]


class RefusalLog:
    """Logs wrong credentials of one kind, at a rate that cannot fill the journal."""

    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._count = 0
        self._quiet_until = 0.0

    def add(self, connection: _Connection) -> None:
        """Count a refused request, and log it unless another has just been logged."""
        self._count += 1
        if (now := time.monotonic()) >= self._quiet_until:
            self._quiet_until = now + _LOG_INTERVAL_S
            client = connection.client.host if connection.client else "an unknown address"
            log.warning("refused a wrong %s from %s (%d in total)", self._kind, client, self._count)


def password_guard(password_file: str) -> Guard:
    """Return a guard that requires the password, with any user name.

    If the file is unusable, the cause is logged and the guard admits no one.
    """
    password = _read_password(password_file)
    refusals = RefusalLog("password")

    async def guard(connection: _Connection, _: BaseRouteHandler) -> None:
        if password is None:
            raise ServiceUnavailableException(
                "the password file is unusable; see `journalctl -u hamgr-web`"
            )
        header = connection.headers.get("authorization", "")
        if not hmac.compare_digest(_sent_password(header), password):
            if header:
                refusals.add(connection)
            raise NotAuthorizedException(
                "the password is missing or wrong; send it with HTTP basic authentication",
                headers={"WWW-Authenticate": 'Basic realm="hamgr", charset="UTF-8"'},
            )

    return guard


def _read_password(path: str) -> bytes | None:
    try:
        password = read_credential(path).strip()
    except IntegrationError as error:
        log.error("the dashboard admits no one: %s", error)
        return None
    if len(password) < PASSWORD_LENGTH_MIN:
        log.error(
            "the dashboard admits no one: %s has fewer than %d characters; write a longer "
            "password, and run `systemctl restart hamgr-web`",
            path,
            PASSWORD_LENGTH_MIN,
        )
        return None
    return password.encode()


def _sent_password(header: str) -> bytes:
    scheme, _, encoded = header.partition(" ")
    try:
        return base64.b64decode(encoded).partition(b":")[2] if scheme.lower() == "basic" else b""
    except ValueError:
        return b""
