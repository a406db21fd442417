"""Builds the observations of outages, and the availability report from them."""

from hamgr.control import MonotonicPeriod, Outage, OutageCause, Timeline
from hamgr.model.types import SECOND
from hamgr.web.monitoring.report import GroupReport, build_report
from hamgr.web.monitoring.store import MonitoringStore

START = 1_800_000_000
Span = tuple[float, float]


def outage(
    began: float, ended: float | None, cause: str = "node_failure", to: str = "n2"
) -> Outage:
    return Outage(
        group="crm",
        cause=OutageCause(cause),
        origin="n1",
        target=to if ended else "",
        began=round(began * SECOND),
        ended=None if ended is None else round(ended * SECOND),
    )


def observe(
    store: MonitoringStore,
    run: str,
    online: list[Span],
    *outages: Outage,
    running: list[Span] | None = None,
) -> None:
    def periods(spans: list[Span]) -> tuple[MonotonicPeriod, ...]:
        return tuple(
            MonotonicPeriod(round(start * SECOND), round(end * SECOND)) for start, end in spans
        )

    timeline = Timeline(
        run=run, outages=outages, online=periods(online), running=periods(running or online)
    )
    store.add_timeline(timeline, START)


def report(store: MonitoringStore) -> GroupReport:
    (group,) = build_report(store, START, START + 1000).groups
    return group


def times(group: GroupReport) -> tuple[float, ...]:
    return tuple(round(value, 3) for value in (group.up_s, group.down_s, group.unknown_s))
