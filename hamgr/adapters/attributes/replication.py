"""Replicates attributes between nodes, with one ZooKeeper record per node and one for the cluster.

Reads use the records as last read, overlaid with pending updates. The ZooKeeper adapter writes
pending updates by calling `merged`. Both are also saved on disk, so nothing is lost in a restart
without ZooKeeper. The value with the newest stamp wins, whether it arrives through ZooKeeper or
through a heartbeat (see `gossip`).

REBOOT values belong to one boot of their node. They are discarded when the node reboots, and hidden
while it is offline, because Pacemaker erases them in that case.
"""

import logging
from collections.abc import Callable, Iterable, Mapping

import msgspec
from msgspec.structs import replace

from hamgr.adapters.attributes.persistence import AttributeFile, Boot, SavedAttributes
from hamgr.adapters.attributes.records import (
    EMPTY,
    TIME_MAX,
    AttributeRecord,
    StampedValue,
    Updates,
    UpdateStamp,
    apply_updates,
    check_limits,
    decode_record,
    encode_record,
    is_newer,
)
from hamgr.adapters.attributes.store import (
    CLUSTER,
    SCORE_PREFIX,
    InvalidAttributeError,
    Lifetime,
    Listener,
)
from hamgr.model.types import SECOND, Instant, NodeName

log = logging.getLogger(__name__)

CLUSTER_RECORD = "@cluster"
"""Name of the record with the cluster's attributes. It is not a valid node name."""

AttributeKey = tuple[str, Lifetime, str]
"""Identifies an attribute by record name, lifetime and attribute name."""

ConfiguredAttributes = Mapping[NodeName, Mapping[str, str]]
"""The configured nodes, each with the attributes that the configuration gives it."""


