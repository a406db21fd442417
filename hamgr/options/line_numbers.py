"""Line numbers for the keys and syntax errors of a TOML file.

tomllib does not report the line of a key. This module splits the file into statements (a table
header, or a key with its value) by adding lines until tomllib accepts them. Parsing each statement
separately then gives its key path.
"""

import re
import tomllib
from collections.abc import Iterator
from typing import Any

from hamgr.options.issues import ConfigIssue, KeyPath

_WHERE = re.compile(r"(?P<what>.*) \(at (?:line (?P<line>\d+), column \d+|end of document)\)")
_REMEDIES = {
    "Invalid value": "put strings in quotes; write numbers, true and false without quotes",
    "Cannot overwrite a value": "this key is set twice; remove one occurrence",
    "Expected '=' after a key": "write a setting as key = value and a table as [name]",
    "Cannot declare": "this table is declared twice; merge the two tables",
    "Unclosed array": "the ] is missing",
    "Unterminated string": "the closing quote is missing",
    "Expected \"'": "the closing quote is missing",
    "Illegal character": "the closing quote is missing, or a character must be escaped",
    "Expected newline": "write one key per line, and put strings in quotes",
}


def key_lines(text: str) -> dict[KeyPath, int]:
    """Map the path of every key and table in valid TOML text to its line number, from 1."""
    lines: dict[KeyPath, int] = {}
    lengths: dict[KeyPath, int] = {}
    table: KeyPath = ()
    for number, statement, tree in _statements(text):
        if statement.lstrip().startswith("["):
            table = _header(tree, lengths)
            for length in range(1, len(table) + 1):
                lines.setdefault(table[:length], number)
        else:
            elements = dict(_elements(statement, number, table))
            for path, line in _paths(tree, table, number, elements):
                lines.setdefault(path, line)
    return lines


def syntax_issue(text: str, error: tomllib.TOMLDecodeError) -> ConfigIssue:
    """Convert a tomllib error to an issue with a line number and, if known, a remedy."""
    match = _WHERE.fullmatch(str(error))
    problem = match["what"] if match else str(error)
    remedy = next((advice for start, advice in _REMEDIES.items() if problem.startswith(start)), "")
    line = int(match["line"]) if match and match["line"] else _unfinished(text)
    return ConfigIssue(
        line=line, key="", text=f"not valid TOML: {problem}{remedy and f'; {remedy}'}"
    )


def _statements(text: str) -> Iterator[tuple[int, str, dict[str, Any]]]:
    first, pending = 1, ""
    for number, line in enumerate(text.split("\n"), 1):
        pending += line + "\n"
        try:
            tree = tomllib.loads(pending)
        except tomllib.TOMLDecodeError:
            continue  # The value continues on the next line.
        yield first, pending, tree
        first, pending = number + 1, ""


def _header(tree: dict[str, Any], lengths: dict[KeyPath, int]) -> KeyPath:
    """Return the path that a header opens, counting the elements of arrays of tables."""
    path: KeyPath = ()
    inside: Any = tree
    while inside:
        key, inside = next(iter(inside.items()))
        path += (key,)
        if isinstance(inside, list):
            lengths[path] = lengths.get(path, 0) + 1
            inside = None
        if path in lengths:
            path += (lengths[path] - 1,)
    return path


def _paths(
    value: Any, path: KeyPath, line: int, elements: dict[KeyPath, int]
) -> Iterator[tuple[KeyPath, int]]:
    children = (
        value.items()
        if isinstance(value, dict)
        else enumerate(value)
        if isinstance(value, list)
        else ()
    )
    for key, child in children:
        here = (*path, key)
        at = elements.get(here, line)
        yield here, at
        yield from _paths(child, here, at, elements)


def _elements(statement: str, first: int, table: KeyPath) -> Iterator[tuple[KeyPath, int]]:
    """Yield (key path, line number) for each element of a list that spans several lines.

    The list is parsed after each line with a closing bracket appended. Elements that were not
    present after the previous line belong to this line.
    """
    seen = 0
    parts = statement.rstrip("\n").split("\n")
    for at in range(len(parts) - 1):
        try:
            value: Any = tomllib.loads("\n".join([*parts[: at + 1], "]"]))
        except tomllib.TOMLDecodeError:
            continue
        path = table
        while isinstance(value, dict):
            key, value = next(iter(value.items()))
            path += (key,)
        for index in range(seen, len(value)):
            yield (*path, index), first + at
        seen = len(value)


def _unfinished(text: str) -> int:
    """Return the first line of the statement that is incomplete at the end of the text."""
    first = 1
    for number, statement, _ in _statements(text):
        first = number + statement.count("\n")
    return first
