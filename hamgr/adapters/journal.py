"""Logging to the journal with systemd-python, for processes outside the real-time loop.

The library's calls block while journald does not read, and hold the interpreter lock meanwhile.
That would silence the alerts and the role endpoints of the web process. A thread therefore calls
the library only when journald has just read a probe.
"""

import logging
import queue
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from hamgr.adapters import systemd

WAITING_MAX = 256
"""The number of entries that can wait for journald. Further ones are dropped and counted."""
FLUSH_S = 1.0
_POLL_S = 0.01


class QueuedJournalHandler(logging.Handler):
    """Sends the same entries as `systemd.JournalHandler`, and never blocks its caller."""

    def __init__(self, sendv: Callable[..., None], probe: systemd.JournalProbe) -> None:
        """`sendv` is `systemd.journal.sendv`."""
        super().__init__()
        self.setFormatter(systemd.EscapingFormatter("%(message)s"))
        self._sendv = sendv
        self._probe = probe
        self._entries: queue.Queue[list[bytes]] = queue.Queue(WAITING_MAX)
        self._dropped = 0
        threading.Thread(target=self._send_entries, daemon=True, name="journal").start()

    def emit(self, record: logging.LogRecord) -> None:
        """Queue one entry."""
        note = f" ({self._dropped} earlier entries were dropped)" if self._dropped else ""
        fields = systemd.entry_fields(record, self.format(record) + note, "hamgr")
        entry = [f"{name}={value}".encode(errors="replace") for name, value in fields.items()]
        try:
            self._entries.put_nowait([field[: systemd.LONGEST] for field in entry])
            self._dropped = 0
        except queue.Full:
            self._dropped += 1

    def flush(self) -> None:
        """Wait up to FLUSH_S until the entries are sent. `logging` calls this at exit."""
        deadline = time.monotonic() + FLUSH_S
        while self._entries.unfinished_tasks and time.monotonic() < deadline:
            time.sleep(_POLL_S)

    def _send_entries(self) -> None:
        while True:
            entry = self._entries.get()
            for _ in range(2):  # The second probe is sent only when the first one has been read.
                while not self._probe.probe():
                    time.sleep(_POLL_S)
            with suppress(OSError):
                self._sendv(*entry)
            self._entries.task_done()


def log_handler() -> logging.Handler:
    """Like `systemd.log_handler`, which is also used if systemd-python is not installed."""
    if systemd.stderr_is_journal():
        with suppress(ImportError):
            from systemd.journal import sendv

            return QueuedJournalHandler(sendv, systemd.JournalProbe())
    return systemd.log_handler()
