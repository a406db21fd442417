"""The locations of a node's files, and a set of changes that is written only once it is valid."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from hamgr import files
from hamgr.config.load import DEFAULT_FILE
from hamgr.model.errors import HamgrError

CONFIG = DEFAULT_FILE
CLUSTER_KEY = "/etc/hamgr/cluster.key"
PASSWORD = "/etc/hamgr/zookeeper.password"
CA_CERTIFICATE = "/etc/hamgr/tls/ca.pem"
CA_KEY = "/etc/hamgr/tls/ca.key"
NODE_IDENTITY = "/etc/hamgr/tls/node.pem"
"""The node's private key and certificate. One file lets a renewal replace both atomically."""
ZOO_CFG = "/etc/hamgr/zookeeper/zoo.cfg"
MYID = "/etc/hamgr/zookeeper/myid"
JAAS = "/etc/hamgr/zookeeper/jaas.conf"
APPLIED = "/var/lib/hamgr/configuration.json"
EXTERNAL_CA = "/etc/hamgr/tls/zookeeper-ca.pem"
EXTERNAL_CERTIFICATE = "/etc/hamgr/tls/zookeeper-client.pem"
EXTERNAL_KEY = "/etc/hamgr/tls/zookeeper-client.key"

PUBLIC = 0o644
PRIVATE = 0o600


class ProvisionError(HamgrError):
    """A node cannot be set up. The message gives the cause and the remedy."""


class File(NamedTuple):
    """The content and the permission bits of a file."""

    text: str
    mode: int


class Changes:
    """Files to write below a root directory. Reads see the pending changes."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.pending: dict[str, File] = {}
        """The new files by absolute path on the node, in the order in which they are written."""

    def locate(self, path: str) -> Path:
        """Return where a node's absolute path is on this machine."""
        return self.root / os.path.normpath(path).lstrip("/")

    def read(self, path: str) -> str | None:
        """Return a file's text, or None if it does not exist. Raises ProvisionError."""
        if path in self.pending:
            return self.pending[path].text
        location = self.locate(path)
        if not os.path.lexists(location) and not _hidden(location):
            return None
        text = read_text(location)
        owners = {location.lstat().st_uid, location.stat().st_uid} - {0, os.geteuid()}
        if owners:
            raise ProvisionError(
                f"{location} belongs to user {owners.pop()}, who may have chosen its content",
                f"remove it, or check it and run chown root {location}",
            )
        return text

    def require(self, path: str) -> str:
        """Return the text of a file that every node has. Raises ProvisionError."""
        text = self.read(path)
        if text is None:
            raise ProvisionError(
                f"{self.locate(path)} is missing",
                "run `hamgr bundle` on another node and `hamgr join` here to restore it",
            )
        return text

    def create(self, path: str, text: str, mode: int) -> None:
        """Add a file unless it exists."""
        if self.read(path) is None:
            self.replace(path, text, mode)

    def replace(self, path: str, text: str, mode: int) -> None:
        """Add a file, or change its content."""
        if self.read(path) != text:
            # A certificate's file may also contain its key.
            self.pending[path] = File(text, PRIVATE if "PRIVATE KEY" in text else mode)

    def require_private(self, path: str) -> None:
        """Raise ProvisionError if other users can access an existing secret file."""
        location = self.locate(path)
        if path not in self.pending and location.stat().st_mode & 0o077:
            raise ProvisionError(f"other users can access {location}", f"run chmod 600 {location}")

    def write(self) -> Iterator[Path]:
        """Write the pending files, and yield the location of each. Raises ProvisionError."""
        for path, file in self.pending.items():
            location = self.locate(path)
            write_file(location, file)
            yield location


def _hidden(location: Path) -> bool:
    """Return whether a directory that this user cannot search may contain the file."""
    return any(
        os.path.isdir(parent) and not os.access(parent, os.X_OK) for parent in location.parents
    )


def read_text(location: Path) -> str:
    """Return the content of a UTF-8 file. Raises ProvisionError."""
    try:
        return location.read_bytes().decode()
    except OSError as error:
        raise ProvisionError(f"{location}: cannot be read: {_cause(error)}") from None
    except UnicodeDecodeError:
        raise ProvisionError(f"{location}: is not UTF-8 text", "check the file name") from None


def write_file(location: Path, file: File) -> None:
    """Replace a file atomically and durably, creating its directories. Raises ProvisionError."""
    try:
        files.make_directory(location.parent, 0o755)  # The ZooKeeper user must pass.
        files.write_file(location, file.text.encode(), file.mode)
    except OSError as error:
        raise ProvisionError(f"{location}: cannot be written: {_cause(error)}") from None


def _cause(error: OSError) -> str:
    remedy = "; run this command as root" if isinstance(error, PermissionError) else ""
    return f"{error.strerror}{remedy}"
