"""Which logs continue each other, which times can be restored, and how data is installed."""

import asyncio
import struct
import zlib
from contextlib import nullcontext
from unittest.mock import AsyncMock

import pytest

from hamgr.databases.mariadb import binlog
from hamgr.databases.mariadb import directory as directories
from hamgr.databases.mariadb.backup import jobs
from hamgr.databases.mariadb.backup.catalog import ArchiveEntry, SnapshotCatalog
from hamgr.databases.mariadb.directory import DataDirectory
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.backups import Period

pytestmark = pytest.mark.quick

STOP, ROTATE, WRITE_ROWS, GTID = 3, 4, 23, 162


def entry(start, end, time, history="h", **fields):
    return ArchiveEntry(id=start + end, start=start, end=end, time=time, history=history, **fields)


ENTRIES = [
    entry("", "a", 10),
    entry("a", "b", 20),
    entry("a", "c", 30, is_final=True),
    entry("", "c", 30),
    entry("c", "d", 40),
    entry("x", "y", 55),  # The logs before these are lost.
    entry("", "e", 60),
    entry("e", "f", 70),
]


def test_only_linked_logs_count_as_recoverable():
    assert SnapshotCatalog(ENTRIES).periods == (Period(11, 40), Period(61, 70))


@pytest.mark.parametrize(
    ("target", "chain"),
    [(11, "a ab"), (30, "a ac"), (31, "c cd"), (None, "e ef"), (10, ""), (50, ""), (71, "")],
)
def test_chain_of_a_time(target, chain):
    try:
        assert [each.id for each in SnapshotCatalog(ENTRIES).choose(target)] == chain.split()
    except ServerError:
        assert not chain


def test_earlier_backup_can_be_chosen():
    assert [each.id for each in SnapshotCatalog(ENTRIES).choose(35, ENTRIES[0].label)] == [
        "a",
        "ac",
        "cd",
    ]


@pytest.mark.parametrize(("since", "start"), [(0, 11), (30, 11), (31, 31)])
def test_expiry_keeps_the_retention(since, start):
    expired = SnapshotCatalog(ENTRIES).expired(since, 100)
    assert ENTRIES[1] in expired
    assert SnapshotCatalog({*ENTRIES} - {*expired}).periods == (Period(start, 40), Period(61, 70))


def test_clock_that_was_set_back_needs_a_new_backup_for_a_time_but_not_for_the_latest():
    entries = [entry("", "a", 10), entry("a", "b", 9000)]
    entries.append(entry("a", "c", 30, era=SnapshotCatalog(entries).era_at(30, "h")))
    catalog = SnapshotCatalog(entries)
    assert [each.id for each in catalog.choose(None)] == ["a", "ac"]
    assert "c" not in catalog.bases
    assert catalog.expired(0, 30) == []


@pytest.mark.parametrize(("target", "last"), [(None, "st"), (33, "st"), (15, "ab")])
def test_late_snapshots_of_a_former_node_do_not_hide_the_survivor(target, last):
    before = [entry("", "a", 10), entry("a", "b", 20)]
    era = SnapshotCatalog(before).era_at(30, "new")
    survivor = [entry("", "s", 30, "new", era=era), entry("s", "t", 40, "new", era=era)]
    late = [entry("b", "c", 35), entry("", "d", 45)]
    assert SnapshotCatalog([*before, *survivor, *late]).choose(target)[-1].id == last


def write_log(directory, number, last, time=0):
    """Write a log with one marker, and return its name."""
    name, content = binlog.new_marker(), b"\xfebin"
    for kind, body in ((GTID, b""), (WRITE_ROWS, name.encode()), (last, b"")):
        content += struct.pack("<IB4xI6x", time, kind, 19 + len(body)) + body
    (directory / f"hamgr-bin.{number:06}").write_bytes(content)
    return name


@pytest.mark.parametrize(
    ("last", "number", "continues"),
    [(ROTATE, 2, True), (STOP, 2, True), (GTID, 2, False), (ROTATE, 3, False)],
)
def test_logs_do_not_continue_after_a_crash_or_a_missing_file(tmp_path, last, number, continues):
    old, new = write_log(tmp_path, 1, last), write_log(tmp_path, number, GTID)
    assert [name for name, _ in binlog.markers(tmp_path)] == [new, old][: 1 + continues]


@pytest.mark.parametrize(
    ("is_donor", "flags", "is_kept"),
    [
        ((True, False), (0, 0x29), False),
        ((False, True), (0, 0x29), False),
        ((False, False), (0, 0x29), True),
        ((True, True), (0x29, 0x0C), True),
    ],
)
@pytest.mark.parametrize("error", [None, ServerError("failed")])
def test_donor_discards_a_backup_during_which_the_schema_changed(
    tmp_path, is_donor, flags, is_kept, error
):
    """`flags` are those of a transaction before the backup, and of one during it."""
    before, during = (struct.pack("<IB4xI6x12xB", 0, GTID, 32, each) for each in flags)
    (tmp_path / "hamgr-bin.000001").write_bytes(b"\xfebin" + before + during)
    archive, position = AsyncMock(data=tmp_path), [("hamgr-bin.000001", 4 + len(before))]
    archive.query.side_effect = [position, *([("state", "2")] * each for each in is_donor), []]
    with pytest.raises(ServerError) if error and is_kept else nullcontext():
        assert asyncio.run(jobs.copy_safely(archive, AsyncMock(side_effect=error))) == is_kept


