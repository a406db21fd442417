"""The certificate that users see: the operator's, or one that hamgr issues."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from msgspec.structs import replace

from hamgr.adapters import certificates
from hamgr.app.secrets import AppError, AppSecrets
from hamgr.config.apps.application import Application

LIFETIME = timedelta(days=820)
"""Apple's systems reject a server certificate that is valid for more than 825 days."""


def with_certificate(app: Application, secrets: AppSecrets, *, renew: bool) -> AppSecrets:
    """Return the secrets with a certificate for the application's host name. Raises AppError.

    The certificate is read from the file that the `[app]` table names; if it names none, hamgr
    issues a certificate. Without `renew`, a valid stored certificate is replaced only if such a
    file exists on this node.
    """
    host = app.hostname.strip("[]")
    table = app.table
    is_usable = bool(secrets.certificate) and not _defect(secrets.certificate, host)
    if is_usable and not renew and not (table.certificate and Path(table.certificate).exists()):
        return secrets
    if not table.certificate:
        return _with_issued(app, host, secrets)
    files = [name for name in (table.certificate, table.certificate_key) if name]
    try:
        text = "".join(f"{Path(name).read_text(errors='replace').strip()}\n" for name in files)
    except OSError as error:
        raise AppError(f"{error.filename}: {error.strerror}", "correct the path") from None
    if defect := _defect(text, host):
        raise AppError(f"{table.certificate}: {defect}")
    return replace(secrets, certificate=text)


def _with_issued(app: Application, host: str, secrets: AppSecrets) -> AppSecrets:
    """Return the secrets with a new certificate from the application's own CA.

    The CA may sign only for the host name and the VIP, so its key cannot forge other sites.
    """
    key = secrets.authority_key
    authority = secrets.authority
    names = [*dict.fromkeys(filter(None, (host, app.vip)))]
    if not certificates.is_constrained_to(authority, host):
        key, authority = certificates.authority(certificates.new_key(), only_for=names)
    # If the VIP has changed since the CA was created, the CA may not sign for it, so leave it out.
    # Including it would need a new CA, which all users would have to trust again.
    names = [name for name in names if certificates.is_constrained_to(authority, name)]
    # Use the application's name as the common name, because the host may be an IP address. OpenSSL
    # would compare such a common name with the host names for which the CA may sign, and reject the
    # certificate.
    issued = certificates.issue(certificates.KeyPair(key, authority), app.name, names, LIFETIME)
    return replace(secrets, certificate=issued.combined, authority_key=key, authority=authority)


def expiry(secrets: AppSecrets) -> datetime:
    """Return the end of the certificate's validity."""
    return x509.load_pem_x509_certificate(secrets.certificate.encode()).not_valid_after_utc


def _defect(text: str, host: str) -> str:
    try:
        first = x509.load_pem_x509_certificate(text.encode())
    except ValueError:
        return "holds no certificate; give one in PEM format"
    try:
        key = load_pem_private_key(text.encode(), password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        return "has no private key without a passphrase; add it, or give --certificate-key"
    if key.public_key() != first.public_key():
        return "the key does not belong to the first certificate; give the right key and order"
    if not first.not_valid_before_utc <= datetime.now(UTC) < first.not_valid_after_utc:
        return "has expired or is not valid yet; give a current certificate"
    names = []
    with suppress(x509.ExtensionNotFound):
        alternatives = first.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names = [str(each.value).lower() for each in alternatives]
    if {host, f"*.{host.partition('.')[2]}"}.isdisjoint(names):
        return f"is not valid for {host}; give another certificate, or correct --hostname"
    return ""
