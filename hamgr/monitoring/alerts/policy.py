"""Decides which node sends the notices, and which notices are due. It performs no I/O.

The web processes share a ledger through the agents' status. It names the sender and records what
the receivers have been told. The sender compares the ledger with the cluster and sends the
difference. If it fails, another node continues from the same ledger, so nothing is repeated.

A node that has lost contact with the cluster sends only a notice about that.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from msgspec.structs import replace

from hamgr.control import LEDGER_KEYS_MAX, AlertLedger, Outage, OutageCause
from hamgr.model.types import GroupName, NodeName
from hamgr.monitoring.alerts.notices import Condition, Notice, conditions
from hamgr.monitoring.collector import Observation
from hamgr.monitoring.failovers import describe, is_in_contact

TAKEOVER_S = 3.0
"""How long the sender must be absent, and how long a new sender waits for a rival's claim."""
PEER_MEMORY_S = 10.0
"""How long a live node still counts as able to send although its status does not arrive."""
CONTACT_GRACE_S = 20.0
"""Added to the delay before a node reports its own loss of contact, to allow for a restart."""
_FAILOVERS_MAX = 256


class Due(NamedTuple):
    """A notice to send."""

    notice: Notice
    ledger: AlertLedger | None = None
    """The ledger that is true once the notice has been delivered."""


def _rank(ledger: AlertLedger) -> tuple[int, NodeName, int]:
    return ledger.term, ledger.sender, ledger.revision


class AlertPolicy:
    """The alerting state of one node."""

    def __init__(self, cluster: str, delay_s: float) -> None:
        self._cluster, self._delay_s = cluster, delay_s
        self.published = AlertLedger()
        """The ledger for the other nodes. It omits notices that no receiver has accepted yet."""
        self.can_send = False
        self._ledger = self.published
        self._node = ""
        self._candidates: dict[NodeName, float] = {}
        """When each peer last reported that it can send."""
        self._vacant_since: float | None = None
        self._send_from = 0.0
        self._contact_changed_at: float | None = None
        self._has_reported_no_contact = False
        self._present_since: dict[str, float] = {}
        self._absent_since: dict[str, float] = {}
        self._failovers: list[Outage] = []

    def delivered(self, ledger: AlertLedger) -> None:
        """Note that a receiver has accepted the notice that came with this ledger."""
        self.published = max(self.published, ledger, key=_rank)

    def update(self, observation: Observation, now_s: float) -> list[Due]:
        """Return the notices that have become due at the monotonic time `now_s`."""
        self._node = observation.status.node or self._node
        in_contact = is_in_contact(observation.agent, observation.status)
        if in_contact != self.can_send or self._contact_changed_at is None:
            self._contact_changed_at = now_s
            # The ledger may have advanced while this node was away.
            self._send_from = now_s + TAKEOVER_S
        self.can_send = in_contact
        due = list(self._contact_notices(observation, now_s - self._contact_changed_at))
        self._adopt_ledger(observation)
        if not in_contact:
            self._present_since, self._absent_since, self._vacant_since = {}, {}, None
            return due
        self._elect(observation, now_s)
        current = conditions(observation)
        self._present_since = {key: self._present_since.get(key, now_s) for key in current}
        self._absent_since = {
            key: self._absent_since.get(key, now_s)
            for key in self._ledger.firing
            if key not in current
        }
        self._failovers = [
            outage
            for outage in (*self._failovers, *observation.failovers)
            if outage.origin != outage.target
            and outage.epoch > self._ledger.epochs.get(outage.group, 0)
        ][-_FAILOVERS_MAX:]
        if self._ledger.sender == self._node and now_s >= self._send_from:
            due += self._failover_notices(observation)
            due += self._condition_notices(observation, current, now_s)
        return due

    def _adopt_ledger(self, observation: Observation) -> None:
        for agent in observation.agents.values():
            self.delivered(agent.monitor.ledger)
        self._ledger = max(self._ledger, self.published, key=_rank)

    def _elect(self, observation: Observation, now_s: float) -> None:
        for name, agent in observation.peers.items():
            if agent.monitor.can_send:
                self._candidates[name] = now_s
            else:
                self._candidates.pop(name, None)
        candidates = [
            node.name
            for node in observation.status.nodes
            if node.name == self._node
            or (node.alive and now_s - self._candidates.get(node.name, -1e9) <= PEER_MEMORY_S)
        ]
        if self._ledger.sender in candidates or min(candidates) != self._node:
            self._vacant_since = None
        elif self._vacant_since is None:
            self._vacant_since = now_s
        elif now_s - self._vacant_since >= TAKEOVER_S:
            claim = replace(self._ledger, term=self._ledger.term + 1, sender=self._node)
            self._ledger = self.published = claim
            self._send_from = now_s + TAKEOVER_S

    def _failover_notices(self, observation: Observation) -> Iterator[Due]:
        groups = {group.name for group in observation.status.groups}
        for outage in self._failovers:
            epochs: dict[GroupName, int] = {**self._ledger.epochs, outage.group: outage.epoch}
            is_planned = outage.cause is OutageCause.PLANNED
            notice = self._notice(
                observation,
                state="event",
                key=f"{'switchover' if is_planned else 'failover'}/{outage.group}/{outage.epoch}",
                severity="info" if is_planned else "warning",
                text=describe(outage),
            )
            yield self._record(notice, epochs={n: e for n, e in epochs.items() if n in groups})

    def _condition_notices(
        self, observation: Observation, current: dict[str, Condition], now_s: float
    ) -> Iterator[Due]:
        for key, since in self._present_since.items():
            firing = self._ledger.firing
            if key not in firing and now_s - since >= self._delay_s:
                if len(firing) >= LEDGER_KEYS_MAX:
                    break
                notice = self._notice(
                    observation, state="firing", key=key, **current[key]._asdict()
                )
                yield self._record(notice, firing=(*firing, key))
        for key, since in self._absent_since.items():
            if now_s - since >= self._delay_s:
                text = f"the condition {key} has ended"
                notice = self._notice(
                    observation, state="resolved", key=key, severity="info", text=text
                )
                remaining = tuple(other for other in self._ledger.firing if other != key)
                yield self._record(notice, firing=remaining)

    def _contact_notices(self, observation: Observation, unchanged_s: float) -> Iterator[Due]:
        node = self._node or observation.host
        fields: dict[str, Any]
        if self.can_send and self._has_reported_no_contact and unchanged_s >= self._delay_s:
            text = f"{node} is in contact with the cluster again"
            fields = {"state": "resolved", "severity": "info", "text": text}
        elif (
            not self.can_send
            and not self._has_reported_no_contact
            and unchanged_s >= self._delay_s + CONTACT_GRACE_S
        ):
            problems = (problem.text for problem in observation.status.problems)
            text = "\n".join((f"{node} has no contact with the cluster", *problems))
            fields = {"state": "firing", "severity": "critical", "text": text}
        else:
            return
        self._has_reported_no_contact = not self.can_send
        yield Due(self._notice(observation, key=f"no_contact/{node}", **fields))

    def _notice(self, observation: Observation, **fields: Any) -> Notice:
        sender = self._node or observation.host
        return Notice(cluster=self._cluster, sender=sender, time=observation.time, **fields)

    def _record(self, notice: Notice, **changes: Any) -> Due:
        self._ledger = replace(self._ledger, revision=self._ledger.revision + 1, **changes)
        return Due(notice, self._ledger)
