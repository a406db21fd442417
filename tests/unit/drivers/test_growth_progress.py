"""The program `growth` reports progress throughout, because the operation fails without that."""

import itertools
import os
from unittest.mock import MagicMock, Mock

import pytest

from hamgr.drivers.replicated_directory import brick_format, bulk, growth, growth_state
from hamgr.drivers.replicated_directory.volume import PLAIN

pytestmark = pytest.mark.quick

STEPS = 20


class Finished(Exception):
    """Ends the program after its first pass."""


@pytest.fixture
def source(tmp_path):
    (tmp_path / PLAIN).mkdir()
    return tmp_path / PLAIN


@pytest.fixture
def grow(tmp_path, monkeypatch):
    """Return a function that runs the program on a slow machine, and returns its reports."""
    mount = tmp_path / "mount"
    mount.mkdir()
    mounted = MagicMock()
    mounted.return_value.__enter__.return_value = mount
    details = set()
    monkeypatch.setattr(growth, "time", Mock(monotonic=itertools.count(step=60).__next__))
    monkeypatch.setattr(growth, "wait_until", Mock(side_effect=Finished))
    monkeypatch.setattr(growth, "_SPARE_PERCENT", 0)
    monkeypatch.setattr(growth.marking, "mounted", mounted)
    monkeypatch.setattr(growth.volumes, "mount_volfile", Mock())
    monkeypatch.setattr(growth_state, "save", lambda _, progress: details.add(progress.detail))
    monkeypatch.setattr(growth, "set_synchronous", Mock())
    monkeypatch.setattr(brick_format, "require_tested_version", Mock())
    monkeypatch.setattr(bulk, "lacks_copy", lambda _: False)

    def run():
        with pytest.raises(Finished):
            growth._Growth(Mock(directory=tmp_path, run_file=tmp_path.joinpath)).run()
        return details

    return run


@pytest.mark.parametrize("is_bulk", [False, True])
def test_one_large_file_shows_progress(grow, source, is_bulk, monkeypatch):
    def fill(mount, items, target):
        for _ in items:
            pass
        raise Finished

    monkeypatch.setattr(bulk, "fill", fill)
    monkeypatch.setattr(bulk, "FILES_MIN", 1 if is_bulk else 2)
    (source / "archive").touch()
    os.truncate(source / "archive", STEPS << 20)
    assert len(grow()) >= STEPS


def test_examination_of_many_files_shows_progress(grow, source, monkeypatch):
    monkeypatch.setattr(bulk, "fill", Mock(side_effect=Finished))
    monkeypatch.setattr(bulk, "FILES_MIN", 1)
    for number in range(STEPS):
        (source / str(number)).touch()
    assert len(grow()) >= STEPS
