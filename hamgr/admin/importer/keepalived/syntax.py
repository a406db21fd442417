"""Parses keepalived.conf, after expanding includes, conditional lines, parameters and sequences.

Source: keepalived.conf(5), "CONFIGURATION FILE SYNTAX" and "CONDITIONAL CONFIGURATION".
"""

import glob
import re
from collections.abc import Iterator
from functools import cache
from itertools import islice
from pathlib import Path

from lark import Lark

from hamgr.admin.importer.directives import DEPTH_MAX, Directive, parse_blocks
from hamgr.admin.importer.notes import InputError, Kind, Location, Notes, read_input

LINES_MAX = 100_000
"""Limits the work that nested includes, parameters and sequences can cause."""
_LINE_LENGTH_MAX = 16_384
_DEFAULT_DIRECTORY = "/etc/keepalived/"
_GRAMMAR = r"""
start: _NEWLINE? _entry*
_entry: block _NEWLINE? | line _NEWLINE
block: _token+ _OPEN _NEWLINE? _entry* line? "}"
line: _token+
_token: WORD | QUOTED
_OPEN.2: /\s*\{/
_NEWLINE: /\n\s*/
QUOTED: /"(\\.|[^"\\\n])*"/ | /'(\\.|[^'\\\n])*'/
WORD: /[^\s"'{}][^\s"{}]*/
%ignore /[^\S\n]+/
"""
_CODE = re.compile(r"""(?:"(?:\\.|[^"\\])*"|(?<!\S)'(?:\\.|[^'\\])*'|[^#!])*""")
_CONDITION = re.compile(r"@(\^?)(\S+)\s*(.*)")
_DEFINITION = re.compile(r"\$([A-Za-z_]\w*)=(.*)")
_REFERENCE = re.compile(r"\$\{(\w+)\}|\$(\w+)(?=\s|$)")
_SEQUENCE = re.compile(r"~SEQ(x?)\(\s*(\w+)((?:\s*,\s*-?\d{1,9}){1,3})\s*\)\s*(.*)")
_LIST = re.compile(r"~LST\(\s*(\w+)\s*,([^(){}]*)\)\s*(.*)")
_INCLUDE = re.compile(r"include[rmwba]?\s+(.+)")
_ALTERNATIVES = re.compile(r"\{([^{}]*)\}")


