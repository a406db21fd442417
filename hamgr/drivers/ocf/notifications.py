"""Delivers notifications about promotions and demotions on other nodes to local replicas.

Resource agents assume that no two actions of a resource overlap, and a notification is an action.
Notifications are therefore queued per service. A regular action waits a limited time for a running
notification and then kills it. A notification with a later epoch replaces a queued one.

A new primary may publish attributes that its replicas need, such as NAME_REPL_INFO of the mysql
agent. These travel through ZooKeeper, which is slower than the heartbeat that announces the
promotion. The notification therefore waits for them for up to READY_TIMEOUT_S. If it has to be sent
without them, it is repeated when they arrive. The start of a replica also waits for them.

Otherwise each promotion is notified only once, because the mysql agent stops replication when it is
notified of the same primary twice.
"""

import asyncio
import logging
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Coroutine
from typing import NamedTuple

from hamgr.adapters.attributes.store import CLUSTER, Attributes, InvalidAttributeError, Lifetime
from hamgr.drivers.ocf.agent import instance_name
from hamgr.drivers.settings import ServiceKey
from hamgr.model.effects import NotifyReplicas
from hamgr.model.types import Epoch, NodeName, ServiceAction

log = logging.getLogger(__name__)

PROMOTED = "-promoted"
"""Suffix of the cluster attribute that holds the last promotion as "EPOCH NODE". It is written
after the primary's own attributes and to the same record, so a node that sees it has those too."""
NOTIFIED = "-notified"
"""Suffix of the private attribute that holds the epoch of the last promotion notified locally."""
QUEUE_LENGTH_MAX = 4
"""Notifications queued per service. Older ones are obsolete."""
NOTIFY_TIMEOUT_S = 90.0
"""Timeout of a notification. Most resource agents advise this value."""
READY_TIMEOUT_S = 10.0
"""How long a notification waits for the primary's attributes. ZooKeeper needs 1 to 4 s to recover
if one of its servers died together with the old primary."""
OBSOLETE_TIMEOUT_S = 5.0
"""How long a notification may still run once a later promotion is queued. The redis agent, for
example, would otherwise wait for the former primary until NOTIFY_TIMEOUT_S."""
_POLL_S = 0.05


class NotificationMarkers:
    """Records in attributes which promotions are complete and which were notified locally."""

    def __init__(self, node: NodeName, attributes: Attributes) -> None:
        self._node = node
        self._attributes = attributes
        self._primaries_at_start: dict[ServiceKey, tuple[NodeName, ...]] = {}
        """Primaries that each replica learned of at its start, through notify_promoted_uname."""

    def record_promotion(self, key: ServiceKey, epoch: Epoch) -> None:
        """Publish that the service was promoted on this node."""
        self._primaries_at_start.pop(key, None)
        self._set(
            CLUSTER, instance_name(*key) + PROMOTED, f"{epoch} {self._node}", Lifetime.FOREVER
        )

    async def wait_for_primary(
        self, key: ServiceKey, primaries: Callable[[], tuple[NodeName, ...]], wait_s: float
    ) -> None:
        """Wait until the attributes of the current primary have arrived, or there is no primary.

        The wait ends after `wait_s` or READY_TIMEOUT_S, whichever is shorter.
        """
        deadline = _now() + min(wait_s, READY_TIMEOUT_S)
        while {*primaries()} - {self._node, self._last_promoted(key)}:
            if _now() >= deadline:
                return
            await asyncio.sleep(_POLL_S)

    def record_start(self, key: ServiceKey, primaries: tuple[NodeName, ...]) -> None:
        """Record that a local replica is starting, with these primaries in its environment.

        A replica cannot follow a primary whose attributes are missing, so it is notified later.
        """
        self._primaries_at_start[key] = tuple(
            node for node in primaries if node == self._last_promoted(key)
        )
        self._set(self._node, instance_name(*key) + NOTIFIED, None, Lifetime.REBOOT)

    def record_notification(self, key: ServiceKey, effect: NotifyReplicas) -> None:
        """Record that the local replica has received a notification."""
        self._primaries_at_start.pop(key, None)
        if effect.action == ServiceAction.PROMOTE:
            name = instance_name(*key) + NOTIFIED
            self._set(self._node, name, str(effect.epoch), Lifetime.REBOOT)

    def is_notified(self, key: ServiceKey, effect: NotifyReplicas) -> bool:
        """Return whether the local replica already knows of this promotion. False for a demotion.

        A promotion that the replica learned of at its start is recorded as notified.
        """
        if effect.action != ServiceAction.PROMOTE:
            return False
        if effect.node in self._primaries_at_start.get(key, ()):
            self.record_notification(key, effect)
        name = instance_name(*key) + NOTIFIED
        return effect.epoch <= self._epoch(self._node, name, Lifetime.REBOOT)

    def is_ready(self, key: ServiceKey, effect: NotifyReplicas) -> bool:
        """Return whether the new primary's attributes have arrived. True for a demotion."""
        if effect.action != ServiceAction.PROMOTE:
            return True
        name = instance_name(*key) + PROMOTED
        return effect.epoch <= self._epoch(CLUSTER, name, Lifetime.FOREVER)

    def _last_promoted(self, key: ServiceKey) -> NodeName:
        value = self._attributes.get(CLUSTER, instance_name(*key) + PROMOTED, Lifetime.FOREVER)
        return (value or "").partition(" ")[2]

    def _epoch(self, node: NodeName, name: str, lifetime: Lifetime) -> Epoch:
        value = (self._attributes.get(node, name, lifetime) or "").partition(" ")[0]
        return int(value) if value.isascii() and value.isdigit() else 0

    def _set(self, node: NodeName, name: str, value: str | None, lifetime: Lifetime) -> None:
        try:
            self._attributes.set(node, name, value, lifetime, private=node == self._node)
        except InvalidAttributeError as error:
            log.warning("cannot set attribute %s: %s", name, error)


