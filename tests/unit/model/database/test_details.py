"""The conversion of a member's details from the text in which they travel."""

import pytest
from msgspec import json

from hamgr.model.database import backups, summary
from hamgr.model.database.details import Details
from hamgr.model.database.summary import MemberSummary

pytestmark = pytest.mark.quick


def test_details_are_typed_but_still_travel_as_text() -> None:
    texts = {summary.TRANSACTIONS: "7", "lag_s": "0", summary.PENDING_RESTART: "1", "newer": "2"}
    member = MemberSummary(node="n1", state=None, details=texts)
    assert member.parsed == Details(transactions=7, lag_s=0, pending_restart="1")
    assert member.parsed.numbers() == {summary.TRANSACTIONS: 7, "lag_s": 0}
    assert json.decode(json.encode(member), type=MemberSummary) == member


def test_malformed_number_does_not_hide_the_other_details() -> None:
    texts = {"lag_s": "soon", backups.UNARCHIVED_BYTES: "5", summary.OPERATION: "restart"}
    assert Details.parse(texts) == Details(unarchived_bytes=5, operation="restart")
