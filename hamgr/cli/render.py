"""Render a cluster status as text. Importing this module loads Rich."""

import time
from collections.abc import Iterable, Iterator

from rich.text import Text

from hamgr.cli import overview
from hamgr.cli.layout import printable, styled_table, wrap
from hamgr.model.database.summary import LAST_FLUSH
from hamgr.model.jobs import JobStatus, RunState
from hamgr.model.types import CheckState, InstanceState, Maintenance
from hamgr.status.formatting import format_duration
from hamgr.status.model import (
    ClusterStatus,
    GroupRow,
    JournalEntry,
    NodeRow,
    ServiceRole,
    ServiceRow,
    VipRow,
)

NODE_HEADER = ("NODE", "STATE", "LAST SEEN", "GEN", "KEY", "ACTIVE FOR", "FENCE TEST", "NOTE")
GROUP_HEADER = (
    "GROUP",
    "HOLDER",
    "ACTIVE",
    "SUCCESSOR",
    "EPOCH",
    "ADDRESS",
    "KERNEL",
    "ARP/ND",
    "GUARDED BY",
)
SERVICE_HEADER = ("GROUP", "SERVICE", "NODE", "ROLE", "STATE", "FAILURES", "DETAILS")
BACKEND_HEADER = (
    "BALANCER",
    "NODE",
    "BACKEND",
    "STATE",
    "WEIGHT",
    "CONNS",
    "REQ/S",
    "ERRORS",
    "RESPONSE",
)
CHECK_HEADER = ("CHECK", "KIND", "NODE", "SERVICE", "STATE", "LATENCY")
PROBE_HEADER = ("PROBE", "FROM", "AGE", "RESULT")
JOB_HEADER = ("JOB", "SCHEDULE", "NEXT RUN", "LAST SUCCESS", "LATEST RUN")
UNKNOWN = "?"
NO_BREAK_SPACE = "\xa0"

Cells = list[str | Text]


def styled(status: ClusterStatus, width: int | None = None, *, verbose: bool = False) -> Text:
    """Return the output of `hamgr status`, wrapped to `width` columns unless that is None."""
    return Text("\n\n").join(_sections(status, width, verbose))


def text(status: ClusterStatus, width: int | None = None, *, verbose: bool = False) -> str:
    """Return the output of `hamgr status` without colour, ending with a newline."""
    return styled(status, width, verbose=verbose).plain + "\n"


def job_table(jobs: Iterable[JobStatus], width: int | None) -> Text:
    """Return one row for each job."""
    return styled_table(JOB_HEADER, [_job_row(job, time.time()) for job in jobs], width)


def _job_row(job: JobStatus, now: float) -> Cells:
    success = job.last_success
    latest = "-"
    if run := max(job.runs, key=lambda run: (run.state is RunState.RUNNING, run.id), default=None):
        latest = ": ".join(filter(None, (f"{run.state} on {run.node}", run.message)))
    return [
        job.subject,
        job.schedule or "on request",
        f"in {format_duration(max(0, job.next_at - now))}" if job.next_at else "-",
        f"{format_duration(max(0, now - success.ended_at))} ago" if success else "never",
        latest,
    ]


def _sections(status: ClusterStatus, width: int | None, verbose: bool) -> Iterator[Text]:
    yield from overview.applications(status, width)
    if not verbose:
        status = overview.without_applications(status)
    yield overview.summary(status, width, verbose=verbose)
    if status.requests:  # An operation in progress can explain the problems above.
        yield _paragraph([f"pending requests: {'; '.join(status.requests)}"], width)
    yield from (_details if verbose else overview.tables)(status, width)
    if status.jobs:
        yield job_table(status.jobs, width)
    if status.notes:
        yield _paragraph(list(status.notes), width)
    if status.recent_logs:
        entries = styled_table(None, map(_journal_row, status.recent_logs), width)
        yield Text.assemble("recent journal entries of the local agent:\n", entries)


