"""Encoding and authentication of heartbeat datagrams."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hamgr.model.codec import (
    DATAGRAM_MAX,
    KEYS,
    DropReason,
    HeartbeatCodec,
    fingerprint,
    fingerprints,
)
from hamgr.model.heartbeat import REASON_MAX, Echo, GroupReport, Heartbeat, Relay, Suspicion
from hamgr.model.reasons import Code, truncate
from hamgr.model.types import NEVER, LeaseState
from tests.support.heartbeats import heartbeat

pytestmark = pytest.mark.quick


KEY = bytes(range(32))
OTHER_KEY = bytes(range(1, 33))
CODEC = HeartbeatCodec("crm", [KEY])

numbers = st.integers(0, NEVER - 1)
names = st.text(min_size=1, max_size=12)
reasons = st.text(max_size=REASON_MAX).map(
    lambda text: truncate(Code.ZK_UNSAFE_TIMING(detail=text), REASON_MAX)
)
few = 4
heartbeats = st.builds(
    Heartbeat,
    cluster=st.text(max_size=20),
    sender=names,
    incarnation=numbers,
    generation=numbers,
    sequence=numbers,
    sent=numbers,
    is_reply=st.booleans(),
    lease_state=st.sampled_from(["", *(state.value for state in LeaseState)]),
    expired=st.booleans(),
    lease=numbers,
    revision=numbers,
    voters=numbers,
    lateness=numbers,
    echo=st.none() | st.builds(Echo, numbers, numbers, numbers, st.booleans()),
    groups=st.lists(
        st.builds(
            GroupReport,
            names,
            numbers,
            numbers,
            st.booleans(),
            st.booleans(),
            score=numbers,
            reason=st.none() | reasons,
        ),
        max_size=few,
    ).map(tuple),
    suspicions=st.lists(st.builds(Suspicion, names, numbers, numbers), max_size=few).map(tuple),
    relays=st.lists(st.builds(Relay, names, numbers, names, numbers), max_size=few).map(tuple),
    ackers=st.lists(names, max_size=few).map(tuple),
    epochs=st.lists(st.tuples(names, numbers), max_size=few).map(tuple),
    config=st.text(max_size=16),
    version=st.text(max_size=8),
)


def signed(body: bytes) -> bytes:
    """Return an authentic datagram with an arbitrary body, as a faulty peer might send it."""
    codec = HeartbeatCodec("crm", [KEY])
    codec._encoder = type("Raw", (), {"encode": staticmethod(lambda raw: raw)})()  # type: ignore
    return codec.encode(body, "n2")  # type: ignore


@given(heartbeats)
def test_heartbeat_round_trip(sent: Heartbeat) -> None:
    assert CODEC.decode(CODEC.encode(sent, "n2"), "n2") == sent


@pytest.mark.ci
@given(heartbeats, st.data())
def test_datagram_with_any_byte_changed_is_dropped(sent: Heartbeat, data: st.DataObject) -> None:
    datagram = bytearray(CODEC.encode(sent, "n2"))
    at = data.draw(st.integers(0, len(datagram) - 1))
    datagram[at] ^= data.draw(st.integers(1, 255))
    assert isinstance(CODEC.decode(bytes(datagram), "n2"), DropReason)


@pytest.mark.ci
@given(heartbeats, st.integers(0, DATAGRAM_MAX), st.binary(max_size=40))
def test_truncated_or_extended_datagram_is_dropped(sent: Heartbeat, kept: int, tail: bytes) -> None:
    datagram = CODEC.encode(sent, "n2")
    changed = datagram[:kept] + tail
    assert changed == datagram or isinstance(CODEC.decode(changed, "n2"), DropReason)


@given(st.binary(max_size=1600))
def test_random_bytes_are_dropped_as_foreign(noise: bytes) -> None:
    assert CODEC.decode(noise, "n2") is DropReason.FOREIGN


def test_wrong_header_is_dropped_without_hashing_or_decoding(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A flood of foreign datagrams must cost little CPU time."""
    ours = CODEC.encode(heartbeat(), "n2")
    invalid = {
        DropReason.FOREIGN: (
            b"x" * 20,
            b"x" * DATAGRAM_MAX,
            b"hamg",
            ours + bytes(2 * DATAGRAM_MAX),
        ),
        DropReason.FORMAT: (ours[:4] + b"\x09" + ours[5:],),
        DropReason.CLUSTER: (ours[:5] + b"none" + ours[9:],),
        DropReason.KEY: (ours[:9] + b"none" + ours[13:],),
    }
    monkeypatch.setattr(HeartbeatCodec, "_mac", lambda *_: pytest.fail("hashed"))
    monkeypatch.setattr(CODEC, "_decoder", None)
    assert {
        drop: {CODEC.decode(datagram, "n2") for datagram in datagrams}
        for drop, datagrams in invalid.items()
    } == {drop: {drop} for drop in invalid}


