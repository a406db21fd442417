"""With which parameters each service was started here: others may not find what runs.

A document may give a resource agent another pid file, or data directory, while it runs. Asked with
those, the agent would say that it is stopped; it would be started a second time, and the first one
never stopped. Kept in a file, so that a restart of hamgr's agent does not forget it.
"""

import asyncio
import logging
import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

log = logging.getLogger(__name__)

FILE = "started.json"
Parameters = Mapping[str, str]


class StartParameters:
    """The parameters of what was started here, by the name that agents know a service by."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE
        self._known: dict[str, Parameters] = {}
        try:
            self._known = msgspec.json.decode(self._path.read_bytes(), type=dict[str, Parameters])
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
            log.warning("%s is left aside: %s", self._path, error)

    def get(self, name: str) -> Parameters | None:
        """Return the parameters of a service; None if it was not started, or is stopped."""
        return self._known.get(name)

    async def note(self, name: str, parameters: Parameters | None) -> None:
        """Keep with which parameters a service is started, or (None) that it is stopped."""
        if self._known.get(name) == parameters:
            return
        self._known = {key: known for key, known in self._known.items() if key != name}
        if parameters is not None:
            self._known[name] = parameters
        await asyncio.to_thread(self._write, msgspec.json.encode(self._known))

    def _write(self, content: bytes) -> None:
        new = self._path.with_name(f"{FILE}.{os.getpid()}")
        try:
            new.touch(mode=0o600)
            new.write_bytes(content)
            new.rename(self._path)
        except OSError as error:
            log.error("with which parameters services were started is not kept: %s", error)
