"""The default output of `hamgr status`: what a person needs first in an incident."""

import time
from collections.abc import Iterator
from datetime import datetime
from functools import partial

from msgspec.structs import replace
from rich.text import Text

from hamgr.cli.layout import printable, styled_table, wrap
from hamgr.control import OutageCause
from hamgr.model.database import backups
from hamgr.model.types import InstanceState
from hamgr.ports import BackendState
from hamgr.status.causes import RootCause, by_cause
from hamgr.status.formatting import format_duration, listed, plural
from hamgr.status.model import (
    ClusterStatus,
    GroupRow,
    Health,
    NodeRow,
    NodeState,
    Problem,
    ProblemCode,
    RequirementState,
    ServiceRole,
)
from hamgr.status.traffic import describe_traffic
from hamgr.status.user_impact import CAUSES, outage_origins

COLOURS = {
    Health.HEALTHY: "green",
    Health.DEGRADED: "yellow",
    Health.FAILED: "red",
    Health.UNKNOWN: "magenta",
}
PROBLEM_LINES_MAX = 10
"""The lines that problems may fill on a terminal, unless --verbose is given."""
CAUSE_LINES_MAX = 5
"""The lines for one cause with all its consequences, unless --verbose is given."""


def applications(status: ClusterStatus, width: int | None) -> Iterator[Text]:
    """Yield for each application what its users experience, and a line for each part."""
    for each in status.applications:
        title = Text(
            printable(wrap(f"{each.name}: {each.text}", width)), f"bold {COLOURS[each.health]}"
        )
        rows = [(f"  {part.name}", _part_state(part.health), part.text) for part in each.parts]
        if each.traffic:
            rows.append(("  requests", Text(), describe_traffic(each.traffic)))
        yield Text("\n").join([title, styled_table(None, rows, width)]) if each.parts else title


def _part_state(health: Health | None) -> Text:
    return Text(health or "none", COLOURS[health or Health.DEGRADED])


def without_applications(status: ClusterStatus) -> ClusterStatus:
    """Return a status without the groups and jobs that `applications` has described."""
    described = {name for each in status.applications for name in each.groups}
    return replace(
        status,
        groups=tuple(each for each in status.groups if each.name not in described),
        jobs=tuple(each for each in status.jobs if each.group not in described),
    )


def summary(status: ClusterStatus, width: int | None, *, verbose: bool) -> Text:
    """Return the health, the problems with their remedies, the last failover and the backups."""
    line = partial(_line, width=width)
    lines = [line(f"{status.health}: {_headline(status)}", f"bold {COLOURS[status.health]}")]
    causes = by_cause(status.problems)
    for index, cause in enumerate(causes):
        entry = cause_lines(cause, width, verbose=verbose)
        if index and width and not verbose and _height([*lines[1:], *entry]) > PROBLEM_LINES_MAX:
            codes = listed(dict.fromkeys(each.problem.code for each in causes[index:]), 2)
            lines.append(line(f"  and {len(causes) - index} more ({codes}); use --verbose"))
            break
        lines += entry
    if last := status.last_failover:
        # An agent counts only from when it noticed that a service had failed.
        bound = "at least " if last.cause is OutageCause.LOCAL_FAILURE else ""
        down = "" if last.down_s is None else f", down for {bound}{format_duration(last.down_s)}"
        others = f"; also {listed(last.also_moved, 2)}" if last.also_moved else ""
        kind = "switchover" if last.cause is OutageCause.PLANNED else "failover"
        lines.append(
            line(
                f"last {kind}: {last.group} from {last.origin} to {last.target}, "
                f"{format_duration(last.ago_s)} ago ({CAUSES[last.cause]}){down}{others}"
            )
        )
    elif status.voters_reachable is not None:
        lines.append(line("last failover: none that the running agents remember"))
    return Text("\n").join([*lines, *map(line, _backup_lines(status))])


def cause_lines(cause: RootCause, width: int | None, *, verbose: bool = False) -> list[Text]:
    """Return a cause, its remedy, and the consequences that fit into CAUSE_LINES_MAX lines.

    Lines count as they are wrapped to `width`. The cause, its remedy and the first remedy that can
    end an outage are never cut, so they alone can exceed the limit on a narrow terminal.
    """
    line = partial(_line, width=width)
    lines = [
        line(f"  {_described(cause.problem)}", COLOURS[cause.severity]),
        line(f"    remedy: {cause.problem.remedy}"),
    ]
    remaining = sorted(
        cause.consequences,
        key=lambda each: (
            not each.is_planned,
            cause.shows_remedy(each),
            each.code is ProblemCode.NO_SAFE_CANDIDATE,
            cause.is_repetition(each),
        ),
        reverse=True,
    )
    has_urgent_remedy = False
    while remaining:
        each = remaining[0]
        is_repetition = cause.is_repetition(each)
        entry = [line(f"    {'likewise' if is_repetition else 'also'}: {_described(each)}")]
        has_own_remedy = is_repetition and each.remedy != cause.problem.remedy
        if verbose or has_own_remedy or cause.shows_remedy(each):
            entry.append(line(f"      remedy: {each.remedy}"))
        room = CAUSE_LINES_MAX - 1 if remaining[1:] else CAUSE_LINES_MAX
        if not verbose and _height([*lines, *entry]) > room:
            if cause.shows_remedy(each) and not has_urgent_remedy:
                lines.append(line(f"    for {each.about.group}: {each.remedy}"))
            break
        has_urgent_remedy |= cause.shows_remedy(each)
        lines += entry
        del remaining[0]
    if remaining and _height(lines) < CAUSE_LINES_MAX:
        lines.append(line(f"    and {plural(len(remaining), 'more consequence')}; use --verbose"))
    return lines