def _details(status: ClusterStatus, width: int | None) -> Iterator[Text]:
    yield _paragraph([_summary(status, width), f"source: {status.source_detail}"], width)
    if status.nodes:
        yield _node_table(status, width)
    if status.groups:
        rows = [row for group in status.groups for row in _group_rows(status, group)]
        yield styled_table(GROUP_HEADER, rows, width)
        yield _paragraph([_group_summary(group) for group in status.groups], width)
    yield from _service_sections(status, width)
    if backends := list(_backend_rows(status)):
        yield styled_table(BACKEND_HEADER, backends, width)
    if any(node.checks for node in status.nodes):
        yield _check_table(status, width)
    if probes := sorted(
        (each.name, node.name, format_duration(each.age_s), each.error or "ok")
        for node in status.nodes
        for each in node.probes or ()
    ):
        yield styled_table(PROBE_HEADER, probes, width)


def _paragraph(lines: list[str], width: int | None) -> Text:
    """Join lines, wrapping each of them separately."""
    wrapped = [wrap(line, width) for line in "\n".join(lines).split("\n")]
    return Text(printable("\n".join(wrapped)))


def _summary(status: ClusterStatus, width: int | None) -> str:
    items = [f"cluster {status.cluster or '(unknown)'}"]
    if status.leader is not None:
        items.append(
            f"leader {status.leader} (term {status.term})" if status.leader else "no leader"
        )
    if status.zookeeper_connected is not None:
        items.append(f"zookeeper {status.zookeeper}")
    if status.voters_reachable is not None:
        items.append(f"voters {status.voters_reachable}/{status.voters} reachable")
        items.append(f"failure tolerance {_failure_tolerance(status)}")
    # Break the line only between items.
    line = "   ".join(item.replace(" ", NO_BREAK_SPACE) for item in items)
    return wrap(line, width).replace(NO_BREAK_SPACE, " ")


def _failure_tolerance(status: ClusterStatus) -> str:
    if status.voters == status.voters_reachable == 2 and status.zookeeper_connected:
        return "1 through ZooKeeper (slow; add a third voter for fast failover)"
    return str(status.failure_tolerance)


def _node_table(status: ClusterStatus, width: int | None) -> Text:
    header = list(NODE_HEADER)
    rows = [_node_row(status, node) for node in status.nodes]
    if not any(node.fence_devices for node in status.nodes):
        column = header.index("FENCE TEST")
        del header[column]
        for row in rows:
            del row[column]
    return styled_table(header, rows, width)


def _node_row(status: ClusterStatus, node: NodeRow) -> Cells:
    active = [group.name for group in status.groups if node.name in (group.active or ())]
    return [
        node.name,
        overview.node_state(node),
        format_duration(None if node.last_seen_ms is None else node.last_seen_ms / 1000),
        str(node.generation or "-"),
        " +".join(node.keys or ()) or "-",
        ", ".join(active) or "-",
        _fence_test(node),
        ", ".join(filter(None, ("leader" if node.is_leader else "", node.note))),
    ]


def _fence_test(node: NodeRow) -> str:
    if not node.fence_devices:
        return "-"
    if node.fence_test is None:
        return UNKNOWN if node.fence_tested is None else "never"
    if node.fence_test_age_s is None:
        return node.fence_test.at
    return f"{format_duration(node.fence_test_age_s)} ago"


def _group_rows(status: ClusterStatus, group: GroupRow) -> Iterator[Cells]:
    """Yield one row for each VIP. Only the first row repeats the group's own columns."""
    holder = UNKNOWN if group.holder is None else group.holder or "none"
    placement: Cells = [
        group.name,
        "(clone)" if group.clone else holder,
        _active_nodes(group),
        group.successor or "-",
        str(group.epoch or "-"),
    ]
    vips = [[vip.address, _kernel(status, vip), _probe(vip)] for vip in group.vips]
    first, *others = vips or [["-", "-", "-"]]
    yield [*placement, *first, ", ".join(group.guarded_by or ()) or "-"]
    for vip_cells in others:
        yield [*[""] * len(placement), *vip_cells, ""]


def _active_nodes(group: GroupRow) -> Text:
    if group.active is None:
        return Text(UNKNOWN)
    is_normal = bool(group.active) if group.clone else len(group.active) == 1
    return Text(printable(", ".join(group.active) or "none"), "green" if is_normal else "red")


def _kernel(status: ClusterStatus, vip: VipRow) -> str:
    if vip.present is None:
        return UNKNOWN
    return f"on {status.node}" if vip.present else f"not on {status.node}"


