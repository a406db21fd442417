"""All attributes of one node, or of the cluster, as one record in ZooKeeper. Pure.

    {"format": 1, "boot": "…", "forever": {"name": "value"}, "reboot": {"name": "value"},
     "by": {"forever": {"name": [17, "n1"]}, "reboot": {"name": [4, "n2"]}}}

`boot` is the boot of the node's machine to which the values under `reboot` belong; empty when other
nodes set them, and the node itself has not looked yet. `by` tells when each was set, and by whom,
also of the last values that were deleted: the later one counts, by whatever way it comes. Fields of
other versions are kept.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from hamgr.attributes.store import InvalidAttributeError, Lifetime

FORMAT = 1
NAME_BYTES_MAX = 255
VALUE_BYTES_MAX = 4 << 10
NAMES_MAX = 1000
"""Of a node, both lifetimes together."""
RECORD_BYTES_MAX = 256 << 10
"""Of a record: a quarter of what ZooKeeper takes at most (jute.maxbuffer, 1 MiB), since two nodes
may each add as much while they cannot reach it."""

DELETED_MAX = 100
"""Of so many deleted values of a lifetime it is known when that was."""

TIME_MAX = 1 << 60
"""36 years in nanoseconds. What a record says beyond that is no time of ours."""


class Stamp(NamedTuple):
    """When a value was set, and who did it: the greater one is the later."""

    time: int
    """By the clock that all nodes share (see `notes`)."""
    node: str


class StampedValue(NamedTuple):
    """A value that was set."""

    value: str | None
    """None: it was deleted."""
    by: Stamp


Updates = Mapping[tuple[Lifetime, str], StampedValue]
"""New values by lifetime and name."""


class AttributeRecord(Struct, frozen=True, kw_only=True):
    """What is set; an instance is never changed."""

    forever: Mapping[str, str] = field(default_factory=dict)
    reboot: Mapping[str, str] = field(default_factory=dict)
    boot: str = ""
    by: Mapping[Lifetime, Mapping[str, Stamp]] = field(default_factory=dict)
    extra: Mapping[str, Any] = field(default_factory=dict)

    def of(self, lifetime: Lifetime) -> Mapping[str, str]:
        """Return the values of one lifetime by name."""
        return self.forever if lifetime is Lifetime.FOREVER else self.reboot

    def said(self) -> dict[tuple[Lifetime, str], StampedValue]:
        """Return every value, and what was deleted lately."""
        return {
            (lifetime, name): StampedValue(
                self.of(lifetime).get(name), known.get(name, Stamp(0, ""))
            )
            for lifetime in Lifetime
            for known in (self.by.get(lifetime, {}),)
            for name in {**self.of(lifetime), **known}
        }

    def __bool__(self) -> bool:
        """Whether there is any value."""
        return bool(self.forever or self.reboot)


EMPTY = AttributeRecord()


def apply_updates(values: AttributeRecord, change: Updates) -> AttributeRecord:
    """Return the values with what is news of this; the same instance if nothing is."""
    news = {key: said for key, said in change.items() if is_newer(values, key, said)}
    if not news:
        return values
    after = {lifetime: dict(values.of(lifetime)) for lifetime in Lifetime}
    by = {lifetime: dict(values.by.get(lifetime, {})) for lifetime in Lifetime}
    for (lifetime, name), said in news.items():
        after[lifetime].pop(name, None)
        by[lifetime][name] = said.by
        if said.value is not None:
            after[lifetime][name] = said.value
    for lifetime, known in by.items():
        deleted = [name for name in known if name not in after[lifetime]]
        for name in sorted(deleted, key=known.__getitem__)[:-DELETED_MAX]:
            del known[name]
    return replace(values, forever=after[Lifetime.FOREVER], reboot=after[Lifetime.REBOOT], by=by)


def is_newer(values: AttributeRecord, key: tuple[Lifetime, str], said: StampedValue) -> bool:
    """Tell whether this was set later than what is there."""
    lifetime, name = key
    there, known = values.of(lifetime), values.by.get(lifetime, {})
    if name in known or name in there:
        return said.by > known.get(name, Stamp(0, ""))
    # It may have been deleted before so many others that nobody knows of that any more.
    deleted = [by for one, by in known.items() if one not in there]
    return len(deleted) < DELETED_MAX or said.by > min(deleted)


def check_limits(name: str, value: str | None, values: AttributeRecord) -> None:
    """Raise AttributeRefused where these values, with this one in it, are too much."""
    if not name or len(name.encode()) > NAME_BYTES_MAX:
        raise InvalidAttributeError(f"the name of an attribute has 1 to {NAME_BYTES_MAX} bytes")
    if value is None:
        return
    if len(value.encode()) > VALUE_BYTES_MAX:
        raise InvalidAttributeError(
            f"the value of an attribute has at most {VALUE_BYTES_MAX} bytes"
        )
    if len(values.forever) + len(values.reboot) > NAMES_MAX:
        raise InvalidAttributeError(f"a node has at most {NAMES_MAX} attributes")
    if len(encode_record(values)) > RECORD_BYTES_MAX:
        raise InvalidAttributeError(
            f"the attributes of a node take at most {RECORD_BYTES_MAX >> 10} KiB in all"
        )


def encode_record(values: AttributeRecord) -> bytes:
    """Return the record."""
    return msgspec.json.encode(
        {
            **values.extra,
            "format": FORMAT,
            "boot": values.boot,
            "forever": dict(sorted(values.forever.items())),
            "reboot": dict(sorted(values.reboot.items())),
            "by": {lifetime: dict(sorted(known.items())) for lifetime, known in values.by.items()},
        }
    )


def decode_record(data: bytes) -> AttributeRecord:
    """Return what a record says. Raises msgspec.MsgspecError if it is none, or a newer one."""
    try:
        raw = msgspec.json.decode(data, type=dict[str, Any])
    except (RecursionError, UnicodeDecodeError) as error:
        raise msgspec.DecodeError(str(error)) from error
    if raw.pop("format", FORMAT) != FORMAT:
        raise msgspec.ValidationError("another version of hamgr wrote it")
    known: dict[str, Any] = {
        key: raw.pop(key) for key in ("forever", "reboot", "boot", "by") if key in raw
    }
    values = msgspec.convert({**known, "extra": raw}, type=AttributeRecord)
    return replace(
        values,
        by={
            lifetime: {name: by for name, by in told.items() if 0 < by.time < TIME_MAX}
            for lifetime, told in values.by.items()
        },
    )
