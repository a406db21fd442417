"""Encoding of datagrams and ZooKeeper records.

Every datagram has these fields (sizes in bytes):

    magic 4 | format 1 | cluster 4 | key 4 | other key 4 | MAC 16 | msgpack body

The MAC is keyed BLAKE2b (RFC 7693, section 2.9). It covers the datagram and the receiver's name,
so that an attacker cannot redirect an ack to another node (rule 3.1). The MAC key is derived from
the key file and the cluster name, so two clusters can share a key file.

`cluster` and `key` are short hashes. They let the receiver drop foreign datagrams cheaply and
report a wrong key file. `other key` is the second key that the sender accepts, or zeros. It shows
the progress of a key rotation.

The body is decoded only after the MAC is verified, and every number is range-checked. The engine
rejects replays by incarnation and sequence number. Newer versions may append fields to `Heartbeat`
and `GroupReport`, which older versions skip. Changing a tuple such as `Echo` needs a new format.

Records are JSON objects. Unknown fields are preserved when a record is rewritten, so that different
versions can run in one cluster. A version that changes the meaning of a field raises the record
format. A node that refuses a record keeps its previous copy, and cannot overwrite the record
because its compare-and-set uses the previous version. `hamgr.adapters.zookeeper.records` signs the
records.
"""

import hmac
import struct
from collections.abc import Sequence
from enum import Enum
from hashlib import blake2b
from typing import Any, NamedTuple, TypeVar

import msgspec
from msgspec import Struct

from hamgr.model.heartbeat import BODY_MAX, REASON_MAX, Heartbeat, size
from hamgr.model.records import (
    CONFIG,
    FORMAT,
    HISTORY,
    LEADER,
    MEMBERS,
    PLAN,
    REQUESTS,
    ROOT,
    ConfigRecord,
    GroupPlan,
    History,
    Leader,
    MemberRecord,
    Plan,
    Record,
    Request,
    Root,
)
from hamgr.model.types import NEVER, LeaseState, NodeName

DATAGRAM_MAX = 1204
"""The size limit of agents' datagrams in bytes. With 48 bytes of UDP and IPv6 headers, it fits the
minimum IPv6 MTU of 1,280 (RFC 8200, section 5), so IP never fragments a heartbeat.
"""
FRAGMENTS_MAX = 100
KEY_MIN = 32
"""The minimum key length in bytes."""

_HEADER = struct.Struct("!4sB4s8s")
KEYS = slice(9, 17)
"""The position of the two key IDs in a datagram: the signing key, then the other key."""
_NO_KEY = bytes(4)
_MAC_SIZE = 16
_BODY_AT = _HEADER.size + _MAC_SIZE
assert _BODY_AT + BODY_MAX == DATAGRAM_MAX
_LEASE_STATES = frozenset(("", *(state.value for state in LeaseState)))


T = TypeVar("T")


class WireFormat(NamedTuple):
    """One kind of datagram. The MAC covers the magic number and the version."""

    magic: bytes
    version: int
    size_max: int
    """In bytes, including the header."""


HEARTBEATS = WireFormat(b"hamg", 2, DATAGRAM_MAX)
AGENT_MESSAGES = WireFormat(b"hams", 3, DATAGRAM_MAX)
"""Status transfers and drills (rules 1.9 and 1.10)."""
NOTICES = WireFormat(b"hamr", 1, DATAGRAM_MAX)
"""The cluster IDs that a recovery has replaced, separated by spaces (rule 28.4)."""
WORKER_MESSAGES = WireFormat(b"hamw", 2, 65507)
"""The reports and operations of database workers. IP may fragment them."""


class DropReason(str, Enum):
    """The reason for which a received datagram was dropped."""

    FOREIGN = "foreign"
    """The magic number or the size is wrong, so hamgr did not send the datagram."""
    FORMAT = "format"
    """The sender runs a version of hamgr with another wire format."""
    CLUSTER = "cluster"
    """The sender belongs to a cluster with another name."""
    KEY = "key"
    """The datagram is signed with a key that is not in this node's key file."""
    MAC = "mac"
    """The MAC is wrong. The datagram is corrupted, forged, or addressed to another node."""
    MALFORMED = "malformed"
    """The MAC is correct but the body is invalid. The sender is faulty or incompatible."""
    STALE = "stale"
    """The message is authentic, but echoes no recent stamp of the receiver (rule 1.11)."""


