"""The parts of the adoption check that need no server."""

import os
import socket
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr.config.load import parse
from hamgr.config.specs import service_configs
from hamgr.databases.mysql.driver import MysqlDriver
from hamgr.databases.runtime.adoption import examine, unit_obstacles
from hamgr.databases.runtime.inspection import Essential, Inspection, NodeAssessment, assess

pytestmark = pytest.mark.quick


def test_only_an_essential_difference_refuses_and_no_secret_is_shown():
    running = {"port": "1", "cache": "2", "same": "3", "keyFilePassword": "hidden"}
    running |= dict.fromkeys(("file_key_management_filekey", "vault_token"), "hidden")
    rules = dict.fromkeys(("port", "same"), Essential("port", "", ""))
    assessment = assess(Inspection(running, {"port": "4", "cache": "5", "same": "3"}, rules))
    assert [obstacle.key for obstacle in assessment.obstacles] == ["port"]
    assert len(assessment.changes) == 4 and "hidden" not in repr(assessment)


@pytest.mark.parametrize(
    ("state", "restart", "main", "count"),
    [
        ("enabled", "on-failure", 7, 2),
        ("disabled", "on-failure", 7, 1),
        ("masked", "no", 7, 0),
        ("disabled", "no", 6, 1),
        ("disabled", "on-failure", 0, 0),
    ],
)
def test_unit_must_be_unable_to_start_the_server(state, restart, main, count):
    properties = {"UnitFileState": state, "Restart": restart, "MainPID": str(main)}
    assert len(list(unit_obstacles("a.service", properties, 7))) == count


def test_server_of_another_directory_on_the_port_is_refused():
    stopped = Mock(outside_pid=lambda: 0)
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        assert examine(stopped, port).obstacles
    assert examine(stopped, port) == NodeAssessment()


def test_server_that_cannot_be_inspected_is_refused():
    server = Mock(outside_pid=os.getpid, inspect=Mock(side_effect=OSError("unreadable")))
    assert examine(server, 1).obstacles


@pytest.mark.parametrize(
    ("files", "is_refused"),
    [((), False), (("ibdata1",), True), (("ibdata1", "mysql_upgrade_history"), False)],
)
def test_stopped_mysql_data_of_an_older_version_is_refused(
    tmp_path: Path, files: tuple[str, ...], is_refused: bool
) -> None:
    for name in files:
        (tmp_path / name).touch()
    text = (Path(__file__).parents[4] / "etc/examples/mysql.toml").read_text()
    config = parse(f'{text}data_directory = "{tmp_path}"\n').config
    assert config is not None
    [service] = service_configs(config)
    found = MysqlDriver.test_adoption(service, "n1", {})
    assert any(each.is_error for each in found) == is_refused
