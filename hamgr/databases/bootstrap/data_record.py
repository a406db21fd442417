"""The identity and position of a self-electing database, as all nodes remember them (rule M10).

Invariant: within a generation, a node's record never decreases, and only data that contains the
record advances it.

As in rule R10, every node keeps the highest value that it has learned of, passes it on in its
reports, and saves it without waiting. Only the driver can tell whether data contains a position.
"""

from typing import NamedTuple


class DataPosition(NamedTuple):
    """A point in the history of one database."""

    progress: tuple[int, ...] = ()
    """A key that is greater for a later position of the same database."""
    text: str = ""
    """The database's identity and the position, in the driver's format; "" without data."""


class DataRecord(NamedTuple):
    """A position that the database has committed. The greater of two records is the newer one."""

    generation: int = 0
    """How often an operator has accepted a loss."""
    position: DataPosition = DataPosition()


class Comparison(NamedTuple):
    """The result of comparing a server's data with a record that was known beforehand."""

    record: DataRecord
    is_contained: bool
    position: DataPosition = DataPosition()
    """What a primary has committed durably, or the end of another member's data."""


class RecordKeeper:
    """One node's copy of the record, and how the local data relates to it."""

    def __init__(self) -> None:
        self.record = DataRecord()
        self._comparison: Comparison | None = None
        self._was_stopped = False

    @property
    def position(self) -> DataPosition:
        """The position of the local data at the last comparison."""
        return self._comparison.position if self._comparison else DataPosition()

    @property
    def lacks_data(self) -> bool:
        """Whether the local data was found to be empty, foreign or older than the record."""
        return self._comparison is not None and not self._comparison.is_contained

    @property
    def is_verified(self) -> bool:
        """Whether the local data contained the record at the last comparison."""
        return self._comparison is not None and self._comparison.is_contained

    @property
    def is_unverified(self) -> bool:
        """Whether the data may have been replaced since it was last compared."""
        return self._was_stopped and bool(self.record.position.text)

    @property
    def is_current(self) -> bool:
        """Whether the local data is known to contain the newest record."""
        last = self._comparison
        is_contained = last is not None and last.is_contained and last.record == self.record
        return is_contained or not self.record.position.text

    def recall(self, record: DataRecord) -> None:
        """Take note of a saved record or a peer's."""
        # A node whose state was restored with its data learns of the loss only from its peers.
        self.record = max(self.record, record)

    def observe(self, comparison: Comparison | None, *, is_stopped: bool) -> None:
        """Store a comparison. Without one, the last remains valid while the server runs."""
        # The data of a stopped server can be replaced, and would pass on the earlier comparison.
        if is_stopped or comparison is not None:
            self._comparison = None if is_stopped else comparison
            self._was_stopped = is_stopped

    def advance(self) -> None:
        """Record what the local primary has committed, unless it lacks what is recorded."""
        # A restored primary that went on writing would overtake the record, and hide the loss.
        if self.is_current and self.position.text:
            self.recall(DataRecord(self.record.generation, self.position))

    def accept_loss(self) -> None:
        """Replace the record with the position of the local data."""
        # Without a new generation, the peers' higher position would replace this one again.
        self.record = DataRecord(self.record.generation + 1, self.position)
