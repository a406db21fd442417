"""Describes ZooKeeper records that failed authentication or validation (protocol rule 29)."""

from collections.abc import Iterator, Mapping

from hamgr.model.records import ESSENTIAL, MEMBERS
from hamgr.model.types import Rejection
from hamgr.ports import RejectedRecord
from hamgr.status.model import (
    Problem,
    ProblemCode,
    degraded,
)

_REBUILD = "run `hamgr rebuild` on one node"
_INTRUDER = "check which clients can write to ZooKeeper"
_REMEDIES = {
    Rejection.KEY: f"compare `hamgr key show` on all nodes, and if the keys agree, {_REBUILD}",
    Rejection.CLUSTER: _REBUILD,
    Rejection.FORMAT: "it stays unchanged until then",
    Rejection.ACL: "restore its ACL, or check user and password_file in [zookeeper]",
}


def rejected_record_problems(rejected: Mapping[str, RejectedRecord]) -> Iterator[Problem]:
    """Yield one problem for each record."""
    for path, record in rejected.items():
        yield degraded(ProblemCode.RECORD_REJECTED, path, *_text_and_remedy(path, record))


def describe_rejection(path: str, record: RejectedRecord) -> str:
    """Return a message that names a record, the reason for its rejection, and the remedy."""
    return "; ".join(_text_and_remedy(path, record))


def _text_and_remedy(path: str, record: RejectedRecord) -> tuple[str, str]:
    subject = f"the ZooKeeper record {path or 'root'!r}"
    if record.repaired:
        return (
            f"{subject} was repaired or removed within the last minute, because {record.reason}",
            _INTRUDER,
        )
    if record.kind in _REMEDIES:
        remedy = _REMEDIES[record.kind]
    elif path in ESSENTIAL:
        remedy = f"{_INTRUDER}, then {_REBUILD}"
    elif path.startswith(f"{MEMBERS}/"):
        remedy = f"{_INTRUDER}; the node's agent repairs it, or else {_REBUILD}"
    else:
        remedy = f"{_INTRUDER}; running agents repair it, or else {_REBUILD}"
    return f"{subject} is ignored, because {record.reason}", remedy
