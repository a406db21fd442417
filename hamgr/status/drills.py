"""Describes the result of a drill for the command line, the history and the report."""

from hamgr.model.drill import DrillResult, LoadResult
from hamgr.status.formatting import format_duration


def describe_drill(result: DrillResult) -> str:
    """Return one line with the fault, the outcome and the measurements."""
    parts = [f"drill {result.fault} by {result.by}: {result.state}"]
    if result.reason:
        parts.append(result.reason)
    if result.outage_s is not None:
        figures = []
        if result.max_outage_s is not None:
            figures.append(f"limit {format_duration(result.max_outage_s)}")
        figures.append(f"{result.probe} from {result.observer}")
        parts.append(f"outage {format_duration(result.outage_s)} ({', '.join(figures)})")
    if result.recovery_s is not None:
        parts.append(f"healthy after {format_duration(result.recovery_s)}")
    if result.load is not None:
        parts.append(_describe_load(result.load))
    return "; ".join(parts)


def _describe_load(load: LoadResult) -> str:
    text = f"load of {load.rate_per_s}/s: {load.errors} of {load.requests} requests failed"
    if load.max_ms is None:
        return text
    latencies = {"p50": load.p50_ms, "p95": load.p95_ms, "p99": load.p99_ms, "max": load.max_ms}
    return text + "".join(f", {name} {ms:.1f} ms" for name, ms in latencies.items())
