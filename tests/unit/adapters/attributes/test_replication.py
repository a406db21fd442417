"""Attribute replication through ZooKeeper: merging, lifetimes, limits and persistence."""

import asyncio
import json
from pathlib import Path
from unittest.mock import ANY

import pytest

from hamgr.adapters.attributes import persistence
from hamgr.adapters.attributes.persistence import FILE, AttributeFile, boot_id
from hamgr.adapters.attributes.records import DELETED_MAX, TIME_MAX, decode_record
from hamgr.adapters.attributes.replication import CLUSTER_RECORD, SharedAttributes
from hamgr.adapters.attributes.store import CLUSTER, InvalidAttributeError
from hamgr.drivers.ocf.commands import CommandHandler
from hamgr.model.topology import single_node_topology
from tests.unit.adapters.attributes.fakes import FOREVER, GIVEN, REBOOT, Node, Records

pytestmark = pytest.mark.quick


def test_attribute_set_for_another_node_reaches_all_nodes() -> None:
    zookeeper, n1, n2, n3 = Records(), Node("n1"), Node("n2"), Node("n3")
    n1.set("n2", "master-crm-db", "100", REBOOT)
    n1.set("n2", "crm-db-data-status", "STREAMING|ASYNC", FOREVER)
    n1.set(CLUSTER, "info", "n1", FOREVER)
    assert n1.get("n2", "master-crm-db", REBOOT) == "100", "at once, without ZooKeeper"
    zookeeper.carry(n1, n2, n3)
    for node in (n1, n2, n3):
        assert node.get("n2", "master-crm-db", REBOOT) == "100"
        assert node.get("n2", "crm-db-data-status", FOREVER) == "STREAMING|ASYNC"
        assert node.get(CLUSTER, "info", FOREVER) == "n1"
        assert node.nodes_with("master-crm-db", REBOOT) == ("n2",)
    assert n2.local_changes == [("crm-db-data-status", "STREAMING|ASYNC"), ("master-crm-db", "100")]
    assert n1.local_changes == n3.local_changes == [], "listeners see only local attributes"
    assert n1.cluster_changes == n3.cluster_changes == [("info", "n1")]


def test_updates_are_batched_and_unchanged_values_are_not_written() -> None:
    zookeeper, n1 = Records(), Node("n1")
    for value in range(20):
        n1.set("n1", "location", str(value), REBOOT)
        n1.set("n1", "other", str(value), REBOOT)
    zookeeper.carry(n1)
    assert zookeeper.writes == ["n1"] and n1.get("n1", "location", REBOOT) == "19"
    n1.published.clear()
    n1.set("n1", "location", "19", REBOOT)
    assert n1.published == []
    n1.set("n1", "location", "20", REBOOT)
    n1.set("n1", "location", "19", REBOOT)
    zookeeper.carry(n1)
    assert zookeeper.writes == ["n1", "n1"], "peers may have received the value 20"


def test_concurrent_updates_are_merged_and_the_newest_wins() -> None:
    """The order of the writes to ZooKeeper does not matter."""
    zookeeper, n1, n2 = Records(), Node("n1"), Node("n2")
    n1.set("n3", "a", "by n1", FOREVER)
    n2.set("n3", "b", "by n2", FOREVER)
    n2.set("n3", "both", "by n2", FOREVER)
    n1.observe_time(n2.time(0))
    n1.set("n3", "both", "by n1", FOREVER)
    zookeeper.carry(n2)
    zookeeper.carry(n1, n2)
    assert json.loads(zookeeper.data["n3"])["forever"] == {
        "a": "by n1",
        "b": "by n2",
        "both": "by n1",
    }
    assert n2.get("n3", "both", FOREVER) == "by n1"
    n1.set("n3", "both", None, FOREVER)
    zookeeper.carry(n1, n2)
    assert n2.get("n3", "both", FOREVER) is None


