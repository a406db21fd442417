"""Shell completion of group and node names."""

from pathlib import Path

import pytest
from click.shell_completion import ShellComplete

from hamgr.cli.main import main
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


def complete(line: str) -> list[str]:
    *arguments, prefix = line.split(" ")
    return [
        item.value
        for item in ShellComplete(main, {}, "hamgr", "").get_completions(arguments, prefix)
    ]


@pytest.fixture(autouse=True)
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    file = tmp_path / "hamgr.toml"
    file.write_text(GOOD)
    monkeypatch.setenv("HAMGR_CONFIG", str(file))
    monkeypatch.setenv("HAMGR_RUN_DIR", str(tmp_path))
    return file


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("switchover c", ["crm"]),
        ("switchover crm --to ", ["n1", "n2", "n3"]),
        ("standby n2", ["n2"]),
        ("maintenance on --group ", ["crm"]),
    ],
)
def test_names_are_completed(line: str, expected: list[str]) -> None:
    assert complete(line) == expected


def test_unreadable_configuration_completes_nothing(config: Path) -> None:
    config.unlink()
    assert complete("standby ") == []
