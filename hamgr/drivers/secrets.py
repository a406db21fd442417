"""The secrets of services, cached so that no action waits for the disk."""

import asyncio
import logging
import threading
from collections.abc import Iterable, Mapping
from typing import Any

from hamgr.adapters.process.masking import masked
from hamgr.adapters.runtime.periodic import PeriodicTask
from hamgr.drivers.settings import JobConfig, ServiceConfig
from hamgr.options.secrets import SecretFileError, read_secret

log = logging.getLogger(__name__)

REFRESH_S = 10.0
"""Interval at which the files are read again, so that a changed secret needs no restart."""
READ_TIMEOUT_S = 2.0
_POLL_S = 0.005


class ServiceSecrets:
    """The value last read from each file or credential that a service names in `secrets`."""

    def __init__(self) -> None:
        self._paths: frozenset[str] = frozenset()
        self._values: Mapping[str, str] = {}
        self._errors: Mapping[str, str] = {}
        self._masked: tuple[str, ...] = ()
        """Every value read so far. A service may still print a secret that has been replaced."""
        self._reader: threading.Thread | None = None
        self._refresh = PeriodicTask(REFRESH_S, self._start_reader)

    async def load(self, services: Iterable[ServiceConfig[Any] | JobConfig]) -> None:
        """Read the secrets of these services now and periodically. Waits at most READ_TIMEOUT_S.

        A secret that has become unreadable keeps its cached value.
        """
        self._paths = frozenset(path for service in services for path in service.secrets.values())
        if not self._paths:
            self._refresh.stop()
            return
        self._refresh.start()
        clock = asyncio.get_running_loop().time
        deadline = clock() + READ_TIMEOUT_S
        while not self._paths <= {*self._values, *self._errors} and clock() < deadline:
            self._start_reader()
            await asyncio.sleep(_POLL_S)

    def values(self, service: ServiceConfig[Any] | JobConfig) -> dict[str, str]:
        """Return the secrets of a service by name, omitting those that could not be read."""
        known = self._values
        return {name: known[path] for name, path in service.secrets.items() if path in known}

    def error(self, service: ServiceConfig[Any] | JobConfig) -> str | None:
        """Return why a secret of the service is missing from `values`, or None if none is."""
        for name, path in service.secrets.items():
            if path not in self._values:
                cause = self._errors.get(path, f"{path}: the disk does not respond")
                return f"secret {name}: {cause}"
        return None

    def mask(self, text: str) -> str:
        """Return the text with every secret replaced by asterisks."""
        return masked(text, self._masked)

    def close(self) -> None:
        """Stop reading the files."""
        self._refresh.stop()

    def _start_reader(self) -> None:
        # A daemon thread, because a hung disk must not keep the agent from exiting.
        if self._reader is None or not self._reader.is_alive():
            self._reader = threading.Thread(target=self._read, name="secrets", daemon=True)
            self._reader.start()

    def _read(self) -> None:
        values = dict(self._values)
        errors = dict[str, str]()
        for path in self._paths:
            try:
                values[path] = read_secret(path)
            except SecretFileError as error:
                errors[path] = str(error)
                if errors[path] != self._errors.get(path):
                    log.warning("cannot read a secret of a service: %s", error)
        self._masked = tuple({*self._masked, *values.values()})
        self._values = values
        self._errors = errors
