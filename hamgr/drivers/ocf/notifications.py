"""How far notifications have come: what drivers leave for each other beside what agents do.

    NAME-promoted  of the cluster: the epoch of the last promotion, written after what the primary's
                   agent left for its replicas (NAME_REPL_INFO of mysql), in the same record; so
                   whoever reads it has read that, too
    NAME-told      of this node, private: the epoch of the last promotion that its replica knows of

Agents need to be told of a promotion once: mysql's, told of the same primary twice, stops its
replication. It knows a primary that it was told of when it was started (notify_promoted_uname).

Notifications of what became of other nodes' replicas: beside the actions, never during one.

Agents count on it that no two actions of a resource run at once, and a notification is one. So for
each service they wait their turn, and an action that comes meanwhile waits for the one under way,
but only so long; then that is ended, and begun anew after an action that only looked. A
notification that a later right has overtaken is left out.

A promotion is told of when what the primary left for its replicas has come, too: heartbeats are
faster than ZooKeeper, and without ZooKeeper it is told all the same after a while, and once more
when that has come.
"""

import asyncio
import logging
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Coroutine
from typing import NamedTuple

from hamgr.attributes.store import CLUSTER, Attributes, InvalidAttributeError, Lifetime
from hamgr.drivers.ocf.agent import instance_name
from hamgr.model.effects import NotifyReplicas
from hamgr.model.types import Epoch, GroupName, NodeName, ServiceName

log = logging.getLogger(__name__)

Key = tuple[GroupName, ServiceName]
PROMOTED, NOTIFIED = "-promoted", "-told"


class NotificationMarkers:
    """The marks of one node's services."""

    def __init__(self, node: NodeName, attributes: Attributes) -> None:
        self._node, self._attributes = node, attributes
        self._began: dict[Key, tuple[NodeName, ...]] = {}
        """By service: the primaries that it was told of as it was started."""

    def promoted(self, key: Key, epoch: Epoch) -> None:
        """A service was promoted here."""
        self._began.pop(key, None)
        self._set(CLUSTER, instance_name(*key) + PROMOTED, str(epoch), Lifetime.FOREVER)

    def started(self, key: Key, primaries: tuple[NodeName, ...]) -> None:
        """A service is started here, and told of these primaries."""
        self._began[key] = primaries
        self._set(self._node, instance_name(*key) + NOTIFIED, None, Lifetime.REBOOT)

    def told(self, key: Key, effect: NotifyReplicas) -> None:
        """A service here was told of a promotion, or demotion."""
        self._began.pop(key, None)
        if effect.action == "promote":
            self._set(
                self._node, instance_name(*key) + NOTIFIED, str(effect.epoch), Lifetime.REBOOT
            )

    def knows(self, key: Key, effect: NotifyReplicas) -> bool:
        """Whether a service here knows of this already."""
        if effect.action != "promote":
            return False
        if effect.node in self._began.get(key, ()):
            self.told(key, effect)
        return effect.epoch <= self._epoch(
            self._node, instance_name(*key) + NOTIFIED, Lifetime.REBOOT
        )

    def ready(self, key: Key, effect: NotifyReplicas) -> bool:
        """Whether what the primary left for its replicas has come."""
        return effect.action != "promote" or effect.epoch <= self._epoch(
            CLUSTER, instance_name(*key) + PROMOTED, Lifetime.FOREVER
        )

    def _epoch(self, node: NodeName, name: str, lifetime: Lifetime) -> Epoch:
        value = self._attributes.get(node, name, lifetime) or ""
        return int(value) if value.isascii() and value.isdigit() else 0

    def _set(self, node: NodeName, name: str, value: str | None, lifetime: Lifetime) -> None:
        try:
            self._attributes.set(node, name, value, lifetime, private=node == self._node)
        except InvalidAttributeError as error:
            log.warning("%s is not set: %s", name, error)


