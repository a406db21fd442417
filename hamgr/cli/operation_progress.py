"""Shows the steps of a running operation: with a bar on a terminal, and as lines elsewhere."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from hamgr.admin.operations.tracking import OperationReport
from hamgr.cli import screen
from hamgr.status.formatting import format_progress

LINES_PER_STEP = 30
"""Limits the details of one step, so that a copy of several hours does not flood a log file."""


def describe_step(report: OperationReport) -> str:
    """Return how far the current step has come and what it waits for, or the result."""
    amount = format_progress(report.progress) if report.progress else ""
    return "; ".join(filter(None, (amount, report.reason)))


@contextmanager
def display(title: str, *, quiet: bool) -> Iterator[Callable[[OperationReport], None]]:
    """Yield a callback that shows what is new in each report of one operation."""
    lines = _NewLines()

    def print_lines(report: OperationReport) -> None:
        for line in lines.steps(report):
            screen.echo(f"  {line}")
        if detail := lines.detail(report):
            screen.echo(f"    {detail}")

    def update_bar(report: OperationReport) -> None:
        percent = report.progress.percent if report.progress else None
        draw(lines.steps(report), describe_step(report), percent)

    if quiet:
        yield lambda report: None
    elif screen.is_terminal():
        with screen.progress_bar(title) as draw:
            yield update_bar
    else:
        yield print_lines


class _NewLines:
    """Selects the parts of successive reports that have not been printed yet."""

    def __init__(self) -> None:
        self._steps = set[str]()
        self._details = set[object]()

    def steps(self, report: OperationReport) -> list[str]:
        """Return the steps that have begun since the last call."""
        begun = [line for line in report.log if line not in self._steps]
        if begun:
            self._steps.update(begun)
            self._details.clear()
        return begun

    def detail(self, report: OperationReport) -> str:
        """Return a line for each tenth of a measured step, and for each new obstacle of another."""
        progress = report.progress
        key: object = report.reason
        if progress:
            key = progress.unit, progress.percent // 10, progress.remaining_s is None
        if not report.state.is_open or key in self._details or len(self._details) >= LINES_PER_STEP:
            return ""
        self._details.add(key)
        return describe_step(report)
