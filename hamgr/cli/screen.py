"""Terminal input and output: text, JSON, prompts, progress, and the screen of `status --watch`.

Colour, wrapping and animation are used only on a terminal. Rich, which is imported on first use,
also honours NO_COLOR.
"""

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NoReturn

import click
import msgspec

from hamgr.cli.layout import printable
from hamgr.model.errors import HamgrError

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

SCHEMA = 2
"""Version of the JSON output. Increase it when a field is renamed, removed or redefined."""
NOT_INTERACTIVE = "confirmation is required, but standard input is not a terminal; use --yes"


class Cancelled(HamgrError):
    """The operator did not confirm an operation."""


def is_terminal() -> bool:
    """Return whether standard output is a terminal that supports escape sequences."""
    return sys.stdout.isatty() and os.environ.get("TERM", "dumb") != "dumb"


def is_interactive() -> bool:
    """Return whether the operator can answer a prompt."""
    return sys.stdin.isatty()


def width() -> int | None:
    """Return the width of the terminal in columns, or None if output is not a terminal."""
    return _console().width if is_terminal() else None


def echo(text: str, *, err: bool = False) -> None:
    """Print a line with its control characters replaced."""
    click.echo(printable(text), err=err)


def echo_styled(text: "Text") -> None:
    """Print styled text and a newline without wrapping it."""
    _console().print(text, soft_wrap=True)


def echo_json(**fields: Any) -> None:
    """Print the fields and the schema version as one line of JSON."""
    click.echo(msgspec.json.encode({"schema": SCHEMA, **fields}).decode())


def fail(message: object, exit_status: int) -> NoReturn:
    """Print a message to standard error and exit."""
    echo(str(message), err=True)
    sys.exit(exit_status)


def confirm(warning: str, *, as_json: bool = False, retype: str = "") -> None:
    """Show a warning and ask for confirmation. Raises Cancelled unless the operator agrees.

    If `retype` is set, the operator must also type that name. With `as_json`, the dialogue goes to
    standard error, so that standard output contains only JSON.
    """
    if warning:
        echo(warning, err=as_json)
    if not is_interactive():
        raise Cancelled(NOT_INTERACTIVE)
    if not click.confirm("Continue?", err=as_json):
        raise Cancelled("cancelled by the operator")
    if retype and click.prompt(f"Type {retype} to confirm", err=as_json) != retype:
        raise Cancelled(f"the name typed was not {retype}")


@contextmanager
def progress(title: str, *, quiet: bool) -> Iterator[Callable[[str], None]]:
    """Yield a callback that prints the steps of an operation; on a terminal, show a spinner too."""
    if quiet:
        yield lambda step: None
    elif not is_terminal():
        yield lambda step: echo(f"  {step}")
    else:
        from rich.text import Text

        console = _console()
        with console.status(Text(printable(title)), spinner="line"):
            yield lambda step: console.print(Text(printable(f"  {step}")), soft_wrap=True)


@contextmanager
def progress_bar(title: str) -> Iterator[Callable[[Sequence[str], str, int | None], None]]:
    """Yield a callback that updates a display on the terminal, which is removed on exit.

    Its arguments are lines to print above the display, a text about the current step, and the
    percentage for the bar, or None for no bar.
    """
    from rich.console import Group, RenderableType
    from rich.progress_bar import ProgressBar
    from rich.text import Text

    console = _console()
    heading = Text(printable(title))

    def draw(lines: Sequence[str], text: str, percent: int | None) -> None:
        for line in lines:
            console.print(Text(printable(f"  {line}")), soft_wrap=True)
        parts: list[RenderableType] = [heading]
        if text:
            parts.append(Text(printable(text)))
        if percent is not None:
            parts.append(ProgressBar(completed=percent, width=40))
        status.update(Group(*parts))

    with console.status(heading, spinner="line") as status:
        yield draw


@contextmanager
def full_screen() -> Iterator[Callable[[str, "Text"], None]]:
    """Switch to the alternate screen and yield a callback that draws a title and a text.

    On exit, the last text is printed to the normal screen.
    """
    from rich.control import Control
    from rich.text import Text

    console = _console()
    last: Text | None = None

    def draw(title: str, text: Text) -> None:
        nonlocal last
        last = text
        lines = [Text(printable(title), "bold"), Text(), *text.split()]
        frame = Text("\n", no_wrap=True, overflow="ellipsis").join(fit(lines, console.height))
        console.control(Control.home())
        screen.update(frame)

    try:
        with console.screen() as screen:
            yield draw
    finally:
        if last is not None:
            echo_styled(last)


def fit(lines: Sequence["Text"], height: int) -> list["Text"]:
    """Return at most `height` lines. The first are kept, because they have the headline."""
    from rich.text import Text

    if len(lines) <= height:
        return list(lines)
    head = lines[: max(height - 1, 0)]
    return [*head, Text(f"... {len(lines) - len(head)} more lines: the window is too small")]


def _console() -> "Console":
    from rich.console import Console

    return Console(force_terminal=is_terminal(), highlight=False)
