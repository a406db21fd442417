"""Sends a copy of the log to a shipper, as JSON in the Elastic Common Schema (ECS) over UDP.

UDP cannot block, so a slow or absent shipper never delays the agent. The fields are mapped in
etc/monitoring/index-template.json.
"""

import asyncio
import contextlib
import logging
import os
import socket
from collections import deque

from hamgr.options.values import Address

log = logging.getLogger(__name__)

DELAY_S = 0.05
"""Records are formatted this much later, which is after the steps of a failover."""
_BATCH = 10
_PENDING_MAX = 1000
_TEXT_MAX = 4000
"""Keeps a datagram below rsyslog's default limit of 8 KiB."""
_RECORD_FIELDS = ("name", "levelno", "levelname", "created", "msecs", "process")


class EcsHandler(logging.Handler):
    """Sends each record as one datagram. Records that cannot be sent are dropped."""

    def __init__(self, target: tuple[Address, int], cluster: str, node: str, dataset: str) -> None:
        """Raises ModuleNotFoundError without the extra [ecs], and OSError."""
        from ecs_logging import StdlibFormatter

        super().__init__()
        excluded = ["log.original", "log.origin", "process.thread", "process.name"]
        self.setFormatter(StdlibFormatter(exclude_fields=excluded))
        address, port = target
        family = socket.AF_INET6 if address.version == 6 else socket.AF_INET
        self._socket = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._target = (str(address), port)
        self._constants = {
            "service.name": "hamgr",
            "service.node.name": node or None,
            "host.hostname": os.uname().nodename,
            "event.dataset": dataset,
            "hamgr.cluster": cluster,
        }
        self._pending: deque[logging.LogRecord] = deque(maxlen=_PENDING_MAX)
        self._is_scheduled = False

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a record. Outside an event loop, send it at once."""
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            self._send(record)
            return
        self._pending.append(record)
        if not self._is_scheduled:
            self._is_scheduled = True
            loop.call_later(DELAY_S, self._send_batch, loop)

    def flush(self) -> None:
        """Send all queued records. The logging module calls this at exit."""
        while self._pending:
            self._send(self._pending.popleft())

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()
        super().close()

    def _send_batch(self, loop: asyncio.AbstractEventLoop) -> None:
        for _ in range(min(_BATCH, len(self._pending))):
            self._send(self._pending.popleft())
        self._is_scheduled = bool(self._pending)
        if self._is_scheduled:
            loop.call_later(DELAY_S / _BATCH, self._send_batch, loop)

    def _send(self, record: logging.LogRecord) -> None:
        try:
            datagram = self.format(self._with_ecs_fields(record)).encode() + b"\n"
        except Exception:
            self.handleError(record)
        else:
            with contextlib.suppress(OSError):
                self._socket.sendto(datagram, self._target)

    def _with_ecs_fields(self, record: logging.LogRecord) -> logging.LogRecord:
        extras = record.__dict__
        facts = {name: str(value)[:200] for name, value in extras.get("facts", {}).items()}
        return logging.makeLogRecord(
            {
                **{name: extras[name] for name in _RECORD_FIELDS},
                "msg": record.getMessage()[:_TEXT_MAX],
                "error.stack_trace": record.exc_text[-_TEXT_MAX:] if record.exc_text else None,
                "event.code": extras.get("reason") or None,
                "hamgr.group": extras.get("group") or None,
                "hamgr.node": extras.get("node") or None,
                **{f"hamgr.facts.{name}": value for name, value in facts.items()},
                **self._constants,
            }
        )


def add_ecs_handler(
    target: tuple[Address, int], cluster: str, node: str, dataset: str
) -> logging.Handler | None:
    """Copy this process's log to a shipper, and return the handler.

    A failure is logged and returns None, because the copy is optional.
    """
    handler = None
    try:
        handler = EcsHandler(target, cluster, node, dataset)
        logging.getLogger().addHandler(handler)
    except ModuleNotFoundError:
        log.error("cannot send the log to log.ecs_address; install hamgr with the extra [ecs]")
    except OSError as error:
        log.error("cannot send the log to log.ecs_address: %s; correct the address", error)
    return handler
