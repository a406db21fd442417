"""Presents the availability report as text, and as a self-contained HTML page."""

import math
from collections.abc import Iterator
from datetime import UTC, datetime
from html import escape
from importlib.resources import files

from hamgr.control import OutageCause
from hamgr.model.traffic import TrafficFigures
from hamgr.status.drills import describe_drill
from hamgr.status.formatting import format_duration
from hamgr.web.monitoring.report import GroupReport, Report
from hamgr.web.monitoring.store import ObservedOutage

NO_DATA = "no data"


def as_text(report: Report) -> str:
    """Return the summary, and then the figures and the failovers of each group."""
    lines = [_title(report), *_summary(report)]
    for group in report.groups:
        lines += ["", f"group {group.name}"]
        lines += (f"  {label:<15} {value}" for label, value in figures(group))
        lines += (f"    {_describe(outage)}" for outage in group.failovers)
        lines += (f"  {line}" for line in drill_lines(group))
    if not report.groups:
        lines.append("There is no data for this period.")
    return "\n".join(lines)


def as_html(report: Report) -> str:
    """Return a page with the figures, the failovers and plots. It loads nothing else."""
    from hamgr.web.monitoring.plots import plot_image

    sections = []
    for group in report.groups:
        rows = "".join(
            f"<div><dt>{label}</dt><dd>{escape(value)}</dd></div>"
            for label, value in figures(group)
        )
        images = "".join(plot_image(report, plot) for plot in group.plots)
        failovers = "".join(f"<li>{escape(_describe(outage))}</li>" for outage in group.failovers)
        drills = "".join(f"<li>{escape(line)}</li>" for line in drill_lines(group))
        sections.append(
            f'<section><h2>{escape(group.name)}</h2><dl class="figures">{rows}</dl>'
            f'<div class="plots">{images}</div><ol>{failovers}</ol><ul>{drills}</ul></section>'
        )
    summary = escape("\n".join(_summary(report)))
    style = (files("hamgr.web.monitoring") / "style.css").read_text()
    return (
        '<!doctype html><html lang="en"><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>hamgr availability report</title><style>{style}</style><main>"
        f"<h1>{escape(_title(report))}</h1><pre>{summary}</pre>"
        f"{''.join(sections) or '<p>There is no data.</p>'}"
        "</main></html>\n"
    )


def figures(group: GroupReport) -> Iterator[tuple[str, str]]:
    """Yield the label and the formatted value of each figure of a group."""
    uptime = group.uptime_percent
    yield "uptime", format_uptime(uptime)
    yield "downtime", NO_DATA if uptime is None else format_duration(group.down_s)
    yield "unknown", format_duration(group.unknown_s)
    yield from _traffic_figures(group.traffic) if group.traffic else _service_figures(group)
    mean, longest = map(format_duration, (group.recovery_mean_s, group.recovery_max_s))
    yield "recovery time", "-" if group.recovery_mean_s is None else f"mean {mean}, max {longest}"
    yield "MTBF", format_duration(group.mtbf_s)
    counts = dict(group.failovers_by_cause)
    planned = counts.pop(OutageCause.PLANNED, 0)
    yield "failovers", ", ".join(f"{n} {_label(cause)}" for cause, n in counts.items()) or "none"
    yield "switchovers", str(planned or "none")


def _service_figures(group: GroupReport) -> Iterator[tuple[str, str]]:
    response = NO_DATA
    if group.response_time_mean_ms is not None:
        response = (
            f"mean {group.response_time_mean_ms:.1f} ms, max {group.response_time_max_ms:.1f} ms"
        )
    yield "response time", response
    errors = group.error_rate_percent
    throughput = group.throughput_per_s
    yield "error rate", NO_DATA if errors is None else f"{errors:.2f} %"
    yield "throughput", NO_DATA if throughput is None else f"{throughput:.1f} per second"


def _traffic_figures(traffic: TrafficFigures) -> Iterator[tuple[str, str]]:
    yield "requests", f"{traffic.requests_per_s:.2f} per second"
    if traffic.p95_ms is not None:
        yield "error rate", f"{traffic.error_percent:.2f} %"
        yield "95th percentile", format_duration(traffic.p95_ms / 1000)
    yield "longest queue", str(traffic.queued)


def drill_lines(group: GroupReport) -> list[str]:
    """Return the time and the description of each drill of a group."""
    return [f"{_local_time(drill.at)}  {describe_drill(drill)}" for drill in group.drills]


def _summary(report: Report) -> Iterator[str]:
    if not report.groups:
        return
    summary = report.summary
    checked = ", ".join(report.summary.end_to_end)
    basis = (
        f"the end-to-end check of {checked} and any databases"
        if checked
        else "the probes of all groups"
    )
    yield f"Users served: {format_uptime(summary.uptime_percent)}, according to {basis}"
    if summary.outages:
        total = format_duration(summary.down_s)
        longest = format_duration(summary.longest_s)
        yield f"Outages: {summary.outages}, {total} in total, the longest {longest}"
    if summary.planned_s:
        yield f"Planned maintenance: {format_duration(summary.planned_s)} of that time"
    for group in report.groups:
        if group.traffic:
            yield f"Through {group.name}: " + ", ".join(
                map(" ".join, _traffic_figures(group.traffic))
            )
    rows = [("GROUP", "UPTIME", "DOWNTIME", "UNKNOWN")] + [
        (
            g.name,
            format_uptime(g.uptime_percent),
            format_duration(g.down_s),
            format_duration(g.unknown_s),
        )
        for g in report.groups
    ]
    width = max(len(row[0]) for row in rows)
    yield ""
    for name, *values in rows:
        yield name.ljust(width) + "".join(value.rjust(13) for value in values)


def format_uptime(uptime: float | None) -> str:
    """Format a percentage. It is rounded down, so that any downtime gives less than 100 %."""
    return NO_DATA if uptime is None else f"{math.floor(uptime * 100) / 100:g} %"


def _title(report: Report) -> str:
    return f"Availability from {_local_time(report.since)} to {_local_time(report.until)}"


def _describe(outage: ObservedOutage) -> str:
    result = "not recovered"
    if outage.ended is not None:
        target = f"to {outage.target}" if outage.target else "recovered"
        result = f"{target} in {format_duration(outage.ended - outage.began)}"
    cause = ": ".join(filter(None, (_label(outage.cause), outage.detail)))
    return f"{_local_time(outage.began)}  {outage.origin or 'all nodes'} {result} ({cause})"


def _label(cause: str) -> str:
    return cause.replace("_", " ")


def _local_time(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s, UTC).astimezone().strftime("%Y-%m-%d %H:%M:%S %Z")
