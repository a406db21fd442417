"""The heartbeat message (rule 1), and its fragmentation into datagrams.

Every fragment is a valid heartbeat with the urgent fields: sequence number, echo, suspicions and
ackers. Only group reports, epochs and relays are divided among the fragments, which may arrive in
any order.

Fragments of the same content share a `payload_id`. The ID stays the same while the content is
unchanged, so the next heartbeat replaces a lost fragment. A voter acks a peer only when it has all
fragments of the peer's current payload (rule 2.4).
"""

from collections.abc import Iterable
from functools import cached_property
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from hamgr.model.reasons import Reason
from hamgr.model.types import (
    NEVER,
    NO_LEASE_ID,
    Epoch,
    GroupName,
    LeaseId,
    LeaseState,
    NodeName,
    Readiness,
    Stray,
)

Number = Annotated[int, Meta(ge=0, lt=NEVER)]
"""A non-negative integer. The decoder checks its range."""
Score = Annotated[int, Meta(gt=-NEVER, lt=NEVER)]
REASON_MAX = 79
"""The maximum encoded size of the reason in a group report, in bytes."""


class Echo(NamedTuple):
    """The part of a heartbeat that tells the receiver which of its own heartbeats arrived last.

    Only regular heartbeats count, not replies. If `acked` is true, the echo is also an ack that
    extends the receiver's lease.
    """

    incarnation: Number
    generation: Number
    sent: Number
    """The `sent` field of that heartbeat, in nanoseconds on the receiver's clock."""
    acked: bool


class Handshake(NamedTuple):
    """Identifies a heartbeat of the receiver that the sender got but has not accepted (rule 3.5).

    It proves that the heartbeat that contains it is recent. Unlike an echo, it confirms nothing.
    """

    incarnation: Number
    sent: Number


class GroupReport(Struct, frozen=True, array_like=True, gc=False):
    """The sender's state for one group.

    To stay compatible with older versions, add new fields at the end and give them a default.
    """

    group: GroupName
    epoch: Number
    """The epoch under which the group is active on the sender, or 0."""
    released: Number
    """This incarnation is not active under any epoch up to this one, and never will be again."""
    eligible: bool
    """The sender's local conditions for the group hold, such as carrier and healthy services."""
    armed: bool
    """The deadman is armed for the group. This is false in maintenance."""
    up: bool = True
    """All services and VIPs of the group are up."""
    failed: bool = False
    """The sender is ineligible only because a service recently exceeded its failure limit."""
    score: Score = 0
    """The promotion score that the group's services report. Higher is better."""
    reason: Reason | None = None
    """Why the sender is ineligible or the group is not progressing. At most `REASON_MAX` bytes."""
    waiting: bool = False
    """The sender is holder or successor, but a constraint or local condition delays its start."""
    stop_failed: bool = False
    """A stop has failed, or `on_failure = "fence"` applies (rule 13.4)."""
    replica_starting: bool = False
    """The sender is ineligible only because a replica is starting or a check has no result."""
    health: Score = 0
    """The score from the sender's health attributes and weighted checks."""
    probe_pending: bool = False
    """In maintenance, probes have not yet ruled out an instance on the sender (rule 22.7)."""
    unsettled: bool = False
    """The sender is eligible only because a fault is being dampened, or has just recovered."""
    primary_term: Number = 0
    """The term in which the sender's member of a self-electing service is the primary, or 0."""
    switching_over: bool = False
    """The sender asks the self-electing service to make its member the primary (rule 30.5)."""
    stray: Stray = Stray.NONE
    """Whether a service may run on the sender although the group is not active there (31.5)."""
    resumable: bool = False
    """The sender has a suspended primary, which a new grant would resume (rule 32.4)."""
    prepared: Number = 0
    readiness: Readiness = Readiness.NOT_NEEDED
    """The result of the preparation that plan revision `prepared` ordered (rule 33.2)."""


class Relay(NamedTuple):
    """A voter's forwarded notice that another node has stopped a group and released its grant
    (protocol rule 12.1).
    """

    node: NodeName
    incarnation: Number
    group: GroupName
    released: Number


class Suspicion(NamedTuple):
    """A voter's declaration that it suspects a node and will no longer extend its lease.

    The promise is permanent for all lease IDs of the node up to the given one (protocol rule 8.3).
    """

    node: NodeName
    incarnation: Number
    generation: Number

    @property
    def lease_id(self) -> LeaseId:
        """The newest lease ID of the node that this suspicion covers."""
        return LeaseId(self.incarnation, self.generation)


