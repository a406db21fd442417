"""Record paths, and the encoding of the plan."""

import msgspec
import pytest

from hamgr.model import codec, records
from hamgr.model.records import PLAN, Grant, MemberRecord, Plan, Voters
from hamgr.model.timing import Timing
from tests.unit.engine.cluster import NODES

pytestmark = pytest.mark.quick


TIMING = Timing()

PLANNED = Plan(
    revision=7,
    by="n1",
    voters=Voters(number=1, names=NODES),
    times=TIMING,
    groups={
        "crm": records.GroupPlan(
            holder=Grant(node="n1", incarnation=1, generation=1, epoch=3), max_epoch=3
        )
    },
)


def test_unknown_fields_of_plan_and_groups_are_preserved() -> None:
    raw = msgspec.json.decode(codec.encode(PLANNED))
    raw["mood"] = {"today": "good"}
    raw["groups"]["crm"]["colour"] = "blue"
    plan = codec.decode(PLAN, msgspec.json.encode(raw))
    again = msgspec.json.decode(codec.encode(plan))
    assert again["mood"] == {"today": "good"}
    assert again["groups"]["crm"]["colour"] == "blue"
    assert "extra" not in again


def test_plan_without_format_is_accepted_and_other_formats_are_rejected() -> None:
    raw = msgspec.json.decode(codec.encode(PLANNED))
    assert raw.pop("format") == records.FORMAT
    assert codec.decode(PLAN, msgspec.json.encode(raw)) == PLANNED
    for number in (records.FORMAT - 1, records.FORMAT + 1):
        with pytest.raises(msgspec.ValidationError, match=f"format {number},"):
            codec.decode(PLAN, msgspec.json.encode({**raw, "format": number}))


@pytest.mark.parametrize("data", [b"", b"[]", b"{", b'{"revision": "x"}', b'{"term": 1}'])
def test_invalid_plan_is_rejected(data: bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        codec.decode(PLAN, data)


def test_record_type_depends_on_the_path() -> None:
    assert codec.record_type("members/n1") is MemberRecord
    assert codec.record_type("members") is None
    assert codec.record_type("sessions/n1") is None
