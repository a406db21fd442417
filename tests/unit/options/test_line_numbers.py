"""Line numbers of keys and of syntax errors."""

import sys

import pytest

from hamgr.config import load
from hamgr.config.load import parse
from hamgr.options.line_numbers import key_lines
from tests.unit.config.files import changed

pytestmark = pytest.mark.quick


TEXT = """\
# comment
title = "x"
a.b = 1

[t]  # header
list = [
  1,  # one
  2, 3,

  { k = "v" },
]
text = \"\"\"
[not.a.header]
key = 1
\"\"\"
inline = { p = [1, 2], q = { r = 1 } }

[[t.array]]
n = 1
[t.array.sub]
n = 2
[[t.array]]
n = 3
["quoted.name".x]
'y z' = 1
"""


@pytest.mark.parametrize(
    ("path", "line"),
    [
        (("title",), 2),
        (("a", "b"), 3),
        (("t",), 5),
        (("t", "list"), 6),
        (("t", "list", 0), 7),
        (("t", "list", 1), 8),
        (("t", "list", 2), 8),
        (("t", "list", 3), 10),
        (("t", "list", 3, "k"), 10),
        (("t", "text"), 12),
        (("t", "inline", "p", 1), 16),
        (("t", "inline", "q", "r"), 16),
        (("t", "array"), 18),
        (("t", "array", 0), 18),
        (("t", "array", 0, "n"), 19),
        (("t", "array", 0, "sub"), 20),
        (("t", "array", 0, "sub", "n"), 21),
        (("t", "array", 1), 22),
        (("t", "array", 1, "n"), 23),
        (("quoted.name",), 24),
        (("quoted.name", "x", "y z"), 25),
    ],
)
def test_every_key_has_its_line(path: tuple[str | int, ...], line: int) -> None:
    assert key_lines(TEXT)[path] == line


def test_text_inside_a_string_is_not_a_key() -> None:
    assert ("not",) not in key_lines(TEXT)
    assert ("t", "key") not in key_lines(TEXT)


def test_lines_are_the_same_with_windows_line_ends() -> None:
    assert key_lines(TEXT.replace("\n", "\r\n")) == key_lines(TEXT)


@pytest.mark.parametrize(
    ("text", "line", "fragment"),
    [
        ("[a]\nb = c\n", 2, "in quotes"),
        ("[a]\nb = 1\nb = 2\n", 3, "twice"),
        ("[a]\nb = 1\n[a]\n", 3, "twice"),
        ("[a]\nb\n", 2, "key = value"),
        ("[a]\nb = 1\n\nc = [1, 2\n", 4, "] is missing"),
        ("[a]\n# c\nb = '''x\n\ny\n", 3, "closing quote is missing"),
        ('[a]\nb = "x\nc = 1\n', 2, "closing quote is missing"),
        ("[a]\nb = 1 c = 2\n", 2, "one key per line"),
        ("[a\nb = 1\n", 1, "not valid TOML"),
        ("[a]\nb = 'x\nc = 1\n", 2, "closing quote is missing"),
        ("[a]\nb = 1\nb = 2", 3, "twice"),
    ],
)
def test_syntax_errors_have_line_and_remedy(text: str, line: int, fragment: str) -> None:
    reading = parse(text)
    (error,) = reading.errors
    assert reading.config is None
    assert (error.line, error.key) == (line, "")
    assert fragment in error.text


@pytest.mark.parametrize(
    "value",
    [
        r'"[ # \" \\"',
        r"'[ # \'",
        '"""a\\"""\n[,""""',
        "'''a\n'[,'''''",
        '""',
        "[[1, # ] ' \"\n 2], {a = [3,\n4]}]",
        "1979-05-27 07:32:00",
    ],
)
def test_no_value_hides_the_next_element_or_key(value: str) -> None:
    lines = key_lines(f"list = [{value},\n2]\nkey = {value}\nlast = 1")
    extra = value.count("\n")
    assert (lines["list", 0], lines["list", 1]) == (1, 2 + extra)
    assert (lines["key",], lines["last",]) == (3 + extra, 4 + 2 * extra)


def test_file_without_issues_needs_no_line_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(load, "key_lines", lambda text: pytest.fail("lines were computed"))
    assert parse(changed(('"n2"]', '"n2"]\nfencing = "lease"'))).config is not None


def work(text: str) -> int:
    """Return the number of functions that are called, or generators resumed, to parse a text."""
    calls, before = 0, sys.getprofile()

    def count(*_: object) -> None:
        nonlocal calls
        calls += 1

    parse(text)  # The first run imports modules and fills caches.
    sys.setprofile(count)
    try:
        parse(text)
    finally:
        sys.setprofile(before)
    return calls


@pytest.mark.parametrize(
    ("element", "end"),
    [
        ('"10.0.{}.100/16"', "]"),
        ('"10.0.{}.100/16"', '"invalid"]'),
        ('"10.0.{}.300/16"', "]"),
        ('{{ address = "10.0.{}.100/16" }}', "]\nunknown = 1"),
        ('"10.0.{}.100/16"', "'''"),
    ],
    ids=["valid", "one error", "only errors", "tables", "syntax error"],
)
def test_work_is_linear_in_the_number_of_lines(element: str, end: str) -> None:
    def work_for(count: int) -> int:
        lines = "".join(f"{element.format(number)},\n" for number in range(count))
        return work(changed(('["10.0.0.100/24"]', f"[\n{lines}{end}")))

    few, more, most = map(work_for, (20, 120, 220))
    assert most - more < 1.1 * (more - few)
