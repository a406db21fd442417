"""Signs, verifies and bounds-checks every record in ZooKeeper (protocol rule 29).

A znode holds one JSON object:

    {"cluster": "<cluster ID>", "key": "<fingerprint>", "created": 4294967301, "version": 7,
     "mac": "<32 hex digits>", "record": {...}}

The MAC is keyed BLAKE2b (RFC 7693, section 2.9) over the path and all other fields. `created` and
`version` are the czxid and the data version that the znode has after the write. ZooKeeper assigns
both and never repeats the pair, so a copy of an earlier record is not valid.

A writer cannot know the czxid of a znode that it creates, and then signs `created` as 0. Such a
record could be replayed by deleting and recreating the znode. Records that are unsafe to replay are
therefore written in two steps: a placeholder whose `record` is null, and then the record.
"""

import hmac
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec import Raw, Struct

from hamgr.adapters.attributes.records import decode_record
from hamgr.adapters.drill.results import StoredResults
from hamgr.adapters.fence.last_tests import record_of
from hamgr.model.codec import (
    NewerFormatError,
    decode,
    fingerprint,
    mac_state,
    parse_json,
    record_type,
)
from hamgr.model.jobs import JobHistory
from hamgr.model.records import CONFIG, REQUESTS, ROOT, Root
from hamgr.model.types import NodeName, Rejection

SESSIONS = "sessions"
ATTRIBUTES = "attributes"
"""The parent of the attribute records: one per node, and one for the whole cluster."""
DRILLS = "drills"
"""The parent of the record with the results of the latest drills."""
JOBS = "jobs"
"""The parent of the records with the latest runs: one per job."""
FENCE_TESTS = "fence-tests"
"""The parent of the fence test records: one per node that has passed a test."""

ZNODE_BYTES_MAX = 960 << 10
"""Leaves room for the rest of a transaction within ZooKeeper's limit (jute.maxbuffer, 1 MiB)."""
PLACEHOLDER = b"null"


class AgentSession(Struct, frozen=True, kw_only=True):
    """The ephemeral record of a connected agent."""

    node: NodeName
    version: str
    macs: tuple[str, ...] = ()
    """The MAC addresses with which the node answers for VIPs."""


class Znode(NamedTuple):
    """The data of a znode, with the numbers that ZooKeeper has assigned to it."""

    data: bytes
    version: int
    created: int
    """The czxid: the ID of the transaction that created the znode."""


class Verified(NamedTuple):
    """An authentic and valid record."""

    body: bytes
    """The record as JSON."""
    value: Any
    """The decoded record. Its type depends on the path."""
    key: str
    """The fingerprint of the key that signed the record."""


class RecordRejectedError(Exception):
    """A znode holds no usable record. The message quotes no unauthenticated data."""

    def __init__(self, kind: Rejection, message: str) -> None:
        super().__init__(message)
        self.kind = kind


class UnwritableRecordError(Exception):
    """A record was not signed, because hamgr would reject it on reading."""


