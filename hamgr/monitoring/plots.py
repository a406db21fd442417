"""Draws the plots of the availability report as SVG."""

import base64
from datetime import UTC, datetime

import pygal
from pygal.style import Style

from hamgr.monitoring.report import Plot, Report

TITLES = {
    "availability_percent": "Availability (%)",
    "response_time_ms": "Response time (ms)",
    "error_percent": "Error rate (%)",
    "throughput_per_s": "Throughput (per second)",
    "lag_bytes": "Replication lag (bytes)",
    "weight": "Weight of backends",
}
_LABELS = 5
_LINES_MAX = 12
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
    label_font_size=13,
    major_label_font_size=13,
    legend_font_size=13,
    title_font_size=15,
    stroke_width=2,
)


def plot_image(report: Report, plot: Plot) -> str:
    """Return an HTML image element that contains the plot."""
    return f'<img alt="{TITLES[plot.metric]}" src="{plot_uri(report, plot)}">'


def plot_uri(report: Report, plot: Plot) -> str:
    """Return the plot as a data URI (RFC 2397). Steps without data interrupt a line."""
    values = [value for line in plot.lines.values() for value in line if value is not None]
    limits = (0.0, max(values, default=0) * 1.1 or 1)
    if plot.metric == "availability_percent":
        limits = (min(99, 100 - (100 - min(values, default=100)) * 1.1), 100)
    chart = pygal.Line(
        title=TITLES[plot.metric],
        style=_STYLE,
        width=560,
        height=260,
        js=[],
        range=(max(0, limits[0]), limits[1]),
        max_scale=6,
        dots_size=1.5,
        allow_interruptions=True,
        show_minor_x_labels=False,
        x_labels_major_count=_LABELS,
        truncate_label=-1,
        show_legend=plot.metric != "availability_percent",
        legend_at_bottom=True,
        legend_at_bottom_columns=3,
        no_data_text="No data",
    )
    count = len(next(iter(plot.lines.values())))
    form = "%H:%M" if report.until - report.since <= 86400 else "%b %d %H:%M"
    chart.x_labels = [
        datetime.fromtimestamp(report.first_step + index * report.step_s, UTC)
        .astimezone()
        .strftime(form)
        for index in range(count)
    ]
    for name, line in list(plot.lines.items())[:_LINES_MAX]:
        chart.add(name, line)
    return f"data:image/svg+xml;base64,{base64.b64encode(chart.render()).decode()}"
