"""Property tests for heartbeat fragmentation (rules 1 to 3) and record encoding.

The generated clusters reach the maximum name lengths and number sizes.
"""

from random import Random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from hamgr.model import codec
from hamgr.model.codec import COUNTER_LIMIT, DATAGRAM_MAX, DropReason, HeartbeatCodec
from hamgr.model.heartbeat import (
    BODY_MAX,
    ROOM_MIN,
    VOTERS_MAX,
    AttributeUpdate,
    Echo,
    Fragmenter,
    GroupReport,
    Heartbeat,
    Reassembler,
    Relay,
    Suspicion,
    fixed_bytes,
)
from hamgr.model.records import (
    CONFIG,
    HISTORY,
    LEADER,
    MEMBERS,
    PLAN,
    REQUESTS,
    ROOT,
    ConfigRecord,
    Grant,
    GroupPlan,
    History,
    Leader,
    MemberRecord,
    Plan,
    Record,
    Request,
    Root,
    Voters,
)
from hamgr.model.timing import Timing
from hamgr.model.types import NEVER, Maintenance, MemberState, RequestKind

pytestmark = pytest.mark.quick


CODEC = HeartbeatCodec("crm", [bytes(range(32))])
COUNT = 2**31
"""An upper bound for incarnations, generations and revisions."""
LETTERS = "abcdefghijklmnopqrstuvwxyz0123456789"


def _names(kind: str, count: int, length: int) -> tuple[str, ...]:
    return tuple(f"{kind}{number}".ljust(length, "x")[:32] for number in range(count))


def _body(rng: Random, nodes: tuple[str, ...], groups: tuple[str, ...]) -> Heartbeat:
    """Return a large heartbeat from the first node. Each other node is an acker or is suspected."""
    worst = rng.random() < 0.5

    def number() -> int:
        return NEVER - 1 if worst else rng.choice((0, 1, 127, 10**6, 2**40, NEVER - 1))

    def count() -> int:
        return COUNT if worst else rng.choice((0, 1, 255, COUNT))

    voters = tuple(rng.sample(nodes, min(len(nodes), VOTERS_MAX)))
    suspected = [node for node in nodes if node not in voters]
    return Heartbeat(
        cluster="c" * 32,
        sender=nodes[0],
        incarnation=count() or 1,
        generation=count(),
        sequence=0,
        sent=number(),
        is_reply=False,
        lease_state="settling",
        expired=rng.random() < 0.5,
        lease=number(),
        revision=count(),
        voters=count(),
        lateness=number(),
        echo=None,
        groups=tuple(
            GroupReport(name, number(), number(), *(rng.random() < 0.5 for _ in range(4)))
            for name in groups
        ),
        suspicions=tuple(Suspicion(node, count(), count()) for node in suspected),
        relays=tuple(
            Relay(rng.choice(nodes), count(), name, number())
            for name in groups
            if rng.random() < 0.3
        ),
        ackers=voters[1:],
        epochs=tuple((name, number()) for name in groups if rng.random() < 0.5),
        config="d" * 16,
        version="v" * 16,
        stale_suspicions=voters,
    )


LONGEST_UPDATE = AttributeUpdate(COUNT, "", "", f"master-{'g' * 32}-{'s' * 32}", "-INFINITY", False)
"""A replica must learn immediately that it may not be promoted."""

clusters = st.tuples(
    st.integers(2, 16), st.integers(0, 60), st.integers(3, 32), st.integers(0, 2**32)
).filter(lambda shape: fixed_bytes(_names("node", shape[0], shape[2])) + ROOM_MIN <= BODY_MAX)
"""(nodes, groups, name length, seed), limited to clusters that pass configuration validation."""


def _fragmented(shape: tuple[int, int, int, int]) -> tuple[Heartbeat, list[Heartbeat], Random]:
    count, groups, length, seed = shape
    rng, nodes = Random(seed), _names("node", count, length)
    body = _body(rng, nodes, _names("group", groups, length))
    fragments = [
        replace(fragment, sequence=COUNT, misses=True, echo=Echo(COUNT, COUNT, NEVER - 1, True))
        for fragment in Fragmenter(nodes).split(body)
    ]
    return body, fragments, rng