def test_only_forever_values_survive_a_reboot() -> None:
    zookeeper, n1, n2 = Records(), Node("n1"), Node("n2")
    for name, lifetime in (("old", REBOOT), ("kept", FOREVER)):
        n2.set("n2", name, "1", lifetime)
    zookeeper.carry(n1, n2)
    booted = Node("n2", n2.disk, boot="tuesday")
    assert booted.of("n2") == {"kept": "1"}, "before it has seen ZooKeeper"
    zookeeper.carry(n1, booted)
    assert (n1.get("n2", "old", REBOOT), n1.get("n2", "kept", FOREVER)) == (None, "1")
    assert zookeeper.writes == ["n2", "n2"]


def test_agent_restart_without_zookeeper_keeps_all_values() -> None:
    zookeeper, n1 = Records(), Node("n1")
    n1.set("n1", "carried", "1", REBOOT)
    zookeeper.carry(n1)
    n1.set("n1", "waiting", "2", REBOOT)
    n1.set("n2", "waiting", "3", FOREVER)
    n1.set("n1", "hidden", "4", REBOOT, private=True)
    rebooted = Node("n1", n1.disk, boot="tuesday")
    assert rebooted.of("n1") == {"disk": "ssd"}
    assert rebooted.get("n2", "waiting", FOREVER) == "3"
    again = Node("n1", n1.disk)
    assert again.of("n1") == {"disk": "ssd", "carried": "1", "waiting": "2", "hidden": "4"}
    n2 = Node("n2")
    zookeeper.carry(again, n2)
    assert n2.of("n2") == {"waiting": "3"} and n2.get("n1", "waiting", REBOOT) == "2"


def test_reboot_values_are_hidden_while_their_node_is_offline() -> None:
    zookeeper, n1, n2 = Records(), Node("n1"), Node("n2")
    n2.set("n2", "location", "7", REBOOT)
    n2.set("n2", "status", "DISCONNECT", FOREVER)
    zookeeper.carry(n1, n2)
    n1.up.discard("n2")
    assert n1.get("n2", "location", REBOOT) is None and n1.nodes_with("location", REBOOT) == ()
    assert n1.of("n2") == {"status": "DISCONNECT"}
    n1.set("n2", "score", "-1", REBOOT)
    n1.up.add("n2")
    assert n1.of("n2") == {"location": "7", "status": "DISCONNECT", "score": "-1"}


def test_node_adopts_values_set_before_it_wrote_its_record() -> None:
    zookeeper, n1, n2 = Records(), Node("n1"), Node("n2")
    n1.set("n2", "score", "100", REBOOT)
    zookeeper.carry(n1)
    zookeeper.carry(n2, n1)
    assert n2.of("n2") == {"score": "100"}
    assert decode_record(zookeeper.data["n2"]).boot == "n2.monday", "the next boot must drop it"


def test_private_attribute_is_not_replicated() -> None:
    zookeeper, n1, n2 = Records(), Node("n1"), Node("n2")
    n1.set("n1", "told", "7", REBOOT, private=True)
    n1.set("n1", "told", "8", REBOOT)
    zookeeper.carry(n1, n2)
    assert zookeeper.data == {} and n1.listing("n1")[-1] == ("told", "8", "private")
    assert (n1.get("n1", "told", REBOOT), n2.get("n1", "told", REBOOT)) == ("8", None)
    n1.set("n1", "told", None, REBOOT)
    n1.set("n1", "told", "9", REBOOT)
    zookeeper.carry(n1, n2)
    assert n2.get("n1", "told", REBOOT) == "9", "after deletion, the name is no longer private"
    assert n1.local_changes == [("told", value) for value in ("7", "8", None, "9")]


def test_attrd_updater_private_value_is_replicated_until_reboot() -> None:
    """ocf:heartbeat:mariadb compares such values of all nodes to choose its primary."""
    zookeeper, n1, n2 = Records(), Node("n1"), Node("n2")
    handler = CommandHandler("n1", n1, lambda: single_node_topology("n1"), dict)
    assert handler.execute("crm-db", "attrd_updater", ("-p", "-n", "gtid", "-U", "0-1-7")).code == 0
    zookeeper.carry(n1, n2)
    assert n2.get("n1", "gtid", REBOOT) == "0-1-7"
    assert n2.listing("n1")[-1] == ("gtid", "0-1-7", "reboot")
    zookeeper.carry(booted := Node("n1", n1.disk, boot="tuesday"), n2)
    assert booted.get("n1", "gtid", REBOOT) is n2.get("n1", "gtid", REBOOT) is None


