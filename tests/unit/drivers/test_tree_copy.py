"""A scan finds every difference in a large directory, without holding its names in memory."""

import os
import tracemalloc
from contextlib import closing
from pathlib import Path

import pytest

from hamgr.drivers.replicated_directory import tree_copy

pytestmark = pytest.mark.ci


def contents(top):
    return {each.name: each.read_text() for each in top.iterdir()}


def test_scan_of_a_large_directory(tmp_path, monkeypatch):
    def ignore(*_):
        pass

    monkeypatch.setattr(tree_copy, "_PAGE_ROWS", 7)
    source, target = tmp_path / "source", tmp_path / "target"
    (source / "many").mkdir(parents=True)
    target.mkdir()
    paths = [source / f"many/{number:0200}" for number in range(600)]
    for path in paths:
        path.write_text("old")
    # Without events, only the scan can find the changes.
    monkeypatch.setattr(tree_copy.inotify, "events", lambda _: ())
    with closing(tree_copy.TreeCopy(source, target, Path(":memory:"), ignore, ignore)) as copy:

        def scan():
            copy.needs_scan = True
            copy.update()

        scan()
        for path in paths[::5]:
            path.unlink()
        for path in (*paths[1::5], source / "many/added"):
            path.write_text("newer")
        scan()
        assert contents(target / "many") == contents(source / "many")

        # pathlib interns each name, and the table of those strings can be rebuilt at any time.
        monkeypatch.setattr("sys.intern", str)
        tracemalloc.start()
        scan()
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert peak < 100_000

        (source / "many").rename(tmp_path / "removed")
        scan()
        assert not os.listdir(target)
