"""Errors and warnings about a configuration file, each with its location and remedy."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from typing import Any, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from hamgr.model.errors import HamgrError
from hamgr.options.secrets import CredentialError, SecretFileError

Item = TypeVar("Item")
KeyPath = tuple[str | int, ...]
"""The location of a value in the file, such as ("group", "crm", "vips", 0)."""


class ConfigIssue(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One error or warning about a configuration."""

    line: int | None
    """Line number, counted from 1, or None if unknown (for example, for a missing table)."""
    key: str
    """Dotted key path. Empty if the issue concerns no key, as with a syntax error."""
    text: str
    """Description of the problem and its remedy."""
    file: str = ""
    """The file of `line` if it is not the configuration, such as a profile."""

    def __str__(self) -> str:
        """Return "key: text", for a configuration that did not come from a local file."""
        if self.file:
            return self.located(self.file)
        return ": ".join(part for part in (self.key, self.text) if part)

    def located(self, file: str) -> str:
        """Return "FILE:LINE: key: text", omitting the parts that are unknown."""
        file = self.file or file
        place = file if self.line is None else f"{file}:{self.line}"
        return ": ".join(part for part in (place, self.key, self.text) if part)


class ConfigError(HamgrError):
    """The configuration is invalid. `errors` lists every error that was found."""

    def __init__(self, file: str, errors: tuple[ConfigIssue, ...]) -> None:
        super().__init__("\n".join(issue.located(file) for issue in errors))
        self.file = file
        self.errors = errors


