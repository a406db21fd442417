"""The server-side settings for ZooKeeper with client certificates and one SASL user.

A test checks that the manual shows the same settings.
"""

import os
import secrets
import ssl
from collections.abc import Mapping, Sequence
from pathlib import Path

from hamgr.lab import certificates

PORT = 2281
USER = "hamgr"
CLIENT = "client"
"""The name of the client certificate that all agents of a lab use."""
PASSWORD = "zookeeper.password"
_JAAS = "jaas.conf"
JARS = ("netty-codec.jar", "netty-resolver.jar", "netty-transport-native-unix-common.jar")
"""Libraries that TLS needs but the manifest of Debian's zookeeper.jar omits."""


def prepare(directory: Path, servers: Mapping[str, Sequence[str]]) -> None:
    """Create certificates and the password. `servers` maps names to addresses. Raises LabError."""
    certificates.make_ca(directory)
    certificates.sign(directory, CLIENT)
    for name, addresses in servers.items():
        certificates.sign(directory, name, addresses)
        _write(
            _store(directory, name),
            (directory / f"{name}.key").read_text() + (directory / f"{name}.pem").read_text(),
        )
    password = secrets.token_hex(24)
    _write(directory / PASSWORD, password + "\n")
    _write(
        directory / _JAAS,
        "Server {\n"
        "    org.apache.zookeeper.server.auth.DigestLoginModule required\n"
        f'    user_{USER}="{password}";\n'
        "};\n",
    )


def lines(directory: Path, name: str) -> list[str]:
    """Return the TLS and SASL lines for zoo.cfg, except the port."""
    store, trust = _store(directory, name), directory / f"{certificates.CA}.pem"
    return [
        "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory",
        f"ssl.keyStore.location={store}",
        f"ssl.trustStore.location={trust}",
        "ssl.clientAuth=need",
        "sslQuorum=true",
        f"ssl.quorum.keyStore.location={store}",
        f"ssl.quorum.trustStore.location={trust}",
        "authProvider.sasl=org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
    ]


def options(directory: Path) -> list[str]:
    """Return the JVM options that enable SASL."""
    return [f"-Djava.security.auth.login.config={directory / _JAAS}"]


def client_context(directory: Path) -> ssl.SSLContext:
    """Return a TLS context for connecting to these servers."""
    context = ssl.create_default_context(cafile=str(directory / f"{certificates.CA}.pem"))
    context.load_cert_chain(directory / f"{CLIENT}.pem", directory / f"{CLIENT}.key")
    return context


def _store(directory: Path, name: str) -> Path:
    """Return the path of the key store, which contains both the key and the certificate."""
    return directory / f"{name}.store.pem"


def _write(path: Path, text: str) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(descriptor, "w") as file:
        file.write(text)
