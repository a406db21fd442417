"""Reads and repairs of unusual znodes, through a fake session."""

import asyncio

import pytest

from hamgr.model.records import Leader
from tests.support.records import KEY, Records, Unsigned, tree

pytestmark = pytest.mark.quick


DEEP = b"[" * 100_000 + b"]" * 100_000
ROOT = {"": b'{"cluster_id": "c1"}'}
SESSION = b'{"node": "n1", "version": "1", "macs": ["02:00:00:00:00:01"]}'
ENTRY = b'{"revision": 7, "by": "n1", "lines": ["it moved"]}'


def test_rejected_session_record_does_not_count_as_a_session() -> None:
    found = tree(
        sessions__n1=SESSION,
        sessions__n2=Unsigned(SESSION),
        sessions__n3=b"[]",
        sessions__n4=b'{"macs": ' + DEEP + b"}",
    )
    sessions = asyncio.run(found.sessions())
    assert {name: item.macs for name, item in sessions.items()} == {"n1": ("02:00:00:00:00:01",)}


def test_rejected_history_entries_do_not_displace_valid_ones() -> None:
    found = tree(
        history__7=ENTRY,
        history__8=Unsigned(ENTRY),
        **{f"history__{'1' * 5000}": b"{}", "history__x": b"{}"},
    )
    assert [entry.record.revision for entry in asyncio.run(found.history(1))] == [7]


def test_signing_again_frees_the_old_key_and_does_not_bless_forgeries() -> None:
    new = b"n" * 32
    records = Records(**ROOT, leader=b'{"term": 3}', history__7=ENTRY, history__8=Unsigned(ENTRY))
    assert asyncio.run(records.tree(new).history(9)) == []
    asyncio.run(records.tree(new, KEY).sign_again())
    after = records.tree(new)
    assert asyncio.run(after.record("leader")).record == Leader(term=3)
    assert asyncio.run(after.record("")).record is not None
    assert len(asyncio.run(after.history(9))) == 1


def test_only_rejected_records_are_removed_and_never_the_plan() -> None:
    junk = Unsigned(b"junk")
    records = Records(**ROOT, plan=junk, config=junk, requests__x=junk, history__7=ENTRY)
    assert asyncio.run(records.tree().remove_rejected()) == ["config", "requests/x"]
    assert sorted(records.znodes) == ["/hamgr/crm", "/hamgr/crm/history/7", "/hamgr/crm/plan"]


def test_node_with_a_wrong_key_removes_nothing() -> None:
    records = Records(**ROOT, history__7=ENTRY)
    assert asyncio.run(records.tree(b"w" * 32).remove_rejected()) == []
