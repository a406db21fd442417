"""Constraints that a configuration key declares in its type: `Annotated[int, Range(1, 10)]`.

`hamgr.options.convert` enforces them, and the reference prints them. A key's default is exempt, so
that it can stand for "unset". Rules that concern several keys are written as code.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from types import NoneType
from typing import Annotated, Any, TypeVar, get_args, get_origin, get_type_hints

from hamgr.options.values import TimeSpan

T = TypeVar("T")


class FieldConstraint(ABC):
    """A condition on the value of one key."""

    remedy = ""
    """Replaces the general remedy in the error message."""

    @abstractmethod
    def admits(self, value: Any) -> bool:
        """Return whether a value of the key's type is valid."""

    @abstractmethod
    def __str__(self) -> str:
        """Describe the valid values, so that the text can follow "must be"."""

    def error(self, value: object) -> str:
        """Return the message for an invalid value."""
        if self.remedy:
            return f"must be {self}; {self.remedy}"
        return f"{_literal(value)} is not valid; write {self}"


@dataclass(frozen=True)
class Range(FieldConstraint):
    """Inclusive bounds of an integer, or of a duration if they are of type TimeSpan."""

    lowest: int
    highest: int | None = None
    remedy: str = ""

    def admits(self, value: int) -> bool:
        """Return whether the value is within the bounds."""
        return self.lowest <= value and (self.highest is None or value <= self.highest)

    def __str__(self) -> str:
        if self.highest is None:
            return f"at least {_literal(self.lowest)}"
        kind = "duration" if isinstance(self.lowest, TimeSpan) else "number"
        return f"a {kind} from {_literal(self.lowest)} to {_literal(self.highest)}"


class OneOf(FieldConstraint):
    """The valid values of a string."""

    def __init__(self, *choices: str) -> None:
        self._choices = choices

    def admits(self, value: str) -> bool:
        """Return whether the value is one of the choices."""
        return value in self._choices

    def __str__(self) -> str:
        return " or ".join(map(_literal, self._choices))


@dataclass(frozen=True)
class Pattern(FieldConstraint):
    """A regular expression that must match the whole of a string, with ASCII character classes."""

    expression: str
    description: str

    def admits(self, value: str) -> bool:
        """Return whether the value matches."""
        return re.fullmatch(self.expression, value, re.ASCII) is not None

    def __str__(self) -> str:
        return self.description


class _Positive(FieldConstraint):
    remedy = 'write a duration such as "5s"'

    def admits(self, value: int) -> bool:
        return value > 0

    def __str__(self) -> str:
        return "more than 0"


class _Ports(FieldConstraint):
    def admits(self, value: tuple[int, ...]) -> bool:
        return all(map(PORT.admits, value))

    def __str__(self) -> str:
        return "a list of numbers from 1 to 65535"


class _AbsolutePath(FieldConstraint):
    def admits(self, value: str) -> bool:
        return value.startswith("/")

    def __str__(self) -> str:
        return "an absolute path"

    def error(self, value: object) -> str:
        return f"{_literal(value)} is not an absolute path; write a path that begins with /"


POSITIVE = _Positive()
"""A duration other than 0."""
ABSOLUTE_PATH = _AbsolutePath()
PORT = Range(1, 65535)
PORTS = _Ports()
UNPRIVILEGED_PORT = Range(1024, 65535)
UNPRIVILEGED_USER = Pattern(r"(?!root$)[A-Za-z_][\w.-]*", "the name of a user other than root")


@dataclass(frozen=True)
class TakesEffect:
    """Declares that a change of a key is not immediate, for the preview and the reference."""

    when: str


AT_AGENT_START = TakesEffect("on each node when its agent restarts")
AT_NEXT_ACTION = TakesEffect("from the service's next action")


def declared(annotation: Any, kind: type[T]) -> list[T]:
    """Return the declarations of one kind in a field's type, which may also admit None."""
    if NoneType in get_args(annotation):
        return [each for member in get_args(annotation) for each in declared(member, kind)]
    extras = get_args(annotation)[1:] if get_origin(annotation) is Annotated else ()
    return [each for each in extras if isinstance(each, kind)]


def constraints(annotation: Any) -> list[FieldConstraint]:
    """Return the constraints in a field's type."""
    return [each for each in declared(annotation, object) if isinstance(each, FieldConstraint)]


def changed_keys(old: object, new: object, effect: TakesEffect) -> Iterator[str]:
    """Yield the keys that differ between two structs of one type, and that declare `effect`."""
    for key, annotation in get_type_hints(type(new), include_extras=True).items():
        if effect in declared(annotation, TakesEffect) and getattr(old, key) != getattr(new, key):
            yield key


def _literal(value: object) -> str:
    return f'"{value!s}"' if isinstance(value, str | TimeSpan) else str(value)