class _Envelope(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    cluster: str
    key: str
    created: int
    version: int
    mac: str
    record: Raw


class RecordCodec:
    """Converts between the records of one cluster and the data of their znodes."""

    def __init__(
        self, cluster: str, keys: Sequence[bytes], saved_id: Callable[[], str] = str
    ) -> None:
        """Sign with the first of `keys` and accept all of them.

        `cluster` is the cluster's name. `saved_id` returns the cluster ID in the node's state
        directory, or "" if the ID must be taken from the root record.
        """
        self._name = cluster
        self._saved_id = saved_id
        self._root_ids: tuple[str, ...] = ()
        self.use_keys(keys)

    def use_keys(self, keys: Sequence[bytes]) -> None:
        """Replace the keys. The first one signs."""
        self._macs = {fingerprint(key): mac_state(self._name, key, b"hamgr-record") for key in keys}
        self.signing_key = fingerprint(keys[0])

    @property
    def cluster_ids(self) -> tuple[str, ...]:
        """The cluster's ID, followed by those that rebuilds replaced. Empty while unknown."""
        return self._root_ids or tuple(filter(None, [self._saved_id()]))

    def adopt(self, root: Root) -> bool:
        """Take the IDs from an authentic root record. Return False if it is another cluster's."""
        ids = (root.cluster_id, *root.follows)
        saved = self._saved_id()
        if saved and not {saved, *self._root_ids} & {*ids}:
            return False
        self._root_ids = ids
        return True

    def sign(
        self, path: str, body: bytes, version: int, created: int, cluster_id: str = ""
    ) -> bytes:
        """Return the data for a znode that will have `version` and the czxid `created`.

        `created` is 0 if it is unknown. `cluster_id` overrides the current ID. Raises
        UnwritableRecordError if the cluster ID is unknown or the result could not be read back.
        """
        cluster = cluster_id or next(iter(self.cluster_ids), "")
        if not cluster:
            raise UnwritableRecordError("the cluster has not been initialized yet")
        envelope = _Envelope(
            cluster=cluster,
            key=self.signing_key,
            created=created,
            version=version,
            mac="",
            record=Raw(body),
        )
        envelope = msgspec.structs.replace(envelope, mac=self._mac(path, envelope))
        data = msgspec.json.encode(envelope)
        try:
            _content(path, self._authentic(path, Znode(data, version, created)))
        except RecordRejectedError as error:
            raise UnwritableRecordError(
                f"the record {path!r} was not written, because {error}"
            ) from None
        return data

    def verify(self, path: str, znode: Znode) -> Verified | None:
        """Return the record in a znode, or None if the record has not been written yet.

        Raises RecordRejectedError, and no other exception, for any other data.
        """
        if path == ROOT and not znode.data and znode.version == 0:
            return None  # Agents create the root znode before its record.
        envelope = self._authentic(path, znode)
        if path != ROOT and envelope.cluster not in self.cluster_ids:
            raise RecordRejectedError(Rejection.CLUSTER, "it belongs to another cluster ID")
        return _content(path, envelope)

    def _authentic(self, path: str, znode: Znode) -> _Envelope:
        if not znode.data:
            raise _invalid("it has no data")
        if len(znode.data) > ZNODE_BYTES_MAX:
            raise _invalid(f"it is larger than {ZNODE_BYTES_MAX >> 10} KiB")
        try:
            envelope = msgspec.json.decode(znode.data, type=_Envelope)
        except (msgspec.MsgspecError, UnicodeError, RecursionError):
            raise _invalid("it is not signed") from None
        if envelope.key not in self._macs:
            raise RecordRejectedError(
                Rejection.KEY, "it names a key that is not in this node's key file"
            )
        if not hmac.compare_digest(envelope.mac.encode(), self._mac(path, envelope).encode()):
            raise _invalid("its signature is wrong")
        if envelope.version != znode.version or envelope.created not in (0, znode.created):
            raise _invalid("it is a copy of an earlier record")
        return envelope

    def _mac(self, path: str, envelope: _Envelope) -> str:
        mac = self._macs[envelope.key].copy()
        # A JSON array delimits itself, so the boundary between it and the record is unambiguous.
        mac.update(
            msgspec.json.encode((path, envelope.cluster, envelope.created, envelope.version))
        )
        mac.update(bytes(envelope.record))
        return mac.hexdigest()


def needs_placeholder(path: str) -> bool:
    """Return whether the record at a path is valid only if it is bound to its znode's czxid."""
    return path == CONFIG or path.startswith((f"{REQUESTS}/", f"{SESSIONS}/"))


def _content(path: str, envelope: _Envelope) -> Verified | None:
    """Decode and check the record in an authentic envelope. Raises RecordRejectedError."""
    body = bytes(envelope.record)
    if needs_placeholder(path):
        if body == PLACEHOLDER and envelope.version == 0:
            return None
        if not envelope.created:
            raise _invalid("it is not bound to its znode")
    try:
        return Verified(body, _decode(path, body), envelope.key)
    except NewerFormatError as error:
        raise RecordRejectedError(Rejection.FORMAT, str(error)) from None
    except msgspec.MsgspecError as error:
        raise _invalid(f"it is invalid: {error}") from None


def _decode(path: str, body: bytes) -> Any:
    if record_type(path) is not None:
        return decode(path, body)
    fields = parse_json(body)
    folder = path.partition("/")[0]
    if folder == ATTRIBUTES:
        return decode_record(body)
    if folder == FENCE_TESTS:
        return record_of(fields)
    if folder == DRILLS:
        return msgspec.convert(fields, type=StoredResults)
    if folder == JOBS:
        return msgspec.convert(fields, type=JobHistory)
    if folder == SESSIONS:
        return msgspec.convert(fields, type=AgentSession)
    raise msgspec.ValidationError("no record belongs at this path")


def _invalid(message: str) -> RecordRejectedError:
    return RecordRejectedError(Rejection.INVALID, message)
