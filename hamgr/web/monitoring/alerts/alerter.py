"""Connects the alert policy to the collector and the receivers."""

import asyncio
import time
from functools import partial

from hamgr.config.monitoring import AlertSettings
from hamgr.control import DeliveryRecord, ReceiverState
from hamgr.model.types import SECOND
from hamgr.web.monitoring.alerts.delivery import Outbox, receivers
from hamgr.web.monitoring.alerts.policy import AlertPolicy
from hamgr.web.monitoring.collector import Collector, PollResult
from hamgr.web.monitoring.event_log import is_in_contact


class Alerter:
    """Sends this node's share of the cluster's notices. Each receiver has its own record."""

    def __init__(
        self, settings: AlertSettings, cluster: str, collector: Collector, slowness: float = 1.0
    ) -> None:
        """Raises IntegrationError if the receivers cannot be read."""
        found = receivers(settings, slowness)
        self._outboxes = [Outbox(receiver) for receiver in found]
        self._policies = [
            AlertPolicy(cluster, settings.delay / SECOND, index, receiver.fingerprint)
            for index, receiver in enumerate(found)
        ]
        self._is_restored = False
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
            for policy in self._policies:
                policy.can_send = policy.is_failing = False
            self._publish()

    def _observe(self, observation: PollResult) -> None:
        now_s = time.monotonic()
        # Only in contact does the collector know whether its checkpoint is of this cluster.
        if not self._is_restored and is_in_contact(observation.agent, observation.status):
            self._is_restored = True
            for policy, saved in zip(
                self._policies, self._collector.checkpoint.records, strict=False
            ):
                policy.delivered(saved)
        for policy, outbox in zip(self._policies, self._outboxes, strict=True):
            policy.is_failing = outbox.is_failing(now_s)
            if outbox.is_idle:
                policy.repeat_undelivered()
            for notice, record in policy.update(observation, now_s):
                on_delivery = partial(self._delivered, policy, record)
                series = record and record.takeovers
                outbox.put(notice, on_delivery, partial(policy.is_current, record), series)
            outbox.test_if_failing(policy.recovery_notice(observation), now_s)
        self._collector.alert_failures = sum(outbox.failures for outbox in self._outboxes)
        self._publish()

    def _delivered(self, policy: AlertPolicy, record: DeliveryRecord | None) -> None:
        if record is not None:
            policy.delivered(record)
            self._publish()

    def _publish(self) -> None:
        if self._is_restored:
            states = (
                ReceiverState(record=p.published, is_failing=p.is_failing) for p in self._policies
            )
            self._collector.set_alert_state(tuple(states), can_send=self._policies[0].can_send)
