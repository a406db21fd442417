"""Files with secrets: only their owner may read them.

A path that begins with %d/ is a systemd credential: %d is $CREDENTIALS_DIRECTORY, as in a unit. A
command finds those of the agent while it runs.

The password of the cluster's ZooKeeper user: one line in a file of its own.

The secrets of fence devices: one line each, in a file of its own or a credential of systemd.

The files for TLS with ZooKeeper: who signs the servers' certificates, and this node's own.
"""

import os
import re
import ssl
import stat
from datetime import UTC, datetime
from pathlib import Path

CREDENTIAL_PREFIX = "%d/"
AGENT_CREDENTIALS = Path("/run/credentials/hamgr.service")
"""Where the agent's credentials are while it runs (systemd.exec(5), LoadCredential=)."""
_FILE_MAX = 65536


class SecretFileError(Exception):
    """The file cannot be used; the message names the file, the fault and the remedy."""


class CredentialError(SecretFileError):
    """There are no credentials here at all: the agent may have them all the same."""


def resolve_path(path: str | Path) -> Path:
    """Return where a file is. Raises CredentialError for a credential where there are none."""
    text = str(path)
    if not text.startswith(CREDENTIAL_PREFIX):
        return Path(text)
    name, folder = text.removeprefix(CREDENTIAL_PREFIX), os.environ.get("CREDENTIALS_DIRECTORY")
    if not folder and not AGENT_CREDENTIALS.is_dir():
        raise CredentialError(
            f"{text}: systemd gives it to the agent alone, and only while that "
            f"runs; its unit needs LoadCredential={name}:FILE (and so does a "
            f"command without it: systemd-run --pipe -p LoadCredential={name}:"
            "FILE hamgr ...)"
        )
    return Path(folder or AGENT_CREDENTIALS) / name


def read_private(path: str | Path, remedy: str) -> bytes:
    """Return what is in a file that nobody else may touch. Raises KeyFileError.

    The remedy is for a file that cannot be read; a credential has its own.
    """
    where = resolve_path(path)
    if where != Path(path):
        remedy = f"give hamgr.service LoadCredential={where.name}:FILE, and restart it"
    try:
        with open(where, "rb") as file:
            facts = os.fstat(file.fileno())
            if not stat.S_ISREG(facts.st_mode):
                raise SecretFileError(f"{path}: not a regular file")
            if facts.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
                raise SecretFileError(
                    f"{path}: others may read or change it (mode "
                    f"{stat.S_IMODE(facts.st_mode):04o}); run chmod 600 {where}"
                )
            if facts.st_uid not in (0, os.geteuid()):
                raise SecretFileError(
                    f"{path}: belongs to user {facts.st_uid}; run chown root {where}"
                )
            return file.read(_FILE_MAX)
    except PermissionError:
        raise SecretFileError(f"{path}: only root may read it; run this as root") from None
    except OSError as error:
        raise SecretFileError(f"{path}: cannot be read: {error.strerror}; {remedy}") from None


PASSWORD_LENGTH_MIN = 16
"""Who has seen a login can try shorter ones one after the other: DIGEST-MD5 is a fast hash."""


def read_password(path: str | Path) -> str:
    """Return the password in a file. Raises KeyFileError.

    Only letters, digits and signs of ASCII: Java reads others as it likes (RFC 2831 and its
    servers differ on their encoding), and a quote or backslash would have to be written in another
    way in the server's file.
    """
    raw = read_private(
        path,
        f"make it with (umask 077; openssl rand -hex 24 > {path}), give the "
        "servers the same and copy it to the other nodes",
    )
    lines = raw.split(b"\n")
    text = lines[0].decode("ascii", "replace")
    if not text or any(lines[1:]):
        raise SecretFileError(f"{path}: must be one line, the password and nothing else")
    if any(not "!" <= char <= "~" or char in '"\\' for char in text):
        raise SecretFileError(
            f"{path}: has a character that servers read in different ways; use "
            "letters, digits and signs of ASCII but quote and backslash"
        )
    return text


CREDENTIAL_SCHEME = "credential:"
"""Before the name of a credential: "credential:ipmi"; the same as "%d/ipmi"."""