@given(clusters)
def test_every_fragment_fits_a_datagram_and_round_trips(
    shape: tuple[int, int, int, int],
) -> None:
    body, fragments, _ = _fragmented(shape)
    for fragment in fragments:
        datagram = CODEC.encode(fragment, "n2")
        assert len(datagram) <= DATAGRAM_MAX
        assert CODEC.decode(datagram, "n2") == fragment
        for field in ("suspicions", "ackers", "stale_suspicions", "lease_id", "expired", "lease"):
            assert getattr(fragment, field) == getattr(body, field), "every fragment has this field"
        assert (
            len(CODEC.encode(replace(fragment, attribute_updates=(LONGEST_UPDATE,)), "n2"))
            <= DATAGRAM_MAX
        )
    for field in ("groups", "epochs", "relays"):
        assert [item for fragment in fragments for item in getattr(fragment, field)] == [
            *getattr(body, field)
        ]


@given(clusters)
def test_reassembly_tolerates_reordered_and_duplicated_fragments(
    shape: tuple[int, int, int, int],
) -> None:
    """Rule 2.4: the payload is complete exactly when every fragment has arrived."""
    body, fragments, rng = _fragmented(shape)
    reassembler, received, joined = Reassembler(), set[int](), body
    arriving = [*fragments, *rng.sample(fragments, rng.randint(0, len(fragments)))]
    rng.shuffle(arriving)
    for fragment in arriving:
        assert reassembler.is_missing(fragment) == (
            fragment.fragment_count > 1 and fragment.fragment not in received
        )
        joined = reassembler.add_fragment(fragment)
        received.add(fragment.fragment)
        assert reassembler.is_complete == (len(received) == len(fragments))
    assert {*joined.groups} == {*body.groups} and len(joined.groups) == len(body.groups)


@given(
    st.lists(st.tuples(st.integers(0, 30), st.integers(0, 2**16)), min_size=1, max_size=5),
    st.integers(0, 2**32),
)
def test_fragments_of_different_payloads_are_not_mixed(
    payloads: list[tuple[int, int]], seed: int
) -> None:
    """A complete payload contains exactly the newest reports, whatever was lost before."""
    nodes, rng, reassembler = _names("node", 3, 32), Random(seed), Reassembler()
    fragmenter = Fragmenter(nodes)
    for groups, body_seed in payloads:
        body = _body(Random(body_seed), nodes, _names("group", groups, 32))
        body = replace(body, incarnation=1)
        arriving = fragmenter.split(body)
        rng.shuffle(arriving)
        if rng.random() < 0.5:
            arriving.pop()
        for fragment in arriving:
            joined = reassembler.add_fragment(fragment)
            assert not reassembler.is_complete or {*joined.groups} == {*body.groups}


@given(st.lists(st.text(LETTERS, min_size=1, max_size=32), min_size=1, max_size=16, unique=True))
def test_sixteen_nodes_leave_room_for_reports_unless_names_are_very_long(
    names: list[str],
) -> None:
    """Configuration validation rejects the clusters whose names are too long."""
    capacity = BODY_MAX - fixed_bytes(names)
    assert capacity >= ROOM_MIN or sum(map(len, names)) > 200
    assert fixed_bytes(names) == fixed_bytes(reversed(names))


@pytest.mark.parametrize(("count", "length"), [(3, 64), (5, 45), (7, 35)])
def test_names_of_the_documented_length_fit(count: int, length: int) -> None:
    """A new heartbeat field must not invalidate the configuration of a running cluster."""
    names = [str(number).zfill(length) for number in range(count)]
    assert fixed_bytes(names) + ROOM_MIN <= BODY_MAX


