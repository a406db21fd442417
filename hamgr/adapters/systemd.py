"""Non-blocking notifications to systemd and non-blocking logging to the journal.

sd_notify(3) and the journal's native protocol each send one datagram to a Unix socket. This module
sends them itself and counts those that cannot be sent immediately. systemd-python cannot be used
here, not even from a thread: its calls block while the receiver does not read, and they hold the
interpreter lock meanwhile. A stalled journald would then freeze the agent and expire its lease.
Processes other than the agent and its cleanup use `hamgr.adapters.journal`.
"""

import fcntl
import logging
import os
import select
import socket
import struct
import sys
import termios
from collections.abc import Mapping
from typing import Any, TextIO

from hamgr.model.types import MICROSECOND, SECOND, Duration, Instant

JOURNAL = "/run/systemd/journal/socket"
LONGEST = 32 * 1024
"""The maximum size of a journal field in bytes. Longer values are truncated."""
PIPE_BUF = 4096
"""The number of bytes that a writable pipe accepts without blocking (pipe(7))."""
JOURNAL_PROBE_INTERVAL: Duration = SECOND
JOURNAL_PROBES_MAX = 10

_SYSLOG = ((logging.CRITICAL, 2), (logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6))


class Notifier:
    """Sends sd_notify(3) messages, if systemd started this process with Type=notify."""

    def __init__(self, environment: dict[str, str] | None = None) -> None:
        """Read NOTIFY_SOCKET and WATCHDOG_USEC, and remove them so that no child inherits them."""
        variables = os.environ if environment is None else environment
        address = variables.pop("NOTIFY_SOCKET", "")
        watchdog = int(variables.pop("WATCHDOG_USEC", "0"))
        owner = variables.pop("WATCHDOG_PID", str(os.getpid()))
        self.watchdog: Duration = watchdog * MICROSECOND if owner == str(os.getpid()) else 0
        """The unit's WatchdogSec in nanoseconds, or 0 if it is not set for this process."""
        self.lost = 0
        """The number of messages that could not be sent immediately."""
        self._socket: socket.socket | None = None
        if address:
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self._socket.setblocking(False)
            self._address = "\0" + address[1:] if address.startswith("@") else address

    @property
    def managed(self) -> bool:
        """Whether systemd supervises this process."""
        return self._socket is not None

    def notify(self, state: str) -> None:
        """Send newline-separated assignments, such as READY=1 or WATCHDOG=1.

        Since systemd 253, RELOADING=1 must be accompanied by MONOTONIC_USEC.
        """
        if self._socket is None:
            return
        try:
            self._socket.sendto(state.encode(), self._address)
        except OSError:
            self.lost += 1


class EscapingFormatter(logging.Formatter):
    """Escapes control characters, so that quoted input cannot forge lines or steer a terminal.

    A traceback keeps its line breaks, and its lines are indented.
    """

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - overrides a method
        """Return the record as one line."""
        return escape(super().formatMessage(record))

    def formatException(self, ei: Any) -> str:  # noqa: N802 - overrides a method
        """Return the traceback of an exception."""
        return "\n".join(f"  {escape(line)}" for line in super().formatException(ei).split("\n"))


