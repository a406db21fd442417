"""Reading of secret files: keys, passwords, fence device secrets and TLS certificates.

A secret file must be accessible only to its owner. A path that begins with %d/ names a systemd
credential, where %d stands for $CREDENTIALS_DIRECTORY as it does in a unit file. Commands can read
the agent's credentials while the agent is running.
"""

import os
import re
import ssl
import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path

from hamgr.model.errors import HamgrError

CREDENTIAL_PREFIX = "%d/"
AGENT_CREDENTIALS = Path("/run/credentials/hamgr.service")
"""The directory of the running agent's credentials (systemd.exec(5), LoadCredential=)."""
WEB_DIRECTORY = Path("/etc/hamgr/web")
"""hamgr-web.service receives the files of this directory as the credentials web_FILE."""
_FILE_MAX = 65536


class SecretFileError(HamgrError):
    """A secret file cannot be used. The message names the file, the problem and the remedy."""


class CredentialError(SecretFileError):
    """This process has no access to systemd credentials. The agent may still have them."""


def resolve_path(path: str | Path) -> Path:
    """Return the real location of a path, expanding %d/.

    Raises CredentialError if the path names a credential and no credentials directory exists.
    """
    text = str(path)
    if Path(text).parent == WEB_DIRECTORY and (folder := os.environ.get("CREDENTIALS_DIRECTORY")):
        credential = Path(folder, f"{WEB_DIRECTORY.name}_{Path(text).name}")
        if credential.exists():
            return credential
    if not text.startswith(CREDENTIAL_PREFIX):
        return Path(text)
    name = text.removeprefix(CREDENTIAL_PREFIX)
    folder = os.environ.get("CREDENTIALS_DIRECTORY")
    if not folder and not AGENT_CREDENTIALS.is_dir():
        raise CredentialError(
            f"{text}: this systemd credential is available only while the agent runs",
            f"add LoadCredential={name}:FILE to its unit, or run this command with "
            f"`systemd-run --pipe -p LoadCredential={name}:FILE hamgr ...`",
        )
    return Path(folder or AGENT_CREDENTIALS) / name


def read_private(path: str | Path, remedy: str, bytes_max: int = _FILE_MAX) -> bytes:
    """Return the contents (at most `bytes_max`) of a file that only its owner can access.

    Raises SecretFileError if the file is unreadable, or has the wrong owner or mode. `remedy` is
    added to the message for an unreadable file.
    """
    location = resolve_path(path)
    if location != Path(path):
        remedy = f"add LoadCredential={location.name}:FILE to hamgr.service and restart it"
    try:
        with open(location, "rb") as file:
            file_stat = os.fstat(file.fileno())
            if not stat.S_ISREG(file_stat.st_mode):
                raise SecretFileError(f"{path}: not a regular file")
            if file_stat.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
                raise SecretFileError(
                    f"{path}: other users can access it (mode "
                    f"{stat.S_IMODE(file_stat.st_mode):04o})",
                    f"run chmod 600 {location}",
                )
            if file_stat.st_uid not in (0, os.geteuid()):
                raise SecretFileError(
                    f"{path}: belongs to user {file_stat.st_uid}", f"run chown root {location}"
                )
            return file.read(bytes_max)
    except PermissionError:
        raise SecretFileError(f"{path}: only root may read it", "run this as root") from None
    except OSError as error:
        raise SecretFileError(f"{path}: cannot be read: {error.strerror}", f"{remedy}") from None


PASSWORD_LENGTH_MIN = 16
"""Shorter passwords can be found by brute force from a captured DIGEST-MD5 login."""


def read_password(path: str | Path) -> str:
    """Return the ZooKeeper password stored in a file. Raises SecretFileError."""
    raw = read_private(
        path,
        f"create it with `(umask 077; openssl rand -hex 24 > {path})`, set the same "
        "password on the ZooKeeper servers, and copy the file to the other nodes",
    )
    return parse_password(path, raw)


