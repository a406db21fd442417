"""The targets that depend on other figures: the plain server's, and hamgr's own without files."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from tests.bench.app.results import FIXED, Figure, RowResult

FULL_RESTORE = "restic's restore of all files"
UNCHANGED = "Backup of the files, none changed"
CHANGED = "Backup of the files, 100 changed"
SERVER_MOVE = "The only server's stop_within and start"


@dataclass(frozen=True)
class Target:
    """At most `factor` times a reference, plus `margin`, plus the fixed time if `adds_fixed`."""

    factor: float
    reference: str = ""
    """The title of a figure of the same application. The default is the judged figure's."""
    column: str = "plain"
    margin: float = 0
    adds_fixed: bool = False
    allowance: str = ""
    """The title of a figure that is added too, if the same row has it."""


_BULK = Target(8, FULL_RESTORE, adds_fixed=True)
TARGETS = {
    CHANGED: Target(2, adds_fixed=True),
    "Restore": Target(2, FULL_RESTORE, adds_fixed=True),
    "Adoption": _BULK,
    "Replacement": _BULK,
    "Site recovery": _BULK,
    "Maintenance": Target(2, UNCHANGED, adds_fixed=True),
    "Page, median": Target(1.5),
    "Save, median": Target(1.5),
    "Page with cache files, median": Target(1.5),
    "Save with cache files, median": Target(1.5),
    "Upload, median": Target(2.5),
    "Download, median": Target(1, margin=15),
    "Nobody is served": Target(
        1, "The database commits nothing", column="hamgr", margin=1, allowance=SERVER_MOVE
    ),
}
_OF_ONE_NODE = TARGETS | {
    title: Target(1.15) for title in TARGETS if title.startswith(("Page", "Save"))
}


def judge(rows: Sequence[RowResult], nodes: int = 3) -> None:
    """Set each limit whose reference has been measured. A missing fixed time counts as 0."""
    targets = _OF_ONE_NODE if nodes == 1 else TARGETS
    for row in rows:
        related = [row, *(each for each in rows if each.application == row.application)]
        row.figures = [_judged(each, targets.get(each.title), related) for each in row.figures]


def needs_fixed(row: RowResult) -> bool:
    """Return whether a judged row misses a target that its fixed time would raise."""
    return any(
        each.at_most is not None and each.value > each.at_most and TARGETS[each.title].adds_fixed
        for each in row.figures
        if each.title in TARGETS
    )


def add_fixed(row: RowResult, without_files: RowResult) -> None:
    """Add hamgr's figures from a run of the same row without files."""
    own = (each for each in without_files.figures if each.column == "hamgr")
    row.figures += [replace(each, column=FIXED) for each in own]
    row.error = row.error or without_files.error


def _judged(figure: Figure, target: Target | None, rows: Sequence[RowResult]) -> Figure:
    """The first of `rows` is the figure's own."""
    if target is None or figure.column != "hamgr":
        return figure
    reference = _value(rows, target.column, target.reference or figure.title)
    if reference is None:
        return figure
    fixed = _value(rows[:1], FIXED, figure.title) if target.adds_fixed else 0
    margin = target.margin + (_value(rows[:1], "hamgr", target.allowance) or 0)
    return replace(figure, at_most=target.factor * reference + margin + (fixed or 0))


def _value(rows: Sequence[RowResult], column: str, title: str) -> float | None:
    figures = (figure for row in rows for figure in row.figures)
    return next((f.value for f in figures if (f.column, f.title) == (column, title)), None)