FENCES_MAX = 2
"""The maximum number of fence reports in one heartbeat."""


class FenceReport(NamedTuple):
    """The sender is fencing a node or has fenced it (rule 13)."""

    node: NodeName
    incarnation: Number
    generation: Number
    confirmed: bool
    in_progress: bool = False
    """The sender is about to power the node off, or to power it on again after the fence."""

    @property
    def lease_id(self) -> LeaseId:
        """The newest lease ID of the fenced node that the fence ends."""
        return LeaseId(self.incarnation, self.generation)


class AttributeUpdate(NamedTuple):
    """A change of a node attribute, sent in a heartbeat because it cannot reach the receiver
    through ZooKeeper (protocol rule 1.5).
    """

    time: Number
    by: str
    """The node that set the attribute at `time`. Empty means the sender."""
    of: str
    """The node to which the attribute belongs. Empty means the receiver."""
    name: str
    value: str | None
    forever: bool


class Heartbeat(Struct, frozen=True, kw_only=True, array_like=True, dict=True):
    """A heartbeat for one receiver.

    To stay compatible with older versions, add new fields at the end and give them a default.
    """

    cluster: str
    """The cluster ID, or empty if the sender does not know it yet."""
    sender: Annotated[NodeName, Meta(min_length=1)]
    incarnation: Number
    generation: Number
    sequence: Number
    """Increases by 1 with each heartbeat to this receiver."""
    sent: Number
    """The send time in nanoseconds on the sender's monotonic clock."""
    is_reply: bool
    """The heartbeat is an immediate reply (rule 1.6). Replies are never replied to."""
    lease_state: str
    """The value of the sender's `LeaseState`, or empty if it is unknown."""
    expired: bool
    lease: Number
    """The sender's lease length in nanoseconds."""
    revision: Number
    """The revision of the plan that the sender has read."""
    voters: Number
    """The number of the voter set that the sender has read."""
    lateness: Number
    """The most recent delay of the sender's event loop, in nanoseconds."""
    echo: Echo | None
    groups: tuple[GroupReport, ...] = ()
    suspicions: tuple[Suspicion, ...] = ()
    relays: tuple[Relay, ...] = ()
    ackers: tuple[NodeName, ...] = ()
    """The voters from which the sender has unexpired acks."""
    epochs: tuple[tuple[GroupName, Number], ...] = ()
    """The highest epoch known to be in use for each group. Sent between voters (rule 1.2)."""
    config: str = ""
    """The digest of the sender's configuration."""
    version: str = ""
    stale_suspicions: tuple[NodeName, ...] = ()
    """The voters that suspect the sender although they receive its heartbeats (rule 19.1)."""
    fragment: Number = 0
    """The index of this fragment, starting at 0."""
    fragment_count: Number = 1
    zk_usable: bool = True
    """ZooKeeper is usable on the sender. A node without it cannot be leader (rule 15.5)."""
    payload_id: Number = 0
    """Identifies the content that the fragments share. It changes when that content changes."""
    misses: bool = False
    """The sender has recently missed heartbeats from the receiver (rule 1.8)."""
    shutting_down: bool = False
    """The sender is shutting down, and acks only while a peer depends on it (rule 21.6)."""
    fences: tuple[FenceReport, ...] = ()
    attribute_updates: tuple[AttributeUpdate, ...] = ()
    boot: str = ""
    """Identifies the current boot of the sender's machine (rule 26.1)."""
    time: Number = 0
    """The sender's value of the cluster-wide clock that orders attribute updates, in nanoseconds.
    """
    has_orphans: bool = False
    """Services that were removed from the sender's configuration have not stopped yet."""
    handshake: Handshake | None = None
    received_rings: Number = 0
    """The rings on which the sender receives the receiver, as a bit mask (rule 12.15)."""
    other_rings: Number = 0
    """The rings with VIPs on which the sender and a third node receive each other."""
    disk_failed: bool = False
    """Writes to the sender's state directory fail or hang."""
    protection_failed: bool = False
    """A configured protection cannot work on the sender. This affects only `hamgr status`."""
    fallback: Number = 0
    """`Plan.fallback` as the sender has read it. The sender follows rule 20.4."""

    @property
    def lease_id(self) -> LeaseId:
        """The sender's lease ID: its incarnation and generation."""
        return LeaseId(self.incarnation, self.generation) if self.incarnation else NO_LEASE_ID

    @cached_property
    def decision_fields(self) -> tuple[object, ...]:
        """The values of the fields that affect decisions. If one changes, the receiver decides
        again.
        """
        return (
            self.incarnation,
            self.generation,
            self.expired,
            self.lease_state,
            self.revision,
            self.voters,
            self.groups,
            self.suspicions,
            self.relays,
            self.stale_suspicions,
            self.ackers,
            self.epochs,
            self.zk_usable,
            self.shutting_down,
            self.fences,
            self.received_rings,
            self.other_rings,
        )

    def report(self, group: GroupName) -> GroupReport | None:
        """Return the sender's report on a group, or None if it sent none."""
        return self._reports.get(group)

    @cached_property
    def _reports(self) -> dict[GroupName, GroupReport]:
        return {report.group: report for report in self.groups}


