"""Check benchmark results against hamgr's performance limits."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence

from tests.bench.catalog import MEASUREMENTS
from tests.bench.measurement import LimitCheck
from tests.bench.metrics import IdleUsage, Results, Run
from tests.bench.report import Side, outage, select_runs
from tests.bench.settings import HAMGR, KEEPALIVED, TUNED

KERNEL_LIFETIME_MS = 2000 + 1250
"""The VIP's valid_lft, plus the 1.25 s by which the kernel can be late in removing it."""
_TWO_OWNERS_MS = {"process_freeze": 20, "process_kill": 20, "all_freeze": KERNEL_LIFETIME_MS}
"""How long a VIP may be on two nodes, in milliseconds. The limit is 0 in other scenarios."""
_INTERVALS = (100.0, 50.0, 20.0, 10.0)


def check_limits(results: Results) -> list[LimitCheck]:
    """Return a check for each limit for which the results contain a measurement."""
    return [
        check
        for checker in (
            _crashes,
            _planned_moves,
            _duplicate_addresses,
            _recovery,
            _loss,
            _idle_usage,
            _measurements,
            _failures,
        )
        for check in checker(results)
    ]


def _worst(metric: Callable[[Run], float], runs: Sequence[Run]) -> float:
    return max(metric(run) for run in runs)


def _hamgr_at(interval_ms: float) -> Side:
    return HAMGR, interval_ms


def _ratio(
    results: Results, numerator: tuple[str, Side], denominator: tuple[str, Side]
) -> Iterator[float]:
    """Yield the ratio of two median outages, or nothing if either has no runs."""
    first, second = select_runs(results, *numerator), select_runs(results, *denominator)
    if first and second:
        yield outage(first) / outage(second)


def _crashes(results: Results) -> Iterator[LimitCheck]:
    for ms in _INTERVALS:
        baseline = ("node_crash", _hamgr_at(ms))
        for ratio in _ratio(results, baseline, ("node_crash", (KEEPALIVED, ms))):
            yield LimitCheck(f"node_crash at {ms:g} ms, hamgr / keepalived", ratio, 1.0, 0.9)
        for ratio in _ratio(results, ("tuned_crash", _hamgr_at(ms)), ("tuned_crash", (TUNED, ms))):
            yield LimitCheck(f"tuned_crash at {ms:g} ms, hamgr / {TUNED}", ratio, 1.0)
        for name in (
            "node_crash_zk_leader",
            "node_crash_zk_down",
            "five_nodes",
            "witness",
            "deaf_active",
        ):
            for ratio in _ratio(results, (name, _hamgr_at(ms)), baseline):
                yield LimitCheck(f"{name} at {ms:g} ms / node_crash", ratio, 1.1)
    for ratio in _ratio(results, ("tuned_crash", _hamgr_at(50)), ("tuned_crash", (TUNED, 100))):
        yield LimitCheck(f"tuned_crash, hamgr at 50 ms / {TUNED} at 100 ms", ratio, 0.7)
    defaults = ("node_crash", _hamgr_at(100)), ("node_crash", (KEEPALIVED, 1000.0))
    for ratio in _ratio(results, *defaults):
        yield LimitCheck("node_crash at the defaults, hamgr / keepalived", ratio, 0.12)


def _planned_moves(results: Results) -> Iterator[LimitCheck]:
    for name in ("planned_switchover", "graceful_stop", "vip_link_cut"):
        for ms in _INTERVALS:
            if runs := select_runs(results, name, _hamgr_at(ms)):
                yield LimitCheck(
                    f"{name} at {ms:g} ms, median in ms",
                    outage(runs),
                    10,
                    None if name == "vip_link_cut" else 5,
                )


def _duplicate_addresses(results: Results) -> Iterator[LimitCheck]:
    for name in dict.fromkeys(run.scenario for run in results.runs):
        for ms in _INTERVALS:
            if runs := select_runs(results, name, _hamgr_at(ms)):
                yield LimitCheck(
                    f"{name} at {ms:g} ms, address on two nodes, worst in ms",
                    _worst(lambda run: run.two_owners_ms, runs),
                    _TWO_OWNERS_MS.get(name, 0),
                )


def _recovery(results: Results) -> Iterator[LimitCheck]:
    for ms in _INTERVALS:
        if runs := select_runs(results, "isolate", _hamgr_at(ms)):
            yield LimitCheck(
                f"isolate at {ms:g} ms, downtime after the partition ends, worst in ms",
                _worst(lambda run: run.healed_down_ms, runs),
                20,
            )
    for name in ("two_voters", "crash_early", "crash_twice"):
        if runs := select_runs(results, name, _hamgr_at(100)):
            yield LimitCheck(
                f"{name}, runs without recovery", sum(not run.served for run in runs), 0
            )


def _loss(results: Results) -> Iterator[LimitCheck]:
    if runs := select_runs(results, "loss20", _hamgr_at(100)):
        moved = sum(run.takeovers > 0 for run in runs)
        yield LimitCheck(
            "loss20 at 100 ms, share of the runs with a takeover", moved / len(runs), 0.1
        )
        yield LimitCheck(
            "loss20 at 100 ms, client down, worst in ms",
            _worst(lambda run: run.down_ms, runs),
            1000,
        )


def _idle_usage(results: Results) -> Iterator[LimitCheck]:
    for usage in results.systems:
        if (usage.system, usage.interval_ms) == _hamgr_at(100):
            yield LimitCheck("idle at 100 ms, percent of a core", usage.cpu_percent, 1.0)
            yield LimitCheck("idle at 100 ms, PSS in MiB", usage.pss_mib, 50)
            yield LimitCheck("idle at 100 ms, memory that is not locked", _unlocked(usage), 0)
            if usage.zookeeper_writes is not None:
                yield LimitCheck(
                    f"idle, writes to ZooKeeper in {usage.seconds:.0f} s", usage.zookeeper_writes, 0
                )


def _measurements(results: Results) -> Iterator[LimitCheck]:
    for name, measurement in MEASUREMENTS.items():
        if figures := [figure for figure in results.figures if figure.measurement == name]:
            yield from measurement.limits(figures)


def _failures(results: Results) -> Iterator[LimitCheck]:
    """Yield a failing check for each scenario in which a run of hamgr failed.

    A run that times out before service resumes has no metrics, so no other check covers it.
    """
    counts = Counter(failure.label for failure in results.failures if failure.system == HAMGR)
    for label, count in counts.items():
        yield LimitCheck(f"{label}, failed runs", count, 0)


def _unlocked(usage: IdleUsage) -> float:
    """Return 1 if less memory is locked than the PSS, else 0. VmLck counts shared pages in full."""
    return float(usage.locked_mib < usage.pss_mib)
