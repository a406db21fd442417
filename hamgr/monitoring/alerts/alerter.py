"""Connects the alert policy to the collector and the receivers."""

import asyncio
import time
from functools import partial

from hamgr.config.monitoring import AlertSettings
from hamgr.control import DeliveryRecord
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
        if not self._outboxes:
            return
        self._collector.subscribers.append(self._observe)
        try:
            await asyncio.gather(*(outbox.run() for outbox in self._outboxes))
        finally:
            self._collector.subscribers.remove(self._observe)
            self._policy.can_send = False
            self._publish()

    def _observe(self, observation: Observation) -> None:
        policy, now_s = self._policy, time.monotonic()
        policy.is_failing = all(outbox.is_failing(now_s) for outbox in self._outboxes)
        if all(outbox.is_idle for outbox in self._outboxes):
            policy.repeat_undelivered()
        for notice, record in policy.update(observation, now_s):
            for outbox in self._outboxes:
                outbox.put(
                    notice, partial(self._delivered, record), partial(policy.is_current, record)
                )
        self._collector.alert_failures = sum(outbox.failures for outbox in self._outboxes)
        self._publish()

    def _delivered(self, record: DeliveryRecord | None) -> None:
        if record is not None:
            self._policy.delivered(record)
            self._publish()

    def _publish(self) -> None:
        policy = self._policy
        self._collector.set_alert_state(
            policy.published, can_send=policy.can_send, is_failing=policy.is_failing
        )