def test_configured_value_is_the_default_for_an_unset_attribute() -> None:
    n1 = Node("n1")
    assert n1.get("n1", "disk", FOREVER) == "ssd"
    n1.set("n1", "disk", "failing", FOREVER)
    n1.set("n1", "disk", None, FOREVER)
    n1.configure({**GIVEN, "n1": {"disk": "nvme", "room": "3"}})
    n1.configure({**GIVEN, "n1": {"disk": "nvme"}})
    assert n1.local_changes == [
        ("disk", "failing"),
        ("disk", "ssd"),
        ("disk", "nvme"),
        ("room", "3"),
        ("room", None),
    ]


def test_any_node_restores_lost_records() -> None:
    zookeeper, n1, n2 = Records(), Node("n1"), Node("n2")
    n1.set("n1", "mine", "1", FOREVER)
    n1.set("n2", "yours", "2", REBOOT)
    n1.set(CLUSTER, "all", "3", FOREVER)
    zookeeper.carry(n1, n2)
    before = dict(zookeeper.data)
    zookeeper.data.clear()
    zookeeper.carry(n1)
    assert set(zookeeper.data) == {"n1", "n2", CLUSTER_RECORD}
    zookeeper.carry(n1, n2)
    assert zookeeper.data == before


def test_restored_backup_does_not_revert_newer_values() -> None:
    zookeeper, n1, n2 = Records(), Node("n1"), Node("n2")
    n1.set(CLUSTER, "primary", "n2", FOREVER)
    n1.set("n1", "gone", "soon", FOREVER)
    zookeeper.carry(n1, n2)
    copy = dict(zookeeper.data)
    n2.set(CLUSTER, "primary", "n1", FOREVER)
    n1.set("n1", "gone", None, FOREVER)
    zookeeper.carry(n1, n2)
    zookeeper.data = copy
    zookeeper.carry(n1, n2)
    for node in (n1, n2):
        assert node.get(CLUSTER, "primary", FOREVER) == "n1"
        assert node.get("n1", "gone", FOREVER) is None


def test_lost_values_are_merged_into_a_recreated_record() -> None:
    zookeeper, n1, n2 = Records(), Node("n1"), Node("n2")
    n2.set("n2", "ip", "10.77.1.12", FOREVER)
    zookeeper.carry(n1, n2)
    zookeeper.data.clear()
    n1.set("n2", "score", "100", REBOOT)
    zookeeper.carry(n1)
    zookeeper.carry(n1, n2)
    assert n2.of("n2") == {"ip": "10.77.1.12", "score": "100"}


def test_record_in_a_newer_format_is_not_overwritten(caplog: pytest.LogCaptureFixture) -> None:
    n1 = Node("n1")
    newer = b'{"format": 2, "values": []}'
    n1.read("n1", newer)
    n1.set("n1", "a", "1", FOREVER)
    assert n1.merged("n1", newer) is None and n1.get("n1", "a", FOREVER) == "1"
    assert "cannot decode the attribute record of n1" in caplog.text


def test_unknown_record_fields_are_preserved() -> None:
    n1 = Node("n1")
    n1.set("n2", "a", "1", FOREVER)
    merged = n1.merged("n2", b'{"format": 1, "forever": {"b": "2"}, "colour": "red"}')
    assert merged is not None
    assert json.loads(merged) == {
        "format": 1,
        "boot": "",
        "forever": {"a": "1", "b": "2"},
        "reboot": {},
        "colour": "red",
        "by": {"forever": {"a": [ANY, "n1"]}, "reboot": {}},
    }


@pytest.mark.parametrize("number", [-1, 2**61, 2**64, 2**70])
def test_out_of_range_timestamp_is_ignored(number: int) -> None:
    """Regression: the clock continued from a value that heartbeats cannot encode."""
    n1 = Node("n1")
    record = {"reboot": {"a": "1"}, "by": {"reboot": {"a": [number, "n1"]}}}
    n1.read("n1", json.dumps(record).encode())
    n1.set("n1", "a", "2", REBOOT)
    assert [entry.stamp.time < TIME_MAX for entry in n1.unwritten().values()] == [True]


