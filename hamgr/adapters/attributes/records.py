"""The ZooKeeper record that holds all attributes of one node or of the cluster.

    {"format": 1, "boot": "…", "forever": {"name": "value"}, "reboot": {"name": "value"},
     "by": {"forever": {"name": [17, "n1"]}, "reboot": {"name": [4, "n2"]}}}

`boot` is the boot ID to which the values under `reboot` belong. It is empty if the writer did not
know it. `by` holds the stamp (logical time and writer) of each value, and of recent deletions. The
value with the later stamp wins. Unknown fields are preserved.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from hamgr.adapters.attributes.store import InvalidAttributeError, Lifetime

FORMAT = 1
NAME_BYTES_MAX = 255
VALUE_BYTES_MAX = 4 << 10
NAMES_MAX = 1000
"""Maximum number of attributes per node, counting both lifetimes."""
RECORD_BYTES_MAX = 256 << 10
"""A quarter of ZooKeeper's limit (jute.maxbuffer, 1 MiB). The margin is needed because several
nodes may each add this much while ZooKeeper is unavailable.
"""

DELETED_MAX = 100
"""Number of deletions per lifetime whose stamps are kept."""

TIME_MAX = 1 << 60
"""About 36 years in nanoseconds. Later timestamps are treated as corrupt."""


class UpdateStamp(NamedTuple):
    """The time and writer of an update. A greater stamp is newer."""

    time: int
    """Logical time (see `gossip`)."""
    node: str


class StampedValue(NamedTuple):
    """An attribute value with the stamp of its update."""

    value: str | None
    """None if the attribute was deleted."""
    stamp: UpdateStamp


Updates = Mapping[tuple[Lifetime, str], StampedValue]
"""New values by lifetime and name."""


class AttributeRecord(Struct, frozen=True, kw_only=True):
    """The decoded form of a record."""

    forever: Mapping[str, str] = field(default_factory=dict)
    reboot: Mapping[str, str] = field(default_factory=dict)
    boot: str = ""
    by: Mapping[Lifetime, Mapping[str, UpdateStamp]] = field(default_factory=dict)
    extra: Mapping[str, Any] = field(default_factory=dict)

    def of(self, lifetime: Lifetime) -> Mapping[str, str]:
        """Return the values of one lifetime by name."""
        return self.forever if lifetime is Lifetime.FOREVER else self.reboot

    def entries(self) -> dict[tuple[Lifetime, str], StampedValue]:
        """Return all values and recent deletions, by lifetime and name."""
        entries = {}
        for lifetime in Lifetime:
            values = self.of(lifetime)
            stamps = self.by.get(lifetime, {})
            for name in {**values, **stamps}:
                stamp = stamps.get(name, UpdateStamp(0, ""))
                entries[lifetime, name] = StampedValue(values.get(name), stamp)
        return entries

    def __bool__(self) -> bool:
        """Return whether the record contains any value."""
        return bool(self.forever or self.reboot)


EMPTY = AttributeRecord()


def apply_updates(record: AttributeRecord, updates: Updates) -> AttributeRecord:
    """Return the record with all newer updates applied, or the same object if none is newer."""
    newer = {key: entry for key, entry in updates.items() if is_newer(record, key, entry)}
    if not newer:
        return record
    values = {lifetime: dict(record.of(lifetime)) for lifetime in Lifetime}
    by = {lifetime: dict(record.by.get(lifetime, {})) for lifetime in Lifetime}
    for (lifetime, name), entry in newer.items():
        values[lifetime].pop(name, None)
        by[lifetime][name] = entry.stamp
        if entry.value is not None:
            values[lifetime][name] = entry.value
    for lifetime, stamps in by.items():
        deleted = [name for name in stamps if name not in values[lifetime]]
        for name in sorted(deleted, key=stamps.__getitem__)[:-DELETED_MAX]:
            del stamps[name]
    return replace(record, forever=values[Lifetime.FOREVER], reboot=values[Lifetime.REBOOT], by=by)


def is_newer(record: AttributeRecord, key: tuple[Lifetime, str], entry: StampedValue) -> bool:
    """Return whether an update is newer than the record's value or deletion for that key."""
    lifetime, name = key
    values = record.of(lifetime)
    stamps = record.by.get(lifetime, {})
    if name in stamps or name in values:
        return entry.stamp > stamps.get(name, UpdateStamp(0, ""))
    # The attribute may have been deleted so long ago that the stamp has been dropped.
    deletions = [stamp for other, stamp in stamps.items() if other not in values]
    return len(deletions) < DELETED_MAX or entry.stamp > min(deletions)


def check_limits(name: str, value: str | None, record: AttributeRecord) -> None:
    """Raise InvalidAttributeError if an update, or the record containing it, is too large."""
    if not name or len(name.encode()) > NAME_BYTES_MAX:
        raise InvalidAttributeError(f"an attribute name must have 1 to {NAME_BYTES_MAX} bytes")
    if value is None:
        return
    if len(value.encode()) > VALUE_BYTES_MAX:
        raise InvalidAttributeError(f"an attribute value can have at most {VALUE_BYTES_MAX} bytes")
    if len(record.forever) + len(record.reboot) > NAMES_MAX:
        raise InvalidAttributeError(f"a node can have at most {NAMES_MAX} attributes")
    if len(encode_record(record)) > RECORD_BYTES_MAX:
        raise InvalidAttributeError(
            f"the attributes of a node can take at most {RECORD_BYTES_MAX >> 10} KiB in total"
        )


def encode_record(record: AttributeRecord) -> bytes:
    """Return the JSON encoding of a record."""
    return msgspec.json.encode(
        {
            **record.extra,
            "format": FORMAT,
            "boot": record.boot,
            "forever": dict(sorted(record.forever.items())),
            "reboot": dict(sorted(record.reboot.items())),
            "by": {
                lifetime: dict(sorted(stamps.items())) for lifetime, stamps in record.by.items()
            },
        }
    )


def decode_record(data: bytes) -> AttributeRecord:
    """Decode a record. Raises msgspec.MsgspecError if it is invalid or has another format."""
    try:
        raw = msgspec.json.decode(data, type=dict[str, Any])
    except (RecursionError, UnicodeDecodeError) as error:
        raise msgspec.DecodeError(str(error)) from error
    if raw.pop("format", FORMAT) != FORMAT:
        raise msgspec.ValidationError("the record was written by another version of hamgr")
    known: dict[str, Any] = {
        key: raw.pop(key) for key in ("forever", "reboot", "boot", "by") if key in raw
    }
    record = msgspec.convert({**known, "extra": raw}, type=AttributeRecord)
    return replace(
        record,
        by={
            lifetime: {name: stamp for name, stamp in stamps.items() if 0 < stamp.time < TIME_MAX}
            for lifetime, stamps in record.by.items()
        },
    )
