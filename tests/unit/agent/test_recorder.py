"""Tests of the flight recorder: round trip, size limits, and recovery from truncated files."""

import os
from pathlib import Path

import msgspec
import pytest

from hamgr.agent import recorder as module
from hamgr.agent.recorder import Recorder, read, segments
from hamgr.model.effects import Log, SetDeadline
from hamgr.model.events import LoopDelayed, StopRequested
from hamgr.model.reasons import Code
from hamgr.model.types import SECOND

pytestmark = pytest.mark.quick


def opened(directory: Path, segment_bytes: int = module.SEGMENT_BYTES) -> Recorder:
    recorder = Recorder(directory, segment_bytes)
    recorder.open()
    return recorder


def write_block(recorder: Recorder, *instants: int) -> None:
    for at in instants:
        recorder.record(at, LoopDelayed(lateness=at), [])
    recorder.write(recorder.take_block(max(instants)))


def instants(directory: Path) -> list[int]:
    return [entry.at for entry in read(directory)]


def test_entry_round_trips(tmp_path: Path) -> None:
    recorder = opened(tmp_path)
    recorder.record(
        7,
        StopRequested(reason="SIGTERM"),
        [
            SetDeadline(deadline=9, serial=2),
            Log(reason=Code.LEFT(detail="SIGTERM"), node="n1"),
        ],
    )
    recorder.write(recorder.take_block(8))
    (entry,) = read(tmp_path)
    assert (entry.at, entry.event) == (7, "StopRequested")
    assert entry.fields == {"reason": "SIGTERM", "ends_lease": False}
    assert entry.effects == (
        ("SetDeadline", {"deadline": 9, "serial": 2, "confirm": False}),
        (
            "Log",
            {
                "reason": ["LEFT", ["SIGTERM"]],
                "group": "",
                "node": "n1",
            },
        ),
    )


def test_restarted_agent_appends_to_the_recording(tmp_path: Path) -> None:
    write_block(opened(tmp_path), 1, 2)
    write_block(opened(tmp_path), 3)
    assert instants(tmp_path) == [1, 2, 3]


def test_the_ring_is_bounded_and_keeps_the_newest(tmp_path: Path) -> None:
    recorder = opened(tmp_path, segment_bytes=2_000)
    for at in range(500):
        write_block(recorder, at)
    assert sum(path.stat().st_size for path in segments(tmp_path)) <= 4_000
    kept = instants(tmp_path)
    assert kept == list(range(kept[0], 500))
    assert len(kept) > 20


def test_order_does_not_depend_on_the_wall_clock(tmp_path: Path) -> None:
    """After the clock is set back an hour, the newer segment has the older modification time."""
    recorder = opened(tmp_path, segment_bytes=2_000)
    for at in range(60):
        write_block(recorder, at)
    newer = segments(tmp_path)[recorder._segment]
    stat = newer.stat()
    os.utime(newer, ns=(stat.st_atime_ns, stat.st_mtime_ns - 3600 * SECOND))
    before = instants(tmp_path)
    assert before == sorted(before)
    again = opened(tmp_path, segment_bytes=2_000)
    write_block(again, 60)
    assert segments(tmp_path)[again._segment] == newer
    assert instants(tmp_path) == [*before, 60]
    at = 60
    while segments(tmp_path)[again._segment] == newer:  # Fill this segment.
        write_block(again, at := at + 1)
    for path in segments(tmp_path):
        os.utime(path, ns=(0, 0))
    kept = instants(tmp_path)
    assert kept == sorted(kept) and kept[-1] == at


def test_segments_without_block_numbers_are_ordered_by_mtime(tmp_path: Path) -> None:
    for path, at in zip(segments(tmp_path), (5, 3), strict=True):
        recorder = opened(tmp_path / path.name)
        recorder.record(at, LoopDelayed(lateness=at), [])
        entry = msgspec.msgpack.encode([at, "LoopDelayed", {"lateness": at}, []])
        recorder.write(b"\x92" + msgspec.msgpack.encode([at, 7]) + entry)
        (tmp_path / path.name / "recorder.0").rename(tmp_path / f"{path.name}.old")
        (tmp_path / path.name).rmdir()
        (tmp_path / f"{path.name}.old").rename(path)
    os.utime(segments(tmp_path)[0], ns=(2, 2))
    os.utime(segments(tmp_path)[1], ns=(1, 1))
    assert instants(tmp_path) == [3, 5]
    write_block(opened(tmp_path), 7)
    assert instants(tmp_path) == [3, 5, 7]


def test_wall_clock_jump_is_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    set_by = [0]
    recorder = opened(tmp_path)
    for second, (step, expected) in enumerate(
        (
            (0, ""),
            (0, ""),
            (-3600, "jumped back by 3600.0 s"),
            (0, ""),
            (7200, "jumped forward by 7200.0 s"),
            (0, ""),
        )
    ):
        now = second * SECOND
        set_by[0] += step * SECOND
        monkeypatch.setattr(module.time, "time_ns", lambda now=now: now + set_by[0])
        caplog.clear()
        write_block(recorder, now)
        logged = " ".join(record.message for record in caplog.records)
        assert (expected in logged) if expected else logged == ""


def test_truncated_block_is_skipped_and_reported(tmp_path: Path) -> None:
    recorder = opened(tmp_path)
    write_block(recorder, 1)
    write_block(recorder, 2)
    first, _ = segments(tmp_path)
    first.write_bytes(first.read_bytes()[:-3])
    warnings: list[str] = []
    assert [entry.at for entry in read(tmp_path, warnings.append)] == [1]
    assert len(warnings) == 1 and str(first) in warnings[0]


def test_recording_continues_after_a_truncated_block(tmp_path: Path) -> None:
    recorder = opened(tmp_path)
    write_block(recorder, 1)
    first, _ = segments(tmp_path)
    first.write_bytes(first.read_bytes() + b"HGR1\x00\x00")
    write_block(opened(tmp_path), 2)
    assert instants(tmp_path) == [1, 2]


def test_buffer_is_bounded_when_the_disk_is_stalled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "BUFFER_BYTES_MAX", 1_000)
    recorder = opened(tmp_path)
    for at in range(1_000):
        recorder.record(at, LoopDelayed(lateness=at), [])
    assert recorder.lost > 900
    assert len(recorder.take_block(1)) < 1_200


def test_the_tail_needs_no_disk(tmp_path: Path) -> None:
    recorder = opened(tmp_path)
    for at in range(5):
        recorder.record(at, StopRequested(reason=str(at)), [])
    assert [entry["fields"]["reason"] for entry in recorder.tail(2)] == ["3", "4"]


def test_empty_buffer_yields_no_block(tmp_path: Path) -> None:
    assert opened(tmp_path).take_block(5) == b""