def escape(text: str) -> str:
    """Replace each unprintable character with its escape sequence in Python's syntax."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


class JournalHandler(logging.Handler):
    """Sends log records to journald with structured HAMGR_* fields.

    The fields come from the record's extras "group", "node" and "reason", and from each entry of
    its extra "facts".
    """

    def __init__(self, path: str = JOURNAL, identifier: str = "hamgr") -> None:
        super().__init__()
        self.setFormatter(EscapingFormatter("%(message)s"))
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._path = path
        self._identifier = identifier
        self.lost = 0
        """The number of records that could not be sent immediately."""

    def emit(self, record: logging.LogRecord) -> None:
        """Send one entry, or count it as lost."""
        try:
            fields = entry_fields(record, self.format(record), self._identifier)
            entry = b"".join(journal_field(name, value) for name, value in fields.items())
            self._socket.sendto(entry, self._path)
        except OSError:
            self.lost += 1

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()
        super().close()


def entry_fields(record: logging.LogRecord, message: str, identifier: str) -> dict[str, str]:
    """Return the fields of the journal entry for a record whose formatted text is `message`."""
    priority = next((syslog for level, syslog in _SYSLOG if record.levelno >= level), 7)
    fields = {
        "MESSAGE": message,
        "PRIORITY": str(priority),
        "SYSLOG_IDENTIFIER": identifier,
        "LOGGER": record.name,
        "CODE_FILE": record.pathname,
        "CODE_LINE": str(record.lineno),
        "CODE_FUNC": record.funcName or "",
    }
    return fields | hamgr_fields(record.__dict__)


class JournalProbe:
    """Finds out whether journald reads. While it does not, a service that logs has to wait.

    journald ignores an empty datagram, which counts against its sender until it is read (SIOCOUTQ).
    """

    def __init__(self, path: str = JOURNAL) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._path = path
        self._due: Instant = 0
        self._failures = 0

    @property
    def is_stalled(self) -> bool:
        """Whether JOURNAL_PROBES_MAX probes in a row have failed."""
        return self._failures >= JOURNAL_PROBES_MAX

    def awake(self, now: Instant) -> None:
        """Probe if that is due. This never blocks."""
        if now >= self._due:
            self._due = now + JOURNAL_PROBE_INTERVAL
            self._failures = 0 if self.probe() else self._failures + 1

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def probe(self) -> bool:
        """Send a probe if journald has read the previous one, and return whether it was sent."""
        try:
            if any(fcntl.ioctl(self._socket, termios.TIOCOUTQ, bytes(4))):
                return False
            self._socket.sendto(b"", self._path)
        except BlockingIOError:
            return False
        except (OSError, ValueError):
            pass  # Without journald, nothing waits for it.
        return True


class StreamHandler(logging.Handler):
    """Writes log records to standard error, and drops them if the write would block."""

    def __init__(self, stream: TextIO | None = None) -> None:
        super().__init__()
        self.setFormatter(EscapingFormatter("%(message)s"))
        self._stream = stream or sys.stderr
        self._poll = select.poll()
        self._poll.register(self._stream.fileno(), select.POLLOUT)
        self.lost = 0
        """The number of records that were dropped."""

    def emit(self, record: logging.LogRecord) -> None:
        """Write one line, or count it as lost."""
        line = self.format(record).encode(errors="replace")
        try:
            if any(flags & select.POLLOUT for _, flags in self._poll.poll(0)):
                os.write(self._stream.fileno(), line[: PIPE_BUF - 1] + b"\n")
                return
        except OSError:
            pass
        self.lost += 1


def hamgr_fields(extras: Mapping[str, Any]) -> dict[str, str]:
    """Return the HAMGR_* journal fields for a log record's extras, omitting empty ones."""
    values = {name: extras[name] for name in ("group", "node", "reason") if extras.get(name)}
    facts = extras.get("facts")
    if isinstance(facts, dict):
        values = {**facts, **values}
    return {f"HAMGR_{name.upper()}": escape(str(value)) for name, value in values.items()}


def journal_field(name: str, value: str) -> bytes:
    """Encode one field in systemd's native journal protocol."""
    data = value.encode(errors="replace")[:LONGEST]
    if b"\n" in data:
        return name.encode() + b"\n" + struct.pack("<Q", len(data)) + data + b"\n"
    return name.encode() + b"=" + data + b"\n"


def log_handler() -> JournalHandler | StreamHandler:
    """Return a journal handler if standard error goes to the journal, or else a stream handler."""
    if stderr_is_journal():
        return JournalHandler()
    handler = StreamHandler()
    handler.setFormatter(EscapingFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    return handler


def stderr_is_journal() -> bool:
    """Return whether standard error matches JOURNAL_STREAM (systemd.exec(5))."""
    here = os.fstat(2)
    return os.environ.get("JOURNAL_STREAM") == f"{here.st_dev}:{here.st_ino}"