def _probe(vip: VipRow) -> str:
    if not vip.probe.sent:
        return "-"
    hosts = dict.fromkeys(reply.node or reply.mac for reply in vip.probe.replies)
    # A host does not reply to its own probe, so the holder expects no reply.
    return ", ".join(hosts) or ("no conflict" if vip.present else "no reply")


def _group_summary(group: GroupRow) -> str:
    states = []
    if group.in_maintenance:
        states.append(f"maintenance {group.maintenance}")
    elif group.handover:
        states.append("handover in progress")
    if group.active_for_s is not None and group.maintenance == Maintenance.ON:
        states.append("assumed active here, not monitored")
    elif group.active_for_s is not None:
        states.append(f"active here for {format_duration(group.active_for_s)}")
    details = f" ({', '.join(states)})" if states else ""
    return f"{group.name}{details}: {group.reason or '-'}"


def _service_sections(status: ClusterStatus, width: int | None) -> Iterator[Text]:
    """Yield the table of services and their last errors, omitting idle instances on standbys."""
    shown = []
    for group in status.groups:
        known = {row.name for row in group.services if row.role not in (None, ServiceRole.PASSIVE)}
        shown += [
            (group, row)
            for row in group.services
            if row.name not in known
            or row.last_error
            or (row.role is None and row.node == group.holder)
            or row.state not in (InstanceState.STOPPED, InstanceState.UNKNOWN)
            or row.role not in (None, ServiceRole.PASSIVE)
        ]
    if shown and status.source == "agent":
        yield styled_table(SERVICE_HEADER, [_service_row(*entry) for entry in shown], width)
    errors = [
        f"last error of {group.name}/{row.name} on {row.node} "
        f"({format_duration(row.last_error_age_s)} ago): {row.last_error}"
        for group, row in shown
        if row.last_error
    ]
    if errors:
        yield _paragraph(errors, width)


def _service_row(group: GroupRow, row: ServiceRow) -> Cells:
    works = (
        row.state in (InstanceState.STARTED, InstanceState.PROMOTED)
        and not row.problem
        and not row.failed_monitors
    )
    colour = (
        "green"
        if works
        else "red"
        if row.state in (InstanceState.FAILED, InstanceState.BLOCKED)
        else "yellow"
    )
    details = [
        f"{name}={value}"
        for name, value in row.details.items()
        if value is not None and name != LAST_FLUSH
    ]
    return [
        group.name,
        row.name,
        row.node,
        row.role or UNKNOWN,
        Text(printable(row.state), colour),
        UNKNOWN if row.failures is None else str(row.failures),
        " ".join(details) or "-",
    ]


def _backend_rows(status: ClusterStatus) -> Iterator[Cells]:
    for group in status.groups:
        for service in group.services:
            for row in service.backends:
                colour = {"up": "green", "down": "red"}.get(row.state, "yellow")
                numbers = (row.weight, row.connections, row.requests_per_s, row.errors)
                yield [
                    f"{group.name}/{service.name}",
                    service.node,
                    row.name,
                    Text(printable(row.state), colour),
                    *("-" if number is None else str(number) for number in numbers),
                    "-" if row.response_time_ms is None else f"{row.response_time_ms:.0f} ms",
                ]


def _check_table(status: ClusterStatus, width: int | None) -> Text:
    checks = [(check, node.name) for node in status.nodes for check in node.checks or ()]
    rows: list[Cells] = []
    for check, node in sorted(checks, key=lambda entry: entry[0].name):
        colour = (
            "yellow" if check.consecutive_failures or check.state != CheckState.PASSING else "green"
        )
        failures = f" ({check.consecutive_failures} failed)" if check.consecutive_failures else ""
        rows.append(
            [
                check.name,
                check.kind,
                node,
                f"{check.group}/{check.service}" if check.service else "-",
                Text(
                    printable(check.state + failures),
                    "red" if check.state == CheckState.FAILING else colour,
                ),
                "-" if check.latency_ms is None else f"{check.latency_ms:.1f} ms",
            ]
        )
    return styled_table(CHECK_HEADER, rows, width)


def _journal_row(entry: JournalEntry) -> Cells:
    return [f"  {entry.time}", entry.level or "-", entry.by, entry.text.partition("\n")[0]]
