"""Decoding of ZooKeeper records, which any ZooKeeper client may have written."""

import msgspec
import pytest

from hamgr.model.codec import (
    COUNTER_LIMIT,
    DEPTH_MAX,
    NewerFormatError,
    OlderFormatError,
    decode,
    encode,
)
from hamgr.model.records import (
    CONFIG,
    FORMAT,
    HISTORY,
    LEADER,
    MEMBERS,
    PLAN,
    REQUESTS,
    ROOT,
    GroupPlan,
    Leader,
    Plan,
    Voters,
)
from hamgr.model.timing import Timing

pytestmark = pytest.mark.quick


PATHS = (ROOT, LEADER, PLAN, CONFIG, f"{MEMBERS}/n1", f"{REQUESTS}/1", f"{HISTORY}/1")


def nested(depth: int) -> str:
    return "[" * depth + "]" * depth


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "\0",
        '{"format": 1e400}',
        '{"format": "new"}',
        f'{{"mood": {nested(100_000)}}}',
        '{"mood": ' + '{"a": ' * 100_000 + "1" + "}" * 100_001,
        f'{{"mood": {nested(500)}}}',
        '{"revision": -1e99, "term": [], "incarnation": {}, "state": 7}',
    ],
    ids=[
        "empty",
        "list",
        "zero byte",
        "huge format",
        "format is a string",
        "deeply nested lists",
        "deeply nested objects",
        "moderately nested lists",
        "other types",
    ],
)
def test_invalid_record_raises_msgspec_error(path: str, text: str) -> None:
    """The agent treats any other exception as an internal error and exits."""
    with pytest.raises(msgspec.MsgspecError):
        decode(path, text.encode())


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize(
    "data",
    [b'{"node": "\xc2"}', b'{"\xff": 1}', b'{"node": "\\ud800"}'],
    ids=["value", "key", "lone surrogate"],
)
def test_invalid_utf8_raises_msgspec_error(path: str, data: bytes) -> None:
    with pytest.raises(msgspec.MsgspecError):
        decode(path, data)


@pytest.mark.parametrize("number", [-1, COUNTER_LIMIT, 2**63, 2**64, 10**30])
def test_integer_out_of_heartbeat_range_is_rejected(number: int) -> None:
    """Record values are copied into heartbeats, which peers would then drop as malformed."""
    for text in (
        f'{{"term": {number}, "node": "n1", "incarnation": 4}}',
        f'{{"term": 3, "node": "n1", "incarnation": {number}}}',
    ):
        with pytest.raises(msgspec.MsgspecError, match=f"{number} is out of range"):
            decode(LEADER, text.encode())
    decode(LEADER, f'{{"term": {COUNTER_LIMIT - 1}, "node": "n1", "incarnation": 0}}'.encode())


def test_newer_format_is_rejected_with_upgrade_advice() -> None:
    with pytest.raises(NewerFormatError, match=f"format {FORMAT + 1},.* upgrade hamgr"):
        decode(LEADER, f'{{"format": {FORMAT + 1}}}'.encode())


@pytest.mark.parametrize("path", PATHS)
def test_older_format_is_rejected(path: str) -> None:
    """Fields have been renamed, so an old plan would otherwise appear to have no successors."""
    with pytest.raises(OlderFormatError, match=f"format {FORMAT - 1},"):
        decode(path, f'{{"format": {FORMAT - 1}}}'.encode())


def test_unknown_fields_are_preserved() -> None:
    mood = nested(DEPTH_MAX - 2)
    text = f'{{"term":3,"node":"n1","incarnation":4,"mood":{mood}}}'
    read = decode(LEADER, text.encode())
    assert isinstance(read, Leader) and read.term == 3
    again = encode(read)
    assert f'"mood":{mood}'.encode() in again and decode(LEADER, again) == read


@pytest.mark.parametrize("name", ["extra", "format", "groups"])
def test_group_may_have_the_name_of_a_record_field(name: str) -> None:
    plan = Plan(
        revision=1,
        by="n1",
        voters=Voters(number=1, names=("n1",)),
        times=Timing(),
        groups={name: GroupPlan(max_epoch=7, extra={"later": 1})},
        extra={"newer": 2},
    )
    assert decode(PLAN, encode(plan)) == plan


def test_path_without_record_type_raises_lookup_error() -> None:
    with pytest.raises(LookupError):
        decode("sessions/n1", b"{}")
