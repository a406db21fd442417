"""Compute the result of a benchmark run from its raw observations."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from hamgr.model.types import MILLISECOND, Instant
from tests.bench.metrics import (
    Run,
    RunTimes,
    down_ms,
    outage_ms,
    reply_gaps,
    still_ms,
    takeovers,
    two_owners_ms,
)
from tests.bench.settings import Setting
from tests.bench.stalls import Stall
from tests.lab.outage import Gap, ProbeResult
from tests.lab.spec import VIP
from tests.lab.timeline import Failover, analyze_failover, arrival, format_timeline
from tests.lab.vip_history import Tenure

Recorders = dict[str, list[dict[str, Any]]]
"""Recent flight recorder entries by node, read when the client received replies again."""


class Observed(NamedTuple):
    """Raw data of one run, from the client, the kernels, the flight recorders and the switch."""

    times: RunTimes
    dead: Mapping[str, Instant]
    """Time of the power loss, by crashed node."""
    served: bool
    """Whether the client was receiving replies when the fault ended."""
    seen: ProbeResult
    tenures: Mapping[str, list[Tenure]]
    """Periods in which a node held a VIP, by address."""
    recorders: Recorders
    heartbeats_per_s: float | None
    busy_percent: float
    stalls: Sequence[Stall] = ()
    """Periods in which the host did not run one of the CPUs."""


def analyze(setting: Setting, scenario: str, number: int, observed: Observed) -> Run:
    """Return the metrics of run `number` of a scenario."""
    times, seen = observed.times, observed.seen
    gaps = reply_gaps(seen.in_time, times.fault, times.end, observed.stalls)
    gap = _failover_gap(seen, times)
    failover = gap and analyze_failover(
        gap, observed.tenures[VIP], observed.recorders, (times.fault, "fault")
    )
    return Run(
        system=setting.system,
        interval_ms=setting.interval_ms,
        scenario=scenario,
        run=number,
        outage_ms=outage_ms(gaps, times),
        down_ms=down_ms(gaps),
        healed_down_ms=down_ms(gaps, times.repaired),
        served=observed.served,
        two_owners_ms=two_owners_ms(observed.tenures, observed.dead, times.end),
        takeovers=takeovers(observed.tenures[VIP], times.fault),
        phases=_phases(gap, failover, observed.tenures[VIP]) if gap and failover else {},
        timeline=tuple(format_timeline(failover)) if failover and observed.recorders else (),
        heartbeats_per_s=observed.heartbeats_per_s,
        busy_percent=observed.busy_percent,
        still_ms=still_ms(gaps),
    )


def _failover_gap(seen: ProbeResult, times: RunTimes) -> Gap | None:
    """Return the longest gap that began before the fault ended and led to a different node.

    Return None if there is no such gap. The longest gap overall can be a different one, because a
    CPU stall of a few milliseconds delays the client more than a switchover does.
    """
    return max(
        (
            gap
            for gap in seen.gaps(times.fault, longer_than=0)
            if gap.start < times.repaired and gap.before != gap.after
        ),
        key=lambda gap: gap.ms,
        default=None,
    )


def _phases(gap: Gap, failover: Failover, tenures: list[Tenure]) -> dict[str, float]:
    """Split an outage into phases and return their durations in milliseconds.

    Use the phases from the flight recorders if they add up to the outage. They do not if the
    failover began before the client's last reply. In that case, and for Keepalived, split the
    outage at the time when the kernel added the VIP.
    """
    if failover.phases and min(failover.phases.values()) >= 0:
        return failover.phases
    address = arrival(gap, tenures, gap.start)
    if address is None or address.at <= gap.start:
        return {}
    return {
        "until the address": round((address.at - gap.start) / MILLISECOND, 2),
        "first reply": round((gap.end - address.at) / MILLISECOND, 2),
    }
