"""Describes what a command would change in an installed application. No line contains a secret."""

import json
from collections.abc import Iterator, Mapping

from hamgr.app.drafts.certificate import expiry
from hamgr.app.drafts.changes import AppDraft, validated
from hamgr.app.edits import ALERTS_FILE, with_keys
from hamgr.app.node.generated import generated_files
from hamgr.app.secrets import AppError, AppSecrets, secrets_key, unseal
from hamgr.config.apps.stored import with_stored
from hamgr.config.load import to_tables
from hamgr.config.schema import Config


def require_same_options(
    text: str, applied: Config, name: str, keys: Mapping[str, object], receivers: str
) -> None:
    """Raise AppError if `keys` or `receivers` would change the application `name`.

    `text` is that of `applied`. Without this test, a command that is meant for a second application
    but lacks --name would move the first one to another address.
    """
    proposed = validated(with_stored(with_keys(text, ("app", name), keys), applied.stored))
    lines = list(_changed_keys(applied, proposed, name))
    if receivers and receivers != _secrets(applied, name).copies.get(ALERTS_FILE):
        lines.append("alerts: new receivers")
    if lines:
        listed = "".join(f"  {line}\n" for line in lines)
        raise AppError(
            f"nothing was changed, because {name} is already installed with other options:\n"
            f"{listed}to change it, run `hamgr app configure {name}`; "
            "to add a second application, give another --name"
        )


def differences(applied: Config, draft: AppDraft) -> Iterator[str]:
    """Yield one line for each key, file, certificate, profile or size that the draft changes."""
    yield from _changed_keys(applied, draft.config, draft.name)
    before = _secrets(applied, draft.name)
    after = draft.secrets
    for name, value in after.values.items():
        if value != before.values.get(name, ""):
            yield f"{name}: a new secret value"
    for name in sorted(before.values.keys() - after.values.keys()):
        yield f"{name}: the secret value is removed"
    if after.certificate != before.certificate:
        yield f"certificate: a new one, valid until {expiry(after):%Y-%m-%d}"
    if after.authority != before.authority:
        yield f"certificate authority: browsers must trust a new {draft.app.authority_file}"
    for path in sorted(before.copies | after.copies):
        if path not in after.copies:
            yield f"{path}: no longer copied to the nodes"
        elif after.copies[path] != before.copies.get(path):
            yield "alerts: new receivers" if path == ALERTS_FILE else f"{path}: new content"
    for profile, files in draft.config.stored.profile.items():
        if files != applied.stored.profile.get(profile):
            version = "the former version" if draft.is_undo else "the version on this node"
            yield f"profile {profile}: {version}"
    size = draft.app.state.size
    if size != applied.application(draft.name).state.size:
        yield f"size: fitted to {size.cores} cores and {size.memory_mib / 1024:.1f} GiB"


def needs_restart(applied: Config, draft: AppDraft) -> bool:
    """Return whether the draft changes a file that the application reads only at its start."""
    try:
        before = generated_files(applied.application(draft.name), _secrets(applied, draft.name))
    except AppError:
        return True  # The draft supplies a secret that was missing.
    after = generated_files(draft.app, draft.secrets)
    return any(file.needs_restart and file != before.get(path) for path, file in after.items())


def _secrets(config: Config, name: str) -> AppSecrets:
    sealed = config.application(name).state.secrets
    return unseal(sealed, secrets_key(config), name) if sealed else AppSecrets()


def _changed_keys(applied: Config, proposed: Config, name: str) -> Iterator[str]:
    before = _values(applied, name)
    after = _values(proposed, name)
    for key in before | after:
        if before.get(key) != after.get(key):
            yield f"{key}: {before.get(key, 'unset')} -> {after.get(key, 'unset')}"


def _values(config: Config, name: str) -> dict[str, str]:
    """Return the values of an [app] table as text, by keys such as "backup.repository"."""
    values = {}
    for key, value in to_tables(config, defaults=True)["app"][name].items():
        if isinstance(value, dict):
            for inner, each in value.items():
                values[f"{key}.{inner}"] = json.dumps(each)
        else:
            values[key] = json.dumps(value)
    return values