@pytest.mark.parametrize("writes", range(6))
def test_interrupted_installation_leaves_all_old_or_all_new_data(tmp_path, monkeypatch, writes):
    staged, data, remaining = tmp_path / ".work", DataDirectory(tmp_path), iter(range(writes))
    staged.mkdir()
    for name in ("a", "b"):
        (tmp_path / name).write_text("old")
        (staged / name).write_text("new")

    def entries():
        return [*tmp_path.glob("[!.]*")]

    def write_file(*arguments, write=directories.write_file):
        next(remaining)
        write(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(directories, "write_file", write_file)
        try:
            data.commit_restore(staged, entries(), ".kept", "h:1-9")
            data.roll_back(entries())
        except StopIteration:
            pass
    data.roll_back(entries())
    is_new = writes >= 4
    assert {(tmp_path / name).read_text() for name in "ab"} == {"new" if is_new else "old"}
    assert data.has_run_standalone() == bool(data.replaced_transactions()) == is_new
    assert [each.read_text() for each in tmp_path.glob(".kept/*")] == ["old"] * 2 * is_new
    data.forget_standalone()
    assert DataDirectory(tmp_path).awaits_copy() == is_new


@pytest.mark.parametrize(
    ("definition", "suffixes", "is_incomplete"),
    [
        (b"\xfe\x01\x0a\x2a", "", True),
        (b"\xfe\x01\x0a\x2a", "MAD", True),
        (b"\xfe\x01\x0a\x2a", "MAD MAI", False),
        (b"\xfe\x01\x0a\x0c", "ibd", False),
        (b"TYPE=VIEW", "", False),
    ],
)
def test_aria_table_needs_both_of_its_files(tmp_path, definition, suffixes, is_incomplete):
    (tmp_path / "mysql").mkdir()
    (tmp_path / "mysql/t.frm").write_bytes(definition)
    for suffix in suffixes.split():
        (tmp_path / f"mysql/t.{suffix}").touch()
    assert DataDirectory(tmp_path).incomplete_tables() == ({"mysql.t"} if is_incomplete else set())


@pytest.mark.parametrize(
    ("recovered", "damage", "continues"),
    [
        (7, lambda log: log, True),
        (6, lambda log: log, False),
        (8, lambda log: log, False),
        (7, lambda log: log[:-1], False),
        (7, lambda log: log + bytes(30), False),
        (7, lambda log: log.replace(b"data", bytes(4)), False),
    ],
)
def test_crashed_log_continues_only_if_it_equals_the_data(tmp_path, recovered, damage, continues):
    name, content = binlog.new_marker(), b"\xfebin"
    for kind, body in ((GTID, b"data"), (WRITE_ROWS, name.encode()), (16, struct.pack("<Q", 7))):
        event = struct.pack("<IB4xI6x", 0, kind, 23 + len(body)) + body
        content += event + struct.pack("<I", zlib.crc32(event))
    crashed = tmp_path / "hamgr-bin.000001"
    crashed.write_bytes(damage(content))
    write_log(tmp_path, 2, GTID)
    binlog.close_if_complete(crashed, recovered)
    assert bool(binlog.locate(tmp_path, name)) == continues


def transaction(xid, flags=0):
    """Return the events of a transaction, without a commit event if `xid` is None."""
    begin = struct.pack("<IB4xI6x12xB", 0, GTID, 32, flags)
    return begin if xid is None else begin + struct.pack("<IB4xI6xQ", 0, 16, 27, xid)


@pytest.mark.parametrize(
    ("reported", "recovered", "expected"),
    [
        pytest.param(2, 6, 2, id="commits were suspended"),
        pytest.param(3, 7, 3, id="a schema change follows the copy"),
        pytest.param(4, 7, 4, id="a schema change precedes the copy"),
        pytest.param(6, 9, 6, id="an empty CREATE TABLE SELECT precedes the copy"),
        pytest.param(3, 5, 1, id="the data is older and ends in the previous file"),
        pytest.param(1, 7, 3, id="the data is newer and ends in the next file"),
        pytest.param(3, 4, None, id="the logs do not reach back"),
    ],
)
def test_logs_continue_a_backup_after_its_last_commit(tmp_path, reported, recovered, expected):
    """`reported` and `expected` count the transactions before a position."""
    logs = {
        "hamgr-bin.999999": [transaction(5), transaction(6)],
        "hamgr-bin.1000000": [
            *(transaction(7), transaction(None, 0x29), transaction(9), transaction(10, 0x28)),
            *(transaction(11), transaction(256)[:-7]),
        ],
    }
    ends = {}
    for name, transactions in logs.items():
        content = b"\xfebin"
        for each in transactions:
            content += each
            ends[len(ends) + 1] = binlog.LogPosition(tmp_path / name, len(content))
        (tmp_path / name).write_bytes(content)
    assert binlog.position_of_data(ends[reported], recovered) == ends.get(expected)
