"""Access to the cluster's records: `ZooKeeper` for the agent, `connected` for commands."""

from hamgr.adapters.zookeeper.access import OPEN, Access, AccessError, describe_tls_error
from hamgr.adapters.zookeeper.client import NotSent
from hamgr.adapters.zookeeper.coordinator import ZooKeeper
from hamgr.adapters.zookeeper.records import (
    RecordCodec,
    RecordRejectedError,
    UnwritableRecordError,
)
from hamgr.adapters.zookeeper.session import NotAnswered, deadline_for
from hamgr.adapters.zookeeper.tree import TimedHistoryEntry, Tree, connected

__all__ = [
    "OPEN",
    "Access",
    "AccessError",
    "TimedHistoryEntry",
    "NotAnswered",
    "NotSent",
    "RecordCodec",
    "RecordRejectedError",
    "Tree",
    "UnwritableRecordError",
    "ZooKeeper",
    "connected",
    "deadline_for",
    "describe_tls_error",
]