class SharedAttributes:
    """The replicated implementation of `Attributes`."""

    def __init__(
        self, node: NodeName, configured: ConfiguredAttributes, boot: str, file: AttributeFile
    ) -> None:
        """`boot` is the local boot ID, which must not change when only the agent restarts."""
        self._node = node
        self._configured = configured
        self.boot = boot
        self._is_admitted = True
        self._file = file
        self._listeners: list[Listener] = []
        self.on_update: Callable[[], None] = lambda: None
        """Called when an attribute of any node may have changed."""
        self.publish: Callable[[str], None] = lambda record: None
        """Called with the name of a record that needs to be written to ZooKeeper."""
        self.online: Callable[[], tuple[NodeName, ...]] = lambda: (node,)
        """Returns the nodes that are up."""
        self.reachable: Callable[[], tuple[NodeName, ...]] = lambda: (node,)
        """Returns the nodes that send heartbeats to this one. Others may have rebooted unnoticed.
        """
        saved = file.load()
        same_boot = saved.boot == boot
        self._records = {
            name: values
            for name, raw in saved.records.items()
            if (values := _decode_or_log(name, msgspec.json.encode(raw))) is not None
        }
        self._pending: dict[str, dict[tuple[Lifetime, str], StampedValue]] = {}
        for record, lifetime, name, entry in saved.pending:
            if same_boot or lifetime is Lifetime.FOREVER:
                self._pending.setdefault(record, {})[lifetime, name] = entry
        self._private = dict(saved.private) if same_boot else {}
        """Attributes that are not replicated and last until a reboot."""
        self._time = saved.time
        """The highest logical time seen."""
        self._offset = saved.offset if same_boot else 0
        """The logical time minus the local monotonic time."""
        self._saved_offset = self._offset if same_boot else self._time
        self._boots = dict(saved.boots)
        if not same_boot:
            self._boots[node] = Boot(boot, 0, self._time)
        self.changes = 0
        """Incremented whenever the local state changes."""

    # ---- Attributes

    def get(self, node: NodeName, name: str, lifetime: Lifetime) -> str | None:
        """Return the value of an attribute, or None if it is not set."""
        return self._visible(node, lifetime).get(name)

    def set(
        self,
        node: NodeName,
        name: str,
        value: str | None,
        lifetime: Lifetime,
        private: bool = False,
    ) -> None:
        """Set an attribute, or delete it with None. Raises InvalidAttributeError."""
        self._check_node(node)
        before = self._snapshot()
        if private or self._is_private(node, name, lifetime):
            self._set_private(name, value)
        else:
            record = _record(node)
            stored = self.stored(record)
            entry = StampedValue(value, UpdateStamp(self._time + 1, self._node))
            check_limits(name, value, apply_updates(stored, {(lifetime, name): entry}))
            if stored.of(lifetime).get(name) == value:
                return
            self._time += 1
            self._pending.setdefault(record, {})[lifetime, name] = entry
            self.publish(record)
        self._save()
        self._notify_listeners(before)

    def nodes_with(self, name: str, lifetime: Lifetime) -> tuple[NodeName, ...]:
        """Return the sorted names of the nodes that have this attribute."""
        return tuple(
            sorted(node for node in self._configured if name in self._visible(node, lifetime))
        )

    def of(self, node: NodeName) -> dict[str, str]:
        """Return all attributes of a node. A REBOOT value overrides a FOREVER value."""
        return {
            name: value
            for lifetime in (Lifetime.FOREVER, Lifetime.REBOOT)
            for name, value in self._visible(node, lifetime).items()
        }

    def listing(self, node: NodeName) -> list[tuple[str, str, str]]:
        """Return sorted (name, value, source) tuples for a node or the cluster.

        The source is "config", "forever", "reboot" or "private". Raises InvalidAttributeError if
        the node is unknown.
        """
        self._check_node(node)
        stored = self.stored(_record(node))
        rows = [
            (name, value, "config")
            for name, value in self._configured.get(node, {}).items()
            if name not in stored.forever
        ]
        rows += [(name, value, "forever") for name, value in stored.forever.items()]
        rows += [
            (name, value, "private" if self._is_private(node, name, Lifetime.REBOOT) else "reboot")
            for name, value in self._visible(node, Lifetime.REBOOT).items()
        ]
        return sorted(rows)

    def listen(self, listener: Listener) -> None:
        """Call `listener` whenever a local or cluster attribute changes."""
        self._listeners.append(listener)

    # ---- Replication through heartbeats

    def time(self, now: Instant) -> int:
        """Advance the logical clock to the local monotonic time `now`, and return its value."""
        self._offset = max(self._offset, self._time - now)
        self._time = now + self._offset
        if self._offset - self._saved_offset > SECOND:
            self._save()
        return self._time

    def observe_time(self, time: int) -> None:
        """Move the logical clock forward to a time received from another node."""
        if time < TIME_MAX:
            self._time = max(self._time, time)

    def unwritten(self) -> dict[AttributeKey, StampedValue]:
        """Return all updates, local or received, that are not yet in ZooKeeper."""
        return {
            (record, *key): entry
            for record, updates in self._pending.items()
            for key, entry in updates.items()
        }

    def unpublished(self) -> tuple[tuple[AttributeKey, StampedValue], ...]:
        """Return the updates to other nodes' and the cluster's attributes not yet in ZooKeeper."""
        return tuple(
            (key, entry) for key, entry in self.unwritten().items() if key[0] != self._node
        )

    def stored(self, record: str) -> AttributeRecord:
        """Return the local copy of a record, including pending updates."""
        return apply_updates(
            self._in_current_boot(record, self._records.get(record, EMPTY)),
            self._pending.get(record, {}),
        )

    def discard_peer_scores(self) -> None:
        """Drop the pending promotion scores that this node has set for other nodes."""
        remaining = {
            record: {
                key: entry
                for key, entry in updates.items()
                if record == self._node
                or not key[1].startswith(SCORE_PREFIX)
                or entry.stamp.node != self._node
            }
            for record, updates in self._pending.items()
        }
        if remaining != self._pending:
            self._pending = {record: updates for record, updates in remaining.items() if updates}
            self._save()

    def observe_boot(self, node: NodeName, boot: str, incarnation: int = 0) -> None:
        """Record a node's boot ID. If it has changed, drop the node's pending REBOOT values."""
        before = self._boots.get(node, Boot("", 0, 0))
        if boot in ("", before.name, before.previous) or 0 < incarnation < before.incarnation:
            return  # unchanged, outdated or replayed
        self._boots[node] = Boot(
            boot, incarnation or before.incarnation, self._time if before.name else 0, before.name
        )
        if before.name:
            pending = self._pending.pop(node, {})
            if remaining := {
                key: entry for key, entry in pending.items() if key[0] is Lifetime.FOREVER
            }:
                self._pending[node] = remaining
        self._save()

    def receive(
        self, sender: NodeName, updates: Iterable[tuple[AttributeKey, StampedValue]]
    ) -> None:
        """Apply the newer of the updates in a heartbeat, and queue them for ZooKeeper."""
        newer = [
            ((record, lifetime, name), entry)
            for (record, lifetime, name), entry in updates
            if (record in self._configured or record == CLUSTER_RECORD)
            and not (record != sender and self._is_obsolete(record, lifetime, entry))
            and is_newer(self.stored(record), (lifetime, name), entry)
        ]
        if not newer:
            return
        before = self._snapshot()
        for (record, lifetime, name), entry in newer:
            self.observe_time(entry.stamp.time)
            self._pending.setdefault(record, {})[lifetime, name] = entry
            self.publish(record)
        self._save()
        self._notify_listeners(before)

    def _is_obsolete(self, record: str, lifetime: Lifetime, entry: StampedValue) -> bool:
        """Return whether a REBOOT value was set before its node's current boot."""
        boot = self._boots.get(record)
        return lifetime is Lifetime.REBOOT and boot is not None and entry.stamp.time <= boot.time

    # ---- Configuration and shutdown

    def configure(self, configured: ConfiguredAttributes) -> None:
        """Replace the set of nodes and their configured attributes."""
        before = self._snapshot()
        self._configured = configured
        self._notify_listeners(before)

    async def close(self) -> None:
        """Flush the state to disk."""
        await self._file.close()

    # ---- Replication through ZooKeeper

    def names(self) -> tuple[str, ...]:
        """Return the names of all known records, including the local node's and the cluster's."""
        return tuple(dict.fromkeys((self._node, CLUSTER_RECORD, *self._records, *self._pending)))

    def read(self, name: str, data: bytes | None) -> None:
        """Apply a record that was read from ZooKeeper. `data` is None if it does not exist."""
        values = _decode_or_log(name, data) if data else EMPTY
        if values is None:
            return
        before = self._snapshot()
        known = self._records.get(name, EMPTY)
        self._records[name] = values
        if name not in (self._node, *self.reachable()):
            self.observe_boot(name, values.boot)
        self.observe_time(max((entry.stamp.time for entry in values.entries().values()), default=0))
        current = self._in_current_boot(name, values)
        local = {**self._restorable(name, known, values), **self._pending.pop(name, {})}
        if remaining := {
            key: entry for key, entry in local.items() if is_newer(current, key, entry)
        }:
            self._pending[name] = remaining
        if values != known:
            self._save()
            self._notify_listeners(before)

    def _restorable(self, name: str, known: AttributeRecord, values: AttributeRecord) -> Updates:
        """Return the previously read values that must be rewritten if `values` lacks them.

        This restores attributes after ZooKeeper's data was wiped or replaced by a backup.
        """
        if name not in self._configured and name != CLUSTER_RECORD:
            return {}
        same_boot = values.boot in ("", known.boot)
        return {
            key: entry
            for key, entry in self._in_current_boot(name, known).entries().items()
            if key[0] is Lifetime.FOREVER
            or (same_boot and not self._is_obsolete(name, key[0], entry))
        }

    def set_admitted(self, is_admitted: bool) -> None:
        """Allow or forbid writes. A machine that may be a clone must not write (rule 26.2)."""
        was_admitted, self._is_admitted = self._is_admitted, is_admitted
        for name in self.names() if is_admitted and not was_admitted else ():
            self.publish(name)

    def merged(self, name: str, data: bytes | None) -> bytes | None:
        """Return the record to write, given its current content, or None to leave it unchanged."""
        if not self._is_admitted:
            return None
        try:
            stored = decode_record(data) if data else EMPTY
        except msgspec.MsgspecError:
            return None  # logged by read()
        wanted = apply_updates(self._in_current_boot(name, stored), self._pending.get(name, {}))
        if wanted == stored:
            return None
        wanted = replace(wanted, boot=self._known_boot(name) or wanted.boot)
        return encode_record(wanted)

    # ---- Internals

    def _in_current_boot(self, name: str, values: AttributeRecord) -> AttributeRecord:
        """Return a record without the REBOOT values of an earlier boot of its node."""
        boot = self._known_boot(name)
        if not boot or values.boot == boot:
            return values
        has_reboot_entries = values.reboot or values.by.get(Lifetime.REBOOT)
        if not has_reboot_entries and (name != self._node or not values.boot):
            return values
        if not values.boot:
            return replace(values, boot=boot)
        return replace(
            values,
            boot=boot,
            reboot={},
            by={lifetime: by for lifetime, by in values.by.items() if lifetime is Lifetime.FOREVER},
        )

    def _known_boot(self, name: str) -> str:
        """Return a node's boot ID, or "" if the node is unreachable and may have rebooted."""
        if name == self._node:
            return self.boot
        return self._boots[name].name if name in self._boots and name in self.reachable() else ""

    def _visible(self, node: NodeName, lifetime: Lifetime) -> Mapping[str, str]:
        stored = self.stored(_record(node))
        if lifetime is Lifetime.FOREVER:
            return {**self._configured.get(node, {}), **stored.forever}
        if node == self._node:
            return {**stored.reboot, **self._private}
        return stored.reboot if node == CLUSTER or node in self.online() else {}

    def _check_node(self, node: NodeName) -> None:
        if node != CLUSTER and node not in self._configured:
            raise InvalidAttributeError(f"no node is named {node!r}")

    def _is_private(self, node: NodeName, name: str, lifetime: Lifetime) -> bool:
        return node == self._node and lifetime is Lifetime.REBOOT and name in self._private

    def _set_private(self, name: str, value: str | None) -> None:
        if value is None:
            self._private.pop(name, None)
        else:
            self._private[name] = value

    def _snapshot(self) -> dict[tuple[NodeName, str], str]:
        """Return the local and cluster attributes, which are the ones that listeners observe."""
        return {
            (node, name): value
            for node in (self._node, CLUSTER)
            for name, value in self.of(node).items()
        }

    def _notify_listeners(self, before: Mapping[tuple[NodeName, str], str]) -> None:
        """Call the listeners for each difference from an earlier `_snapshot`."""
        self.on_update()
        after = self._snapshot()
        for key in {**before, **after}:
            if before.get(key) != after.get(key):
                for listener in self._listeners:
                    listener(*key, after.get(key))

    def _save(self) -> None:
        self.changes += 1
        self._saved_offset = self._offset
        self._file.save_soon(
            lambda: SavedAttributes(
                boot=self.boot,
                boots=self._boots,
                private=self._private,
                time=self._time,
                offset=self._offset,
                records={
                    name: msgspec.json.decode(encode_record(values))
                    for name, values in self._records.items()
                    if values
                },
                pending=tuple((*key, entry) for key, entry in self.unwritten().items()),
            )
        )


def _decode_or_log(name: str, data: bytes) -> AttributeRecord | None:
    try:
        return decode_record(data)
    except msgspec.MsgspecError as error:
        log.error("cannot decode the attribute record of %s: %s", name, error)
        return None


def _record(node: NodeName) -> str:
    return node or CLUSTER_RECORD
