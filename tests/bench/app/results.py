"""The measured figures, as JSON and as a table."""

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

FIXED = "fixed"
"""The column of hamgr without files."""
_COLUMNS = ("plain", "baseline", FIXED, "hamgr")


@dataclass(frozen=True)
class Figure:
    """One value. Figures with the same title share a line of the table."""

    column: str
    title: str
    value: float
    unit: str = "s"
    at_most: float | None = None
    at_least: float | None = None

    @property
    def verdict(self) -> str:
        """The target and whether it is met, or "". Only hamgr has targets."""
        if self.column != "hamgr":
            return ""
        if self.at_most is not None:
            return (
                f"at most {self.at_most:.4g}: {'met' if self.value <= self.at_most else 'MISSED'}"
            )
        if self.at_least is not None:
            is_met = self.value >= self.at_least
            return f"at least {self.at_least:g}: {'met' if is_met else 'MISSED'}"
        return ""


@dataclass
class RowResult:
    """A row for one application. After an error, it has the figures that were measured before."""

    application: str
    row: str
    commit: str = ""
    """What the cluster runs. A kept site does not follow the checkout."""
    figures: list[Figure] = field(default_factory=list)
    error: str = ""

    def lines(self) -> Iterator[list[str]]:
        """Yield the cells of each line, from the title on."""
        for title in dict.fromkeys(each.title for each in self.figures):
            figures = {each.column: each for each in self.figures if each.title == title}
            values = [_format(figures[name]) if name in figures else "" for name in _COLUMNS]
            own = figures.get("hamgr")
            plain = figures.get("plain")
            ratio = f"{own.value / plain.value:.2f}" if own and plain and plain.value else ""
            yield [title, *values, ratio, own.verdict if own else ""]
        if self.error:
            yield [f"FAILED: {self.error.splitlines()[0][:100]}", *[""] * (len(_COLUMNS) + 2)]


@dataclass
class Results:
    settings: dict[str, Any]
    rows: list[RowResult] = field(default_factory=list)

    def table(self) -> str:
        """Return a table in Markdown."""
        head = ["Application", "Row", "Figure", *_COLUMNS, "hamgr / plain", "Target"]
        lines = [head, ["---"] * len(head)]
        for each in self.rows:
            lines += ([each.application, each.row, *cells] for cells in each.lines())
        commits = ", ".join(sorted({each.commit for each in self.rows if each.commit}))
        return "".join(f"| {' | '.join(cells)} |\n" for cells in lines) + f"\nhamgr: {commits}\n"

    def write(self, file: Path) -> None:
        """Write JSON to a file, and the table to one beside it with the suffix .md."""
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(asdict(self), indent=2) + "\n")
        file.with_suffix(".md").write_text(self.table())


def _format(figure: Figure) -> str:
    number = f"{figure.value:.0f}" if figure.value >= 100 else f"{round(figure.value, 3):.3g}"
    return f"{number} {figure.unit}".strip()
