"""A kazoo connection handler that reports success only after the server accepts the login.

kazoo reports CONNECTED before it logs in, although a server may refuse the first request. It also
stops permanently after one refused login, although the next server may accept the password, and it
only logs the reason. This handler tries the next server and reports each refusal.
"""

import time
from collections.abc import Callable
from typing import Any

from kazoo.exceptions import ConnectionDropped, SASLException
from kazoo.protocol.connection import PING_XID, STOP_CONNECTING, ConnectionHandler
from kazoo.protocol.serialization import SASL, Exists
from kazoo.retry import ForceRetryError

from hamgr.adapters.zookeeper.access import (
    REFUSALS,
    Access,
    AccessError,
    HandshakeError,
    describe_refusal,
)
from hamgr.adapters.zookeeper.servers import DialRound, ServerList, close_connection

_SASL_STEPS = 3
"""The number of steps of a DIGEST-MD5 login (RFC 2831, section 2.1). A server without SASL users
sends empty replies, which kazoo would answer forever.
"""


class LoginConnection(ConnectionHandler):  # type: ignore[misc]  # kazoo has no types
    """Tries the servers in turn until one accepts the login. Runs in kazoo's thread."""

    def __init__(
        self,
        client: Any,
        access: Access,
        servers: ServerList,
        failed: Callable[[str, str], None],
        **options: Any,
    ) -> None:
        """`failed(server, reason)` is called in kazoo's thread after each failed attempt.

        The reason is empty if the server did not answer.
        """
        super().__init__(client, **options)
        self._access = access
        self._failed = failed
        self._servers = servers
        self._round = DialRound(servers, self.handler.dial)
        self._ping_sent = 0.0

    def _connect_loop(self, retry: Any) -> Any:
        """Try the servers in the order in which they accept a connection, and use the first."""
        self._round = DialRound(self._servers, self.handler.dial)
        try:
            for address, dialed in self._round:
                self.handler.dialed = dialed
                if self.client._stopped.is_set():
                    close_connection(dialed)
                    return STOP_CONNECTING
                if self._connect_attempt(*address, retry) is STOP_CONNECTING:
                    return STOP_CONNECTING
        finally:
            self._round.close()
        if self.client._stopped.is_set():
            return STOP_CONNECTING
        raise ForceRetryError("Reconnecting")

    def _connect(self, host: str, hostip: str, port: int) -> Any:
        """Connect and log in. Raises ConnectionDropped, which makes kazoo try the next server.

        RuntimeError is caught because kazoo raises it for a response with an unexpected id.
        """
        server = f"{f'[{host}]' if ':' in host else host}:{port}"
        try:
            self.sasl_options = self._access.sasl()
            with self.client.unannounced():
                timeouts = super()._connect(host, hostip, port)
                self._invoke(timeouts[1] / 1000, Exists("/", None), xid=1)  # milliseconds
                self._round.close()
                return timeouts
        except (ConnectionDropped, HandshakeError, AccessError, RuntimeError, *REFUSALS) as error:
            reason = describe_refusal(error, self._access)
            if reason and not isinstance(error, AccessError):
                reason = f"{server} {reason}"
            self._failed(server, reason)
            raise ConnectionDropped(reason or str(error)) from error
        except self.handler.timeout_exception:
            self._failed(server, "")
            raise

    def _send_ping(self, connect_timeout: float) -> None:
        self._ping_sent = time.monotonic()
        super()._send_ping(connect_timeout)

    def _read_header(self, timeout: float) -> Any:
        header, buffer, offset = super()._read_header(timeout)
        if header.xid == PING_XID:
            self._servers.ping_s = time.monotonic() - self._ping_sent
        return header, buffer, offset

    def _submit(self, request: Any, timeout: float, xid: int | None = None) -> Any:
        if isinstance(request, SASL) and xid is not None and xid > _SASL_STEPS:
            raise SASLException("the server does not complete the SASL exchange")
        return super()._submit(request, timeout, xid)
