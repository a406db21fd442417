"""What the soak test needs from a database.

To add a database, write a module in this package whose function `running` is a `Factory`, and list
it in `DATABASES`.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from hamgr.lab.lab import Lab
from hamgr.replication.model import Mode
from tests.integration.postgresql.writer import Commit, Writer

DATABASES = ("postgresql", "mysql", "mongodb")


class Options(NamedTuple):
    """The parameters of a cluster."""

    mode: Mode
    interval_ms: int
    """The heartbeat interval."""


class Database(Protocol):
    """A lab with one group, whose replicated service has a member on each of `nodes`."""

    lab: Lab
    nodes: tuple[str, ...]

    def member(self, node: str) -> dict[str, Any]:
        """Return a member's entry in its own summary. It lacks "state" if the agent is down."""

    def write(self, node: str = "", host: str = ..., per_second: float = ...) -> Writer:
        """Start a client on `host` that writes to the VIP, or to the address of `node`."""

    def missing(self, node: str, commits: Sequence[Commit]) -> list[Commit]:
        """Return the commits that a member does not have. Raises LabError if it does not answer."""

    def server_pid(self, node: str) -> int:
        """Return the server's main process. Raises OSError if there is none."""

    def fill_disk(self, node: str) -> Path:
        """Fill a member's data disk, and return the file whose removal frees it."""

    def server_logs(self, node: str) -> list[Path]:
        """Return the server's log files."""


Factory = Callable[[Options], AbstractContextManager[Database]]
"""Starts a cluster that is ready for `Database.write`, and removes it afterwards."""


def factory(name: str) -> Factory:
    """Return the factory of one of `DATABASES`."""
    running: Factory = import_module(f"tests.soak.{name}").running
    return running
