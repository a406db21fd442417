"""Positions in a replica set's oplog, written as "SET-ID TERM SECONDS INCREMENT" (rule M10)."""

from collections.abc import Mapping
from typing import Any

from bson import Timestamp
from pymongo.collection import Collection

from hamgr.databases.bootstrap.data_record import DataPosition


def position(system: str, hello: Mapping[str, Any]) -> DataPosition:
    """Return a primary's majority commit point or a secondary's last entry, given its `hello`."""
    name = "majorityOpTime" if hello["isWritablePrimary"] else "opTime"
    return position_at(system, hello.get("lastWrite", {}).get(name))


def position_at(system: str, optime: Mapping[str, Any] | None) -> DataPosition:
    """Return the position of an optime or an entry of the oplog."""
    if not optime or optime.get("t", 0) <= 0:
        return DataPosition()
    progress = int(optime["t"]), optime["ts"].time, optime["ts"].inc
    return DataPosition(progress, " ".join(map(str, (system, *progress))))


def contains(oplog: Collection[dict[str, Any]], system: str, wanted: DataPosition) -> bool:
    """Return whether a member of the set `system` has a position. Raises PyMongoError.

    The entry itself must exist, because restored data also gets later terms and timestamps.
    """
    if wanted.text.partition(" ")[0] != system:
        return False
    term, seconds, increment = wanted.progress
    timestamp = Timestamp(seconds, increment)
    fields = ("ts", "t")
    if entry := oplog.find_one({"ts": timestamp}, fields):
        return entry.get("t") == term
    # The oplog has a limited size, and an initial sync discards its earlier entries.
    oldest = oplog.find_one({}, fields, sort=[("$natural", 1)])
    return oldest is not None and oldest["ts"] > timestamp
