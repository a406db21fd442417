"""The certificates with which the members of one database verify each other.

The key of the database's certificate authority (CA) is derived from a secret that all members have.
Each member therefore issues its own certificate, also after the previous one has expired. No other
database and no ZooKeeper server trusts this CA.
"""

import hashlib
import hmac
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path

from hamgr.databases.runtime.messages import Configure
from hamgr.files import make_directory, write_file

_VALID_FROM = datetime.fromtimestamp(1, UTC)
"""A wrong clock must not stop replication. MongoDB rejects the time 0."""
ISSUER_MODULE = "hamgr.adapters.certificates"
"""It takes 10 MiB, so a worker imports it only to issue a certificate."""


@lru_cache
def service_keys(keys: tuple[bytes, ...], cluster: str, name: str) -> tuple[bytes, ...]:
    """Return a key of the database "GROUP.SERVICE" for each cluster key."""
    label = f"replication {cluster} {name}".encode()
    return tuple(hmac.digest(key, label, "sha256") for key in keys)


def authority_secret(service_key: bytes) -> bytes:
    """Return the secret of the CA that belongs to one of `service_keys`."""
    return hmac.digest(service_key, b"certificate authority", "sha256")


@lru_cache
def authority_certificate(secret: bytes) -> bytes:
    """Return the certificate (PEM) with which a client verifies the members."""
    from hamgr.adapters import certificates

    key = certificates.derive_key(secret)
    return certificates.authority(key, valid_from=_VALID_FROM).certificate.encode()


def authority_secrets(configure: Configure) -> list[bytes]:
    """Return the secret of a CA for each cluster key. It does not reveal the service's key."""
    return [authority_secret(key) for key in configure.keys]


class Identity:
    """The certificate files of one member."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.ca_file = directory / "ca.pem"
        self.pem_file = directory / "member.pem"
        """The private key and the certificate. One file lets a renewal replace both atomically."""

    def renew(self, configure: Configure, secrets: Sequence[bytes]) -> str:
        """Make the files trust the CAs of all `secrets`, with a certificate from the first.

        They are replaced when the secrets, the node's addresses or the calendar year change.
        Returns a version that changes with the files. Raises OSError.
        """
        node = configure.node
        addresses = configure.addresses[configure.node]
        inputs = repr((*secrets, node, *addresses, datetime.now(UTC).year))
        checksum = hashlib.sha256(inputs.encode()).hexdigest()[:32]
        header = f"# Issued by hamgr: {checksum}\n".encode()  # RFC 7468, section 5.2
        with suppress(FileNotFoundError):
            if all(file.read_bytes().startswith(header) for file in (self.ca_file, self.pem_file)):
                return self._version()
        from hamgr.adapters import certificates

        # A shorter lifetime would protect nothing, because every member can derive the CA's key.
        lifetime = certificates.AUTHORITY_LIFETIME
        issuers = [
            certificates.authority(certificates.derive_key(secret), lifetime, _VALID_FROM)
            for secret in secrets
        ]
        own = certificates.issue(issuers[0], node, addresses, lifetime, _VALID_FROM)
        make_directory(self.directory)
        write_file(self.ca_file, header + "".join(each.certificate for each in issuers).encode())
        write_file(self.pem_file, header + own.combined.encode())
        return self._version()

    def _version(self) -> str:
        return hashlib.sha256(self.pem_file.read_bytes()).hexdigest()[:32]