VOTERS_MAX = 7
"""The maximum number of voters. More would add heartbeat traffic for little extra tolerance."""


class Reassembler:
    """Joins the heartbeat fragments of one peer."""

    __slots__ = ("_fragments", "_key", "_last_complete", "is_complete")

    def __init__(self) -> None:
        self._key = (0, 0, 0)
        self._fragments: dict[int, tuple[GroupReport, ...]] = {}
        """The group reports of the current payload, by fragment index."""
        self._last_complete: tuple[GroupReport, ...] = ()
        """The group reports of the last payload that arrived completely."""
        self.is_complete = False
        """All fragments of the current payload have arrived."""

    def is_missing(self, fragment: Heartbeat) -> bool:
        """Return whether this is a fragment that has not been received before."""
        return fragment.fragment_count > 1 and not (
            self._key == _key(fragment) and fragment.fragment in self._fragments
        )

    def add_fragment(self, fragment: Heartbeat) -> Heartbeat:
        """Add a fragment of the peer's newest heartbeat, and return the heartbeat as assembled so
        far.

        Groups in fragments that are still missing keep their state from the last complete
        heartbeat.
        """
        if fragment.incarnation != self._key[0]:
            self._last_complete = ()
        if self._key != _key(fragment):
            self._key = _key(fragment)
            self._fragments = {}
        if fragment.fragment_count == 1:
            self._last_complete = fragment.groups
            self.is_complete = True
            return fragment
        self._fragments[fragment.fragment] = fragment.groups
        self.is_complete = len(self._fragments) == fragment.fragment_count
        reports = tuple(report for reports in self._fragments.values() for report in reports)
        if self.is_complete:
            self._last_complete = reports
        latest = {report.group: report for report in (*self._last_complete, *reports)}
        return replace(fragment, groups=tuple(latest.values()))


def _key(fragment: Heartbeat) -> tuple[int, int, int]:
    return fragment.incarnation, fragment.payload_id, fragment.fragment_count


BODY_MAX = 1171
"""The maximum size of an encoded heartbeat: `codec.DATAGRAM_MAX` less the header and MAC."""
ROOM_MIN = 276
"""Bytes that the fixed fields must leave for the largest group report and an attribute update."""
ATTRIBUTE_BYTES = 97
"""Bytes reserved in every heartbeat for an attribute update with a promotion score."""

_LARGEST = 2**63 - 1
_NUMBER = 2**31
"""An upper bound for incarnations, generations and revisions."""
_ENCODER = msgspec.msgpack.Encoder()
_RECEIPTS = (Echo(_NUMBER, _NUMBER, _LARGEST, acked=True), Handshake(_NUMBER, _LARGEST))
RECIPIENT_BYTES = len(_ENCODER.encode(_RECEIPTS)) + 4 * 5 + 3 * 4 + 8
"""The maximum size of the fields that are filled in after fragmentation: echo, handshake, sequence
number, send time, three fragment fields and three list lengths.
"""


