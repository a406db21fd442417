"""The data and the arithmetic of `make app-bench`."""

import json
import tarfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.bench.app import data, idle, load, rows, targets
from tests.bench.app.applications import APPLICATIONS
from tests.bench.app.bench import Bench
from tests.bench.app.results import Figure, Results, RowResult

pytestmark = pytest.mark.ci


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data, "CACHE", tmp_path)


def generated_files(name: str, size: data.Size) -> dict[str, bytes]:
    directory = data.generate(name, APPLICATIONS[name].layout, size)
    files = {}
    with tarfile.open(directory / data.ARCHIVE) as archive:
        for member in archive:
            stream = archive.extractfile(member)
            assert stream
            files[member.name] = stream.read()
    return files


@pytest.mark.parametrize("name", APPLICATIONS)
def test_files_are_distinct_and_incompressible(name: str) -> None:
    contents = generated_files(name, data.Size(files=300)).values()
    joined = b"".join(contents)
    assert len(set(contents)) == 300
    assert len(joined) == pytest.approx(300 * 10_000, rel=0.15)
    assert len(zlib.compress(joined)) >= len(joined)


@pytest.mark.parametrize("name", APPLICATIONS)
def test_empty_files_and_the_large_one_have_their_own_names(name: str) -> None:
    size = data.Size(files=3, mean_file_bytes=0, large_file_bytes=2_000_000)
    assert [*map(len, generated_files(name, size).values())] == [0, 0, 0, 2_000_000]


def test_data_is_generated_once() -> None:
    layout = Mock(return_value="file")
    for _ in range(2):
        data.generate("crm", layout, data.Size(files=1))
    assert layout.call_count == 1


def test_only_successes_that_end_within_the_period_count() -> None:
    log = "1000000\t200\t500000\n1000000\t200\t1500000\n3000000\t503\t1\n3000000\t200\t2000000\n"
    answers = load.read_log(log, since=2, period_s=2)
    assert answers.durations_s == [1.5]
    assert answers.successes_per_s == 0.5
    assert answers.failures == 1


def test_own_cpu_time_includes_ended_units_but_no_other_programs() -> None:
    after = {idle.NODE: 100, idle.SERVICES: 64, "hamgr.service": 2, "hamgr-web.service": 3}
    after |= {"hamgr-server-crm-db:db.service": 9, "hamgr-zookeeper.service": 17, "ssh.service": 33}
    used = idle.use_between(dict.fromkeys(after, 1), after)
    assert used[idle.ENDED] == 4
    assert idle.own_use(used) == 1 + 2 + 4


def test_failed_row_keeps_its_figures(tmp_path: Path) -> None:
    def row(bench: Bench) -> Iterator[Figure]:
        yield Figure("plain", "Save", 4)
        yield Figure("hamgr", "Save", 11, at_most=10)
        raise TimeoutError("no answer")

    result = RowResult("odoo", "latency")
    rows.measure(row, Mock(commit="abc"), result)
    Results({}, [result]).write(tmp_path / "results.json")
    (written,) = json.loads((tmp_path / "results.json").read_text())["rows"]
    assert [each["value"] for each in written["figures"]] == [4, 11]
    assert "no answer" in written["error"]
    table = (tmp_path / "results.md").read_text()
    assert "2.75" in table and "MISSED" in table and "no answer" in table


def test_target_has_the_plain_time_of_the_same_application_and_the_fixed_time() -> None:
    other = RowResult("other", "restore", figures=[Figure("plain", targets.FULL_RESTORE, 99)])
    plain = RowResult("crm", "adoption", figures=[Figure("plain", targets.FULL_RESTORE, 10)])
    own = RowResult("crm", "restore", figures=[Figure("hamgr", "Restore", 50)])
    targets.judge([other, plain, own])
    assert targets.needs_fixed(own)
    targets.add_fixed(own, RowResult("crm", "restore", figures=[Figure("hamgr", "Restore", 35)]))
    targets.judge([other, plain, own])
    assert own.figures[0].at_most == 55


def test_only_the_loss_of_the_single_server_may_take_its_move_longer() -> None:
    outage = Figure("hamgr", "Nobody is served", 9)
    database = Figure("hamgr", "The database commits nothing", 4)
    move = Figure("hamgr", targets.SERVER_MOVE, 7)
    rows = [
        RowResult("wordpress", "loss-of-primary", figures=[outage, database, move]),
        RowResult("wordpress", "loss-of-other", figures=[outage]),
    ]
    targets.judge(rows)
    assert [row.figures[0].at_most for row in rows] == [12, 5]
