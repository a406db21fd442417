"""The secrets of an application, which the cluster's configuration contains in encrypted form.

One random key encrypts the secrets of all applications. The configuration contains this key,
encrypted with the cluster key. Each node also keeps the random key unencrypted in KEY_FILE, so the
secrets stay readable after a rotation of the cluster key. A new node gets KEY_FILE when it joins.
The functions raise AppError.
"""

import hmac
import os
from base64 import b64decode, b64encode
from contextlib import suppress
from pathlib import Path

from msgspec import Struct, field, json, structs

from hamgr.adapters.encryption import decrypt, encrypt
from hamgr.config.apps.application import ADMIN_PASSWORD, KEY_FILE, OPTION_PREFIX, Application
from hamgr.config.apps.options import CODE
from hamgr.config.keys import read_keys
from hamgr.config.schema import Config
from hamgr.model.errors import Finding, HamgrError
from hamgr.options.secrets import SecretFileError

PASSPHRASE = "backup"
ACME_ACCOUNT = "secret.acme account"
_IDENTITY = "backup.identity"
"""The names under which `AppSecrets.value` returns the backups' passphrase, the secret of the ACME
account, and the installation's ID."""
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
    """The random value from which the method `value` derives all generated passwords and keys. A
    profile can therefore add a secret later, and nothing more has to be stored."""
    values: dict[str, str] = {}
    """The secret variables whose values come from the operator or an adopted installation."""
    certificate: str = ""
    """The TLS certificate chain that the proxies present to users, with its private key."""
    acme_server: str = ""
    """The URL of the ACME server that has issued `certificate`, or ""."""
    authority_key: str = ""
    authority: str = ""
    """The private key and certificate of hamgr's own CA, or "" if hamgr has never needed one."""
    former_authority_end: str = ""
    """After a renewal of `authority`, the date on which the browsers' copy of it expires. It is ""
    once the operator has confirmed that they have the new one."""
    copies: dict[str, str] = {}
    """The text of each file that hamgr copies to all nodes, such as backup credentials, by path."""
    rotated_by: str = ""
    """The ID of the last operation that has replaced `seed`."""

    @property
    def identity(self) -> str:
        """The ID of this installation, by which hamgr recognizes its own backup repository.

        The passphrase cannot serve as an ID, because two installations may use the same one.
        """
        return self.value(_IDENTITY)

    def value(self, name: str) -> str:
        """Return the secret `name`: its entry in `values`, or else a value derived from `seed`."""
        if name.startswith(OPTION_PREFIX) and not self.values.get(name):
            option = name.removeprefix(OPTION_PREFIX)
            raise AppError(
                f"the secret option {option} has no value",
                f"run `hamgr app configure --secret-option {option}=FILE`",
            )
        derived = hmac.digest(bytes.fromhex(self.seed), name.encode(), "sha256").hex()
        return self.values.get(name) or derived[: 64 if name.startswith("secret.") else 32]


def lasting_secrets(app: Application) -> list[str]:
    """Return the names of the secrets that a rotation must keep.

    These secrets may encrypt stored data, or only the operator can change them.
    """
    profile = app.profile
    own = (f"secret.{name}" for name in profile.secrets if name not in profile.replaceable_secrets)
    return [ADMIN_PASSWORD, *own, *(OPTION_PREFIX + name for name in app.table.secret_options)]


def rotated(app: Application, secrets: AppSecrets, *, keeps_accounts: bool) -> AppSecrets:
    """Return `secrets` with new random values, except for those that `lasting_secrets` names.

    With `keeps_accounts`, the backups' generated passphrase and the ACME account are kept too.
    """
    accounts = (PASSPHRASE, ACME_ACCOUNT) if keeps_accounts else ()
    names = (_IDENTITY, *accounts, *lasting_secrets(app), *(secrets.values.keys() & {CODE}))
    values = {name: secrets.value(name) for name in names if secrets.values.get(name) != ""}
    return structs.replace(secrets, seed=AppSecrets().seed, values=values)


def secrets_key(config: Config, key_file: Path = Path(KEY_FILE)) -> bytes:
    """Return the key that encrypts the secrets, or a new key if `config` has none yet."""
    if not config.stored.key:
        return os.urandom(32)
    with suppress(ValueError):
        return decrypt(b64decode(config.stored.key), cluster_keys(config), _KEY_PURPOSE)
    try:
        return bytes.fromhex(key_file.read_text())
    except (OSError, ValueError):
        raise AppError(
            "the secrets cannot be decrypted", f"copy {key_file} from another node"
        ) from None


def sealed_key(config: Config, key: bytes) -> str:
    """Return `key` encrypted with the cluster key, for `StoredTables.key`.

    The stored value is reused while the current cluster key decrypts it. Encrypting again would
    give another text, which would look like a change of the configuration.
    """
    keys = cluster_keys(config)
    with suppress(ValueError):
        if decrypt(b64decode(config.stored.key), keys[:1], _KEY_PURPOSE) == key:
            return config.stored.key
    return b64encode(encrypt(key, keys[0], _KEY_PURPOSE)).decode()


def seal(secrets: AppSecrets, key: bytes, app: str) -> str:
    """Return the secrets encrypted with `key` and encoded in Base64, for `StoredApp.secrets`."""
    return b64encode(encrypt(json.encode(secrets), key, _purpose(app))).decode()


def unseal(text: str, key: bytes, app: str) -> AppSecrets:
    """Decrypt the secrets that `seal` has encrypted."""
    try:
        return json.decode(decrypt(b64decode(text), [key], _purpose(app)), type=AppSecrets)
    except ValueError:
        raise AppError(
            "the secrets cannot be decrypted", f"copy {KEY_FILE} from another node"
        ) from None


def _purpose(app: str) -> bytes:
    return f"hamgr app secrets {app}".encode()


def cluster_keys(config: Config) -> tuple[bytes, ...]:
    """Return the keys in this node's key file. The first signs."""
    try:
        return read_keys(config.cluster.key_file)
    except SecretFileError as error:
        raise AppError(error.cause, error.remedy) from None
