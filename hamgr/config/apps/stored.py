"""The section `[stored]` in the text of a configuration.

A revision thus contains its profiles and encrypted secrets, and reaches every node as any other.
The functions leave a text that is not valid TOML as it is, so that the parser reports it.
"""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import suppress

from msgspec import structs, to_builtins

from hamgr.config.apps.profile import read_profile
from hamgr.config.apps.table import REMOVED, StoredTables, release_order
from hamgr.options.convert import convert
from hamgr.options.issues import Issues

_END = "# End of the tables that hamgr maintains."
_SECTION = re.compile(rf"(?ms)\n?^\[stored\]$.*?^{re.escape(_END)}$\n?")
_RELEASE = re.compile(r'(?m)^\[stored\.app\."([^"]+)"\.releases\."([^"]+)"\]$')
_NOTE = "# hamgr maintains these tables. To change a profile, edit its own file, and apply again."


def without_stored(text: str) -> str:
    """Return the part of a configuration that the operator has written."""
    return _SECTION.sub("", text)


def with_stored(text: str, stored: StoredTables) -> str:
    """Return a configuration whose section is `stored`. The lines above it keep their numbers."""
    section = "" if stored == StoredTables() else "\n".join(("", *_lines(stored), _END, ""))
    if _SECTION.search(text):
        return _SECTION.sub(lambda match: section, text)
    return text + ("\n" if section and not text.endswith("\n") else "") + section


def with_current_profiles(text: str) -> tuple[str, dict[str, str]]:
    """Store the profiles as they are on this machine. One that is not here stays as it is.

    Also returns why the profile of an application is neither here nor stored, by application.
    """
    names, stored = _read(text)
    profiles = {}
    errors = {}
    for app, name in names.items():
        try:
            profiles[name] = read_profile(name)
        except OSError as error:
            if name in stored.profile:
                profiles[name] = stored.profile[name]
            else:
                errors[app] = str(error)
    return _replaced(text, stored, structs.replace(stored, profile=profiles)), errors


def with_state_of(text: str, applied: StoredTables) -> str:
    """Give a proposed configuration the secrets and stages of the applied one.

    An older revision or a file from configuration management lacks them, and must neither remove
    an application nor start one whose data has not been initialized.
    """
    names, stored = _read(text)
    known = applied.profile | stored.profile
    carried = structs.replace(
        applied,
        app={
            name: state if name in names else structs.replace(state, stage=REMOVED)
            for name, state in applied.app.items()
        },
        profile={name: known[name] for name in names.values() if name in known},
    )
    return _replaced(text, stored, carried)


def release_numbers(text: str) -> dict[str, list[str]]:
    """Return the keys of each application's releases, also if this node cannot use the text."""
    found: dict[str, list[str]] = {}
    for name, number in _RELEASE.findall(text):
        found.setdefault(name, []).append(number)
    return found


def _replaced(text: str, old: StoredTables, new: StoredTables) -> str:
    with suppress(ValueError, RecursionError):
        if old != new and tomllib.loads(text):
            return with_stored(text, new)
    return text


def _read(text: str) -> tuple[dict[str, str], StoredTables]:
    """Return the profile's name of each application, and the section."""
    with suppress(ValueError, RecursionError, AttributeError):
        tree = tomllib.loads(text)
        names = {name: table.get("profile") for name, table in tree.get("app", {}).items()}
        stored = (
            convert(StoredTables, tree.get("stored", {}), Issues({}), ("stored",)) or StoredTables()
        )
        return {app: name for app, name in names.items() if isinstance(name, str)}, stored
    return {}, StoredTables()


def _lines(stored: StoredTables) -> Iterator[str]:
    yield from ("[stored]", _NOTE, f"key = {_value(stored.key)}")
    if stored.pinned_to:
        yield f"pinned_to = {_value(stored.pinned_to)}"
    if stored.copy_only:
        yield f"copy_only = {_value(stored.copy_only)}"
    for name, state in sorted(stored.app.items()):
        values = to_builtins(state)
        header = f"stored.app.{_value(name)}"
        adoption = values.pop("adoption")
        releases = values.pop("releases")
        if not state.last_change.revision:
            del values["last_change"]
        yield from _table(header, values)
        yield from _table(f"{header}.adoption", adoption) if any(adoption.values()) else ()
        for number in sorted(releases, key=release_order):
            yield from _table(f"{header}.releases.{_value(number)}", releases[number])
    for name, texts in sorted(stored.profile.items()):
        yield from _table(f"stored.profile.{_value(name)}", texts)


def _table(header: str, values: Mapping[str, object]) -> Iterator[str]:
    yield f"[{header}]"
    yield from (f"{_value(key)} = {_value(values[key])}" for key in sorted(values))


def _value(value: object) -> str:
    """Format a value. A file stays readable, so that `config diff` shows its lines."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_value(k)} = {_value(value[k])}" for k in sorted(value)) + "}"
    text = str(value)
    is_plain = re.sub(r"[\n\t]", "", text).isprintable() and "'''" not in text and _END not in text
    if text.endswith("\n") and is_plain:
        return f"'''\n{text}'''"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", r"\u007f")