WAITING_MAX = 4
"""Of a service: what is older than these says nothing any more (promote, demote, by turns)."""
NOTIFY_TIMEOUT_S = 90.0
"""How long it may take until a service has been told: what most agents advise for notify."""
READY_S = 10.0
"""How long the primary's own words are waited for: longer than ZooKeeper is away when one of its
servers has died with the old primary (1 to 4 s)."""


class _Told(NamedTuple):
    effect: NotifyReplicas
    since: float


class NotificationQueue:
    """Runs the notifications of every service, one at a time."""

    def __init__(
        self,
        tell: Callable[[Key, NotifyReplicas], Coroutine[None, None, None]],
        end: Callable[[Key], None],
        ready: Callable[[Key, NotifyReplicas], bool],
    ) -> None:
        """`tell` runs one to its end, and `end` has the one under way end now.

        `ready`: what the primary left for its replicas has come.
        """
        self._tell, self._end, self._ready = tell, end, ready
        self._waiting: defaultdict[Key, deque[_Told]] = defaultdict(
            lambda: deque(maxlen=WAITING_MAX)
        )
        self._running: dict[Key, asyncio.Task[None]] = {}
        self._last: dict[Key, _Told] = {}
        """By service: what was begun last."""
        self._late: dict[Key, NotifyReplicas] = {}
        """By service: what was told without the primary's own words."""
        self._timers: dict[Key, asyncio.TimerHandle] = {}
        self._acting: Counter[Key] = Counter()
        self._closed = False

    def add(self, key: Key, effect: NotifyReplicas) -> None:
        """Tell a service, when its turn has come."""
        waiting = self._waiting[key]
        for old in [
            old
            for old in waiting
            if old.effect.epoch < effect.epoch and old.effect.action == effect.action
        ]:
            waiting.remove(old)
        waiting.append(_Told(effect, _now()))
        self._next(key)

    def news(self, key: Key) -> None:
        """What a primary left for its replicas may have come."""
        late = self._late.get(key)
        if late is not None and self._ready(key, late):
            self.add(key, self._late.pop(key))
        self._next(key)

    def forget(self, key: Key) -> None:
        """Tell nothing of what was before: the service itself is promoted."""
        self._waiting[key].clear()
        self._late.pop(key, None)

    async def make_way(self, key: Key, within_s: float, looks: bool) -> None:
        """An action of the service is about to run: return when nothing else does.

        What is told just now may take that long to end; then it is ended. Call `go_on` afterwards.
        `looks`: the action changes nothing.
        """
        self._acting[key] += 1
        running = self._running.get(key)
        if running is None:
            return
        await asyncio.wait((running,), timeout=within_s)
        if running.done():
            return
        cut = self._last[key]
        if looks and _now() < cut.since + NOTIFY_TIMEOUT_S:
            self._waiting[key].appendleft(cut)
        self._end(key)
        await asyncio.wait((running,))

    def go_on(self, key: Key) -> None:
        """The action is over."""
        self._acting[key] -= 1
        self._next(key)

    def shut(self) -> None:
        """Tell nothing more but what is under way."""
        self._closed = True
        for timer in self._timers.values():
            timer.cancel()

    async def ended(self) -> None:
        """Return when nothing is told any more."""
        if self._running:
            await asyncio.wait(tuple(self._running.values()))

    def _next(self, key: Key) -> None:
        if self._closed or self._acting[key] or key in self._running or not self._waiting[key]:
            return
        first = self._waiting[key][0]
        ready = self._ready(key, first.effect)
        if not ready and _now() < first.since + READY_S:
            if key in self._timers:
                self._timers[key].cancel()
            self._timers[key] = asyncio.get_running_loop().call_at(
                first.since + READY_S, self._next, key
            )
            return
        self._late.pop(key, None)
        if not ready:
            self._late[key] = first.effect
        self._last[key] = self._waiting[key].popleft()
        task = asyncio.create_task(self._tell(key, first.effect))
        self._running[key] = task
        task.add_done_callback(lambda _: self._told(key))

    def _told(self, key: Key) -> None:
        del self._running[key]
        self._next(key)


def _now() -> float:
    return asyncio.get_running_loop().time()
