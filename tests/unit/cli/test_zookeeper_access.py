"""Commands with a configuration whose ZooKeeper credentials cannot be read."""

import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from hamgr.agent.startup.startup import StartupConfig
from hamgr.cli.main import main
from hamgr.config.load import load
from tests.lab.cli import lab
from tests.lab.lab import Lab
from tests.lab.spec import LabError, LabSpec
from tests.unit.config.files import changed

pytestmark = pytest.mark.quick


SECURE_ZOOKEEPER = """\
[zookeeper]
ca_file = "/nowhere/ca.pem"
user = "hamgr"
password_file = "/nowhere/password"

[heartbeat]
"""
CA_ERROR = "zookeeper.ca_file: /nowhere/ca.pem"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "hamgr.toml"
    path.write_text(changed(("[heartbeat]\n", SECURE_ZOOKEEPER)))
    return path


def run(*arguments: str | Path) -> Result:
    return CliRunner().invoke(main, [*map(str, arguments)], prog_name="hamgr")


def test_check_reads_referenced_files_unless_no_files_is_given(file: Path) -> None:
    result = run("config", "check", file)
    assert result.exit_code == 1
    assert f"{file}:7: {CA_ERROR}" in result.output
    assert f"{file}: invalid: 2 errors" in result.output
    result = run("config", "check", "--no-files", file)
    assert result.exit_code == 0 and f"{file}: ok: cluster crm" in result.output


def test_show_prints_no_secret_and_needs_no_certificate(file: Path, tmp_path: Path) -> None:
    secret = tmp_path / "password"
    secret.write_text("correct-horse-battery\n")
    secret.chmod(0o600)
    file.write_text(file.read_text().replace("/nowhere/password", str(secret)))
    shown = run("config", "show", file).output
    assert f'password_file = "{secret}"' in shown and "set_acls = false" in shown
    assert "correct-horse" not in shown and "cert_file" not in tomllib.loads(shown)["zookeeper"]


def test_agent_exits_with_a_configuration_error(file: Path, tmp_path: Path) -> None:
    folders = "--run-dir", tmp_path / "run", "--state-dir", tmp_path / "state"
    result = run("agent", "--config", file, "--node", "n1", *folders)
    assert result.exit_code == 78
    assert f"{file}:7: {CA_ERROR}" in result.output


def test_cleanup_needs_no_zookeeper_credentials(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cleaned: list[StartupConfig] = []
    monkeypatch.setattr("hamgr.cli.agent.cleanup", cleaned.append)
    result = run("agent", "--config", file, "--node", "n1", "--cleanup")
    assert result.exit_code == 0
    assert [startup.config for startup in cleaned] == [load(file)]


@pytest.mark.parametrize("command", [["history"], ["switchover", "crm", "--yes"]])
def test_direct_zookeeper_access_names_the_unreadable_file(
    file: Path, tmp_path: Path, command: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HAMGR_RUN_DIR", str(tmp_path))
    result = run(*command, "--config", file)
    assert result.exit_code == 3
    assert "/nowhere/password" in result.output and "No such file" in result.output


@pytest.mark.parametrize("options, secure", [((), False), (("--secure",), True)])
def test_lab_up_passes_the_secure_option(
    options: tuple[str, ...], secure: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def up(spec: LabSpec, **_: object) -> Lab:
        raise LabError(f"secure: {spec.secure}")

    monkeypatch.setattr(Lab, "up", up)
    assert CliRunner().invoke(lab, ["up", *options]).output == f"Error: secure: {secure}\n"
