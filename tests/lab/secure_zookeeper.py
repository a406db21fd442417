"""The files of a lab whose ZooKeeper has the certificates and settings of `hamgr init`."""

import ssl
from collections.abc import Mapping, Sequence
from pathlib import Path

from hamgr.admin.provision import zookeeper
from hamgr.admin.provision.files import PRIVATE, PUBLIC, File, write_file
from hamgr.options.secrets import client_context as tls_context

PORT = zookeeper.CLIENT_PORT
USER = zookeeper.USER
CA = "ca"
CLIENT = "client"
"""The name of the client certificate that all agents of a lab use."""
PASSWORD = "zookeeper.password"
_JAAS = "jaas.conf"


def prepare(directory: Path, servers: Mapping[str, Sequence[str]]) -> None:
    """Create the certificates and the password. `servers` maps names to addresses.

    The CA and the client each get NAME.pem and NAME.key. Raises ProvisionError.
    """
    from hamgr.adapters import certificates  # Only secure labs need the cryptography library.

    authority = certificates.authority(certificates.new_key())
    for name, pair in ((CA, authority), (CLIENT, certificates.issue(authority, CLIENT))):
        write_file(directory / f"{name}.pem", File(pair.certificate, PUBLIC))
        write_file(directory / f"{name}.key", File(pair.key, PRIVATE))
    for name, addresses in servers.items():
        pair = certificates.issue(authority, name, addresses)
        write_file(_store(directory, name), File(pair.combined, PRIVATE))
    password = zookeeper.new_password()
    write_file(directory / PASSWORD, File(password + "\n", PRIVATE))
    write_file(directory / _JAAS, File(zookeeper.jaas(USER, password), PRIVATE))


def lines(directory: Path, name: str) -> list[str]:
    """Return the TLS and SASL lines for zoo.cfg, except the port."""
    return zookeeper.security_settings(str(_store(directory, name)), f"{directory}/{CA}.pem")


def options(directory: Path) -> list[str]:
    """Return the JVM options that enable SASL."""
    return [f"-Djava.security.auth.login.config={directory / _JAAS}"]


def client_context(directory: Path) -> ssl.SSLContext:
    """Return a TLS context for connecting to these servers."""
    client = directory / CLIENT
    return tls_context(f"{directory}/{CA}.pem", f"{client}.pem", f"{client}.key")


def _store(directory: Path, name: str) -> Path:
    """Return the path of the key store, which contains both the key and the certificate."""
    return directory / f"{name}.store.pem"