def parse_password(path: str | Path, raw: bytes) -> str:
    """Return the password in the content of the file `path`. Raises SecretFileError.

    Only printable ASCII is accepted, because implementations of RFC 2831 disagree on other
    encodings. Double quotes and backslashes are rejected because the server's JAAS file would need
    them escaped.
    """
    lines = raw.split(b"\n")
    text = lines[0].decode("ascii", "replace")
    if not text or any(lines[1:]):
        raise SecretFileError(f"{path}: must be one line, the password and nothing else")
    if any(not "!" <= char <= "~" or char in '"\\' for char in text):
        raise SecretFileError(
            f"{path}: the password contains an unsupported character",
            "use printable ASCII without spaces, double quotes or backslashes",
        )
    return text


CREDENTIAL_SCHEME = "credential:"
"""The prefix in "credential:ipmi", which is another way to write "%d/ipmi"."""


_SECRET_NAME = re.compile(
    r"(.*_)?(pass|token|community|hexadecimal_kg)"
    r"|.*(passwd|password|passphrase|requirepass|secret|(api|access|secret)_?key)"
)
"""The names that Debian's fence and resource agents use for secrets. `community` is SNMP's."""
_KEY_NAME = re.compile(r"(.*_)?key")
_EMBEDDED_PASSWORD = re.compile(
    r"\w://[^/\s:@]*:[^/\s@]+@|(?<![a-z])pass(word|wd)?\s*=\s*[^\s,]", re.IGNORECASE
)
"""A password within a URL, a connection string or a list of options."""


def is_secret(name: str, value: str) -> bool:
    """Return whether an option of a fence or resource agent appears to contain a secret."""
    name = name.lower().replace("-", "_")
    if _KEY_NAME.fullmatch(name) and value and not value.startswith("/"):
        return True
    return bool(value and (_SECRET_NAME.fullmatch(name) or _EMBEDDED_PASSWORD.search(value)))


def exposed_secret_message(name: str, file_name: str) -> str:
    """Return the error for a secret in the configuration. It does not repeat the value."""
    return (
        "is a secret, but the configuration is copied to ZooKeeper, where others can read it; "
        "move the value to a file that only root can read, and write "
        f'secrets = {{ {name} = "/etc/hamgr/{file_name}" }}'
    )


def read_secret(path: str) -> str:
    """Return the one-line secret stored in a file or credential. Raises SecretFileError.

    Leading and trailing spaces are rejected because fence agents would strip them.
    """
    raw = read_private(
        CREDENTIAL_PREFIX + path.removeprefix(CREDENTIAL_SCHEME)
        if path.startswith(CREDENTIAL_SCHEME)
        else path,
        f"create it on every node with `(umask 077; cat > {path})`, with the secret on one line",
    )
    try:
        text = raw.decode().removesuffix("\n")
    except UnicodeDecodeError:
        raise SecretFileError(
            f"{path}: is not text in UTF-8", "write the secret on one line"
        ) from None
    if not text or text != text.strip() or not text.isprintable():
        raise SecretFileError(
            f"{path}: must contain only the secret, on one line, without surrounding spaces"
        )
    return text