@given(st.binary(min_size=1, max_size=1100))
def test_authentic_random_body_is_dropped_as_malformed(body: bytes) -> None:
    assert CODEC.decode(signed(body), "n2") is DropReason.MALFORMED


_shape = msgspec.to_builtins(
    heartbeat(
        echo=Echo(1, 1, 1, True),
        groups=(GroupReport("g", 1, 1, True, True),),
        suspicions=(Suspicion("n2", 1, 1),),
        relays=(Relay("n2", 1, "g", 1),),
        epochs=(("g", 1),),
    )
)
_arbitrary = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**63), 2**64 - 1),
    st.floats(),
    st.text(),
    st.binary(max_size=8),
    st.lists(st.integers(), max_size=3),
)


@given(st.integers(0, len(_shape) - 1), _arbitrary)
def test_heartbeat_with_an_arbitrary_field_is_valid_or_dropped(at: int, value: object) -> None:
    try:
        body = msgspec.msgpack.encode([*_shape[:at], value, *_shape[at + 1 :]])
    except OverflowError:
        return
    decoded = CODEC.decode(signed(body), "n2")
    if isinstance(decoded, Heartbeat):
        assert decoded.sender and decoded.lease_state in ("", *(s.value for s in LeaseState))
        assert 0 <= decoded.incarnation < NEVER and 0 <= decoded.sent < NEVER
    else:
        assert decoded is DropReason.MALFORMED


@pytest.mark.parametrize(
    "changes",
    [
        {"sender": ""},
        {"lease_state": "king"},
        {"incarnation": -1},
        {"generation": NEVER},
        {"sequence": -1},
        {"sent": NEVER},
        {"lease": -1},
        {"revision": 2**63},
        {"voters": -1},
        {"lateness": NEVER},
        {"echo": Echo(1, 1, -1, True)},
        {"groups": (GroupReport("g", NEVER, 0, True, True),)},
        {"groups": (GroupReport("g", 0, -1, True, True),)},
        {"suspicions": (Suspicion("n", 1, -1),)},
        {"relays": (Relay("n", 1, "g", -1),)},
        {"epochs": (("g", -1),)},
    ],
    ids=str,
)
def test_field_out_of_range_is_dropped(changes: dict[str, object]) -> None:
    assert CODEC.decode(CODEC.encode(heartbeat(**changes), "n2"), "n2") is DropReason.MALFORMED


def test_excessive_nesting_in_an_unknown_field_is_dropped_or_skipped() -> None:
    """The depth at which the decoder gives up depends on the version of Python."""
    flat = msgspec.msgpack.encode(msgspec.to_builtins(heartbeat()))
    deep = b"\xdc\x00" + bytes([len(_shape) + 1]) + flat[3:] + b"\x91" * 1100 + b"\x00"
    assert CODEC.decode(signed(deep), "n2") in (
        DropReason.MALFORMED,
        CODEC.decode(signed(flat), "n2"),
    )


def test_name_with_invalid_utf8_is_dropped() -> None:
    body = msgspec.msgpack.encode(heartbeat(sender="zz")).replace(b"zz", b"\xff\xfe")
    assert CODEC.decode(signed(body), "n2") is DropReason.MALFORMED


def test_fields_of_a_newer_version_are_skipped() -> None:
    later = msgspec.msgpack.encode([*_shape, "new field", {"and": ["another"]}])
    decoded = CODEC.decode(signed(later), "n2")
    assert isinstance(decoded, Heartbeat) and decoded.epochs == (("g", 1),)


def test_group_report_fields_of_a_newer_version_are_skipped() -> None:
    report = GroupReport("g", 1, 1, True, True)
    fields = list(_shape)
    position = Heartbeat.__struct_fields__.index("groups")
    fields[position] = [[*msgspec.to_builtins(report), "new field"]]
    decoded = CODEC.decode(signed(msgspec.msgpack.encode(fields)), "n2")
    assert isinstance(decoded, Heartbeat) and decoded.groups == (report,)