class DatagramCodec:
    """Signs and verifies the datagrams of one cluster."""

    def __init__(self, cluster: str, keys: Sequence[bytes]) -> None:
        """Sign with the first of `keys` and accept any of them.

        To rotate keys without losing heartbeats, add the new key in second place on every node,
        then move it to first place on every node, and then remove the old key. Raises ValueError
        unless there are one or two keys of at least `KEY_MIN` bytes.
        """
        if not 1 <= len(keys) <= 2:
            raise ValueError(f"expected one or two cluster keys, got {len(keys)}")
        if any(len(key) < KEY_MIN for key in keys):
            raise ValueError(f"a cluster key must have at least {KEY_MIN} bytes")
        self._cluster = _short_hash(cluster.encode(), b"hamgr-cluster")
        self._macs = {_key_id(key): mac_state(cluster, key, b"hamgr-heartbeat") for key in keys}
        ids = [*map(_key_id, keys), _NO_KEY]
        self._key_ids = ids[0] + ids[1]
        self._signing_key = ids[0]

    @property
    def keys(self) -> tuple[str, ...]:
        """The fingerprints of the keys, starting with the signing key."""
        return fingerprints(self._key_ids)

    def sign(self, body: bytes, to: str, kind: WireFormat) -> bytes:
        """Return the signed datagram for receiver `to`."""
        header = _HEADER.pack(kind.magic, kind.version, self._cluster, self._key_ids)
        return header + self._mac(self._signing_key, header, to, body) + body

    def verify(self, datagram: bytes, to: str, kind: WireFormat) -> bytes | DropReason:
        """Return the body of an authentic datagram for receiver `to`, or the reason to drop it."""
        if not (_BODY_AT < len(datagram) <= kind.size_max and datagram.startswith(kind.magic)):
            return DropReason.FOREIGN
        _, version, cluster, key_ids = _HEADER.unpack_from(datagram)
        key = key_ids[:4]
        if version != kind.version:
            return DropReason.FORMAT
        if cluster != self._cluster:
            return DropReason.CLUSTER
        if key not in self._macs:
            return DropReason.KEY
        header = datagram[: _HEADER.size]
        body = datagram[_BODY_AT:]
        if not hmac.compare_digest(
            self._mac(key, header, to, body), datagram[_HEADER.size : _BODY_AT]
        ):
            return DropReason.MAC
        return body

    def _mac(self, key: bytes, header: bytes, to: str, body: bytes) -> bytes:
        mac = self._macs[key].copy()
        mac.update(header)
        mac.update(to.encode() + b"\0")  # Names contain no NUL, so the boundary is unambiguous.
        mac.update(body)
        return mac.digest()


class HeartbeatCodec(DatagramCodec):
    """Also encodes and decodes heartbeats."""

    def __init__(self, cluster: str, keys: Sequence[bytes]) -> None:
        super().__init__(cluster, keys)
        self._encoder = msgspec.msgpack.Encoder()
        self._decoder = msgspec.msgpack.Decoder(Heartbeat)

    def encode(self, heartbeat: Heartbeat, to: NodeName) -> bytes:
        """Return the signed datagram for receiver `to`.

        The heartbeat must fit into `BODY_MAX` bytes. `Fragmenter` ensures this.
        """
        body = self._encoder.encode(heartbeat)
        assert len(body) <= BODY_MAX, f"heartbeat of {len(body)} bytes exceeds {BODY_MAX}"
        return self.sign(body, to, HEARTBEATS)

    def decode(self, datagram: bytes, to: NodeName) -> Heartbeat | DropReason:
        """Return the heartbeat addressed to node `to`, or the reason to drop the datagram.

        This method raises no exception for any input.
        """
        body = self.verify(datagram, to, HEARTBEATS)
        if isinstance(body, DropReason):
            return body
        heartbeat = unpack(self._decoder, body)
        return heartbeat if heartbeat is not None and _is_valid(heartbeat) else DropReason.MALFORMED


def unpack(decoder: "msgspec.msgpack.Decoder[T]", body: bytes) -> T | None:
    """Return the value in an authenticated MessagePack body, or None if it is invalid."""
    try:
        return decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None


def fingerprint(key: bytes) -> str:
    """Return the key's public ID as 8 hex digits. Every datagram carries this ID."""
    return _key_id(key).hex()


def fingerprints(ids: bytes) -> tuple[str, ...]:
    """Return the IDs of the sender's one or two cluster keys, given `datagram[KEYS]`. The ID of the
    signing key comes first.
    """
    return tuple(key_id.hex() for key_id in (ids[:4], ids[4:]) if key_id != _NO_KEY)


def _key_id(key: bytes) -> bytes:
    return _short_hash(key, b"hamgr-key")


def _short_hash(data: bytes, purpose: bytes) -> bytes:
    return blake2b(data, digest_size=4, person=purpose).digest()


def mac_state(cluster: str, key: bytes, purpose: bytes) -> blake2b:
    """Return a hash object whose key is derived for a cluster name and a purpose.

    Copying the object for each message is cheaper than rekeying.
    """
    root = blake2b(key, digest_size=32, person=b"hamgr-root").digest()
    derived = blake2b(cluster.encode(), key=root, digest_size=32, person=purpose)
    return blake2b(key=derived.digest(), digest_size=_MAC_SIZE)


