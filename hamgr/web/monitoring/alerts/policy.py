"""Decides which node sends the notices, and which notices are due. It performs no I/O.

The web processes share a delivery record through the agents' status. It names the sender and lists
the delivered notices. The sender compares the record with the cluster and sends the difference. If
it fails or reaches no receiver, another node continues from the same record.

A node that has lost contact with the cluster sends only a notice about that.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

from msgspec.structs import replace

from hamgr.control import FIRING_MAX, DeliveryRecord, ReceiverState, WebState
from hamgr.model.event_log import EntryKind
from hamgr.model.types import NodeName
from hamgr.web.monitoring.alerts.notices import (
    OVERFLOW,
    AlertCondition,
    Notice,
    combined,
    concerned_applications,
    conditions,
    ended_problems,
    recovery_text,
)
from hamgr.web.monitoring.collector import PollResult
from hamgr.web.monitoring.event_log import is_in_contact

TAKEOVER_S = 3.0
"""How long the sender must be absent, and how long a new sender waits for a concurrent takeover."""
PEER_MEMORY_S = 10.0
"""How long a live node still counts as able to send although its status does not arrive."""
CONTACT_GRACE_S = 15.0
"""Added to the delay before a node reports its own loss of contact, to allow for a restart."""
EVENT_AGE_MAX_S = 86400.0
"""Older events are not sent."""
_SAME_EVENT_S = 3.0
"""How much the times that two nodes give for one event may differ."""


class Due(NamedTuple):
    """A notice to send."""

    notice: Notice
    record: DeliveryRecord | None = None
    """The record that is true once the notice has been delivered."""


def _rank(record: DeliveryRecord) -> tuple[int, NodeName, int]:
    return record.takeovers, record.sender, record.sequence


class AlertPolicy:
    """The alerting state of one node for one receiver."""

    def __init__(
        self, cluster: str, delay_s: float, receiver: int = 0, fingerprint: str = ""
    ) -> None:
        self._receiver = receiver
        self._fingerprint = fingerprint
        self._cluster = cluster
        self._delay_s = delay_s
        self.published = DeliveryRecord()
        """The record for the other nodes. It omits notices that no receiver has accepted yet."""
        self.can_send = False
        self.is_failing = False
        """Set by the caller while this node does not reach the receiver."""
        self._record = self.published
        self._node = ""
        self._able_at: dict[NodeName, tuple[float, bool]] = {}
        """When each peer last reported that it can send, and whether its attempts were failing."""
        self._no_sender_since: float | None = None
        self._send_from = self._started_at = 0.0
        self._contact_changed_at: float | None = None
        self._has_reported_no_contact = False
        self._present_since: dict[str, float] = {}
        self._planned_at: dict[str, float] = {}
        """When planned work last explained each present condition."""
        self._absent_since: dict[str, float] = {}

    def delivered(self, record: DeliveryRecord) -> None:
        """Note that a receiver has accepted the notice that came with this record."""
        self.published = max(self.published, record, key=_rank)

    def is_current(self, record: DeliveryRecord | None) -> bool:
        """Return whether the first queued notice is still this node's to send.

        It is not if an earlier notice was given up, because its record lists that as delivered.
        """
        return record is None or (
            _rank(record)[:2] == _rank(self._record)[:2]
            and record.sequence <= self.published.sequence + 1
        )

    def repeat_undelivered(self) -> None:
        """Make the notices that no receiver has accepted due again. None may be queued."""
        self._record = self.published

    def update(self, observation: PollResult, now_s: float) -> list[Due]:
        """Return the notices that have become due at the monotonic time `now_s`."""
        self._node = observation.status.node or self._node
        self._started_at = self._started_at or observation.time
        in_contact = is_in_contact(observation.agent, observation.status)
        if in_contact != self.can_send or self._contact_changed_at is None:
            self._contact_changed_at = now_s
            # The record may have advanced while this node was away.
            self._send_from = now_s + TAKEOVER_S
        self.can_send = in_contact
        due = list(self._contact_notices(observation, now_s - self._contact_changed_at))
        self._adopt_record(observation)
        if not in_contact:
            self._present_since = {}
            self._absent_since = {}
            self._no_sender_since = None
            return due
        self._elect(observation, now_s)
        current = conditions(observation)
        if surplus := [each for key, each in current.items() if not self._has_room(key, each)]:
            heading = "too many alerts fire, so these problems have none; run `hamgr status`"
            current[OVERFLOW] = combined(heading, surplus)
        self._present_since = {key: self._present_since.get(key, now_s) for key in current}
        self._planned_at = {
            key: now_s if each.grace_s else self._planned_at.get(key, -math.inf)
            for key, each in current.items()
        }
        self._absent_since = {
            key: self._absent_since.get(key, now_s)
            for key in self._record.firing
            if key not in current
        }
        if self._record.sender == self._node and now_s >= self._send_from:
            self._repeat_for_new_receiver(current)
            due += self._event_notices(observation)
            due += self._late_notices(observation, current)
            due += self._condition_notices(observation, current, now_s)
        return due

    def recovery_notice(self, observation: PollResult) -> Notice:
        """Return the notice with which this node tests a receiver that it could not reach."""
        node = self._node or observation.host
        key = f"delivery_restored/{node}"
        text = f"{node} can deliver alerts again"
        return self._notice(observation, state="event", key=key, severity="info", text=text)

    def _repeat_for_new_receiver(self, current: dict[str, AlertCondition]) -> None:
        """A receiver that has taken another's place in the list has not had the firing alerts."""
        record = self._record
        unsent = current if record.receiver not in ("", self._fingerprint) else ()
        self._record = replace(
            record,
            receiver=self._fingerprint,
            firing=tuple(key for key in record.firing if key not in unsent),
            critical=tuple(key for key in record.critical if key not in unsent),
        )

    def _state_of(self, web: WebState) -> ReceiverState | None:
        if not web.receivers:  # The node's web process has published no delivery yet.
            return ReceiverState(record=DeliveryRecord())
        return web.receivers[self._receiver] if self._receiver < len(web.receivers) else None

    def _adopt_record(self, observation: PollResult) -> None:
        for agent in observation.agents.values():
            if state := self._state_of(agent.web):
                self.delivered(state.record)
        self._record = max(self._record, self.published, key=_rank)

    def _elect(self, observation: PollResult, now_s: float) -> None:
        for name, agent in observation.peers.items():
            if agent.web.can_send and (state := self._state_of(agent.web)):
                self._able_at[name] = now_s, state.is_failing
            else:
                self._able_at.pop(name, None)
        alive = {node.name for node in observation.status.nodes if node.alive}
        able = {
            name: is_failing
            for name, (at, is_failing) in self._able_at.items()
            if name in alive and now_s - at <= PEER_MEMORY_S
        } | {self._node: self.is_failing}
        # If all nodes fail to deliver, the sender keeps its role and its queues.
        senders = [name for name, is_failing in able.items() if not is_failing] or list(able)
        if self._record.sender in senders or min(senders) != self._node:
            self._no_sender_since = None
        elif self._no_sender_since is None:
            self._no_sender_since = now_s
        elif now_s - self._no_sender_since >= TAKEOVER_S:
            taken = replace(
                self.published,
                takeovers=self._record.takeovers + 1,
                sender=self._node,
                complete_until=self.published.complete_until or self._started_at,
            )
            self._record = self.published = taken
            self._send_from = now_s + TAKEOVER_S

    def _event_notices(self, observation: PollResult) -> Iterator[Due]:
        groups = {group.name for group in observation.status.groups}
        for entry in sorted(observation.entries, key=lambda each: (each.epoch, each.ended)):
            group = entry.subject
            record = self._record
            if group not in groups or observation.time - entry.ended > EVENT_AGE_MAX_S:
                continue
            is_new = entry.ended > record.restarts.get(group, 0) + _SAME_EVENT_S
            if entry.epoch > record.epochs.get(group, 0):
                record = replace(record, epochs={**record.epochs, group: entry.epoch})
            elif entry.kind is EntryKind.RESTART and is_new:
                record = replace(record, restarts={**record.restarts, group: entry.ended})
            else:
                continue
            notice = self._notice(
                observation,
                state="event",
                key=f"{entry.kind}/{group}/{entry.epoch or int(entry.ended)}",
                severity="info" if entry.kind is EntryKind.SWITCHOVER else "warning",
                text=entry.text,
            )
            yield self._due(
                notice,
                epochs={name: at for name, at in record.epochs.items() if name in groups},
                restarts={name: at for name, at in record.restarts.items() if name in groups},
            )

    def _late_notices(
        self, observation: PollResult, current: dict[str, AlertCondition]
    ) -> Iterator[Due]:
        record = self._record
        now = observation.time
        since = max(record.complete_until or self._started_at, now - EVENT_AGE_MAX_S)
        minimum_s = self._delay_s + _SAME_EVENT_S
        known = {*record.firing, *record.included, *current}
        if ended := ended_problems(observation, since, minimum_s, known):
            notice = self._notice(
                observation,
                state="event",
                key=f"ended/{int(now)}",
                severity=ended.severity,
                text=ended.text,
            )
            yield self._due(notice, complete_until=now)

    def _has_room(self, key: str, condition: AlertCondition) -> bool:
        """Warnings leave room for critical alerts, and those for the notice of the overflow."""
        firing = self._record.firing
        limit = FIRING_MAX - 1 if condition.severity == "critical" else FIRING_MAX // 2
        return len(firing) < (FIRING_MAX if key == OVERFLOW else limit) or key in firing

    def _condition_notices(
        self, observation: PollResult, current: dict[str, AlertCondition], now_s: float
    ) -> Iterator[Due]:
        lasting = [
            key
            for key, since in self._present_since.items()
            if max(now_s - since, current[key].outage_s) >= self._delay_s + current[key].grace_s
            # The evidence that all works again can arrive just after the end of planned work.
            if current[key].grace_s or now_s - self._planned_at[key] >= self._delay_s
        ]
        for key in sorted(lasting, key=lambda each: current[each].severity != "critical"):
            if self._has_room(key, current[key]) and not self._is_reported(key, current, now_s):
                yield self._alert(observation, current, key, lasting)
        for key, since in self._absent_since.items():
            if now_s - since >= self._delay_s:
                text = recovery_text(key)
                notice = self._notice(
                    observation, state="resolved", key=key, severity="info", text=text
                )
                remaining = tuple(other for other in self._record.firing if other != key)
                critical = tuple(other for other in self._record.critical if other != key)
                yield self._due(
                    notice,
                    firing=remaining,
                    critical=critical,
                    included={k: by for k, by in self._record.included.items() if by != key},
                    complete_until=observation.time,
                )

    def _is_reported(self, key: str, current: dict[str, AlertCondition], now_s: float) -> bool:
        """Return whether a firing alert has told of a condition, with at least its severity."""
        record = self._record
        condition = current[key]
        is_critical = condition.severity == "critical"
        sent = record.critical if is_critical else record.firing
        alert = record.included.get(key, "")
        if key in sent or alert not in sent:
            return key in sent
        if other := current.get(alert):
            is_as_severe = other.severity == "critical" or not is_critical
            return is_as_severe and other.cause == condition.cause != ""
        # A condition that outlives the alert gets its own, just before the recovery notice.
        return now_s - self._absent_since[alert] < self._delay_s

    def _alert(
        self,
        observation: PollResult,
        current: dict[str, AlertCondition],
        key: str,
        lasting: list[str],
    ) -> Due:
        """Return the alert for a condition, which includes the others with the same cause.

        It has the key of the most severe one, so that its recovery notice marks the end of an
        outage even if the cause, such as a lost node, remains.
        """
        record = self._record
        cause = current[key].cause
        related = [name for name, each in current.items() if cause and each.cause == cause]
        if len({*record.included, *related}) > FIRING_MAX:
            related = []
        # A probe can fail before its node counts as down, but the alert should name the node.
        is_alike = cause in related and current[cause].severity == current[key].severity
        is_alike = is_alike and not current[cause].grace_s  # That would look like planned work.
        due = [*lasting, cause] if is_alike else lasting
        candidates = [k for k in related if k in due and self._has_room(k, current[k])]
        # An alert that fires is repeated, instead of being joined by a second one.
        key = min(
            candidates,
            key=lambda k: (current[k].severity != "critical", k not in record.firing, k != cause),
            default=key,
        )
        severity, text, link, _, _, shared_text, _ = current[key]
        is_critical = severity == "critical"
        included = (k for k in related if is_critical or current[k].severity != "critical")
        text = shared_text if related else text
        critical_keys = (*record.critical, key) if is_critical else record.critical
        return self._due(
            self._notice(
                observation, state="firing", key=key, severity=severity, text=text, link=link
            ),
            firing=tuple(dict.fromkeys((*record.firing, key))),
            critical=tuple(dict.fromkeys(critical_keys)),
            included=record.included | {k: key for k in included if k != key},
        )

    def _contact_notices(self, observation: PollResult, unchanged_s: float) -> Iterator[Due]:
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

    def _notice(self, observation: PollResult, text: str, **fields: Any) -> Notice:
        sender = self._node or observation.host
        concerned = concerned_applications(observation.status, fields["key"])
        states = (f"{each.name}: {each.text}" for each in concerned)
        return Notice(
            cluster=self._cluster,
            sender=sender,
            time=observation.time,
            text="\n".join((*states, text)),
            applications=tuple(each.name for each in concerned),
            **fields,
        )

    def _due(self, notice: Notice, **changes: Any) -> Due:
        self._record = replace(self._record, sequence=self._record.sequence + 1, **changes)
        return Due(notice, self._record)
