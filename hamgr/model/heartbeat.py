"""What one node tells another in one datagram (rule 1).

A heartbeat that is too long for one datagram goes out in parts.

Every part carries all that must never wait: sequence number, echo, accusations, credits, scars.
Only the words on groups are dealt out to the parts, which may arrive in any order. What the parts
of one *wording* say belongs together: a voter credits nobody of whose present wording it has not
heard every part (rule 2 asks for the epochs of all groups), and a part that was lost comes again
with the next interval, under the same number while nothing has changed.

How much room a heartbeat takes in a datagram.

Splits a heartbeat that is too long for one datagram (see `hamgr.model.heartbeat`).
"""

from collections.abc import Iterable
from functools import cached_property
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from hamgr.model.reasons import Reason
from hamgr.model.types import NEVER, NO_LEASE_ID, Epoch, GroupName, LeaseId, NodeName

Number = Annotated[int, Meta(ge=0, lt=NEVER)]
"""Whatever counts or measures: decoding looks at its range."""
Score = Annotated[int, Meta(gt=-NEVER, lt=NEVER)]
REASON_MAX = 80
"""The maximum encoded size of the reason in a group report, in bytes."""


class Echo(NamedTuple):
    """The newest heartbeat heard from the receiver: the credit, if it is credited."""

    incarnation: Number
    generation: Number
    sent: Number
    """On the receiver's own clock, in nanoseconds: the send time that its heartbeat carried."""
    acked: bool


class GroupReport(Struct, frozen=True, array_like=True, gc=False):
    """What the sender says of one group in which it has a right, or had one in this incarnation."""

    group: GroupName
    epoch: Number
    """The epoch under which it is active; 0 when it is not."""
    released: Number
    """Not active under any epoch up to this one, and never will be again in this incarnation."""
    eligible: bool
    """Its own conditions for the group hold (carrier, services)."""
    armed: bool
    """The dead-man's switch guards the group (false in maintenance)."""
    up: bool = True
    """All of it is started: services and addresses."""
    failed: bool = False
    """Not fit for one reason alone: a service failed there beyond its limit, lately."""
    score: Score = 0
    """How well the node would do as the active one, by the word of its services."""
    reason: Reason | None = None
    """Why it is not fit, or what does not go on there, in words; cut off at WHY_MAX bytes."""
    waits: bool = False
    """It has the right to start it, now or as heir, and another group keeps it from that. In
    maintenance: it has yet to find that nothing of it runs there."""
    stop_failed: bool = False
    """The node cannot get rid of it: a stop has failed, or it asks to be fenced."""
    replica_starting: bool = False
    """Not fit yet for one reason alone: a replica has still to be started there."""


class Relay(NamedTuple):
    """Another node's `done`, passed on by a voter that heard it (rule 12)."""

    node: NodeName
    incarnation: Number
    group: GroupName
    released: Number


class Suspicion(NamedTuple):
    """The sender's promise never again to credit this node up to and including this round."""

    node: NodeName
    incarnation: Number
    generation: Number

    @property
    def lease_id(self) -> LeaseId:
        """The life that is accused, with all earlier ones."""
        return LeaseId(self.incarnation, self.generation)


FENCES_MAX = 2
"""Nodes of whose fencing a heartbeat speaks at most: until the plan has it."""


class FenceReport(NamedTuple):
    """That the sender cuts a node off by its fence devices, or has done so (rule 13)."""

    node: NodeName
    incarnation: Number
    generation: Number
    confirmed: bool
    in_progress: bool = False
    """The sender is about to cut it off, or to switch it on again after that."""

    @property
    def lease_id(self) -> LeaseId:
        """The life that is over, with all earlier ones."""
        return LeaseId(self.incarnation, self.generation)


class AttributeUpdate(NamedTuple):
    """An attribute `of` a node (empty: the receiver) that ZooKeeper does not carry to it now."""

    time: Number
    by: str
    """Who set it at that time; empty: the sender."""
    of: str
    name: str
    value: str | None
    forever: bool


