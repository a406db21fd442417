"""Tests of the soak test's state file."""

from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest

from hamgr.engine.engine import Engine
from tests.simulator import soak as soaking
from tests.simulator.main import main
from tests.simulator.soak import SoakState

pytestmark = pytest.mark.quick


QUICK = ("--nodes", "2", "--seconds", "5")


def state_of(file: Path) -> SoakState:
    return msgspec.json.decode(file.read_bytes(), type=SoakState)


def soak(file: Path, seeds: int) -> int:
    return main(["soak", "--state", str(file), "--seeds", str(seeds), *QUICK])


@pytest.mark.ci
def test_soak_resumes_at_the_next_seed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "build" / "soak.json"
    assert soak(file, 2) == 0
    assert soak(file, 1) == 0
    text = capsys.readouterr().out
    assert "soak: from seed 2; 2 run with this version" in text
    assert "this session  simulation: 1 seeds" in text
    assert "this version  simulation: 3 seeds" in text
    state = state_of(file)
    assert (state.next_seed, [part.totals.seeds for part in state.parts]) == (3, [3])


def test_totals_are_separate_for_each_code_version(tmp_path: Path) -> None:
    file = tmp_path / "soak.json"
    soak(file, 1)
    with patch.object(soaking, "digest", lambda: "another code"):
        soak(file, 1)
    assert [(part.code == "another code", part.totals.seeds) for part in state_of(file).parts] == [
        (False, 1),
        (True, 1),
    ]


def test_failure_is_saved_with_its_reproduction_command(tmp_path: Path) -> None:
    file = tmp_path / "soak.json"
    with patch.object(Engine, "handle", side_effect=AssertionError("injected")):
        assert soak(file, 1) == 1
    found = state_of(file).parts[0].failures
    assert len(found) == 1
    assert "assertion: AssertionError('injected')" in found[0]
    assert found[0].endswith("python -m tests.simulator --seed 0 --trace --nodes 2 --seconds 5")


def test_invalid_state_file_is_reported_and_not_overwritten(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "notes.json"
    file.write_text('{"next_seed": "many"}')
    assert soak(file, 1) == 2
    text = capsys.readouterr().err
    assert str(file) in text
    assert "next_seed" in text
    assert "--state" in text
    assert file.read_text() == '{"next_seed": "many"}'