def fixed_bytes(nodes: Iterable[NodeName]) -> int:
    """Return the worst-case size in bytes of a heartbeat without per-group state, for these nodes.

    In the worst case, the seven longest names are voters. A node that the sender suspects is
    unreachable, so it is not counted again in `ackers` or `stale_suspicions`.
    """
    names = sorted(nodes, key=len, reverse=True)
    voters = tuple(names[:VOTERS_MAX])
    suspicions = tuple(Suspicion(name, _NUMBER, _NUMBER) for name in names[VOTERS_MAX:])
    worst = Heartbeat(
        cluster="c" * 32,
        sender=names[0],
        incarnation=_NUMBER,
        generation=_NUMBER,
        sequence=0,
        sent=_LARGEST,
        is_reply=True,
        lease_state=max((state.value for state in LeaseState), key=len),
        expired=True,
        lease=_LARGEST,
        revision=_NUMBER,
        voters=_NUMBER,
        lateness=_LARGEST,
        echo=None,
        suspicions=suspicions,
        ackers=voters[1:],  # A node neither acknowledges nor suspects itself.
        config="d" * 16,
        version="v" * 16,
        stale_suspicions=voters,
        boot="b" * 8,
        time=_LARGEST,
        fallback=_NUMBER,
        fences=tuple(
            FenceReport(name, _NUMBER, _NUMBER, confirmed=True, in_progress=True)
            for name in names[:FENCES_MAX]
        ),
    )
    return size(worst) + RECIPIENT_BYTES + _excess(names)


def _excess(nodes: Iterable[NodeName]) -> int:
    """Return the bytes by which a node's name can make an update exceed `ATTRIBUTE_BYTES`."""
    return max(0, *(len(name) - 32 for name in nodes))


def size(value: object) -> int:
    """Return the encoded size of a heartbeat or a part of it, in bytes."""
    return len(_ENCODER.encode(value))


Entry = GroupReport | Relay | tuple[GroupName, Epoch]
"""An item that can be placed in any fragment."""


class Fragmenter:
    """Splits this node's heartbeats into fragments that each fit into a datagram."""

    def __init__(self, nodes: Iterable[NodeName], odd_ids: bool = False) -> None:
        """Create a fragmenter for a cluster with these nodes.

        Fragments that belong together share a payload ID. `odd_ids` selects odd instead of even
        IDs, so that two fragmenters of a node never use the same one.
        """
        self._payload_id = int(odd_ids)
        self._chunks: list[list[Entry]] = []
        """Computed once per payload, because a receiver combines fragments of several sends."""
        self.configure(nodes)

    def configure(self, nodes: Iterable[NodeName]) -> None:
        """Recompute how much group state fits in a fragment, given the cluster's node names.

        The next `split` starts a new set of fragments, with a new payload ID.
        """
        names = tuple(nodes)
        self._capacity = BODY_MAX - fixed_bytes(names) - ATTRIBUTE_BYTES
        self._reserved = RECIPIENT_BYTES + ATTRIBUTE_BYTES + _excess(names)
        self._payload: tuple[object, ...] = ()

    def split(self, body: Heartbeat) -> list[Heartbeat]:
        """Return the fragments of a heartbeat, or `[body]` if it fits into one datagram.

        The caller fills in the fields that differ per receiver afterwards.
        """
        if size(body) + self._reserved <= BODY_MAX:
            return [body]
        payload = (body.groups, body.epochs, body.relays)
        if payload != self._payload:
            self._payload = payload
            self._payload_id += 2
            self._chunks = list(_chunks((*body.groups, *body.epochs, *body.relays), self._capacity))
        return [
            _fragment(body, chunk, index, len(self._chunks), self._payload_id)
            for index, chunk in enumerate(self._chunks)
        ]


def _chunks(entries: Iterable[Entry], capacity: int) -> Iterable[list[Entry]]:
    """Yield consecutive lists of entries of up to `capacity` bytes. At least one is yielded."""
    chunk: list[Entry] = []
    remaining = capacity
    for entry in entries:
        needed = size(entry)
        if needed > remaining and chunk:
            yield chunk
            chunk = []
            remaining = capacity
        chunk.append(entry)
        remaining -= needed
    yield chunk


def _fragment(
    body: Heartbeat, chunk: list[Entry], index: int, count: int, payload_id: int
) -> Heartbeat:
    return replace(
        body,
        fragment=index,
        fragment_count=count,
        payload_id=payload_id,
        groups=tuple(entry for entry in chunk if isinstance(entry, GroupReport)),
        relays=tuple(entry for entry in chunk if isinstance(entry, Relay)),
        epochs=tuple(entry for entry in chunk if not isinstance(entry, GroupReport | Relay)),
    )
