"""Format tables and paragraphs. A width is a number of terminal columns; None means unlimited.

Rich is imported inside the functions, so that `--help`, `--json` and the agent do not load it.
"""

import io
import textwrap
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rich.text import Text

WRAP_WIDTH_MIN = 10
"""If less room remains, the text overflows instead of being wrapped."""
COLUMN_GAP = 2


def styled_table(
    header: Sequence[str] | None, rows: Iterable[Sequence["str | Text"]], width: int | None = None
) -> "Text":
    """Return a borderless table without trailing spaces. Only the last column is ever wrapped."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    lines = [[Text(title, "bold") for title in header]] if header is not None else []
    lines += [
        [Text(printable(cell)) if isinstance(cell, str) else cell for cell in row] for row in rows
    ]
    widths = [max(cell.cell_len for cell in column) for column in zip(*lines, strict=True)]
    fixed = sum(widths[:-1]) + COLUMN_GAP * (len(widths) - 1)
    if width is not None and width - fixed >= WRAP_WIDTH_MIN:
        widths[-1] = min(widths[-1], width - fixed)

    grid = Table.grid(padding=(0, COLUMN_GAP, 0, 0))
    for column_width in widths:
        grid.add_column(width=max(column_width, 1), overflow="fold")
    for line in lines:
        grid.add_row(*line)
    console = Console(file=io.StringIO(), width=sum(widths) + (COLUMN_GAP + 1) * len(widths))
    rendered = [
        Text.assemble(*((segment.text, segment.style or "") for segment in segments))
        for segments in console.render_lines(grid, pad=False)
    ]
    for text in rendered:
        text.rstrip()
    return Text("\n").join(rendered)


def wrap(line: str, width: int | None, indent: str = "  ") -> str:
    """Wrap a line between words and prefix the continuation lines with `indent`."""
    if width is None or len(line) <= width:
        return line
    return textwrap.fill(
        line, max(width, 2 * WRAP_WIDTH_MIN), subsequent_indent=indent, break_on_hyphens=False
    )


def printable(text: str) -> str:
    """Replace all control characters except newline.

    Text from ZooKeeper is untrusted and must not send escape sequences to root's terminal.
    """
    return "".join(
        char if char.isprintable() or char == "\n" else "\N{REPLACEMENT CHARACTER}" for char in text
    )
