"""The ZooKeeper record with the results of the latest drills."""

from collections.abc import Callable, Iterable

import msgspec
from msgspec import Struct

from hamgr.model.drill import DrillResult, DrillState

RECORD = "results"
RESULTS_MAX = 20
"""Every status contains the results. `hamgr web` keeps older ones for the report."""


class StoredResults(Struct, frozen=True):
    """The content of the record."""

    results: tuple[DrillResult, ...] = ()


class DrillResults:
    """Caches and merges the record for adapters.zookeeper.shared_records.

    Every agent keeps what it has read, and so restores the record if ZooKeeper loses it.
    """

    def __init__(self) -> None:
        self.latest: tuple[DrillResult, ...] = ()
        """The results, oldest first."""
        self.publish: Callable[[str], None] = lambda name: None
        """Callback that requests the record to be written."""

    def add(self, result: DrillResult) -> None:
        """Add a result, or complete an unfinished one."""
        self.latest = _merged((*self.latest, result))
        self.publish(RECORD)

    def names(self) -> tuple[str, ...]:
        """Return the names of the records to follow."""
        return (RECORD,)

    def read(self, name: str, data: bytes | None) -> None:
        """Add the results of a record that was read. None means that it does not exist."""
        if name == RECORD:
            self.latest = _merged((*self.latest, *_decoded(data)))

    def merged(self, name: str, data: bytes | None) -> bytes | None:
        """Return the new contents of a record, given its current data, or None for no change."""
        stored = _decoded(data)
        wanted = _merged((*self.latest, *stored))
        if name != RECORD or wanted == stored:
            return None
        return msgspec.json.encode(StoredResults(wanted))


def _decoded(data: bytes | None) -> tuple[DrillResult, ...]:
    """Decode a record, which the record codec has already validated."""
    return msgspec.json.decode(data, type=StoredResults).results if data else ()


def _merged(results: Iterable[DrillResult]) -> tuple[DrillResult, ...]:
    finished_last = sorted(results, key=lambda result: result.state is not DrillState.UNFINISHED)
    unique = {result.id: result for result in finished_last}
    return tuple(sorted(unique.values(), key=lambda result: (result.at, result.id)))[-RESULTS_MAX:]
