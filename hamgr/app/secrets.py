"""The secrets of an application, which a revision contains in encrypted form.

One random key encrypts the secrets of all applications. The revision has that key encrypted with
the cluster key. Each node also keeps it unencrypted in KEY_FILE, so the secrets stay readable after
a rotation of the cluster key. A new node gets KEY_FILE when it joins. The functions raise AppError.
"""

import hmac
import os
from base64 import b64decode, b64encode
from contextlib import suppress
from pathlib import Path

from msgspec import Struct, field, json

from hamgr.adapters.encryption import decrypt, encrypt
from hamgr.config.apps.application import KEY_FILE
from hamgr.config.keys import read_keys
from hamgr.config.schema import Config
from hamgr.model.errors import Finding, HamgrError
from hamgr.options.secrets import SecretFileError

_KEY_PURPOSE = b"hamgr app key"


class AppError(HamgrError):
    """Work on an application has failed or has been refused."""


def explained(consequence: str, error: Exception) -> Finding:
    """Return the finding "CONSEQUENCE: CAUSE", with the error's remedy if it has one."""
    finding = error.finding if isinstance(error, HamgrError) else Finding(str(error))
    return Finding(f"{consequence}: {finding.cause}", finding.remedy)


class AppSecrets(Struct, frozen=True, kw_only=True):
    """Everything about an application that only root on the nodes may read."""

    seed: str = field(default_factory=lambda: os.urandom(32).hex())
    """The source of all generated values, including those that a later profile declares."""
    values: dict[str, str] = {}
    """The secret variables whose values come from an adopted installation."""
    certificate: str = ""
    """The users' certificate chain with its key."""
    authority_key: str = ""
    authority: str = ""
    """The key and the certificate of the CA, if hamgr has ever issued `certificate`."""
    copies: dict[str, str] = {}
    """The operator's files that every node needs, by path."""

    @property
    def identity(self) -> str:
        """An identifier that separates the backups of installations with the same passphrase."""
        return self.value("backup.identity")

    def value(self, name: str) -> str:
        """Return the value of a secret variable."""
        derived = hmac.digest(bytes.fromhex(self.seed), name.encode(), "sha256").hex()
        return self.values.get(name) or derived[: 64 if name.startswith("secret.") else 32]


def secrets_key(config: Config, key_file: Path = Path(KEY_FILE)) -> bytes:
    """Return the key of the revision's secrets, or a new one if it has none."""
    if not config.stored.key:
        return os.urandom(32)
    with suppress(ValueError):
        return decrypt(b64decode(config.stored.key), _cluster_keys(config), _KEY_PURPOSE)
    try:
        return bytes.fromhex(key_file.read_text())
    except (OSError, ValueError):
        raise AppError(
            "the secrets cannot be decrypted", f"copy {key_file} from another node"
        ) from None


def sealed_key(config: Config, key: bytes) -> str:
    """Return the value of `StoredTables.key`. It changes only if the cluster key has."""
    keys = _cluster_keys(config)
    with suppress(ValueError):
        if decrypt(b64decode(config.stored.key), keys[:1], _KEY_PURPOSE) == key:
            return config.stored.key
    return b64encode(encrypt(key, keys[0], _KEY_PURPOSE)).decode()


def seal(secrets: AppSecrets, key: bytes, app: str) -> str:
    """Return the value of `StoredApp.secrets`."""
    return b64encode(encrypt(json.encode(secrets), key, _purpose(app))).decode()


def unseal(text: str, key: bytes, app: str) -> AppSecrets:
    """Reverse `seal`."""
    try:
        return json.decode(decrypt(b64decode(text), [key], _purpose(app)), type=AppSecrets)
    except ValueError:
        raise AppError(
            "the secrets cannot be decrypted", f"copy {KEY_FILE} from another node"
        ) from None


def _purpose(app: str) -> bytes:
    return f"hamgr app secrets {app}".encode()


def _cluster_keys(config: Config) -> tuple[bytes, ...]:
    try:
        return read_keys(config.cluster.key_file)
    except SecretFileError as error:
        raise AppError(error.cause, error.remedy) from None