def _is_valid(heartbeat: Heartbeat) -> bool:
    """Return whether a decoded heartbeat meets constraints that its field types cannot express."""
    for report in heartbeat.groups:
        if report.reason is not None and size(report.reason) > REASON_MAX:
            return False
    return (
        heartbeat.lease_state in _LEASE_STATES
        and heartbeat.fragment < heartbeat.fragment_count <= FRAGMENTS_MAX
    )


_TOO_DEEP = "the record is nested too deeply"
_FIXED: dict[str, type[Record]] = {ROOT: Root, LEADER: Leader, PLAN: Plan, CONFIG: ConfigRecord}
_LISTED: dict[str, type[Record]] = {MEMBERS: MemberRecord, REQUESTS: Request, HISTORY: History}


DEPTH_MAX = 32
"""The maximum nesting depth of a record, including unknown fields. Without a limit, a record near
the parser's recursion limit could be read but not written back.
"""


COUNTER_LIMIT = 1 << 53
"""The exclusive limit of revisions, epochs and other integers in the engine's records. It leaves
room for arithmetic below the limit of heartbeats, and all JSON tools represent such integers.
"""


class NewerFormatError(msgspec.ValidationError):
    """A record has a higher format number than this version of hamgr supports."""


class OlderFormatError(msgspec.ValidationError):
    """A record has a format number that this version of hamgr no longer supports."""


def record_type(path: str) -> type[Record] | None:
    """Return the record class that belongs at a ZooKeeper path, or None if no record does."""
    if path in _FIXED:
        return _FIXED[path]
    folder, slash, name = path.partition("/")
    return _LISTED.get(folder) if slash and name and "/" not in name else None


def encode(record: Record) -> bytes:
    """Return a record as JSON, including the unknown fields with which it was read."""
    raw = msgspec.to_builtins(record)
    if isinstance(record, Plan):
        raw["groups"] = {name: _with_extra(group) for name, group in raw["groups"].items()}
    return msgspec.json.encode(_with_extra(raw))


def decode(path: str, data: bytes) -> Record:
    """Decode the record stored at a path.

    Raises msgspec.ValidationError or msgspec.DecodeError if the data is not a valid record. The
    subclasses NewerFormatError and OlderFormatError report an unsupported format. Raises
    LookupError if the path holds no record type.
    """
    kind = record_type(path)
    if kind is None:
        raise LookupError(f"{path!r} is not the path of a record")
    raw = parse_json(data, COUNTER_LIMIT)
    _check_format(raw.get("format", FORMAT))
    if kind is Plan and isinstance(raw.get("groups"), dict):
        raw["groups"] = {
            name: _split_extra(GroupPlan, group)
            for name, group in raw["groups"].items()
            if isinstance(group, dict)
        }
    return msgspec.convert(_split_extra(kind, raw), type=kind)


def _check_format(number: object) -> None:
    if not isinstance(number, int):
        return  # The conversion to a record reports the wrong type.
    if number > FORMAT:
        raise NewerFormatError(
            f"the record has format {number}, but this version of hamgr supports only format "
            f"{FORMAT}; upgrade hamgr on this node"
        )
    if number < FORMAT:
        raise OlderFormatError(
            f"the record has format {number}, but this version of hamgr supports only format "
            f"{FORMAT}; stop all agents, delete the cluster's data in ZooKeeper and the agents' "
            "state directories, then start the agents again"
        )


def parse_json(data: bytes, limit: int = NEVER) -> dict[str, Any]:
    """Parse a JSON object. Raises msgspec.MsgspecError if it is invalid or exceeds the limits.

    Integers must be at least 0 and less than `limit`, and nesting must not exceed `DEPTH_MAX`.
    """
    try:
        raw = msgspec.json.decode(data, type=dict[str, Any])
    except RecursionError:
        raise msgspec.DecodeError(_TOO_DEEP) from None
    except UnicodeDecodeError as error:
        raise msgspec.DecodeError(f"the record is not valid UTF-8: {error.reason}") from None
    level: list[Any] = [raw]
    for _ in range(DEPTH_MAX):
        for value in level:
            if isinstance(value, int) and not 0 <= value < limit:
                raise msgspec.ValidationError(f"integer {value} is out of range (0 to {limit - 1})")
        level = [
            inner
            for value in level
            if isinstance(value, dict | list)
            for inner in (value.values() if isinstance(value, dict) else value)
        ]
    if level:
        raise msgspec.DecodeError(_TOO_DEEP)
    return raw


def _split_extra(kind: type[Struct], raw: dict[str, Any]) -> dict[str, Any]:
    known = set(kind.__struct_fields__) - {"extra"}
    extra = {key: value for key, value in raw.items() if key not in known}
    return {**{key: raw[key] for key in raw if key in known}, "extra": extra}


def _with_extra(raw: dict[str, Any]) -> dict[str, Any]:
    return {**raw.pop("extra"), **raw}
