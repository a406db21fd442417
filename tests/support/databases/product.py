"""What the tests need to know about a self-electing database."""

import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager
from importlib import import_module
from pathlib import Path
from typing import ClassVar

from hamgr.options.values import Scalar
from tests.support import conda

PASSWORD = "only for 'tests' \\ %s"
"""The password of hamgr's account. It needs quoting."""
CLIENT_USER = CLIENT_PASSWORD = DATABASE = "crm"
SYSTEM_USER = "nobody"
INSTALLED = Path("/opt/hamgr-test")
"""Where the servers are installed. `SYSTEM_USER` must be able to read them."""

Insert = Callable[[str, int], int]
"""Inserts (writer, number) durably, and returns a number that rises with each new primary."""


class Product(ABC):
    """A database and its client library. Methods raise one of `errors`."""

    driver: ClassVar[str]
    package: ClassVar[str]
    """The package on conda-forge. Debian has neither server."""
    version: ClassVar[str]
    program_name: ClassVar[str]
    port: ClassVar[int]
    parameters: ClassVar[dict[str, Scalar]]
    """Options that keep the server small."""
    errors: ClassVar[tuple[type[Exception], ...]]
    lock_file: ClassVar[str]

    def __init__(self, ca_file: str = "") -> None:
        """With `ca_file`, the server requires TLS."""
        self.ca_file = ca_file

    @property
    def program(self) -> Path:
        """The server's program, which is installed if it is missing."""
        prefix = INSTALLED / f"{self.driver}-{self.version}"
        if not (prefix / "bin" / self.program_name).exists():
            conda.install(prefix, f"{self.package}={self.version}")
        return prefix / "bin" / self.program_name

    def prepare(self, data: Path) -> None:
        """Create a data directory without data."""
        data.mkdir()
        shutil.chown(data, SYSTEM_USER)

    @abstractmethod
    def tls_table(self, directory: str) -> dict[str, str]:
        """Return the `tls` table for ca.pem, server.pem, server.key and server.both."""

    @abstractmethod
    def create_schema(self, data: Path, port: int) -> None:
        """Create the client's account and table on the local server."""

    @abstractmethod
    def rows(self, data: Path, port: int, writer: str, first: int) -> set[int]:
        """Return the numbers from `first` on that the local server has of a writer."""

    @abstractmethod
    def writes_blocked(self, data: Path, port: int) -> AbstractContextManager[None]:
        """Hold a lock on the local server that keeps every client from writing."""

    @abstractmethod
    def writing(self, address: str, port: int) -> AbstractContextManager[Insert]:
        """Connect as the client, and wait until the server is writable."""


def product(driver: str, ca_file: str = "") -> Product:
    """Return the product of a driver."""
    module = import_module(f"tests.support.databases.{driver}")
    found: Product = getattr(module, driver.capitalize())(ca_file)
    return found
