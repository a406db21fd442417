"""Remembers the parameters with which each OCF service was started on this node.

A new configuration may change the PID file or data directory of a running service. With the new
parameters, the resource agent would report it as stopped, and hamgr would start a second instance
without ever stopping the first. The parameters are saved in the run directory, so that they survive
an agent restart. A reboot ends the instances too.
"""

import logging
from collections.abc import Mapping
from pathlib import Path

import msgspec

from hamgr.adapters.store import write_copy

log = logging.getLogger(__name__)

FILE = "started.json"
Parameters = Mapping[str, str]


class StartParameters:
    """The start parameters of the running services, by OCF instance name."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE
        self._parameters: dict[str, Parameters] = {}
        try:
            self._parameters = msgspec.json.decode(
                self._path.read_bytes(), type=dict[str, Parameters]
            )
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
            log.warning("ignoring %s, which cannot be read: %s", self._path, error)

    def get(self, name: str) -> Parameters | None:
        """Return the start parameters of an instance, or None if it is not recorded as started."""
        return self._parameters.get(name)

    def save(self, name: str, parameters: Parameters | None) -> None:
        """Record the parameters with which an instance starts, or with None that it has stopped."""
        if self._parameters.get(name) == parameters:
            return
        self._parameters = {key: saved for key, saved in self._parameters.items() if key != name}
        if parameters is not None:
            self._parameters[name] = parameters
        write_copy(self._path, msgspec.json.encode(self._parameters))