class Heartbeat(Struct, frozen=True, kw_only=True, array_like=True, dict=True):
    """One heartbeat to one receiver. New fields go to the end, with a default."""

    cluster: str
    """The cluster id, empty before it is known."""
    sender: Annotated[NodeName, Meta(min_length=1)]
    incarnation: Number
    generation: Number
    sequence: Number
    """Counted for each receiver."""
    sent: Number
    """On the sender's monotonic clock, in nanoseconds."""
    is_reply: bool
    """Sent at once for a heartbeat of a holder or heir; never answered."""
    lease_state: str
    """The seat state, empty before it is known."""
    expired: bool
    lease: Number
    """The lease length in use, in nanoseconds."""
    revision: Number
    voters: Number
    """Of the plan, and of the voter set, that were read."""
    lateness: Number
    """The worst lateness of the sender's own loop in the last second."""
    echo: Echo | None
    groups: tuple[GroupReport, ...] = ()
    suspicions: tuple[Suspicion, ...] = ()
    relays: tuple[Relay, ...] = ()
    ackers: tuple[NodeName, ...] = ()
    """Voters whose credits the sender holds and which have not run out."""
    epochs: tuple[tuple[GroupName, Number], ...] = ()
    """The greatest epoch heard in use, for voters (rule 2)."""
    config: str = ""
    """Digest of the configuration in use."""
    version: str = ""
    stale_suspicions: tuple[NodeName, ...] = ()
    """Voters that accuse the sender's present life and yet hear it (rule 19)."""
    fragment: Number = 0
    """Number of this part, from 0, where what is said does not fit into one datagram."""
    fragment_count: Number = 1
    zk_usable: bool = True
    """The sender reads ZooKeeper, and trusts what it reads (rule 15: else it cannot lead)."""
    payload_id: Number = 0
    """Number of what the parts say together on groups: another one whenever that changes."""
    misses: bool = False
    """The sender has lately missed heartbeats of the receiver."""
    shutting_down: bool = False
    """It stops in order, and credits for as long as somebody needs it (rule 21)."""
    fences: tuple[FenceReport, ...] = ()
    attribute_updates: tuple[AttributeUpdate, ...] = ()
    boot: str = ""
    """Names this boot of the sender's machine."""
    time: Number = 0
    """By the clock that all nodes share, in nanoseconds: attributes are dated by it."""
    has_orphans: bool = False
    """Something is still to be stopped there that its configuration has no more."""

    @property
    def lease_id(self) -> LeaseId:
        """The incarnation and round that the sender speaks for."""
        return LeaseId(self.incarnation, self.generation) if self.incarnation else NO_LEASE_ID

    @cached_property
    def decision_fields(self) -> tuple[object, ...]:
        """What of it a decision may rest on, beside its time and its echo."""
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
        )

    def report(self, group: GroupName) -> GroupReport | None:
        """Return the sender's word on one group, if it says any."""
        return self._words.get(group)

    @cached_property
    def _words(self) -> dict[GroupName, GroupReport]:
        return {word.group: word for word in self.groups}


VOTERS_MAX = 7
"""Beyond seven, every voter more costs heartbeats and makes nothing safer (as in ZooKeeper)."""


class Reassembler:
    """Puts together what one peer says in parts."""

    __slots__ = ("_before", "_key", "_pieces", "is_complete")

    def __init__(self) -> None:
        self._key = (0, 0, 0)
        self._pieces: dict[int, tuple[GroupReport, ...]] = {}
        """The words of this wording's parts."""
        self._before: tuple[GroupReport, ...] = ()
        """What it said last that was heard as a whole."""
        self.is_complete = False
        """All parts of its present wording were heard."""

    def is_missing(self, part: Heartbeat) -> bool:
        """Tell whether this part of its wording was not heard yet."""
        return part.fragment_count > 1 and not (
            self._key == _key(part) and part.fragment in self._pieces
        )

    def add_fragment(self, part: Heartbeat) -> Heartbeat:
        """Return a heartbeat with all words of its wording; where one is missing, the one before.

        The part belongs to the newest heartbeat heard (rule 3).
        """
        if part.incarnation != self._key[0]:
            self._before = ()
        if self._key != _key(part):
            self._key, self._pieces = _key(part), {}
        if part.fragment_count == 1:
            self._before, self.is_complete = part.groups, True
            return part
        self._pieces[part.fragment] = part.groups
        self.is_complete = len(self._pieces) == part.fragment_count
        words = tuple(word for words in self._pieces.values() for word in words)
        if self.is_complete:
            self._before = words
        latest = {word.group: word for word in (*self._before, *words)}
        return replace(part, groups=tuple(latest.values()))


def _key(part: Heartbeat) -> tuple[int, int, int]:
    return part.incarnation, part.payload_id, part.fragment_count


