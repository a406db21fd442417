"""ZooKeeper records of the last successful fence test of each node.

A record has the fields `format`, `at`, `by`, `devices` and `wiring`. The agent that ran the test
writes it. Every agent caches all records and restores them if ZooKeeper loses its data. Of two
concurrent tests, the one written last wins, regardless of wall clocks.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from hamgr.model.types import NodeName
from hamgr.ports import FenceTestRecord

log = logging.getLogger(__name__)

FORMAT = 1
RECORD_S = 5.0
"""How long a test waits for its record to be written. The agent keeps trying after that."""


class FenceTestRecords:
    """Caches and merges the fence test records for adapters.zookeeper.shared_records."""

    def __init__(self, wiring: Mapping[NodeName, str]) -> None:
        """`wiring` maps each node that has fence devices to a digest of their settings."""
        self._wiring = wiring
        self._known: dict[NodeName, FenceTestRecord | None] = {}
        """The records as last read. None means that the record does not exist."""
        self._pending: dict[NodeName, FenceTestRecord] = {}
        """Records that have not been written to ZooKeeper yet."""
        self.publish: Callable[[NodeName], None] = lambda node: None
        """Callback that requests the record of a node to be read or written."""
        self._changed = asyncio.Event()

    def configure(self, wiring: Mapping[NodeName, str]) -> None:
        """Use the device digests of a new configuration."""
        self._wiring = wiring
        for node in wiring:
            if node not in self._known:
                self.publish(node)

    async def passed(self, node: NodeName, test: FenceTestRecord) -> bool:
        """Record that all devices of a node passed a test. Return whether ZooKeeper stored it."""
        test = self._pending[node] = replace(test, wiring=self._wiring.get(node, ""))
        self.publish(node)
        try:
            async with asyncio.timeout(RECORD_S):
                while self._pending.get(node) is test:
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            return False
        return True

    def last(self) -> dict[NodeName, FenceTestRecord | None]:
        """Return the last successful test of each node whose record has been read.

        The value is None if the node has never been tested with its current device settings.
        """
        return {
            node: test and test.if_devices_match(self._wiring.get(node, ""))
            for node, test in {**self._known, **self._pending}.items()
        }

    # Interface for adapters.zookeeper.shared_records

    def names(self) -> tuple[str, ...]:
        """Return the names of the records to follow."""
        return tuple(dict.fromkeys((*self._wiring, *self._known, *self._pending)))

    def read(self, name: str, data: bytes | None) -> None:
        """Update the cache with a record that was read. None means that it does not exist."""
        try:
            found = decoded(data) if data is not None else None
        except msgspec.MsgspecError as error:
            log.error("cannot read the fence test record of %s: %s", name, error)
            return
        known = self._known.get(name)
        pending = self._pending.get(name)
        if found is None and known is not None:
            # hamgr never deletes these records, so this one was lost. Restore it.
            self._pending.setdefault(name, known)
        elif found is not None and found == pending:
            del self._pending[name]
        self._known[name] = found
        self._changed.set()

    def merged(self, name: str, data: bytes | None) -> bytes | None:
        """Return the new contents of a record, given its current data, or None for no change."""
        wanted = self._pending.get(name)
        if wanted is None:
            return None
        try:
            stored = decoded(data) if data is not None else None
        except msgspec.MsgspecError:
            return None  # `read` has already logged the error.
        return encoded(wanted) if wanted != stored else None


def encoded(test: FenceTestRecord) -> bytes:
    """Encode a fence test record as JSON."""
    return msgspec.json.encode({"format": FORMAT, **msgspec.to_builtins(test)})


def decoded(data: bytes) -> FenceTestRecord:
    """Decode a fence test record. Raises msgspec.MsgspecError for bad data or another format."""
    try:
        raw = msgspec.json.decode(data, type=dict[str, Any])
    except (RecursionError, UnicodeDecodeError) as error:
        raise msgspec.DecodeError(str(error)) from error
    return record_of(raw)


def record_of(fields: dict[str, Any]) -> FenceTestRecord:
    """Convert decoded JSON fields to a fence test record. Raises like `decoded`."""
    if fields.get("format", FORMAT) != FORMAT:
        raise msgspec.ValidationError("it was written by another version of hamgr")
    return msgspec.convert(fields, type=FenceTestRecord)