class Issues:
    """Collects errors and warnings while a configuration is read and validated.

    Errors about a value that was already rejected are suppressed, so that one mistake produces one
    message.
    """

    def __init__(
        self,
        tree: Mapping[str, Any],
        lines: Callable[[], Mapping[KeyPath, int]] = dict,
        *,
        agent: bool = True,
        placeholders: Mapping[str, str] | None = None,
    ) -> None:
        """Create an empty collection for the parsed TOML `tree`.

        `lines` returns the line number of each key path. It is called for every issue, and only
        then.

        If `agent` is false, the caller is not the agent and cannot see systemd credentials, so a
        missing credential is only a warning.
        """
        self.placeholders = dict(placeholders or {})
        """The drivers to replace with a placeholder: the error message of each, by name."""
        self.broken_drivers: dict[str, str] = {}
        """The drivers that `reject_driver` reported: the error message of each, by name."""
        self.origins: dict[KeyPath, KeyPath] = {}
        """For a generated or merged value, the path in the file whose line its issues get."""
        self._tree = tree
        self._lines = lines
        self._agent = agent
        self._rejected: set[KeyPath] = set()
        self._indexes: dict[KeyPath, tuple[int, ...]] = {}
        self._errors: list[ConfigIssue] = []
        self._warnings: list[ConfigIssue] = []
        self._refusals: list[ConfigIssue] = []

    def reject(self, path: KeyPath, text: str) -> None:
        """Record an error for an unusable value, and suppress later issues about that value."""
        self._errors.append(self._issue(path, text))
        self._rejected.add(path)

    def reject_driver(self, service: KeyPath, driver: str, text: str) -> None:
        """Record that the driver of the service table at `service` is missing or broken."""
        self.broken_drivers.setdefault(driver, text)
        self.reject((*service, "driver"), text)

    def error(self, path: KeyPath, text: str) -> None:
        """Record an error, unless the value at `path` has been rejected."""
        if not self.rejected(path):
            self._errors.append(self._issue(path, text))

    def warn(self, path: KeyPath, text: str) -> None:
        """Record a warning, unless the value at `path` has been rejected."""
        if not self.rejected(path):
            self._warnings.append(self._issue(path, text))

    def refuse(self, path: KeyPath, text: str) -> None:
        """Record a setting that works but is unsafe, and that an earlier version accepted.

        It is an error in a proposed configuration and a warning in an applied one, so that an
        upgrade stops nothing. `text` must name its subject, because list indexes in `path` shift.
        """
        if not self.rejected(path):
            self.warn(path, text)
            self._refusals.append(self._issue(path, text))

    def include(self, file: str, errors: Iterable[ConfigIssue]) -> None:
        """Record the errors in another file, unless they are known."""
        located = (replace(error, file=file) for error in errors)
        self._errors += [error for error in located if error not in self._errors]

    def unusable_file(self, path: KeyPath, error: SecretFileError) -> None:
        """Record that the file named by the key at `path` cannot be used."""
        unseen = isinstance(error, CredentialError) and not self._agent
        (self.warn if unseen else self.error)(path, str(error))

    def record_indexes(self, path: KeyPath, indexes: Iterable[int]) -> None:
        """Record the original indexes of the list items at `path` that were not rejected."""
        self._indexes[path] = tuple(indexes)

    def items(self, path: KeyPath, items: Sequence[Item]) -> Iterator[tuple[KeyPath, Item]]:
        """Yield (key path, item) for each valid item of the list at `path`."""
        indexes = self._indexes.get(path, range(len(items)))
        return (((*path, at), item) for at, item in zip(indexes, items, strict=True))

    def is_set(self, path: KeyPath) -> bool:
        """Return whether the file sets the key at `path`, even if only to its default."""
        value: Any = self._tree
        for step in path:
            if isinstance(value, list):
                is_present = isinstance(step, int) and step < len(value)
            else:
                is_present = isinstance(value, dict) and step in value
            if not is_present:
                return False
            value = value[step]
        return True

    def rejected(self, path: KeyPath) -> bool:
        """Return whether the value at `path`, or a table that contains it, was rejected."""
        return any(path[:length] in self._rejected for length in range(1, len(path) + 1))

    def rejected_below(self, path: KeyPath) -> bool:
        """Return whether the value at `path`, or any value inside it, was rejected."""
        return self.rejected(path) or any(bad[: len(path)] == path for bad in self._rejected)

    def lost_item(self, path: KeyPath) -> bool:
        """Return whether the table at `path`, or one of its direct entries, was rejected."""
        return self.rejected(path) or any(bad[:-1] == path for bad in self._rejected)

    @property
    def errors(self) -> tuple[ConfigIssue, ...]:
        """All errors in file order. Errors without a line number come first."""
        return _sorted(self._errors)

    @property
    def warnings(self) -> tuple[ConfigIssue, ...]:
        """All warnings in file order."""
        return _sorted(self._warnings)

    @property
    def refusals(self) -> tuple[ConfigIssue, ...]:
        """The warnings that `refuse` recorded, in file order."""
        return _sorted(self._refusals)

    def _issue(self, path: KeyPath, text: str) -> ConfigIssue:
        lines = self._lines()
        moved = next((n for n in range(len(path), 0, -1) if path[:n] in self.origins), 0)
        source = (*self.origins.get(path[:moved], ()), *path[moved:])
        known = (lines.get(source[:length]) for length in range(len(source), 0, -1))
        line = next((number for number in known if number is not None), None)
        return ConfigIssue(line=line, key=dotted(path), text=text)


def dotted(path: KeyPath) -> str:
    """Format a key path, such as `group.crm.vips[0]` or `node."n1.example.com".addresses`."""
    return "".join(_step(step) for step in path).removeprefix(".")


def closest_match(name: str, known: Iterable[str]) -> str:
    """Return the entry of `known` that is most similar to `name`, or "" if none is similar."""
    return next(iter(get_close_matches(name.lower(), list(known), n=1)), "")


def _step(step: str | int) -> str:
    if isinstance(step, int):
        return f"[{step}]"
    bare = step and all(char.isascii() and (char.isalnum() or char in "-_") for char in step)
    return f".{step}" if bare else f'."{step}"'


def _sorted(errors: list[ConfigIssue]) -> tuple[ConfigIssue, ...]:
    return tuple(sorted(errors, key=lambda issue: (issue.file, issue.line or 0)))
