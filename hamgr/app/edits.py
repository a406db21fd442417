"""Functions that edit an application's tables in the configuration's TOML text."""

import os
from collections.abc import Mapping
from typing import Any

import tomlkit
from msgspec.structs import replace

from hamgr.app.secrets import rotated, seal, sealed_key, unseal
from hamgr.config.apps.application import backup_file
from hamgr.config.apps.stored import with_stored, without_stored
from hamgr.config.apps.table import RUNNING, StoredRelease
from hamgr.config.load import parse
from hamgr.config.schema import Config
from hamgr.options.secrets import WEB_DIRECTORY

ALERTS_FILE = f"{WEB_DIRECTORY}/alerts"
"""The file on each node with the URLs of the alert receivers from the option `--alerts`."""


def with_keys(text: str, table: tuple[str, ...], keys: Mapping[str, object]) -> str:
    """Set `keys` in the table at the path `table`, and return the configuration's new text.

    A key can be dotted, like "backup.repository". The value None removes it. The result lacks the
    `stored` section, which hamgr maintains; `with_stored` adds it again.
    """
    tree = tomlkit.parse(without_stored(text))
    target: Any = tree
    for step in table:
        target = target.setdefault(step, tomlkit.table(is_super_table=step != table[-1]))
    for key, value in keys.items():
        outer, _, inner = key.partition(".")
        if not inner and value is None:
            target.pop(outer, None)
            continue
        if not inner:
            target[outer] = value
            continue
        present = target.get(outer)
        if value is None:
            if isinstance(present, dict) and inner in present:
                # Build a new table, because TOML Kit can leave the comma of a deleted key behind.
                rest = tomlkit.inline_table()
                rest.update({k: v for k, v in target[outer].unwrap().items() if k != inner})
                del target[outer]
                target[outer] = rest
            continue
        if not isinstance(present, dict):
            target[outer] = tomlkit.inline_table()
            if present:
                # Expand the shorthand `database = "NAME"` to `database.product = "NAME"`.
                target[outer]["product"] = present
        target[outer][inner] = value
    return tomlkit.dumps(tree)


def with_stage(text: str, name: str, stage: str) -> str:
    """Return the configuration with the installation stage of application `name` set to `stage`."""
    config = _parsed(text)
    state = replace(config.stored.app[name], stage=stage)
    if stage == RUNNING:
        state = replace(state, profile=config.app[name].profile)
    if stage == RUNNING and state.next_repository:
        # `next_repository` is set only in a recovery after a break-in. Switch to that backup
        # repository in the same revision that lets users in. Otherwise, their work could be backed
        # up with a passphrase that the intruder knows.
        keys = {
            "backup.repository": state.next_repository,
            "backup.encryption_key_file": backup_file(name, "encryption_key_file"),
        }
        text = with_keys(text, ("app", name), keys)
        state = replace(state, next_repository="")
    return with_stored(text, replace(config.stored, app=config.stored.app | {name: state}))


def with_sealed_key(text: str, key: bytes) -> str:
    """Return the configuration with `key` encrypted by the present cluster key. Raises AppError."""
    config = _parsed(text)
    return with_stored(text, replace(config.stored, key=sealed_key(config, key)))


def with_rotated_secrets(text: str, name: str, key: bytes, operation: str) -> str:
    """Return the configuration with newly generated secrets for the application `name`.

    `operation` is the ID of the calling operation. A second call with the same ID returns the text
    unchanged. `key` decrypts the secrets. A removed node has it too, so a new key replaces it for
    all applications. Raises AppError.
    """
    config = _parsed(text)
    app = config.application(name)
    secrets = unseal(app.state.secrets, key, name)
    if secrets.rotated_by == operation:
        return text
    secrets = replace(rotated(app, secrets, keeps_accounts=True), rotated_by=operation)
    new_key = os.urandom(len(key))
    states = dict(config.stored.app)
    for each, state in config.stored.app.items():
        if state.secrets:
            plain = secrets if each == name else unseal(state.secrets, key, each)
            states[each] = replace(state, secrets=seal(plain, new_key, each))
    return with_stored(text, replace(config.stored, key=sealed_key(config, new_key), app=states))


def with_changed_passwords(text: str, name: str, operation: str) -> str:
    """Return the configuration with the record that the database has got rotated passwords."""
    config = _parsed(text)
    state = replace(config.stored.app[name], passwords_changed_by=operation)
    return with_stored(text, replace(config.stored, app=config.stored.app | {name: state}))


def with_restore(text: str, name: str, operation: str, target: float) -> str:
    """Return the configuration with the record that an operation has restored a Unix time."""
    config = _parsed(text)
    state = config.stored.app[name]
    state = replace(state, restores=state.restores | {operation: int(target)})
    return with_stored(text, replace(config.stored, app=config.stored.app | {name: state}))


def with_alerts(text: str) -> str:
    """Return the configuration with `alerts.urls_file` set to ALERTS_FILE, if it was unset."""
    config = _parsed(text)
    if config.alerts.urls_file:
        return text
    return with_stored(with_keys(text, ("alerts",), {"urls_file": ALERTS_FILE}), config.stored)


def with_release(text: str, name: str, number: str, release: StoredRelease) -> str:
    """Return the configuration with an upgrade (`release`) added to the application `name`.

    The release's settings are applied, and the values that they replace are saved for a downgrade.
    If release `number` exists already, the text is returned unchanged.
    """
    app = (config := _parsed(text)).application(name)
    if number in app.releases:
        return text
    present = app.settings
    release = replace(release, former_settings={key: present[key] for key in release.settings})
    return _edited(text, config, name, release.settings, app.stored_releases | {number: release})


def without_release(text: str, name: str, number: str) -> str:
    """Undo `with_release`: remove release `number`, and restore the settings that it replaced."""
    releases = (config := _parsed(text)).application(name).stored_releases
    if (release := releases.pop(number, None)) is None:
        return text
    return _edited(text, config, name, release.former_settings, releases)


def _parsed(text: str) -> Config:
    config = parse(text, placeholders=True).config
    assert config is not None, "the nodes use this configuration"
    return config


def _edited(
    text: str,
    config: Config,
    name: str,
    settings: Mapping[str, object],
    releases: dict[str, StoredRelease],
) -> str:
    text = with_keys(text, ("app", name), {f"settings.{key}": settings[key] for key in settings})
    state = replace(config.stored.app[name], releases=releases)
    return with_stored(text, replace(config.stored, app=config.stored.app | {name: state}))
