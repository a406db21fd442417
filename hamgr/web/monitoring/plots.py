"""Draws the plots of the availability report as SVG."""

import base64
from datetime import UTC, datetime
from html import escape
from itertools import cycle, product
from typing import Any

import pygal
from pygal.style import Style

from hamgr.web.monitoring.report import Plot, Report

TITLES = {
    "availability_percent": "Availability (%)",
    "response_time_ms": "Response time (ms)",
    "error_percent": "Error rate (%)",
    "throughput_per_s": "Throughput (per second)",
    "lag_bytes": "Replication lag (bytes)",
    "weight": "Weight of backends",
    "requests_per_s": "Requests (per second)",
    "queued": "Queued requests",
    "p95_ms": "Response time, 95th percentile (ms)",
}
_WIDTH = 440
_HEIGHT = 180
_LABELS = 4
_LINES_MAX = 12
_OUTAGE = "#e5484d55"
_PLANNED = "#56b4e955"
_OTHER = "#7b849444"
# The grey text is readable on both a light and a dark page. The colours are Okabe and Ito's.
_STYLE = Style(
    background="transparent",
    plot_background="transparent",
    foreground="#7b8494",
    foreground_strong="#7b8494",
    foreground_subtle="#7b849455",
    guide_stroke_color="#7b849433",
    major_guide_stroke_color="#7b849433",
    colors=("#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9", "#d55e00"),
    font_family="sans-serif",
    label_font_size=12,
    major_label_font_size=12,
    stroke_width=2,
)


def plot_image(report: Report, plot: Plot) -> str:
    """Return an HTML figure with the plot, or "" if it has no data. All text is escaped."""
    lines = dict(list(plot.lines.items())[:_LINES_MAX])
    values = [value for line in lines.values() for value in line if value is not None]
    if not values:
        return ""
    title = TITLES[plot.metric]
    limits = (0.0, max(values) * 1.1 or 1)
    if is_share := plot.metric == "availability_percent":
        limits = (max(0, min(99, 100 - (100 - min(values)) * 1.1)), 100)
    image = base64.b64encode(_draw(report, lines, limits, is_share)).decode()
    legend = "".join(
        f'<span><i style="background: {colour}"></i>{escape(name)}</span>'
        for name, colour in zip(lines, cycle(_STYLE.colors))
    )
    return (
        f'<figure><figcaption>{title}</figcaption><img width="{_WIDTH}" height="{_HEIGHT}" '
        f'alt="{title}, between {_number(min(values))} and {_number(max(values))}" '
        f'src="data:image/svg+xml;base64,{image}"><div class="legend">{legend}</div></figure>'
    )


def _draw(
    report: Report, lines: dict[str, list[float | None]], limits: tuple[float, float], is_flat: bool
) -> bytes:
    """Return an SVG image that begins with the first data. A step without data is a gap.

    With `is_flat`, a value spans its step. A slope would show an outage before it began.
    """
    used = [at for line in lines.values() for at, value in enumerate(line) if value is not None]
    steps = range(min(used), max(map(len, lines.values())))
    start = report.first_step + steps.start * report.step_s
    length = len(steps) * report.step_s
    chart = pygal.XY(
        style=_STYLE,
        width=_WIDTH,
        height=_HEIGHT,
        margin=8,
        js=[],
        range=limits,
        xrange=(0, length),
        min_scale=3,
        max_scale=5,
        dots_size=1,
        allow_interruptions=True,
        truncate_label=-1,
        show_legend=False,
        value_formatter=_number,
    )
    form = "%H:%M:%S" if length < 600 else "%H:%M" if length <= 90000 else "%b %d %H:%M"
    chart.x_labels = [
        {"value": at, "label": datetime.fromtimestamp(start + at, UTC).astimezone().strftime(form)}
        for at in (length * (index + 0.5) / _LABELS for index in range(_LABELS))
    ]
    offsets = (0, 1) if is_flat else (0.5,)
    for name, line in lines.items():
        points = product(steps, offsets)
        chart.add(name, [((at - steps.start + x) * report.step_s, line[at]) for at, x in points])

    def mark_incidents(root: Any) -> Any:
        for incident in report.incidents:
            # A problem can outlast the outage by days, and its band would cover the whole plot.
            # The band covers whole steps, as the values do.
            at = incident.began - start
            step_s = report.step_s
            until = at + max(incident.down_s.values(), default=0)
            began = max(0, at // step_s * step_s)
            ended = min(length, (until // step_s + 1) * step_s)
            colour = _PLANNED if incident.is_planned else _OUTAGE if incident.down_s else _OTHER
            if began < ended:
                chart.svg.node(
                    chart.nodes["plot"],
                    "rect",
                    class_="incident",
                    x=chart.view.x(began),
                    width=max(3, chart.view.x(ended) - chart.view.x(began)),
                    height=chart.view.height,
                    fill=colour,
                )
        return root

    return bytes(chart.add_xml_filter(mark_incidents).render())


def _number(value: float) -> str:
    for suffix, size in (("G", 1e9), ("M", 1e6), ("k", 1e3)):
        if value >= size:
            return f"{value / size:.3g}{suffix}"
    return f"{value:.4g}"
