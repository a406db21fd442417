"""Sends metrics, events and service checks to the local Datadog agent through DogStatsD."""

import asyncio
import contextlib
import logging
from collections import deque
from typing import NoReturn

from datadog.dogstatsd.base import DogStatsd

from hamgr.config.monitoring import DatadogSettings
from hamgr.config.web import parse_listener
from hamgr.control import Outage, OutageCause
from hamgr.status.model import Health
from hamgr.web.monitoring.collector import Collector, PollResult
from hamgr.web.monitoring.event_log import describe
from hamgr.web.monitoring.integration import RetryLog
from hamgr.web.monitoring.metrics import Family, Value, current_values

INTERVAL_S = 10.0
"""The flush interval of DogStatsD, which keeps only the last value of a gauge in that time."""
_EVENTS_MAX = 256
_CHECK_STATES = {
    Health.HEALTHY: DogStatsd.OK,
    Health.DEGRADED: DogStatsd.WARNING,
    Health.FAILED: DogStatsd.CRITICAL,
    Health.UNKNOWN: DogStatsd.UNKNOWN,
}


class DatadogReporter:
    """Reports this node's view. Datagrams that cannot be sent are dropped."""

    def __init__(self, settings: DatadogSettings, cluster: str, collector: Collector) -> None:
        self._collector = collector
        is_socket = settings.address.startswith("/")
        host, port = ("", 0) if is_socket else parse_listener(settings.address)
        self._client = DogStatsd(
            host=str(host),
            port=port,
            socket_path=settings.address if is_socket else None,
            constant_tags=[f"hamgr_cluster:{cluster}", *settings.tags],
            disable_telemetry=True,
            origin_detection_enabled=False,
        )
        self._totals: dict[tuple[Family, tuple[str, ...]], float] = {}
        self._failovers: deque[Outage] = deque(maxlen=_EVENTS_MAX)
        self._wake = asyncio.Event()
        self._error = ""
        self._errors = RetryLog(f"Datadog at {settings.address}")

    async def run(self) -> NoReturn:
        """Report periodically and after each failover, until cancelled."""
        client_log = logging.getLogger("datadog.dogstatsd")
        self._collector.subscribers.append(self.observe)
        client_log.addFilter(self._capture)
        try:
            await self._report()
        finally:
            self._collector.subscribers.remove(self.observe)
            client_log.removeFilter(self._capture)

    async def _report(self) -> NoReturn:
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wake.wait(), INTERVAL_S)
            self._wake.clear()
            values = list(current_values(self._collector))
            await asyncio.to_thread(self.send, self._collector.latest, values)
            self._errors.update(self._error)
            self._error = ""

    def send(self, observation: PollResult, values: list[Value]) -> None:
        """Send one report. This may block."""
        tags = [f"hamgr_node:{self._collector.node}"]
        while self._failovers:
            self._send_event(self._failovers.popleft(), tags)
        self._send_metrics(values, tags)
        status = observation.status
        check = self._client.service_check
        problems = "; ".join(problem.text for problem in status.problems)[:1000]
        check("hamgr.cluster.health", _CHECK_STATES[status.health], tags, message=problems)
        check("hamgr.agent.up", DogStatsd.OK if observation.agent else DogStatsd.CRITICAL, tags)
        for group in status.groups:
            down = DogStatsd.UNKNOWN if group.in_maintenance else DogStatsd.CRITICAL
            state = DogStatsd.OK if group.active else down
            check("hamgr.group.running", state, [*tags, f"group:{group.name}"])

    def observe(self, observation: PollResult) -> None:
        """Queue the failovers to this node. No other node reports them, so each arrives once."""
        for outage in observation.failovers:
            if outage.target == self._collector.node:
                self._failovers.append(outage)
                self._wake.set()

    def _capture(self, record: logging.LogRecord) -> bool:
        """Keep the client's error for `RetryLog`, because the client logs it for each datagram."""
        self._error = record.getMessage()
        return False

    def _send_event(self, outage: Outage, tags: list[str]) -> None:
        self._client.event(
            f"hamgr: {outage.group} is active on {outage.target}",
            describe(outage),
            alert_type="info" if outage.cause is OutageCause.PLANNED else "warning",
            aggregation_key=outage.group,
            tags=[*tags, f"group:{outage.group}", f"cause:{outage.cause}"],
        )

    def _send_metrics(self, values: list[Value], common_tags: list[str]) -> None:
        for family, value, labels in values:
            name = f"hamgr.{family.name.lower().removesuffix('_total')}"
            # Datadog reserves the tag `service` for applications.
            keys = (key.replace("service", "hamgr_service") for key in family.labels)
            pairs = zip(keys, labels, strict=True)
            tags = [*common_tags, *(f"{key}:{label}" for key, label in pairs if label)]
            if not family.is_counter:
                self._client.gauge(name, float(value), tags)
                continue
            # The agent's counters may be older than this process, and were reported before.
            initial = 0 if family is Family.GROUP_FAILOVERS_TOTAL else value
            before = self._totals.get((family, labels), initial)
            self._totals[family, labels] = value
            self._client.increment(name, value - before if value >= before else value, tags)
