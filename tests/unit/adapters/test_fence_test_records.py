"""Caching, merging and restoring of fence test records."""

import asyncio

import pytest

from hamgr.adapters.fence import FenceTestRecords, last_tests
from hamgr.adapters.fence.last_tests import decoded, encoded
from hamgr.ports import FenceTestRecord
from tests.unit.adapters.fence_test_records import EARLIER, TEST

pytestmark = pytest.mark.quick


def waits(records: FenceTestRecords, test: FenceTestRecord) -> None:
    """Record a test of n1 that is not written to ZooKeeper."""

    async def record() -> None:
        assert await records.passed("n1", test) is False

    asyncio.run(record())


@pytest.fixture(autouse=True)
def short_record_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(last_tests, "RECORD_S", 0.01)


def test_unread_record_is_unknown() -> None:
    records = FenceTestRecords({"n1": "a", "n2": "b"})
    records.read("n1", None)
    assert (records.names(), records.last()) == (("n1", "n2"), {"n1": None})
    records.read("n1", encoded(TEST))
    assert records.last() == {"n1": TEST}


def test_unreadable_record_is_logged_and_not_overwritten(caplog: pytest.LogCaptureFixture) -> None:
    records = FenceTestRecords({"n1": "a"})
    waits(records, TEST)
    for data in (b"rubbish", b'{"format": 2}', b'{"format": 1}', b"[" * 100000):
        records.read("n1", data)
        assert records.merged("n1", data) is None
    assert caplog.text.count("fence test record of n1") == 4


def test_a_success_is_written_once() -> None:
    records, asked = FenceTestRecords({"n1": "a"}), list[str]()
    records.publish = asked.append
    waits(records, TEST)
    assert (asked, records.last()) == (["n1"], {"n1": TEST})
    data = records.merged("n1", None)
    assert data is not None and decoded(data) == TEST
    records.read("n1", data)
    assert records.merged("n1", data) is None


def test_new_record_replaces_the_stored_one() -> None:
    records = FenceTestRecords({"n1": "a"})
    waits(records, TEST)
    data = records.merged("n1", encoded(EARLIER))
    assert data is not None and decoded(data) == TEST
    records.read("n1", data)
    assert records.merged("n1", data) is None, "that is what was to be written"


def test_test_is_invalid_after_the_device_settings_change() -> None:
    records = FenceTestRecords({"n1": "a"})
    records.read("n1", encoded(TEST))
    records.configure({"n1": "other"})
    assert records.last() == {"n1": None}
    records.configure({"n1": "a"})
    assert records.last() == {"n1": TEST}


def test_record_lost_from_zookeeper_is_restored() -> None:
    records = FenceTestRecords({"n1": "a"})
    records.read("n1", encoded(TEST))
    records.read("n1", None)
    assert records.last() == {"n1": TEST}
    data = records.merged("n1", None)
    assert data is not None and decoded(data) == TEST


def test_record_is_read_when_a_node_gets_a_device() -> None:
    records, asked = FenceTestRecords({"n1": "a"}), list[str]()
    records.publish = asked.append
    records.read("n1", None)
    records.configure({"n1": "a", "n2": "b"})
    assert (asked, records.names()) == (["n2"], ("n1", "n2"))
