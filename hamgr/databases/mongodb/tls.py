"""How members verify each other without a `tls` table.

In the mode preferTLS, a member connects to others only with TLS, and clients may choose. A set that
began without TLS first passes through allowTLS, in which a member only accepts it (MongoDB Manual,
"Upgrade a Cluster to Use TLS/SSL"). Host names are not verified: an adopted set may use any, and
the CA issues certificates only to members.
"""

import socket
import ssl
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from pymongo.uri_parser import parse_host

from hamgr.databases.runtime.identity import Identity
from hamgr.files import write_file

ACCEPTING = "allowTLS"
VERIFYING = "preferTLS"
_HANDSHAKE_S = 2.0


class MemberTls(Identity):
    """The certificates and the TLS mode of one member. Methods raise OSError."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._mode_file = directory / "tls-mode"
        self.marker = f"--tlsCAFile={self.ca_file}"
        """The argument by which a server with these certificates is recognized."""

    @property
    def mode(self) -> str:
        """The mode for the next start, or "" if the server has never had these certificates."""
        with suppress(FileNotFoundError):
            return self._mode_file.read_text()
        return ""

    def set_mode(self, mode: str) -> None:
        """Record the mode durably."""
        if mode != self.mode:
            write_file(self._mode_file, mode.encode())

    def arguments(self) -> list[str]:
        """Return the server's options."""
        return [
            f"--tlsMode={self.mode or ACCEPTING}",
            self.marker,
            f"--tlsCertificateKeyFile={self.pem_file}",
            "--tlsAllowConnectionsWithoutCertificates",
            "--tlsAllowInvalidHostnames",
        ]

    def client_options(self) -> dict[str, object]:
        """Return PyMongo's options for a connection to another member."""
        if self.mode != VERIFYING:
            return {}
        return {"tls": True, "tlsCAFile": str(self.ca_file), "tlsAllowInvalidHostnames": True}

    def are_verifiable(self, hosts: Iterable[str]) -> bool:
        """Return whether each "name:port" presents a member's certificate."""
        context = ssl.create_default_context(cafile=self.ca_file)
        context.check_hostname = False
        try:
            for name, port in map(parse_host, hosts):
                with socket.create_connection((name, port or 0), _HANDSHAKE_S) as connection:
                    context.wrap_socket(connection).close()
        except OSError:
            return False
        return True
