"""Parses the options of Pacemaker's commands with the rules of GLib's GOptionContext.

argparse is unsuitable, because it rejects values that begin with a hyphen, as in `-v -INFINITY`.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple


class UsageError(ValueError):
    """An option is unknown, or its value is missing."""


class ShimOption(NamedTuple):
    """A parsed option. `key` is its canonical name, whichever alias was used."""

    key: str
    value: str = ""


Table = Mapping[str, tuple[str, str]]
"""Maps each option name, without hyphens, to its key and kind. The kind is "=" if a value is
required, "?" if it is optional, and "" for a flag.
"""


def table(text: str) -> Table:
    """Build a Table from a specification such as "name=,n delete,D promotion?,p".

    Each entry consists of the key, its kind, and its comma-separated aliases.
    """
    entries = {}
    for entry in text.split():
        first, *aliases = entry.split(",")
        key = first.rstrip("=?")
        entries.update(dict.fromkeys((key, *aliases), (key, first[len(key) :])))
    return entries


def read(known: Table, arguments: tuple[str, ...]) -> Iterator[ShimOption]:
    """Yield the options in order, and positional arguments with an empty key. Raises UsageError."""
    rest = list(arguments)
    while rest:
        argument = rest.pop(0)
        if argument.startswith("--") and argument != "--":
            yield _long(known, argument, rest)
        elif argument.startswith("-") and argument not in ("-", "--"):
            yield from _short(known, argument[1:], rest)
        elif argument != "--":
            yield ShimOption("", argument)


def _long(known: Table, argument: str, rest: list[str]) -> ShimOption:
    name, separator, value = argument[2:].partition("=")
    key, kind = _find(known, name, f"--{name}")
    if separator:
        return ShimOption(key, value)
    return _with_value(key, kind, f"--{name}", rest)


def _short(known: Table, letters: str, rest: list[str]) -> Iterator[ShimOption]:
    """Parse a bundle of short options. A value is either attached or the next argument."""
    for index, letter in enumerate(letters):
        key, kind = _find(known, letter, f"-{letter}")
        if kind and letters[index + 1 :]:
            yield ShimOption(key, letters[index + 1 :])
            return
        yield _with_value(key, kind, f"-{letter}", rest)


def _find(known: Table, name: str, spelling: str) -> tuple[str, str]:
    if name not in known:
        raise UsageError(f"unknown option {spelling}")
    return known[name]


def _with_value(key: str, kind: str, spelling: str, rest: list[str]) -> ShimOption:
    if kind == "=":
        if not rest:
            raise UsageError(f"option {spelling} needs a value")
        return ShimOption(key, rest.pop(0))
    if kind == "?" and rest and not rest[0].startswith("-"):
        return ShimOption(key, rest.pop(0))
    return ShimOption(key)
