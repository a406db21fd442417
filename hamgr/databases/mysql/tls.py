"""How members verify each other without a `tls` table.

All members must agree on using TLS, so the bootstrap decides that. The communication stack MYSQL
reads the files for each connection, so they follow the cluster keys. The stack XCOM reads them only
when a member joins, so its CA lasts as long as the group. Members report the secret of that CA,
encrypted with the current key, so that others can join after a rotation of the cluster key.
"""

import hmac
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from hamgr.databases.mysql.settings import MysqlTls, tls_options
from hamgr.databases.runtime.identity import Identity, authority_secrets
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import ServerError
from hamgr.files import write_file

Query = Callable[..., list[tuple[Any, ...]]]

_GENERATED = "_Auto_Generated_Server_Certificate"
"""Part of the subject of the certificate that MySQL creates with a data directory."""
_MANUAL = 'see "TLS" in docs/reference/drivers/mysql.md'


class GroupTls:
    """Changes the TLS settings of a running server. Methods raise ServerError or OSError."""

    def __init__(self, data: Path, configure: Configure, query: Query) -> None:
        self._data = data
        self._config = configure
        self._query = query
        self._identity = Identity(data / ".hamgr-tls")
        self._secret_file = self._identity.directory / "authority"

    def credential(self) -> str:
        """Return the encrypted secret of the group's CA, or "" if hamgr has not issued one."""
        if not self._is_issued():
            return ""
        with suppress(OSError, ValueError):
            return _cipher(self._config.keys[0]).encrypt(self._secret_file.read_bytes(), None).hex()
        return "unreadable"  # "" would make a joining member connect without verification.

    def renew(self, loaded: str) -> str:
        """Follow the cluster keys. Return the files' version, which is `loaded` the next time."""
        version = self._identity.renew(self._config, authority_secrets(self._config))
        if version != loaded:
            self._query("ALTER INSTANCE RELOAD TLS")
        return version

    def prepare_bootstrap(self, *, follows_keys: bool) -> None:
        """Use the CA of the current cluster key, unless the operator has set a certificate."""
        if not self.has_own_certificate():
            secrets = authority_secrets(self._config)
            self._install(secrets if follows_keys else secrets[:1])

    def prepare_join(self, credential: str, *, follows_keys: bool) -> bool:
        """Adopt the `credential` of a working member. Return whether TLS is required."""
        if not credential:
            if self._is_issued():
                self._query("SHUTDOWN")
                raise ServerError("restarting, because the group has no certificates from hamgr")
            return False
        if self.has_own_certificate():
            raise ServerError(
                "the server has its own certificate, but the group uses hamgr's", f"{_MANUAL}"
            )
        secrets = authority_secrets(self._config) if follows_keys else [self._decrypt(credential)]
        self._install(secrets)
        return True

    def problem(self, *, follows_keys: bool) -> str:
        """Return why others could pose as a member, or ""."""
        is_fixed = not follows_keys and self._is_issued()
        if is_fixed and self._secret_file.read_bytes() not in authority_secrets(self._config):
            return (
                "the rotation of the cluster key is incomplete, because the members still trust "
                f"certificates from the old key; stop all servers and start them again ({_MANUAL})"
            )
        [(is_verified,)] = self._query(
            "SELECT LEFT(@@group_replication_ssl_mode, 6) = 'VERIFY' AND "
            "@@group_replication_recovery_use_ssl AND @@group_replication_recovery_ssl_ca <> ''"
        )
        if is_verified:
            return ""
        first = "name the certificate in the table tls, " if self.has_own_certificate() else ""
        return (
            "the members do not verify each other, so a local user can obtain hamgr's password; "
            f"{first}stop all servers and start them again ({_MANUAL})"
        )

    def _decrypt(self, credential: str) -> bytes:
        for key in self._config.keys:
            with suppress(InvalidTag, ValueError):
                return _cipher(key).decrypt(bytes.fromhex(credential), None)
        raise ServerError(
            "cannot obtain the group's certificate authority",
            f"check `hamgr key show`, and that the working members have {self._secret_file}",
        )

    def _is_issued(self) -> bool:
        rows = self._query("SELECT @@group_replication_recovery_ssl_ca")
        return rows == [(str(self._identity.ca_file),)]

    def has_own_certificate(self) -> bool:
        """Return whether the operator has given the server a certificate."""
        [(file,)] = self._query("SELECT @@ssl_cert")
        if not file or file == str(self._identity.pem_file):
            return False
        if file != "server-cert.pem":
            return True
        with suppress(ValueError):
            certificate = x509.load_pem_x509_certificate((self._data / file).read_bytes())
            return _GENERATED not in certificate.subject.rfc4514_string()
        return True

    def _install(self, secrets: Sequence[bytes]) -> None:
        identity = self._identity
        identity.renew(self._config, secrets)
        write_file(self._secret_file, secrets[0])
        pem = str(identity.pem_file)
        files = MysqlTls(ca_file=str(identity.ca_file), cert_file=pem, key_file=pem)
        for name, value in tls_options(files).items():
            self._query(f"SET GLOBAL {name.removeprefix('loose_')} = %s", value)
        self._query("ALTER INSTANCE RELOAD TLS")


def _cipher(key: bytes) -> AESSIV:
    """Return a deterministic cipher (RFC 5297), so that a report changes only with its content."""
    return AESSIV(hmac.digest(key, b"group credential", "sha256"))
