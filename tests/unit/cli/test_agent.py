"""Startup errors of `hamgr agent`, and whether systemd restarts it after them."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from hamgr.cli.main import main
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


ELSEWHERE = (
    GOOD.replace("10.0.0.", "192.0.2.")
    .replace("10.1.0.", "198.51.100.")
    .replace("node.n", "node.elsewhere")
    .replace('"n1", "n2"', '"elsewhere1", "elsewhere2"')
)
"""A configuration with names and addresses (RFC 5737) that cannot match this machine."""
NEVER_RESTARTED = {
    line.partition("=")[2]
    for line in (Path(__file__).parents[3] / "systemd/hamgr.service").read_text().splitlines()
    if line.startswith("RestartPreventExitStatus=")
}


@pytest.mark.parametrize(
    ("args", "status", "message"),
    [
        ([], 1, "hamgr.service retries every second"),
        (["--cleanup"], 1, "the agent also cleans up when it starts"),
        (["--node", "elsewhere"], 78, "did you mean"),
        (["--config", "/nonexistent"], 78, "/nonexistent"),
    ],
    ids=["no-address-yet", "cleanup", "no-such-node", "no-file"],
)
def test_systemd_retries_only_temporary_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, args: list[str], status: int, message: str
) -> None:
    """Early during boot, the address that identifies the node may not be configured yet."""
    monkeypatch.delenv("HAMGR_NODE", raising=False)
    file = tmp_path / "hamgr.toml"
    file.write_text(ELSEWHERE)
    paths = ["--config", str(file), "--run-dir", str(tmp_path), "--state-dir", str(tmp_path)]
    result = CliRunner().invoke(main, ["agent", *paths, *args])
    assert (result.exit_code, message in result.output) == (status, True), result.output
    assert (str(status) in NEVER_RESTARTED) == (status == 78)
