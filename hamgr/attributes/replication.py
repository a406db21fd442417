"""Attributes that all nodes of the cluster share, by records in ZooKeeper.

What is asked is answered from what this node knows: the records as it read them last, and over them
what was set here and is not in ZooKeeper yet. That is carried there by whoever follows the records
(`adapters.zookeeper.board`), which asks what a record is to be; the newest value that this node
knows of wins. All of it is also in a file, so a restart without ZooKeeper forgets nothing.

Each value is dated by a clock that all nodes share, and the latest counts, by whatever way it came:
ZooKeeper, a heartbeat, or another node that had it from there.

Values of a boot belong to the boot of their node's machine: the node itself removes those of an
earlier one, and they are hidden while the node is down, as Pacemaker erases them then.
"""

import logging
from collections.abc import Callable, Iterable, Mapping

import msgspec
from msgspec.structs import replace

from hamgr.attributes.persistence import AttributeFile, Boot, SavedAttributes
from hamgr.attributes.records import (
    EMPTY,
    TIME_MAX,
    AttributeRecord,
    Stamp,
    StampedValue,
    Updates,
    apply_updates,
    check_limits,
    decode_record,
    encode_record,
    is_newer,
)
from hamgr.attributes.store import CLUSTER, SCORE_PREFIX, InvalidAttributeError, Lifetime, Listener
from hamgr.model.types import SECOND, Instant, NodeName

log = logging.getLogger(__name__)

CLUSTER_RECORD = "@cluster"
"""The record of the cluster's own values: no node can have this name."""

AttributeKey = tuple[str, Lifetime, str]
"""The record, lifetime and name of a value."""

ConfiguredAttributes = Mapping[NodeName, Mapping[str, str]]
"""The nodes of the document, each with the attributes that it gives them."""