def test_fields_missing_from_an_older_version_take_their_defaults() -> None:
    decoded = CODEC.decode(signed(msgspec.msgpack.encode(_shape[:14])), "n2")
    assert isinstance(decoded, Heartbeat) and decoded.groups == () and decoded.version == ""


def test_other_wire_format_is_reported() -> None:
    datagram = bytearray(CODEC.encode(heartbeat(), "n2"))
    datagram[4] += 1
    assert CODEC.decode(bytes(datagram), "n2") is DropReason.FORMAT


def test_other_cluster_with_the_same_key_is_reported() -> None:
    assert (
        HeartbeatCodec("crm2", [KEY]).decode(CODEC.encode(heartbeat(), "n2"), "n2")
        is DropReason.CLUSTER
    )


def test_mac_depends_on_the_cluster_name() -> None:
    """The MAC still separates two clusters if their short name hashes collide."""
    theirs = HeartbeatCodec("crm2", [KEY])
    theirs._cluster = CODEC._cluster
    assert CODEC.decode(theirs.encode(heartbeat(), "n2"), "n2") is DropReason.MAC


@given(heartbeats, names)
def test_mac_check_rejects_heartbeat_for_another_node(sent: Heartbeat, other: str) -> None:
    """Rule 3.1: an attacker must not be able to redirect an ack."""
    datagram = CODEC.encode(sent, "n2")
    assert other == "n2" or CODEC.decode(datagram, other) is DropReason.MAC


def test_unknown_key_is_reported() -> None:
    assert (
        HeartbeatCodec("crm", [OTHER_KEY]).decode(CODEC.encode(heartbeat(), "n2"), "n2")
        is DropReason.KEY
    )


def test_key_rotation_loses_no_heartbeat() -> None:
    stages = [[KEY], [KEY, OTHER_KEY], [OTHER_KEY, KEY], [OTHER_KEY]]
    for before, after in zip(stages, stages[1:], strict=False):
        old, new = HeartbeatCodec("crm", before), HeartbeatCodec("crm", after)
        assert old.decode(new.encode(heartbeat(), "n2"), "n2") == heartbeat()
        assert new.decode(old.encode(heartbeat(), "n2"), "n2") == heartbeat()


def test_datagram_carries_the_senders_key_fingerprints() -> None:
    first, second = fingerprint(KEY), fingerprint(OTHER_KEY)
    assert first != second and len(first) == len(second) == 8
    for keys, expected in (
        ([KEY], (first,)),
        ([KEY, OTHER_KEY], (first, second)),
        ([OTHER_KEY, KEY], (second, first)),
    ):
        codec = HeartbeatCodec("crm", keys)
        assert fingerprints(codec.encode(heartbeat(), "n2")[KEYS]) == codec.keys == expected


def test_key_fingerprints_are_authenticated() -> None:
    datagram = bytearray(HeartbeatCodec("crm", [KEY, OTHER_KEY]).encode(heartbeat(), "n2"))
    datagram[KEYS.stop - 1] ^= 1
    assert CODEC.decode(bytes(datagram), "n2") is DropReason.MAC


@pytest.mark.parametrize(
    "keys",
    [[], [b"short"], [KEY, bytes(31)], [KEY, OTHER_KEY, bytes(32)]],
    ids=["no key", "short key", "short second key", "three keys"],
)
def test_invalid_keys_are_rejected(keys: list[bytes]) -> None:
    with pytest.raises(ValueError, match="key"):
        HeartbeatCodec("crm", keys)


def test_heartbeat_of_sixteen_nodes_and_ten_groups_fits_one_datagram() -> None:
    big = 10**15
    nodes = [f"node-{n:02}" for n in range(16)]
    full = heartbeat(
        cluster="0" * 32,
        sent=NEVER - 1,
        sequence=10**9,
        echo=Echo(big, 1000, NEVER - 1, True),
        groups=tuple(GroupReport(f"group-{n}", big, big, True, True) for n in range(10)),
        suspicions=tuple(Suspicion(name, 10**4, 10**4) for name in nodes[1:8]),
        ackers=tuple(nodes[:8]),
        config="0" * 32,
        version="0.3.0",
        epochs=tuple((f"group-{n}", big) for n in range(10)),
    )
    datagram = CODEC.encode(full, "n2")
    assert len(datagram) <= DATAGRAM_MAX
    assert CODEC.decode(datagram, "n2") == full


def test_oversized_heartbeat_is_not_truncated() -> None:
    with pytest.raises(AssertionError):
        CODEC.encode(heartbeat(ackers=("n" * 100,) * 20), "n2")
