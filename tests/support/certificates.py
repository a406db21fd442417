"""Certificates for tests, as NAME.pem with the private key in NAME.key."""

from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path

from hamgr.adapters import certificates
from hamgr.adapters.certificates import KeyPair
from hamgr.admin.provision.files import PRIVATE, PUBLIC, File, write_file
from tests.lab import secure_zookeeper

CA = secure_zookeeper.CA
LIFETIME = timedelta(days=21)


def make_ca(folder: Path, name: str = CA) -> None:
    """Create a CA whose certificate is valid for a week."""
    _save(folder, name, certificates.authority(certificates.new_key(), LIFETIME))


def sign(
    folder: Path,
    name: str,
    addresses: Sequence[str] = (),
    *,
    by: str = CA,
    lifetime: timedelta = LIFETIME,
) -> None:
    """Create a certificate that is signed by the CA `by` in `folder`."""
    issuer = KeyPair((folder / f"{by}.key").read_text(), (folder / f"{by}.pem").read_text())
    _save(folder, name, certificates.issue(issuer, name, addresses, lifetime))


def expired(folder: Path, name: str) -> None:
    """Create a certificate that expired yesterday, signed by the CA in `folder`."""
    sign(folder, name, lifetime=timedelta(days=-1))


def _save(folder: Path, name: str, pair: KeyPair) -> None:
    write_file(folder / f"{name}.pem", File(pair.certificate, PUBLIC))
    write_file(folder / f"{name}.key", File(pair.key, PRIVATE))