numbers = st.integers(0, COUNTER_LIMIT - 1)
small = st.integers(0, 5)
text = st.text(max_size=8)
extras = st.dictionaries(st.sampled_from(("mood", "colour")), st.none() | text | small, max_size=2)
grants = st.builds(Grant, node=text, incarnation=numbers, generation=small, epoch=numbers)
grant_lists = st.lists(grants, max_size=2).map(tuple)
texts = st.lists(text, max_size=3).map(tuple)
times = st.builds(
    Timing, interval=numbers, lease=numbers, failure_timeout=numbers, lease_ttl=numbers
)
records = st.one_of(
    st.tuples(st.just(ROOT), st.builds(Root, cluster_id=text, follows=texts, extra=extras)),
    st.tuples(st.just(LEADER), st.builds(Leader, term=numbers, node=text, extra=extras)),
    st.tuples(
        st.just(f"{MEMBERS}/n1"),
        st.builds(
            MemberRecord,
            incarnation=numbers,
            generation=numbers,
            by=text,
            reason=text,
            extra=extras,
            state=st.sampled_from(MemberState),
        ),
    ),
    st.tuples(
        st.just(CONFIG), st.builds(ConfigRecord, revision=numbers, document=text, extra=extras)
    ),
    st.tuples(
        st.just(f"{REQUESTS}/1"),
        st.builds(
            Request,
            id=text,
            kind=st.sampled_from(RequestKind),
            group=text,
            voters=texts,
            times=st.none() | times,
            confirmed=st.booleans(),
            extra=extras,
        ),
    ),
    st.tuples(st.just(f"{HISTORY}/1"), st.builds(History, revision=numbers, by=text, lines=texts)),
    st.tuples(
        st.just(PLAN),
        st.builds(
            Plan,
            revision=numbers,
            by=text,
            times=times,
            standby=texts,
            generation_bump=text,
            extra=extras,
            voters=st.builds(Voters, number=numbers, names=texts, outgoing=texts, pending=texts),
            groups=st.dictionaries(
                text,
                st.builds(
                    GroupPlan,
                    holder=st.none() | grants,
                    successor=st.none() | grants,
                    revoked=grant_lists,
                    handover=st.booleans(),
                    maintenance=st.sampled_from(Maintenance),
                    max_epoch=numbers,
                    unclean=grant_lists,
                    extra=extras,
                ),
                max_size=2,
            ),
        ),
    ),
)


@pytest.mark.ci
@given(records)
def test_record_round_trip(written: tuple[str, Record]) -> None:
    """Unknown fields survive, also inside the plan's groups, as rolling upgrades require."""
    path, record = written
    assert codec.decode(path, codec.encode(record)) == record


@given(records, st.integers(0, 2**32))
def test_corrupted_record_is_decoded_or_rejected(written: tuple[str, Record], seed: int) -> None:
    """Decoding raises only msgspec errors, and every decoded record can be encoded again."""
    path, record = written
    rng, data = Random(seed), bytearray(codec.encode(record))
    for _ in range(rng.randint(1, 4)):
        at = rng.randrange(len(data))
        data[at : at + rng.randint(0, 2)] = rng.choice(
            (b"", b'"', b"{}", b"[", b"null", b"-1", b"9" * 30, b"1e400", b"\xff", b"\\u0000")
        )
    try:
        read = codec.decode(path, bytes(data))
    except msgspec.MsgspecError:
        return
    assert codec.decode(path, codec.encode(read)) == read


@settings(max_examples=300)
@given(
    st.sampled_from((ROOT, LEADER, PLAN, CONFIG, f"{MEMBERS}/n1", f"{REQUESTS}/1")),
    st.binary(max_size=60)
    | st.recursive(
        st.none() | st.booleans() | st.floats() | st.integers(-(2**70), 2**70) | text,
        lambda inner: (
            st.lists(inner, max_size=3)
            | st.dictionaries(
                st.sampled_from((*Plan.__struct_fields__, *MemberRecord.__struct_fields__)),
                inner,
                max_size=5,
            )
        ),
    ).map(lambda value: msgspec.json.encode(_sized(value))),
)
def test_arbitrary_bytes_are_decoded_or_rejected(path: str, data: bytes) -> None:
    try:
        codec.encode(codec.decode(path, data))
    except msgspec.MsgspecError:
        return


def _sized(value: object) -> object:
    """Replace integers beyond 64 bits with raw JSON, because the encoder may refuse them."""
    match value:
        case dict():
            return {key: _sized(item) for key, item in value.items()}
        case list():
            return [_sized(item) for item in value]
        case int() if not -(2**63) <= value < 2**64:
            return msgspec.Raw(str(value).encode())
    return value


@given(st.binary(min_size=1, max_size=BODY_MAX), st.binary(max_size=1300))
def test_any_datagram_gives_a_heartbeat_or_a_drop_reason(body: bytes, noise: bytes) -> None:
    """This holds for authentic and for unauthenticated datagrams."""
    signed = CODEC.sign(body, "n2", codec.HEARTBEATS)
    assert isinstance(CODEC.decode(signed, "n2"), Heartbeat | DropReason)
    assert isinstance(CODEC.decode(noise, "n2"), DropReason)
