"""Obtains a certificate from an ACME server (RFC 8555) with the program lego.

lego keeps no state between runs. The account's key is derived from the application's secrets, so
every node uses the same account, also after the recovery of a site.
"""

import hashlib
import json
import re
import tempfile
from base64 import urlsafe_b64encode
from pathlib import Path
from urllib.parse import urlsplit

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from hamgr import programs
from hamgr.adapters import certificates
from hamgr.app.secrets import ACME_ACCOUNT, AppError, AppSecrets
from hamgr.config.apps.application import Application
from hamgr.files import make_directory, write_file

_LEGO_S = 1500.0
"""The time limit for one run of lego. It is long because some DNS providers take 20 minutes to
publish a record."""
_VARIABLE = re.compile(r"""(?:export )?(?P<name>\w+)=(?P<quote>["']?)(?P<value>.*)(?P=quote)""")
_LOG_TIME = re.compile(r"(?m)^\d{4}/\d\d/\d\d \d\d:\d\d:\d\d ")


def thumbprint(secrets: AppSecrets) -> str:
    """Return the public fingerprint (RFC 7638) of the key of the application's ACME account."""
    point = _account_key(secrets).public_key().public_numbers()
    members = {
        "crv": "P-256",
        "kty": "EC",
        "x": _base64(point.x.to_bytes(32)),
        "y": _base64(point.y.to_bytes(32)),
    }
    return _base64(hashlib.sha256(json.dumps(members, separators=(",", ":")).encode()).digest())


def read_files(app: Application, known: dict[str, str]) -> dict[str, str]:
    """Return the contents of `acme.ca_file` and `acme.environment_file`, by path.

    `known` maps paths to contents that were stored earlier. It supplies any file that this node
    cannot read. Raises AppError if `known` lacks that file, or if the environment file is invalid.
    """
    settings = app.table.acme
    texts = {}
    for path in filter(None, (settings.ca_file, settings.environment_file)):
        try:
            texts[path] = Path(path).read_text()
        except (OSError, UnicodeError):
            if path not in known:
                raise AppError(f"{path} cannot be read", "create it on this node") from None
            texts[path] = known[path]
    _variables(settings.environment_file, texts)
    return texts


def obtain(app: Application, secrets: AppSecrets) -> str:
    """Return a new certificate chain with its key (PEM). Raises HamgrError and OSError."""
    settings = app.table.acme
    texts = read_files(app, secrets.copies)
    environment = {**programs.CLEAN_ENVIRONMENT, **_variables(settings.environment_file, texts)}
    key = _account_key(secrets).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.TraditionalOpenSSL,
        serialization.NoEncryption(),
    )
    with tempfile.TemporaryDirectory(prefix="hamgr-acme-") as directory:
        server = urlsplit(settings.server).netloc.replace(":", "_")
        keys = Path(directory, "accounts", server, settings.email, "keys")
        make_directory(keys)
        write_file(keys / f"{settings.email}.key", key, durable=False)
        if settings.ca_file:
            authority = Path(directory, "ca.pem")
            write_file(authority, texts[settings.ca_file].encode(), durable=False)
            environment["LEGO_CA_CERTIFICATES"] = str(authority)
        argv = ["lego", "--accept-tos", "--pem", f"--path={directory}", f"--domains={app.hostname}"]
        argv += [f"--server={settings.server}", f"--email={settings.email}"]
        argv += [*_challenge_options(app, directory), "run"]
        result = programs.run(argv, limit_s=_LEGO_S, environment=environment, cwd=directory)
        if not result.ok:
            last_entry = " ".join(_LOG_TIME.split(result.stderr)[-1].split())
            # Keep only the ACME server's explanation, which is at the end of lego's last log entry.
            # A job's message has a limited length, so the whole entry might not fit.
            cause = last_entry.rpartition("urn:ietf:params:acme:error:")[2] or result.reason
            remedy = f"check that port 80 of {app.hostname} leads to this cluster"
            raise AppError(
                f"lego failed: {cause}", "check the acme table" if settings.dns else remedy
            )
        return Path(directory, "certificates", f"{app.hostname}.pem").read_text()


def _challenge_options(app: Application, directory: str) -> list[str]:
    settings = app.table.acme
    if not settings.dns:
        # Give lego a dummy web root, so that it does not try to listen on port 80. hamgr's proxies
        # already use that port, and answer the HTTP challenge themselves.
        return ["--http", f"--http.webroot={directory}"]
    options = [f"--dns={settings.dns}"]
    if settings.resolver:
        options.append(f"--dns.resolvers={settings.resolver}")
    if not settings.check_propagation:
        options.append("--dns.disable-cp")
    return options


def _variables(path: str, texts: dict[str, str]) -> dict[str, str]:
    variables = {}
    for number, line in enumerate(map(str.strip, texts.get(path, "").splitlines()), 1):
        if match := _VARIABLE.fullmatch(line):
            variables[match["name"]] = match["value"]
        elif line and not line.startswith("#"):
            raise AppError(f"{path}:{number}: is not a variable", "write NAME=VALUE")
    return variables


def _account_key(secrets: AppSecrets) -> ec.EllipticCurvePrivateKey:
    # The application cannot obtain the secret from which this key is derived. The secret's name
    # contains a space, and a profile can only refer to names without spaces.
    text = certificates.derive_key(bytes.fromhex(secrets.value(ACME_ACCOUNT)))
    key = serialization.load_pem_private_key(text.encode(), password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key


def _base64(data: bytes) -> str:
    return urlsafe_b64encode(data).decode().rstrip("=")
