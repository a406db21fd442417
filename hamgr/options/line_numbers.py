"""Line numbers for the keys and syntax errors of a TOML file.

tomllib does not report the line of a key. This module splits the file into statements (a table
header, or a key with its value) in one pass. Parsing each statement separately then gives its key
path.
"""

import re
import tomllib
from collections.abc import Iterator
from typing import Any, NamedTuple

from hamgr.options.issues import ConfigIssue, KeyPath

_WHERE = re.compile(r"(?P<what>.*) \(at (?:line (?P<line>\d+), column \d+|end of document)\)")
_TOKEN = re.compile(
    r'"""(?:\\.|[^\\])*?(?:"{3,5}|\\?\Z)'
    r"|'''.*?(?:'{3,5}|\Z)"
    r'|"(?:\\.|[^"\\])*"?'
    r"|'[^']*'?"
    r"|#[^\n]*|\n|\w+|\S",
    re.DOTALL,
)
"""The four kinds of strings, a comment, a line end, or other text. A string without its closing
quote extends to the end of the text."""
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


class _Statement(NamedTuple):
    line: int
    text: str
    element_lines: list[int]
    """If the value is a list, the line on which each element begins."""


def key_lines(text: str) -> dict[KeyPath, int]:
    """Map the path of every key and table in valid TOML text to its line number, from 1."""
    lines: dict[KeyPath, int] = {}
    lengths: dict[KeyPath, int] = {}
    table: KeyPath = ()
    for statement in _statements(text):
        number = statement.line
        tree = tomllib.loads(statement.text)
        if statement.text.startswith("["):
            table = _header(tree, lengths)
            for length in range(1, len(table) + 1):
                lines.setdefault(table[:length], number)
        else:
            elements = _elements(tree, table, statement.element_lines)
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


def _statements(text: str) -> Iterator[_Statement]:
    """Yield the statements of a text that is valid TOML, except that the last may be incomplete."""
    line = 1
    first = 0
    start = 0
    depth = 0
    previous = ""
    element_lines: list[int] = []
    for match in _TOKEN.finditer(text):
        token = match[0]
        if token == "\n":
            if first and not depth:
                yield _Statement(first, text[start : match.end()], element_lines)
                first = 0
                element_lines = []
        elif not token.startswith("#"):
            if not first:
                first = line
                start = match.start()
            if depth == 1 and previous in ("[", ",") and token != "]":
                element_lines.append(line)
            depth += (token in ("[", "{")) - (token in ("]", "}"))
            previous = token
        line += token.count("\n")
    if first:
        yield _Statement(first, text[start:], element_lines)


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


def _elements(value: Any, path: KeyPath, lines: list[int]) -> dict[KeyPath, int]:
    """Map the path of each element of a statement's list to its line number."""
    while isinstance(value, dict) and len(value) == 1:
        [(key, value)] = value.items()
        path += (key,)
    is_list = isinstance(value, list)
    return {(*path, index): line for index, line in enumerate(lines)} if is_list else {}


def _unfinished(text: str) -> int:
    """Return the first line of the statement that is incomplete at the end of the text."""
    return max((statement.line for statement in _statements(text)), default=1)
