"""Records a change of an application's settings, and drafts its reversal.

A wrong setting can take hours to show. `hamgr config rollback` does not help then: it keeps the
present secret options, restarts nothing, and also discards unrelated later changes.
"""

import dataclasses
import time
import tomllib
from collections.abc import Mapping
from typing import TypeVar

from msgspec.structs import replace

from hamgr.app.drafts.changes import AppDraft, validated
from hamgr.app.edits import with_keys
from hamgr.app.secrets import AppError, seal, secrets_key, unseal
from hamgr.config.apps.stored import with_stored
from hamgr.config.apps.table import StoredChange
from hamgr.config.revisions import revisions, unpack
from hamgr.model.records import ConfigRecord

_Value = TypeVar("_Value")
_KEPT = ("acme", "address", "backup", "certificate", "certificate_key", "hostname")
"""The keys that are not undone, because DNS, browsers or stored backups may depend on them now."""
_REMEDY = "correct the settings with --set, --unset, --secret-option or --options-file"


def with_change_recorded(draft: AppDraft) -> AppDraft:
    """Return the draft marked as the change that the status names and `undo_draft` reverses."""
    change = StoredChange(revision=draft.revision + 1, time=int(time.time()))
    stored = draft.config.stored
    state = replace(draft.app.state, last_change=change)
    text = with_stored(draft.text, replace(stored, app=stored.app | {draft.name: state}))
    return dataclasses.replace(draft, text=text, config=validated(text))


def undo_draft(record: ConfigRecord, name: str) -> AppDraft:
    """Return a draft without the last recorded change of the settings. Raises HamgrError.

    A key, secret or profile that has changed again keeps its present value. The change before
    becomes the last one, so that it can be undone next.
    """
    history = {each.revision: each.packed for each in revisions(record)}
    present = validated(unpack(history[record.revision]))
    change = present.stored.app[name].last_change
    if not change.revision:
        raise AppError(f"no change of {name}'s settings is left to undo", _REMEDY)
    numbers = (change.revision - 1, change.revision, record.revision)
    texts = [unpack(history[number]) for number in numbers if number in history]
    configs = [*map(validated, texts)]
    states = [each.stored.app[name] for each in configs if name in each.app]
    # A recovered site counts its revisions from 1 again, so the number alone proves nothing.
    if len(states) != len(numbers) or states[1].last_change != change:
        raise AppError(f"the settings before revision {change.revision} are not kept", _REMEDY)
    key = secrets_key(present)
    try:
        # Each revision has its own copy of the key, which `hamgr app rotate-secrets` replaces.
        secrets = [
            unseal(each.stored.app[name].secrets, secrets_key(each), name) for each in configs
        ]
    except AppError:
        raise AppError(
            f"the keys of revision {change.revision} have been replaced", _REMEDY
        ) from None
    restored = replace(secrets[-1], values=_reverted(*(each.values for each in secrets)))
    state = replace(
        states[-1], secrets=seal(restored, key, name), last_change=states[0].last_change
    )
    stored = replace(
        present.stored,
        app=present.stored.app | {name: state},
        profile=_reverted(*(each.stored.profile for each in configs)),
    )
    before, after, now = (_keys(text, name) for text in texts)
    wanted = _reverted(before, after, now)
    keys = {each: wanted.get(each) for each in now | wanted if wanted.get(each) != now.get(each)}
    text = with_stored(with_keys(texts[-1], ("app", name), keys), stored)
    return AppDraft(name, text, validated(text), restored, record.revision, is_undo=True)


def _reverted(
    before: Mapping[str, _Value], after: Mapping[str, _Value], now: Mapping[str, _Value]
) -> dict[str, _Value]:
    """Return `before` with the changes that lead from `after` to `now`."""
    kept = {key: value for key, value in before.items() if now.get(key) == after.get(key)}
    return kept | {key: value for key, value in now.items() if value != after.get(key)}


def _keys(text: str, name: str) -> dict[str, object]:
    """Return the values of an [app] table that can be undone, in the form of `with_keys`."""
    keys: dict[str, object] = {}
    for key, value in tomllib.loads(text)["app"][name].items():
        if key in _KEPT:
            continue
        if isinstance(value, dict):
            keys |= {f"{key}.{inner}": each for inner, each in value.items()}
        else:
            keys["database.product" if key == "database" else key] = value
    return keys