BODY_MAX = 1171
"""Bytes of an encoded heartbeat: 1,204 (see `wire`) less the head and the MAC."""
ROOM_MIN = 256
"""Bytes that must be left for words and a note; the longest word on a group takes 148."""
ATTRIBUTE_BYTES = 97
"""Are left free in every heartbeat: what a promotion score of another node takes at most."""

_LARGEST = 2**63 - 1
_NUMBER = 2**31
"""No incarnation, round or revision gets so far."""
_ENCODER = msgspec.msgpack.Encoder()
RECIPIENT_BYTES = len(_ENCODER.encode(Echo(_NUMBER, _NUMBER, _LARGEST, True))) + 4 * 5 + 3 * 4 + 8
"""At most: echo, sequence, time, the three numbers of a part, and how long three lists are."""


def fixed_bytes(nodes: Iterable[NodeName]) -> int:
    """Return how long a heartbeat of such a cluster can be before it says a word on groups.

    At worst the seven longest names vote. A node that is accused is not heard, and so neither
    credits nor accuses the sender (rule 19).
    """
    names = sorted(nodes, key=len, reverse=True)
    voting = tuple(names[:VOTERS_MAX])
    accused = tuple(Suspicion(name, _NUMBER, _NUMBER) for name in names[VOTERS_MAX:])
    worst = Heartbeat(
        cluster="c" * 32,
        sender=names[0],
        incarnation=_NUMBER,
        generation=_NUMBER,
        sequence=0,
        sent=_LARGEST,
        is_reply=True,
        lease_state="settling",
        expired=True,
        lease=_LARGEST,
        revision=_NUMBER,
        voters=_NUMBER,
        lateness=_LARGEST,
        echo=None,
        suspicions=accused,
        ackers=voting,
        config="d" * 16,
        version="v" * 16,
        stale_suspicions=voting,
        boot="b" * 8,
        time=_LARGEST,
        fences=tuple(
            FenceReport(name, _NUMBER, _NUMBER, True, True) for name in names[:FENCES_MAX]
        ),
    )
    return size(worst) + RECIPIENT_BYTES


def size(said: object) -> int:
    """Return how many bytes this takes in a datagram."""
    return len(_ENCODER.encode(said))


Said = GroupReport | Relay | tuple[GroupName, Epoch]


class Fragmenter:
    """Splits what one node says, and numbers its wordings: evenly, or oddly."""

    def __init__(self, nodes: Iterable[NodeName], odd_ids: bool = False) -> None:
        self._wording = int(odd_ids)
        self._shares: list[list[Said]] = []
        """Dealt once a wording: parts of two deals would leave gaps."""
        self.configure(nodes)

    def configure(self, nodes: Iterable[NodeName]) -> None:
        """Make room for these names. What is said is dealt anew, under a number of its own."""
        self._room = BODY_MAX - fixed_bytes(nodes) - ATTRIBUTE_BYTES
        self._said: tuple[object, ...] = ()

    def split(self, body: Heartbeat) -> list[Heartbeat]:
        """Return the parts of a heartbeat that has yet to be addressed: mostly one, itself."""
        if size(body) + RECIPIENT_BYTES + ATTRIBUTE_BYTES <= BODY_MAX:
            return [body]
        said = (body.groups, body.epochs, body.relays)
        if said != self._said:
            self._said = said
            self._wording += 2
            self._shares = list(_deal((*body.groups, *body.epochs, *body.relays), self._room))
        return [
            _part(body, share, number, len(self._shares), self._wording)
            for number, share in enumerate(self._shares)
        ]


def _deal(said: Iterable[Said], limit: int) -> Iterable[list[Said]]:
    """Yield shares that fit into that many bytes, in order; the last may be empty."""
    share: list[Said] = []
    left = limit
    for one in said:
        needed = size(one)
        if needed > left and share:
            yield share
            share, left = [], limit
        share.append(one)
        left -= needed
    yield share


def _part(frame: Heartbeat, share: list[Said], number: int, of: int, wording: int) -> Heartbeat:
    return replace(
        frame,
        fragment=number,
        fragment_count=of,
        payload_id=wording,
        groups=tuple(one for one in share if isinstance(one, GroupReport)),
        relays=tuple(one for one in share if isinstance(one, Relay)),
        epochs=tuple(one for one in share if not isinstance(one, GroupReport | Relay)),
    )