def _described(problem: Problem) -> str:
    labels = [str(problem.code)]
    if problem.is_planned:
        labels.append("planned")
    if problem.violated_for_s:
        labels.append(f"for {format_duration(problem.violated_for_s)}")
    return f"{problem.text} [{', '.join(labels)}]"


def _line(text: str, style: str = "", *, width: int | None) -> Text:
    indent = " " * max(4, len(text) - len(text.lstrip()) + 2)
    return Text(printable(wrap(text, width, indent)), style)


def _height(lines: list[Text]) -> int:
    return sum(len(each.plain.splitlines()) for each in lines)


def _backup_lines(status: ClusterStatus) -> Iterator[str]:
    def age(at: object) -> str:
        seconds = time.time() - datetime.fromisoformat(str(at)).timestamp() if at else None
        return "none" if seconds is None else f"{format_duration(max(0, seconds))} ago"

    for group in status.groups:
        for row in (each for each in group.services if each.details.get(backups.RECOVERABLE_UNTIL)):
            value = row.details.get
            yield (
                f"{group.name}/{row.name} is recoverable from {value(backups.RECOVERABLE_FROM)} to "
                f"{value(backups.RECOVERABLE_UNTIL)}; "
                f"last backup: {age(value(backups.LAST_BACKUP))}; "
                f"last proven restore: {age(value(backups.LAST_PROVEN_RESTORE))}"
            )


def tables(status: ClusterStatus, width: int | None) -> Iterator[Text]:
    """Yield one row for each group, and one for each node."""
    if status.groups:
        header = ("GROUP", "ACTIVE ON", "SUCCESSOR", "VIPS", "SERVICES")
        yield styled_table(header, map(_group_row, status.groups), width)
    if status.nodes:
        yield styled_table(("NODE", "STATE", "NOTE"), map(_node_row, status.nodes), width)


def _headline(status: ClusterStatus) -> str:
    cluster = f"cluster {status.cluster or '(unknown)'}"
    problems = status.problems
    if any(each.code is ProblemCode.NO_QUORUM for each in problems):
        text = f"{status.node} has lost contact with the majority of {cluster}"
    elif problems and all(each.is_planned for each in problems):
        text = f"{cluster} has planned work in progress"
    elif down := [each.name for each in status.groups if each.name in outage_origins(status)]:
        text = f"{cluster} has an outage of {', '.join(down)}"
    elif any(each.state is RequirementState.VIOLATED for each in problems):
        text = f"{cluster} has {plural(len(by_cause(problems)), 'problem')}"
    elif problems:
        text = f"{cluster} could not be verified"
    else:
        text = f"{cluster} meets all requirements"
    standby = [node.name for node in status.nodes if node.standby]
    return text + (f"; in standby: {', '.join(standby)}" if standby else "")


def _group_row(group: GroupRow) -> list[str]:
    active = "?" if group.active is None else ", ".join(group.active) or "none"
    vips = [vip.address.partition("/")[0] for vip in group.vips]
    names = dict.fromkeys(row.name for row in group.services)
    return [
        group.name,
        active + (" (maintenance)" if group.in_maintenance else ""),
        group.successor or "-",
        f"{vips[0]} and {len(vips) - 1} more" if len(vips) > 2 else ", ".join(vips) or "-",
        ", ".join(_service(group, name) for name in names) or "-",
    ]


def _service(group: GroupRow, name: str) -> str:
    rows = [row for row in group.services if row.name == name]
    if pools := [row.backends for row in rows if row.backends]:
        working = min(sum(each.state == BackendState.UP for each in pool) for pool in pools)
        return f"{name} ({plural(working, 'working backend')})"
    if replicas := [row for row in rows if row.role == ServiceRole.REPLICA]:
        nodes = [
            row.node for row in replicas if row.state == InstanceState.STARTED and not row.problem
        ]
        return f"{name} (working replicas: {', '.join(nodes) or 'none'})"
    return name


def _node_row(node: NodeRow) -> list[str | Text]:
    return [node.name, node_state(node), node.note]


def node_state(node: NodeRow) -> Text:
    """Return the state of a node in its colour."""
    colour = "green" if node.state == NodeState.ONLINE else "yellow" if node.alive else "red"
    return Text(node.state, colour)
