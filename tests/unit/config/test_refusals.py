"""Unsafe settings are errors in a proposed configuration, and warnings in an applied one."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from hamgr.agent.startup.startup import load_startup_config
from hamgr.cli.main import main
from hamgr.config.load import parse
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


GROUP = f'{GOOD}[group.sql]\nnodes = ["n1", "n2"]\n'


def service(agent: str, keys: str = "promotable = true", name: str = "db") -> str:
    return (
        f'[[group.sql.service]]\nname = "{name}"\ndriver = "ocf"\n'
        f'agent = "ocf:heartbeat:{agent}"\nparameters = {{ x = "{name}" }}\n{keys}\n'
    )


@pytest.mark.parametrize("agent", ["pgsql", "pgsqlms", "mysql", "mariadb"])
@pytest.mark.parametrize(
    ("keys", "status"),
    [("promotable = true", 1), ("promotable = true\naccept_data_loss = true", 0), ("", 0)],
)
def test_check_refuses_what_an_agent_still_starts_with(
    tmp_path: Path, agent: str, keys: str, status: int
) -> None:
    file = tmp_path / "hamgr.toml"
    file.write_text(GROUP + service(agent, keys))
    for option in ("--no-files", "--before-init"):
        result = CliRunner().invoke(main, ["config", "check", option, str(file)])
        assert result.exit_code == status, result.output
    startup = load_startup_config(file, lambda _: "n1", tmp_path, tmp_path, files=False)
    assert "sql" in startup.config.group


def test_applied_service_permits_other_changes_but_no_second_one() -> None:
    applied = parse(GROUP + service("pgsql"))
    shifted = parse(GROUP + service("Stateful", name="a") + service("pgsql")).as_proposal(applied)
    assert shifted.config is not None, shifted.errors
    assert "group.sql.service[1].agent" in [warning.key for warning in shifted.warnings]
    second = parse(GROUP + service("pgsql", name="a") + service("pgsql")).as_proposal(applied)
    assert [error.key for error in second.errors] == ["group.sql.service[0].agent"]