class SharedAttributes:
    """Implements Attributes, and owns the records (`adapters.zookeeper.board.Owner`)."""

    def __init__(
        self, node: NodeName, given: ConfiguredAttributes, boot: str, keeping: AttributeFile
    ) -> None:
        """`boot` names the boot of this machine, also to agents that were before."""
        self._node, self._given, self.boot = node, given, boot
        self._keeping = keeping
        self._listeners: list[Listener] = []
        self.publish: Callable[[str], None] = lambda record: None
        """Called with the name of a record that is to be written."""
        self.online: Callable[[], tuple[NodeName, ...]] = lambda: (node,)
        """Which nodes are up."""
        self.heard: Callable[[], tuple[NodeName, ...]] = lambda: (node,)
        """Which nodes this one hears: who is not may have booted meanwhile."""
        kept = keeping.load()
        same = kept.boot == boot
        self._read = {
            name: values
            for name, raw in kept.records.items()
            if (values := _readable(name, msgspec.json.encode(raw))) is not None
        }
        self._pending: dict[str, dict[tuple[Lifetime, str], StampedValue]] = {}
        for record, lifetime, name, said in kept.pending:
            if same or lifetime is Lifetime.FOREVER:
                self._pending.setdefault(record, {})[lifetime, name] = said
        self._marks = dict(kept.marks) if same else {}
        """What is private: this node's own, of this boot."""
        self._time, self._ahead = kept.time, kept.ahead if same else 0
        """By the clock that all nodes share, as far as seen, and how far that is ahead of ours."""
        self._kept_ahead = self._ahead if same else self._time
        self._boots = dict(kept.boots)
        if not same:
            self._boots[node] = Boot(boot, 0, self._time)
        self.changes = 0
        """Counts whatever changes of what is known here."""

    # ---- Attributes

    def get(self, node: NodeName, name: str, lifetime: Lifetime) -> str | None:
        """Return a value, None if there is none."""
        return self._visible(node, lifetime).get(name)

    def set(
        self,
        node: NodeName,
        name: str,
        value: str | None,
        lifetime: Lifetime,
        private: bool = False,
    ) -> None:
        """Set a value, or delete it with None. Raises AttributeRefused with what is wrong."""
        self._check_node(node)
        before = self._seen()
        if private or self._is_mark(node, name, lifetime):
            self._mark(name, value)
        else:
            record = _record(node)
            stored, said = (
                self.stored(record),
                StampedValue(value, Stamp(self._time + 1, self._node)),
            )
            check_limits(name, value, apply_updates(stored, {(lifetime, name): said}))
            if stored.of(lifetime).get(name) == value:
                return
            self._time += 1
            self._pending.setdefault(record, {})[lifetime, name] = said
            self.publish(record)
        self._keep()
        self._tell(before)

    def nodes_with(self, name: str, lifetime: Lifetime) -> tuple[NodeName, ...]:
        """Return the nodes that have a value of this name, sorted."""
        return tuple(sorted(node for node in self._given if name in self._visible(node, lifetime)))

    def of(self, node: NodeName) -> dict[str, str]:
        """Return every value of a node by name; where there are two, that of this boot."""
        return {
            name: value
            for lifetime in (Lifetime.FOREVER, Lifetime.REBOOT)
            for name, value in self._visible(node, lifetime).items()
        }

    def listing(self, node: NodeName) -> list[tuple[str, str, str]]:
        """Return name, value and what it is kept by, of every value of a node or of the cluster.

        Raises AttributeRefused if there is no such node.
        """
        self._check_node(node)
        stored = self.stored(_record(node))
        found = {
            ("document", name): value
            for name, value in self._given.get(node, {}).items()
            if name not in stored.forever
        }
        found.update({("forever", name): value for name, value in stored.forever.items()})
        found.update(
            {
                ("private" if self._is_mark(node, name, Lifetime.REBOOT) else "reboot", name): value
                for name, value in self._visible(node, Lifetime.REBOOT).items()
            }
        )
        return sorted((name, value, kept) for (kept, name), value in found.items())

    def listen(self, listener: Listener) -> None:
        """Call this after every change of a value of this node, or of the cluster."""
        self._listeners.append(listener)

    # ---- what heartbeats carry (`notes`)

    def time(self, now: Instant) -> int:
        """Return the time by the clock that all nodes share, given that of this machine's."""
        self._ahead = max(self._ahead, self._time - now)
        self._time = now + self._ahead
        if self._ahead - self._kept_ahead > SECOND:
            self._keep()
        return self._time

    def observe_time(self, time: int) -> None:
        """Take in the time by another node's word: the fastest clock counts for all."""
        if time < TIME_MAX:
            self._time = max(self._time, time)

    def unwritten(self) -> dict[AttributeKey, StampedValue]:
        """Return what was set, here or by others, and is not in ZooKeeper yet."""
        return {
            (record, *key): said
            for record, change in self._pending.items()
            for key, said in change.items()
        }

    def unpublished(self) -> tuple[tuple[AttributeKey, StampedValue], ...]:
        """Return what was set of other nodes, and they may not know yet."""
        return tuple(one for one in self.unwritten().items() if one[0][0] != self._node)

    def stored(self, record: str) -> AttributeRecord:
        """Return what this node knows of a record, with what is on its way there."""
        return apply_updates(
            self._settled(record, self._read.get(record, EMPTY)), self._pending.get(record, {})
        )

    def discard_peer_scores(self) -> None:
        """Forget the promotion scores that other nodes were given here, and ZooKeeper has not."""
        left = {
            record: {
                key: said
                for key, said in change.items()
                if record == self._node
                or not key[1].startswith(SCORE_PREFIX)
                or said.by.node != self._node
            }
            for record, change in self._pending.items()
        }
        if left != self._pending:
            self._pending = {record: change for record, change in left.items() if change}
            self._keep()

    def observe_boot(self, node: NodeName, boot: str, incarnation: int = 0) -> None:
        """Take in the boot that a node is in: what was set for its last one is void."""
        before = self._boots.get(node, Boot("", 0, 0))
        if boot in ("", before.name, before.former) or 0 < incarnation < before.incarnation:
            return  # the last is a replay
        self._boots[node] = Boot(
            boot, incarnation or before.incarnation, self._time if before.name else 0, before.name
        )
        if before.name:
            pending = self._pending.pop(node, {})
            if left := {key: said for key, said in pending.items() if key[0] is Lifetime.FOREVER}:
                self._pending[node] = left
        self._keep()

    def take(self, sender: NodeName, told: Iterable[tuple[AttributeKey, StampedValue]]) -> None:
        """Take over what another node says was set, here or there, and accepted."""
        news = [
            ((record, lifetime, name), said)
            for (record, lifetime, name), said in told
            if (record in self._given or record == CLUSTER_RECORD)
            and not (record != sender and self._is_void(record, lifetime, said))
            and is_newer(self.stored(record), (lifetime, name), said)
        ]
        if not news:
            return
        before = self._seen()
        for (record, lifetime, name), said in news:
            self.observe_time(said.by.time)
            self._pending.setdefault(record, {})[lifetime, name] = said
            self.publish(record)
        self._keep()
        self._tell(before)

    def _is_void(self, record: str, lifetime: Lifetime, said: StampedValue) -> bool:
        """Tell whether a value was set for an earlier boot of its node's machine."""
        boot = self._boots.get(record)
        return lifetime is Lifetime.REBOOT and boot is not None and said.by.time <= boot.time

    # ---- the document

    def configure(self, given: ConfiguredAttributes) -> None:
        """Go by the nodes and attributes of another document."""
        before = self._seen()
        self._given = given
        self._tell(before)

    async def close(self) -> None:
        """Have everything on disk."""
        await self._keeping.close()

    # ---- the records' owner

    def names(self) -> tuple[str, ...]:
        """Return the records to look at: this node's, the cluster's, and what waits."""
        return tuple(dict.fromkeys((self._node, CLUSTER_RECORD, *self._read, *self._pending)))

    def read(self, name: str, data: bytes | None) -> None:
        """Take in what a record is; None: there is none."""
        values = _readable(name, data) if data else EMPTY
        if values is None:
            return
        before, known = self._seen(), self._read.get(name, EMPTY)
        self._read[name] = values
        if name not in (self._node, *self.heard()):
            self.observe_boot(name, values.boot)
        self.observe_time(max((said.by.time for said in values.said().values()), default=0))
        settled = self._settled(name, values)
        mine = {**self._lost(name, known, values), **self._pending.pop(name, {})}
        if left := {key: said for key, said in mine.items() if is_newer(settled, key, said)}:
            self._pending[name] = left
        if values != known:
            self._keep()
            self._tell(before)

    def _lost(self, name: str, known: AttributeRecord, values: AttributeRecord) -> Updates:
        """Return what was in a record, and may be lost: ZooKeeper's data was wiped, or is an old
        copy now. Any node can give it back."""
        if name not in self._given and name != CLUSTER_RECORD:
            return {}
        is_same = values.boot in ("", known.boot)
        return {
            key: said
            for key, said in self._settled(name, known).said().items()
            if key[0] is Lifetime.FOREVER or (is_same and not self._is_void(name, key[0], said))
        }

    def merged(self, name: str, data: bytes | None) -> bytes | None:
        """Return what a record shall be, given what it is; None: leave it."""
        try:
            there = decode_record(data) if data else EMPTY
        except msgspec.MsgspecError:
            return None  # said when it was read
        wanted = apply_updates(self._settled(name, there), self._pending.get(name, {}))
        if wanted == there:
            return None
        wanted = replace(wanted, boot=self._boot_heard(name) or wanted.boot)
        return encode_record(wanted)

    # ----

    def _settled(self, name: str, values: AttributeRecord) -> AttributeRecord:
        """Return a record as it stands in the present boot of its node, as far as that is known."""
        boot = self._boot_heard(name)
        if (
            not boot
            or values.boot == boot
            or not (values.reboot or values.by.get(Lifetime.REBOOT))
            and (name != self._node or not values.boot)
        ):
            return values
        if not values.boot:
            return replace(values, boot=boot)
        return replace(
            values,
            boot=boot,
            reboot={},
            by={lifetime: by for lifetime, by in values.by.items() if lifetime is Lifetime.FOREVER},
        )

    def _boot_heard(self, name: str) -> str:
        """Return the boot that a node is in; nothing if it may have booted unheard."""
        if name == self._node:
            return self.boot
        return self._boots[name].name if name in self._boots and name in self.heard() else ""

    def _visible(self, node: NodeName, lifetime: Lifetime) -> Mapping[str, str]:
        stored = self.stored(_record(node))
        if lifetime is Lifetime.FOREVER:
            return {**self._given.get(node, {}), **stored.forever}
        if node == self._node:
            return {**stored.reboot, **self._marks}
        return stored.reboot if node == CLUSTER or node in self.online() else {}

    def _check_node(self, node: NodeName) -> None:
        if node != CLUSTER and node not in self._given:
            raise InvalidAttributeError(f"no node is named {node!r}")

    def _is_mark(self, node: NodeName, name: str, lifetime: Lifetime) -> bool:
        return node == self._node and lifetime is Lifetime.REBOOT and name in self._marks

    def _mark(self, name: str, value: str | None) -> None:
        if value is None:
            self._marks.pop(name, None)
        else:
            self._marks[name] = value

    def _seen(self) -> dict[tuple[NodeName, str], str]:
        """Return what listeners hear of."""
        return {
            (node, name): value
            for node in (self._node, CLUSTER)
            for name, value in self.of(node).items()
        }

    def _tell(self, before: Mapping[tuple[NodeName, str], str]) -> None:
        """Tell of what is otherwise than before."""
        after = self._seen()
        for key in {**before, **after}:
            if before.get(key) != after.get(key):
                for listener in self._listeners:
                    listener(*key, after.get(key))

    def _keep(self) -> None:
        self.changes += 1
        self._kept_ahead = self._ahead
        self._keeping.keep(
            lambda: SavedAttributes(
                boot=self.boot,
                boots=self._boots,
                marks=self._marks,
                time=self._time,
                ahead=self._ahead,
                records={
                    name: msgspec.json.decode(encode_record(values))
                    for name, values in self._read.items()
                    if values
                },
                pending=tuple((*key, said) for key, said in self.unwritten().items()),
            )
        )


def _readable(name: str, data: bytes) -> AttributeRecord | None:
    try:
        return decode_record(data)
    except msgspec.MsgspecError as error:
        log.error("the attributes of %s cannot be read: %s", name, error)
        return None


def _record(node: NodeName) -> str:
    return node or CLUSTER_RECORD
