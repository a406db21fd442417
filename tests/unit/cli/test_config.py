"""The output and exit status of `hamgr config`."""

import json
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from hamgr.cli.main import main
from hamgr.config.keys import new_key, read_keys
from hamgr.config.load import digest, load
from tests.unit.config.files import GOOD, changed

pytestmark = pytest.mark.quick


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "hamgr.toml"


def write(file: Path, *changes: tuple[str, str]) -> None:
    """Write a valid configuration with the given replacements, and create its key file."""
    key = file.with_name("cluster.key")
    new_key(key)
    file.write_text(changed(*changes, ("/etc/hamgr/cluster.key", str(key))))


def run(*arguments: str | Path) -> Result:
    result = CliRunner().invoke(main, ["config", *map(str, arguments)], prog_name="hamgr")
    assert result.exception is None or isinstance(result.exception, SystemExit)
    return result


def test_check_of_a_valid_file(file: Path) -> None:
    write(file)
    result = run("check", file)
    assert result.exit_code == 0
    assert result.output == (
        f"{file}: ok: cluster crm, 3 nodes, 1 group, 1 VIP, digest {digest(load(file))}\n"
    )


def test_check_reports_every_error_with_its_location(file: Path) -> None:
    file.write_text(
        changed(
            ("[address]", "[adress]"),
            ('nodes = ["n1", "n2"]', "nodes = []"),
            ('"10.0.0.13:2181"]', "]"),
        )
    )
    result = run("check", file)
    assert result.exit_code == 1
    first, second, warning, summary = result.output.splitlines()
    assert first.startswith(f"{file}:9: adress: unknown key")
    assert second.startswith(f"{file}:21: group.crm.nodes: ")
    assert warning.startswith(f"{file}:3: cluster.zookeeper: ") and warning.endswith("(warning)")
    assert summary == f"{file}: invalid: 2 errors, 1 warning"


def test_unusable_key_file_is_only_a_warning(file: Path) -> None:
    write(file)
    file.with_name("cluster.key").unlink()
    result = run("check", file)
    assert result.exit_code == 0
    assert result.output.startswith(
        f"{file}: cluster.key_file: the agent cannot start on this machine: "
    )
    assert "hamgr key new" in result.output
    assert run("check", "--no-files", file).output.startswith(f"{file}: ok: ")


def test_warnings_do_not_fail(file: Path) -> None:
    write(file, ('"10.0.0.13:2181"]', "]"))
    result = run("check", file)
    assert result.exit_code == 0
    assert "(warning)" in result.output
    assert f"{file}: ok, 1 warning: cluster crm" in result.output


def test_check_as_json(file: Path) -> None:
    file.write_text(changed(("[address]", "[adress]")))
    result = run("check", "--json", file)
    assert result.exit_code == 1
    assert json.loads(result.output) == {
        "schema": 2,
        "file": str(file),
        "ok": False,
        "warnings": [],
        "errors": [{"line": 9, "key": "adress", "text": 'unknown key; did you mean "address"?'}],
    }


def test_file_defaults_to_the_environment_variable(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All subcommands use the same default, so that the checked file is the applied one."""
    write(file)
    monkeypatch.setenv("HAMGR_CONFIG", str(file))
    assert run("check").output.startswith(f"{file}: ok")
    assert json.loads(run("show", "--json").output)["file"] == str(file)


def test_missing_file_is_reported_once(file: Path) -> None:
    result = run("check", file)
    assert result.exit_code == 1
    error, summary = result.output.splitlines()
    assert "No such file or directory" in error and summary == f"{file}: invalid: 1 error"


def test_show_fills_in_every_default_and_passes_the_check(file: Path, tmp_path: Path) -> None:
    file.write_text(GOOD)
    result = run("show", file)
    assert result.exit_code == 0
    shown = tomllib.loads(result.output)
    assert shown["heartbeat"]["lease"] == "280ms"
    assert shown["group"]["crm"]["service"][0]["promote_timeout"] == "30s"
    again = tmp_path / "shown.toml"
    again.write_text(result.output)
    assert digest(load(again)) == digest(load(file))


def test_show_as_json(file: Path) -> None:
    file.write_text(GOOD)
    shown = json.loads(run("show", "--json", file).output)
    assert (shown["schema"], shown["digest"]) == (2, digest(load(file)))
    assert shown["config"]["node"]["n3"] == {
        "addresses": ["10.0.0.13", "10.1.0.13"],
        "witness": True,
        "voter": True,
        "standby_after_fencing": False,
        "attributes": {},
    }


def test_show_of_an_invalid_file_prints_the_errors(file: Path) -> None:
    file.write_text(changed(("[address]", "[adress]")))
    result = run("show", file)
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr == f'{file}:9: adress: unknown key; did you mean "address"?\n'


def test_new_key_does_not_overwrite_a_key(tmp_path: Path) -> None:
    key = tmp_path / "cluster.key"
    result = CliRunner().invoke(main, ["key", "new", str(key)])
    assert result.exit_code == 0
    assert f"{key}: created" in result.output
    (created,) = read_keys(key)
    again = CliRunner().invoke(main, ["key", "new", str(key)])
    assert again.exit_code == 1
    assert "exists" in again.stderr
    assert read_keys(key) == (created,)


def test_diff_and_apply_exit_with_3_without_agent_and_zookeeper(file: Path, tmp_path: Path) -> None:
    file.write_text(GOOD)
    missing_paths = ("--run-dir", tmp_path, "--config", tmp_path / "none.toml")
    for command in (("diff",), ("apply", "--yes")):
        result = run(*command, file, *missing_paths)
        assert result.exit_code == 3
        assert result.output.startswith("cannot read the applied configuration: ")
    payload = json.loads(run("diff", file, "--json", *missing_paths).output)
    assert payload["result"] == "unknown" and "the agent is not running" in payload["reason"]


def test_file_errors_are_reported_even_if_the_cluster_is_unavailable(
    file: Path, tmp_path: Path
) -> None:
    file.write_text(changed(("[address]", "[adress]")))
    result = run("diff", file, "--run-dir", tmp_path, "--config", file)
    assert result.exit_code == 2
    assert f'{file}:9: adress: unknown key; did you mean "address"?' in result.output
