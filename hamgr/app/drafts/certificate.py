"""Provides the TLS certificate that users' browsers see.

It comes from the operator's file, from an ACME server such as Let's Encrypt, or from hamgr's CA.
"""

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
"""How long a certificate that hamgr issues is valid. Apple's systems reject more than 825 days."""
_RENEWAL_MARGIN = timedelta(days=30)
_AUTHORITY_MARGIN = timedelta(days=365)
"""The time that the operator gets to give a renewed CA's certificate to all browsers."""
_CLOCK_ERROR = timedelta(minutes=5)


def with_certificate(app: Application, secrets: AppSecrets, *, renew: bool) -> AppSecrets:
    """Return the secrets with a certificate for the application's host name. Raises AppError.

    If the `[app]` table names a certificate file, that file is read. Otherwise hamgr issues a
    certificate. A valid stored certificate is kept, unless `renew` is set or the named file exists
    on this node.

    This function never contacts an ACME server. With ACME, hamgr issues a provisional certificate
    if necessary, and the job in `app.renewal` replaces it later.
    """
    host = app.hostname.strip("[]")
    table = app.table
    if renew:
        secrets = replace(secrets, former_authority_end="")
    is_usable = bool(secrets.certificate) and not _defect(secrets.certificate, host)
    if app.uses_acme and is_usable:
        return replace(secrets, acme_server="") if renew else secrets
    if is_usable and not renew and not (table.certificate and Path(table.certificate).exists()):
        return secrets
    if app.uses_acme or not table.certificate:
        return _with_issued(app, host, secrets)
    files = [name for name in (table.certificate, table.certificate_key) if name]
    try:
        text = "".join(f"{Path(name).read_text(errors='replace').strip()}\n" for name in files)
    except OSError as error:
        raise AppError(f"{error.filename}: {error.strerror}", "correct the path") from None
    if defect := _defect(text, host):
        raise AppError(f"{table.certificate}: {defect}")
    return replace(secrets, certificate=text, acme_server="")


def is_due(app: Application, text: str, now: datetime) -> bool:
    """Return whether a certificate from an ACME server is unusable, or should be renewed."""
    if _defect(text, app.hostname):
        return True
    start, end = certificates.validity(text)
    return end - now < _margin(end - start)


def with_own_renewed(app: Application, secrets: AppSecrets, now: datetime) -> AppSecrets:
    """Renew the certificate in `secrets` if hamgr has issued it and it expires soon.

    The CA is renewed too. It keeps its key and subject, so that browsers can verify with either of
    its certificates. Return the new secrets, or `secrets` itself if nothing was renewed.
    """
    host = app.hostname.strip("[]")
    issuer = certificates.KeyPair(secrets.authority_key, secrets.authority)
    # Do not renew if the stored CA's name constraints exclude this host name. A renewal would need
    # a new CA, which browsers reject until the operator installs it.
    if not certificates.is_constrained_to(secrets.authority, host):
        return secrets
    if not certificates.is_issued_for(secrets.certificate, issuer, ()):
        return secrets
    last = certificates.validity(secrets.authority).end
    if last - now < _AUTHORITY_MARGIN:
        authority = certificates.prolonged(issuer)
        secrets = replace(secrets, authority=authority, former_authority_end=f"{last:%Y-%m-%d}")
    start, end = certificates.validity(secrets.certificate)
    lifetime = end - start - certificates.BACKDATING
    if start <= now < end - _margin(lifetime):
        return secrets
    return _with_issued(app, host, secrets, lifetime)


def _margin(lifetime: timedelta) -> timedelta:
    """Return how long before its expiry a certificate with this lifetime is renewed.

    The margin is half of the lifetime, up to 30 days. The customary third is too short: a 45-day
    certificate would be renewed with 15 days left, and `hamgr status` warns at 14.
    """
    return min(lifetime / 2, _RENEWAL_MARGIN)


def _with_issued(
    app: Application, host: str, secrets: AppSecrets, lifetime: timedelta = LIFETIME
) -> AppSecrets:
    """Return the secrets with a new certificate from the application's own CA.

    The CA can sign only for the host name and the VIP, so a thief of its key cannot impersonate
    other web sites.
    """
    key = secrets.authority_key
    authority = secrets.authority
    names = [*dict.fromkeys(filter(None, (host, app.vip)))]
    if not certificates.is_constrained_to(authority, host):
        key, authority = certificates.authority(certificates.new_key(), only_for=names)
    # Leave out a VIP that was set after the CA was created, because the CA's name constraints
    # exclude it. Including it would need a new CA, which all users would have to install.
    names = [name for name in names if certificates.is_constrained_to(authority, name)]
    # Use the application's name as the common name. `host` may be an IP address, which OpenSSL
    # would treat as a DNS name there, and reject under the CA's name constraints.
    issued = certificates.issue(certificates.KeyPair(key, authority), app.name, names, lifetime)
    return replace(
        secrets, certificate=issued.combined, authority_key=key, authority=authority, acme_server=""
    )


def expiry(secrets: AppSecrets) -> datetime:
    """Return the end of the certificate's validity."""
    return certificates.validity(secrets.certificate).end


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
    if (
        not first.not_valid_before_utc - _CLOCK_ERROR
        <= datetime.now(UTC)
        < first.not_valid_after_utc
    ):
        return "has expired or is not valid yet; give a current certificate"
    if not is_for_host(text, host):
        return f"is not valid for {host}; give another certificate, or correct --hostname"
    return ""


def is_for_host(text: str, host: str) -> bool:
    """Return whether the first certificate in a PEM text names `host`, whoever has issued it."""
    names = []
    with suppress(ValueError, x509.ExtensionNotFound):
        extensions = x509.load_pem_x509_certificate(text.encode()).extensions
        alternatives = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names = [str(each.value).lower() for each in alternatives]
    return not {host, f"*.{host.partition('.')[2]}"}.isdisjoint(names)