class Reader:
    """Reads the files of all nodes, and remembers the conditional lines that no node has used."""

    def __init__(self, notes: Notes) -> None:
        self._notes = notes
        self._conditions: dict[Location, tuple[str, bool]] = {}
        self._node = ""
        self._directory = Path()
        self._count = 0
        self._parameters: dict[str, str] = {}
        self._open: list[Path] = []
        self._contents: dict[Path, bytes] = {}

    def read(self, path: Path, node: str) -> Directive:
        """Return the directives that apply with `--config-id node`. Raises InputError."""
        self._node = node
        self._directory = path.parent
        self._count = 0
        self._parameters = {"_INSTANCE": node}
        return parse_blocks(_parser(), str(path), list(self._file(path, None)), self._notes)

    def report_unused_conditions(self) -> None:
        """Note the conditional lines that apply to none of the nodes that have been read."""
        for location, (condition, is_used) in self._conditions.items():
            if not is_used:
                text = "the line applies to no node; name the nodes like this ID with --node"
                self._notes.add(location, Kind.DROPPED, condition, text)

    def _file(self, path: Path, origin: Location | None) -> Iterator[tuple[Location, str]]:
        if path not in self._contents:  # A pipe can be read only once.
            self._contents[path] = read_input(path, origin)
        if origin and (path.resolve() in self._open or len(self._open) > DEPTH_MAX):
            raise InputError(origin, f"{path} includes itself; remove this line to end the loop")
        self._open.append(path.resolve())
        lines = enumerate(self._contents[path].decode(errors="replace").split("\n"), 1)
        for number, line in lines:
            location = Location(str(path), number)
            text = _code(line, location)
            if "=" in text and text.startswith(("$", "@")):
                parts = [text]
                while parts[-1].endswith("\\"):
                    parts[-1] = parts[-1][:-1].rstrip()
                    parts.append(_code(next(lines, (0, ""))[1], location))
                text = "\n".join(parts)
            yield from self._line(text, location, 0)
        self._open.pop()

    def _line(self, text: str, location: Location, depth: int) -> Iterator[tuple[Location, str]]:
        self._count += 1
        if self._count > LINES_MAX or depth > DEPTH_MAX or len(text) > _LINE_LENGTH_MAX:
            raise InputError(
                location, "the expansion is too large, or a parameter refers to itself"
            )
        first, newline, rest = text.partition("\n")
        if match := _CONDITION.fullmatch(first):
            if self._applies(match, location):
                yield from self._line(match[3] + newline + rest, location, depth + 1)
        elif match := _DEFINITION.fullmatch(first):
            self._parameters[match[1]] = match[2] + newline + rest
        elif repetition := _repetition(text, location):
            name, values, body = repetition
            for self._parameters[name] in values:
                yield from self._line(body, location, depth + 1)
        elif (expanded := self._substitute(text, location)) != text or newline:
            for part in expanded.split("\n"):
                yield from self._line(part.strip(), location, depth + 1)
        elif match := _INCLUDE.fullmatch(text):
            for path in self._included(match[1].strip('"'), location):
                yield from self._file(path, location)
        elif text:
            yield location, text

    def _applies(self, match: re.Match[str], location: Location) -> bool:
        applies = (match[2] in (self._node, self._node.partition(".")[0])) != bool(match[1])
        _, was_used = self._conditions.get(location, ("", False))
        self._conditions[location] = f"@{match[1]}{match[2]}", was_used or applies
        return applies

    def _substitute(self, text: str, location: Location) -> str:
        """Replace the first reference, because a parameter of several lines can define others."""
        known = {**self._parameters, "_PWD": str(Path(location.file).parent.absolute())}
        for match in _REFERENCE.finditer(text):
            if (value := known.get(match[1] or match[2])) is not None:
                if value == match[0]:
                    raise InputError(location, "a parameter refers to itself")
                return text[: match.start()] + value + text[match.end() :]
        return text

    def _included(self, pattern: str, location: Location) -> list[Path]:
        # The operator may have copied /etc/keepalived of each node to a directory of its own.
        base = Path(location.file).parent
        if pattern.startswith(_DEFAULT_DIRECTORY):
            base = self._directory
            pattern = pattern.removeprefix(_DEFAULT_DIRECTORY)
        if "\0" in pattern:
            raise InputError(location, "the file name contains a null byte")
        if not re.search(r"[*?\[{]", pattern):
            return [base / pattern]
        paths = [
            base / name
            for alternative in islice(_alternatives(pattern), 256)
            for name in sorted(glob.glob(alternative, root_dir=base))
            if not (base / name).is_dir()
        ]
        if not paths:
            text = f"no file matches {base / pattern}; copy the files, if there are any"
            self._notes.add(location, Kind.DROPPED, "include", text)
        return paths


@cache
def _parser() -> Lark:
    return Lark(_GRAMMAR, parser="lalr")


def _code(line: str, location: Location) -> str:
    """Return a line without its comment."""
    if len(line) > _LINE_LENGTH_MAX:
        raise InputError(location, f"the line is longer than {_LINE_LENGTH_MAX} characters")
    match = _CODE.match(line)
    return match[0].strip() if match else ""


def _repetition(text: str, location: Location) -> tuple[str, Iterator[str], str] | None:
    """Return the variable, its values and the repeated text of a ~SEQ or ~LST line."""
    if match := _LIST.fullmatch(text):
        return match[1], (value.strip() for value in match[2].split(",")), match[3]
    if not (match := _SEQUENCE.fullmatch(text)):
        return None
    numbers = [int(number) for number in match[3].split(",")[1:]]
    start = numbers[0] if len(numbers) > 1 else 1
    end = numbers[-1]
    step = numbers[1] if len(numbers) > 2 else 1 if start <= end else -1
    if not step:
        raise InputError(location, "the step of ~SEQ must not be 0")
    values = range(start, end + (1 if step > 0 else -1), step)
    return match[2], (format(value, match[1]) for value in values), match[4]


def _alternatives(pattern: str) -> Iterator[str]:
    """Expand the braces of a glob pattern, such as {a,b}.conf."""
    pending = [pattern]
    while pending:
        current = pending.pop()
        if match := _ALTERNATIVES.search(current):
            before = current[: match.start()]
            after = current[match.end() :]
            pending += (before + choice + after for choice in reversed(match[1].split(",")))
        else:
            yield current
