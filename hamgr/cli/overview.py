"""The default output of `hamgr status`: what a person needs first in an incident."""

import time
from collections.abc import Iterator
from datetime import datetime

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
CONSEQUENCES_MAX = 2
"""The consequences that are shown there for one problem."""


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

    def line(text: str, style: str = "") -> Text:
        indent = " " * max(4, len(text) - len(text.lstrip()) + 2)
        return Text(printable(wrap(text, width, indent)), style)

    lines = [line(f"{status.health}: {_headline(status)}", f"bold {COLOURS[status.health]}")]
    used, causes = 0, by_cause(status.problems)
    is_brief = bool(width) and not verbose
    for index, cause in enumerate(causes):
        entry = [line(*each) for each in _cause_lines(cause, is_brief=is_brief, verbose=verbose)]
        used += sum(len(each.plain.splitlines()) for each in entry)
        if index and is_brief and used > PROBLEM_LINES_MAX:
            lines.append(line(f"  and {len(causes) - index} more; use --verbose"))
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


def _cause_lines(cause: RootCause, *, is_brief: bool, verbose: bool) -> Iterator[tuple[str, str]]:
    """Yield the text and the style of each line."""

    def described(problem: Problem) -> str:
        since = problem.violated_for_s
        label = f"{problem.code}, for {format_duration(since)}" if since else problem.code
        return f"{problem.text} [{label}]"

    yield f"  {described(cause.problem)}", COLOURS[cause.severity]
    yield f"    remedy: {cause.problem.remedy}", ""
    urgent_first = sorted(
        cause.consequences,
        key=lambda each: (cause.shows_remedy(each), cause.is_repetition(each)),
        reverse=True,
    )
    shown = urgent_first[: CONSEQUENCES_MAX if is_brief else None]
    for each in shown:
        is_repetition = cause.is_repetition(each)
        yield f"    {'likewise' if is_repetition else 'also'}: {described(each)}", ""
        has_own_remedy = is_repetition and each.remedy != cause.problem.remedy
        if verbose or has_own_remedy or cause.shows_remedy(each):
            yield f"      remedy: {each.remedy}", ""
    if omitted := len(cause.consequences) - len(shown):
        yield f"    and {plural(omitted, 'more consequence')}; use --verbose", ""


def _backup_lines(status: ClusterStatus) -> Iterator[str]:
    def age(at: object) -> str:
        seconds = time.time() - datetime.fromisoformat(str(at)).timestamp() if at else None
        return "none" if seconds is None else f"{format_duration(max(0, seconds))} ago"

    for group in status.groups:
        for row in (each for each in group.services if backups.RECOVERABLE_UNTIL in each.details):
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
    cluster, problems = f"cluster {status.cluster or '(unknown)'}", status.problems
    if any(each.code is ProblemCode.NO_QUORUM for each in problems):
        text = f"{status.node} has lost contact with the majority of {cluster}"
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
