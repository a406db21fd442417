"""Connects the alert policy to the collector and the receivers."""

import asyncio
import time
from functools import partial

from hamgr.config.monitoring import AlertSettings
from hamgr.control import AlertLedger
from hamgr.model.types import SECOND
from hamgr.monitoring.alerts.delivery import Outbox, receivers
from hamgr.monitoring.alerts.policy import AlertPolicy
from hamgr.monitoring.collector import Collector, Observation


class Alerter:
    """Sends this node's share of the cluster's notices."""

    def __init__(self, settings: AlertSettings, cluster: str, collector: Collector) -> None:
        """Raises IntegrationError if the receivers cannot be read."""
        self._outboxes = [Outbox(receiver) for receiver in receivers(settings)]
        self._policy = AlertPolicy(cluster, settings.delay / SECOND)
        self._collector = collector

    async def run(self) -> None:
        """Send notices until cancelled."""
        if self._outboxes:
            self._collector.subscribers.append(self._observe)
            await asyncio.gather(*(outbox.run() for outbox in self._outboxes))

    def _observe(self, observation: Observation) -> None:
        for notice, ledger in self._policy.update(observation, time.monotonic()):
            for outbox in self._outboxes:
                outbox.put(notice, partial(self._delivered, ledger))
        self._collector.alert_failures = sum(outbox.failures for outbox in self._outboxes)
        self._publish()

    def _delivered(self, ledger: AlertLedger | None) -> None:
        if ledger is not None:
            self._policy.delivered(ledger)
            self._publish()

    def _publish(self) -> None:
        self._collector.set_alert_state(self._policy.can_send, self._policy.published)