KEY_REMEDY = (
    "create a key without a passphrase (openssl genpkey -algorithm EC -pkeyopt "
    "ec_paramgen_curve:P-256) and make it readable only by root"
)
_PEM = "provide a certificate in PEM format (-----BEGIN CERTIFICATE-----)"
_CERTIFICATE = re.compile("-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)
_SEQUENCE = 0x30
_VERSION = 0xA0
_UTC_TIME = 0x17


def client_context(ca_file: str, cert_file: str | None, key_file: str | None) -> ssl.SSLContext:
    """Return a TLS client context that verifies servers and their names against `ca_file` only.

    Revocation is not checked. Raises SecretFileError.
    """
    context = context_with_ca(ca_file)
    if cert_file is not None and key_file is not None:
        load_client_certificate(context, cert_file, key_file)
    return context


def bare_context() -> ssl.SSLContext:
    """Return a TLS client context that trusts no CA."""
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def context_with_ca(ca_file: str) -> ssl.SSLContext:
    """Return a TLS client context that trusts only the CAs in `ca_file`. Raises SecretFileError."""
    context = bare_context()
    try:
        context.load_verify_locations(resolve_path(ca_file))
    except ssl.SSLError:
        raise SecretFileError(f"{ca_file}: holds no certificate", f"{_PEM}") from None
    except OSError as error:
        raise SecretFileError(
            f"{ca_file}: cannot be read: {error.strerror}",
            "copy the CA certificate of the ZooKeeper servers to every node",
        ) from None
    return context


def load_client_certificate(context: ssl.SSLContext, cert_file: str, key_file: str) -> None:
    """Load this node's certificate and private key into `context`. Raises SecretFileError."""
    expiry_dates(cert_file)
    read_private(key_file, KEY_REMEDY)
    try:
        # The empty password prevents OpenSSL from prompting for a passphrase.
        context.load_cert_chain(resolve_path(cert_file), resolve_path(key_file), password="")
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise SecretFileError(
                f"{key_file}: does not match the certificate in {cert_file}",
                "use the private key for which the certificate was issued",
            ) from None
        raise SecretFileError(
            f"{key_file}: holds no key that can be read without a passphrase", f"{KEY_REMEDY}"
        ) from None


def expiry_dates(cert_file: str) -> list[datetime]:
    """Return the expiry time (UTC) of each certificate in a PEM file.

    Raises SecretFileError if the file is unreadable or contains no certificate.
    """
    try:
        certificates = _CERTIFICATE.findall(resolve_path(cert_file).read_text("ascii"))
        if not certificates:
            raise ValueError("no certificate")
        return [_not_after(ssl.PEM_cert_to_DER_cert(pem)) for pem in certificates]
    except OSError as error:
        raise SecretFileError(
            f"{cert_file}: cannot be read: {error.strerror}",
            "copy a certificate that the servers accept to this node",
        ) from None
    except (ValueError, IndexError):
        raise SecretFileError(f"{cert_file}: holds no certificate", f"{_PEM}") from None


EXPIRES_SOON = timedelta(days=30)


def expiry_notice(end: datetime, now: datetime) -> str:
    """Return "expired on ..." or "expires in ..." if a certificate needs renewal, or else ""."""
    if end - now >= EXPIRES_SOON:
        return ""
    when = "expired" if end < now else f"expires in {(end - now).days} days,"
    return f"{when} on {end:%Y-%m-%d %H:%M} UTC"


def _not_after(der: bytes) -> datetime:
    """Return notAfter of a DER certificate (RFC 5280, section 4.1).

    The ssl module exposes this field only for a verified peer. Raises ValueError or IndexError for
    a malformed certificate.
    """
    _, certificate, _ = _element(der)
    _, rest, _ = _element(certificate)
    tag, _, after = _element(rest)
    if tag == _VERSION:
        rest = after
    for _ in ("serial number", "algorithm", "issuer"):
        _, _, rest = _element(rest)
    tag, validity, _ = _element(rest)
    if tag != _SEQUENCE:
        raise ValueError("the certificate has no validity field")
    _, _, after = _element(validity)
    tag, when, _ = _element(after)
    form = "%y%m%d%H%M%SZ" if tag == _UTC_TIME else "%Y%m%d%H%M%SZ"
    return datetime.strptime(when.decode("ascii"), form).replace(tzinfo=UTC)


def _element(der: bytes) -> tuple[int, bytes, bytes]:
    """Return the tag and content of the first DER element, and the bytes after it."""
    length = der[1]
    start = 2
    if length & 0x80:
        start += length & 0x7F
        length = int.from_bytes(der[2:start])
    return der[0], der[start : start + length], der[start + length :]