def read_secret(path: str) -> str:
    """Return the secret in a file, or in a credential. Raises KeyFileError.

    Agents read a secret as the rest of a line of their standard input, and drop blanks at its ends.
    """
    raw = read_private(
        CREDENTIAL_PREFIX + path.removeprefix(CREDENTIAL_SCHEME)
        if path.startswith(CREDENTIAL_SCHEME)
        else path,
        f"make it with (umask 077; cat > {path}), with the secret on one line, on every node",
    )
    try:
        text = raw.decode().removesuffix("\n")
    except UnicodeDecodeError:
        raise SecretFileError(
            f"{path}: is not text in UTF-8; write the secret on one line"
        ) from None
    if not text or text != text.strip() or not text.isprintable():
        raise SecretFileError(
            f"{path}: must be one line, the secret and nothing else, without blanks at its ends"
        )
    return text


KEY_REMEDY = (
    "openssl makes one without a passphrase (openssl genpkey -algorithm EC -pkeyopt "
    "ec_paramgen_curve:P-256), readable by root only"
)
_PEM = "write a certificate in PEM form (-----BEGIN CERTIFICATE-----)"
_CERTIFICATE = re.compile("-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)
_SEQUENCE, _VERSION, _UTC_TIME = 0x30, 0xA0, 0x17


def client_context(ca_file: str, cert_file: str | None, key_file: str | None) -> ssl.SSLContext:
    """Return what connections are made with: servers are verified by ca_file alone, name included.

    Revocation is not checked. Raises KeyFileError.
    """
    context = context_with_ca(ca_file)
    if cert_file is not None and key_file is not None:
        load_client_certificate(context, cert_file, key_file)
    return context


def bare_context() -> ssl.SSLContext:
    """Return a context for a client that trusts nobody."""
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def context_with_ca(ca_file: str) -> ssl.SSLContext:
    """Return a context that trusts whom this file names, and nobody else. Raises KeyFileError."""
    context = bare_context()
    try:
        context.load_verify_locations(resolve_path(ca_file))
    except ssl.SSLError:
        raise SecretFileError(f"{ca_file}: holds no certificate; {_PEM}") from None
    except OSError as error:
        raise SecretFileError(
            f"{ca_file}: cannot be read: {error.strerror}; copy the certificate of "
            "whoever signs the servers' to every node"
        ) from None
    return context


def load_client_certificate(context: ssl.SSLContext, cert_file: str, key_file: str) -> None:
    """Have a context show this node's certificate. Raises KeyFileError."""
    expiry_dates(cert_file)
    read_private(key_file, KEY_REMEDY)
    try:
        # A passphrase would be asked for at the terminal; an empty one fits no key that has one.
        context.load_cert_chain(resolve_path(cert_file), resolve_path(key_file), password="")
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise SecretFileError(
                f"{key_file}: is not the key of the certificate in {cert_file}; "
                "name the two that were made together"
            ) from None
        raise SecretFileError(
            f"{key_file}: holds no key that can be read without a passphrase; {KEY_REMEDY}"
        ) from None


def expiry_dates(cert_file: str) -> list[datetime]:
    """Return until when each certificate of a file is valid: one at least. Raises KeyFileError."""
    try:
        found = _CERTIFICATE.findall(resolve_path(cert_file).read_text("ascii"))
        if not found:
            raise ValueError("no certificate")
        return [_not_after(ssl.PEM_cert_to_DER_cert(one)) for one in found]
    except OSError as error:
        raise SecretFileError(
            f"{cert_file}: cannot be read: {error.strerror}; copy a certificate "
            "that the servers accept to this node"
        ) from None
    except (ValueError, IndexError):
        raise SecretFileError(f"{cert_file}: holds no certificate; {_PEM}") from None


def _not_after(der: bytes) -> datetime:
    """Find the second time of `validity` (RFC 5280, section 4.1). Raises ValueError, IndexError.

    The standard library shows that of a peer that it has verified only.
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
        raise ValueError("no validity where it belongs")
    _, _, after = _element(validity)
    tag, when, _ = _element(after)
    form = "%y%m%d%H%M%SZ" if tag == _UTC_TIME else "%Y%m%d%H%M%SZ"
    return datetime.strptime(when.decode("ascii"), form).replace(tzinfo=UTC)


def _element(der: bytes) -> tuple[int, bytes, bytes]:
    """Return tag and content of the first element, and what follows it."""
    length, start = der[1], 2
    if length & 0x80:
        start += length & 0x7F
        length = int.from_bytes(der[2:start])
    return der[0], der[start : start + length], der[start + length :]
