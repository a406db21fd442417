"""Tracks when the agent's certificates expire, without reading files in the event loop."""

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress

from hamgr.options.secrets import SecretFileError, expiry_dates

_MAX_AGE_S = 10.0


class CertificateExpiry:
    """The expiry times of some certificate files."""

    def __init__(self, paths: Iterable[str | None]) -> None:
        """Read the files once."""
        self._paths = tuple(filter(None, paths))
        self._times: dict[str, str] = {}
        self._read_at = 0.0
        self._reading: asyncio.Future[None] | None = None
        self.read()

    def configure(self, paths: tuple[str, ...]) -> None:
        """Replace the files, and read them in a thread."""
        self._paths = paths
        self._read_at = 0.0
        self._times = {path: end for path, end in self._times.items() if path in paths}
        self.times()

    def read(self) -> None:
        """Read the files again. This blocks, and may run in any thread."""
        times = dict.fromkeys(self._paths, "")
        for path in times:
            with suppress(SecretFileError):  # The file's user reports that it is unusable.
                times[path] = min(expiry_dates(path)).isoformat()
        self._times = times
        self._read_at = time.monotonic()

    def times(self) -> dict[str, str]:
        """Return the earliest expiry time (ISO 8601) in each file, as last read, or "".

        If that was a while ago, a thread reads the files again for later calls.
        """
        is_reading = self._reading is not None and not self._reading.done()
        if self._paths and not is_reading and time.monotonic() > self._read_at + _MAX_AGE_S:
            self._reading = asyncio.get_running_loop().run_in_executor(None, self.read)
        return self._times
