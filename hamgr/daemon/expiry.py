"""Tracks when the agent's certificates expire, without reading files in the event loop."""

import asyncio
import time
from contextlib import suppress

from hamgr.config.schema import ZooKeeperSettings
from hamgr.options.secrets import SecretFileError, expiry_dates

_MAX_AGE_S = 10.0


class CertificateExpiry:
    """The expiry times of the certificate files that [zookeeper] names."""

    def __init__(self, settings: ZooKeeperSettings) -> None:
        """Read the files once."""
        self._paths = [path for path in (settings.ca_file, settings.cert_file) if path is not None]
        self._times: dict[str, str] = {}
        self._read_at = 0.0
        self._reading: asyncio.Future[None] | None = None
        self.read()

    def read(self) -> None:
        """Read the files again. This blocks, and may run in any thread."""
        times = {}
        for path in self._paths:
            with suppress(SecretFileError):  # The ZooKeeper client reports an unusable file.
                times[path] = min(expiry_dates(path)).isoformat()
        self._times, self._read_at = times, time.monotonic()

    def times(self) -> dict[str, str]:
        """Return the earliest expiry time (ISO 8601) in each file, as last read.

        If that was a while ago, a thread reads the files again for later calls.
        """
        is_reading = self._reading is not None and not self._reading.done()
        if self._paths and not is_reading and time.monotonic() > self._read_at + _MAX_AGE_S:
            self._reading = asyncio.get_running_loop().run_in_executor(None, self.read)
        return self._times
