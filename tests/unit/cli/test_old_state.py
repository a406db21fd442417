"""The agent and the package refuse the state of version 0.4, and leave it intact."""

import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from hamgr.adapters.store import DirectoryStore, refuse_old_state
from hamgr.cli.agent import EX_CONFIG, agent

pytestmark = pytest.mark.quick

PREINST = Path(__file__).parents[3] / "packaging/debian/preinst"
OLD_FILES = {"upgrade-checked": "0.4.0\n", "incarnation.json": '{"incarnation":3}\n'}


@pytest.fixture
def old_state(tmp_path: Path) -> Path:
    directory = tmp_path / "state"
    directory.mkdir()
    for name, text in OLD_FILES.items():
        (directory / name).write_text(text)
    return directory


def contents(directory: Path) -> dict[str, str]:
    return {file.name: file.read_text() for file in directory.iterdir()}


def preinst(action: str, state_dir: Path) -> int:
    script = PREINST.read_text().replace("/var/lib/hamgr", str(state_dir))
    return subprocess.run(["sh", "-c", script, "preinst", action], check=False).returncode


def test_agent_refuses_old_state_and_is_not_restarted(old_state: Path, tmp_path: Path) -> None:
    options = [f"--state-dir={old_state}", f"--run-dir={tmp_path}/run", f"--config={tmp_path}/none"]
    result = CliRunner().invoke(agent, options)
    assert result.exit_code == EX_CONFIG
    assert str(old_state) in result.output
    assert contents(old_state) == OLD_FILES


@pytest.mark.parametrize(("action", "code"), [("install", 1), ("upgrade", 1), ("abort-upgrade", 0)])
def test_package_refuses_old_state(old_state: Path, action: str, code: int) -> None:
    assert preinst(action, old_state) == code
    assert contents(old_state) == OLD_FILES


def test_new_node_and_state_of_this_version_are_accepted(tmp_path: Path) -> None:
    state_dir = tmp_path / "state"
    refuse_old_state(state_dir)
    assert preinst("install", state_dir) == 0
    DirectoryStore(state_dir).next_incarnation(0)
    refuse_old_state(state_dir)
    assert preinst("upgrade", state_dir) == 0