class _Notification(NamedTuple):
    effect: NotifyReplicas
    queued_at: float


class NotificationQueue:
    """Runs the notifications of each service one at a time, between its regular actions."""

    def __init__(
        self,
        deliver: Callable[[ServiceKey, NotifyReplicas], Coroutine[None, None, None]],
        kill: Callable[[ServiceKey], None],
        is_ready: Callable[[ServiceKey, NotifyReplicas], bool],
    ) -> None:
        """`deliver` runs a notification, and `kill` aborts the running one.

        `is_ready` returns whether the primary's attributes have arrived.
        """
        self._deliver = deliver
        self._kill = kill
        self._is_ready = is_ready
        self._queues: defaultdict[ServiceKey, deque[_Notification]] = defaultdict(
            lambda: deque(maxlen=QUEUE_LENGTH_MAX)
        )
        self._running: dict[ServiceKey, asyncio.Task[None]] = {}
        self._last_started: dict[ServiceKey, _Notification] = {}
        self._premature: dict[ServiceKey, NotifyReplicas] = {}
        """Notifications that were sent before the primary's attributes had arrived."""
        self._timers: dict[ServiceKey, asyncio.TimerHandle] = {}
        self._pauses: Counter[ServiceKey] = Counter()
        self._closed = False

    def add(self, key: ServiceKey, effect: NotifyReplicas) -> None:
        """Queue a notification, and drop queued ones of the same action with an earlier epoch."""
        queue = self._queues[key]
        for queued in list(queue):
            if queued.effect.epoch < effect.epoch and queued.effect.action == effect.action:
                queue.remove(queued)
        queue.append(_Notification(effect, _now()))
        self._limit_obsolete(key)
        self._start_next(key)

    def recheck(self, key: ServiceKey) -> None:
        """Send or repeat a notification if the primary's attributes have now arrived."""
        premature = self._premature.get(key)
        if premature is not None and self._is_ready(key, premature):
            self.add(key, self._premature.pop(key))
        self._start_next(key)

    def is_pending(self, key: ServiceKey) -> bool:
        """Return whether a notification of the service has yet to be sent or repeated."""
        return bool(self._queues[key]) or key in self._premature

    def discard(self, key: ServiceKey) -> None:
        """Drop all pending notifications of a service, because it is being promoted locally."""
        self._queues[key].clear()
        self._premature.pop(key, None)

    async def pause(self, key: ServiceKey, wait_s: float, *, requeue: bool) -> None:
        """Hold back notifications until `resume`, and return once none is running.

        A running notification is killed after `wait_s`. With `requeue`, it is sent again later.
        """
        self._pauses[key] += 1
        running = self._running.get(key)
        if running is None:
            return
        await asyncio.wait((running,), timeout=wait_s)
        if running.done():
            return
        interrupted = self._last_started[key]
        if requeue and _now() < interrupted.queued_at + NOTIFY_TIMEOUT_S:
            self._queues[key].appendleft(interrupted)
        self._kill(key)
        await asyncio.wait((running,))

    def resume(self, key: ServiceKey) -> None:
        """Undo one call of `pause`."""
        self._pauses[key] -= 1
        self._start_next(key)

    def close(self) -> None:
        """Start no further notifications."""
        self._closed = True
        for timer in self._timers.values():
            timer.cancel()

    async def wait_idle(self) -> None:
        """Wait until the running notifications have ended."""
        if self._running:
            await asyncio.wait(tuple(self._running.values()))

    def _start_next(self, key: ServiceKey) -> None:
        if self._closed or self._pauses[key] or key in self._running or not self._queues[key]:
            return
        first = self._queues[key][0]
        ready = self._is_ready(key, first.effect)
        if not ready and _now() < first.queued_at + READY_TIMEOUT_S:
            if key in self._timers:
                self._timers[key].cancel()
            self._timers[key] = asyncio.get_running_loop().call_at(
                first.queued_at + READY_TIMEOUT_S, self._start_next, key
            )
            return
        self._premature.pop(key, None)
        if not ready:
            self._premature[key] = first.effect
        self._last_started[key] = self._queues[key].popleft()
        task = asyncio.create_task(self._deliver(key, first.effect))
        self._running[key] = task
        task.add_done_callback(lambda _: self._on_delivered(key))
        self._limit_obsolete(key)

    def _limit_obsolete(self, key: ServiceKey) -> None:
        """Kill the running notification after OBSOLETE_TIMEOUT_S if a later promotion is queued."""
        task = self._running.get(key)
        if task is not None and any(
            effect.action == ServiceAction.PROMOTE
            and effect.epoch > self._last_started[key].effect.epoch
            for effect, _ in self._queues[key]
        ):
            timer = asyncio.get_running_loop().call_later(OBSOLETE_TIMEOUT_S, self._kill, key)
            task.add_done_callback(lambda _: timer.cancel())

    def _on_delivered(self, key: ServiceKey) -> None:
        del self._running[key]
        self._start_next(key)


def _now() -> float:
    return asyncio.get_running_loop().time()