@pytest.mark.ci
def test_deleted_attributes_use_bounded_space() -> None:
    zookeeper, n1, n2 = Records(), Node("n1"), Node("n2")
    for number in range(3 * DELETED_MAX):
        n1.set("n1", f"name-{number}", "1", REBOOT)
        zookeeper.carry(n1, n2)
        n1.set("n1", f"name-{number}", None, REBOOT)
        zookeeper.carry(n1, n2)
    assert len(n1.disk.data) < 10_000 and len(zookeeper.data["n1"]) < 10_000


@pytest.mark.parametrize(
    "node, name, value, reason",
    [
        ("n9", "a", "1", "no node is named 'n9'"),
        ("n1", "", "1", "1 to 255 bytes"),
        ("n1", "ä" * 128, "1", "1 to 255 bytes"),
        ("n1", "a", "x" * 4097, "at most 4096 bytes"),
    ],
)
def test_invalid_attribute_is_rejected(node: str, name: str, value: str, reason: str) -> None:
    n1 = Node("n1")
    with pytest.raises(InvalidAttributeError, match=reason):
        n1.set(node, name, value, REBOOT)
    assert n1.names() == ("n1", CLUSTER_RECORD) and n1.of("n1") == {"disk": "ssd"}


@pytest.mark.nightly
@pytest.mark.parametrize(
    "count, size, reason",
    [
        (1000, 1, "at most 1000 attributes"),
        (63, 4096, "at most 256 KiB"),
    ],
)
def test_total_size_per_node_is_limited(count: int, size: int, reason: str) -> None:
    n1 = Node("n1")
    for number in range(count):
        n1.set("n1", f"a{number}", "x" * size, REBOOT)
    with pytest.raises(InvalidAttributeError, match=reason):
        n1.set("n1", "more", "x" * size, REBOOT)
    n1.set("n1", "a0", "y", REBOOT)
    n1.set("n2", "more", "x" * size, REBOOT)


def test_file_writes_are_batched_and_can_be_loaded(tmp_path: Path) -> None:
    async def main() -> None:
        n1 = SharedAttributes("n1", GIVEN, "monday", AttributeFile(tmp_path))
        for number in range(100):
            n1.set("n2", "waits", str(number), FOREVER)
            n1.set("n1", "hidden", str(number), REBOOT, private=True)
        assert not (tmp_path / FILE).exists()
        await n1.close()

    asyncio.run(main())
    assert (tmp_path / FILE).stat().st_mode & 0o777 == 0o600
    again = SharedAttributes("n1", GIVEN, "monday", AttributeFile(tmp_path))
    assert again.get("n2", "waits", FOREVER) == again.get("n1", "hidden", REBOOT) == "99"


@pytest.mark.parametrize("text", ["", "{", '{"records": 1}', '{"records": {"n1": {"reboot": 1}}}'])
def test_unreadable_file_is_ignored(
    tmp_path: Path, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / FILE).write_text(text)
    assert SharedAttributes("n1", GIVEN, "monday", AttributeFile(tmp_path)).of("n1") == {
        "disk": "ssd"
    }
    assert caplog.text


def test_repeated_write_error_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        n1 = SharedAttributes("n1", GIVEN, "monday", AttributeFile(tmp_path / "missing"))
        for value in "123":
            n1.set("n1", "a", value, FOREVER)
            await asyncio.sleep(persistence.WRITE_DELAY_S * 1.5)
        await n1.close()

    asyncio.run(main())
    assert caplog.text.count("cannot save attributes to disk") == 1


def test_boot_id_changes_only_with_a_reboot(tmp_path: Path) -> None:
    name = boot_id(tmp_path, "kernel")
    assert name == boot_id(tmp_path, "kernel")
    (tmp_path / persistence.BOOT).unlink()
    assert name not in (boot_id(tmp_path, "kernel"), boot_id(tmp_path, "another"))
