"""What a member does with its data directory when it joins or founds a cluster (M18, M24)."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from hamgr.databases.bootstrap.membership import (
    Action,
    BootstrapObservation,
    BootstrapReport,
    BootstrapStep,
)
from hamgr.databases.mariadb import state
from hamgr.databases.mariadb.directory import DataDirectory, GaleraPosition
from hamgr.databases.mariadb.server import MariadbServer
from hamgr.databases.mariadb.state import GaleraState
from hamgr.databases.promotion.model import Policy
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.details import Details

pytestmark = pytest.mark.quick

POSITION = GaleraPosition("11111111-2222-3333-4444-555555555555", 9)


@pytest.fixture
def server(tmp_path: Path, monkeypatch) -> MariadbServer:
    configure = Configure(
        cluster="crm",
        name="crm.db",
        node="n1",
        policy=Policy(members=("n1",), voters=("n1",)),
        addresses={"n1": ("10.0.0.11",)},
        port=3306,
        keys=(b"key",),
        state_file="",
        cgroup="",
        paused=False,
        settings={"data_directory": str(tmp_path)},
    )
    server = MariadbServer(configure, Mock())
    for name in ("stop", "_run_member"):
        monkeypatch.setattr(server, name, AsyncMock())
    for name in ("kill", "_save_ancestors", "_lack_of_space"):
        monkeypatch.setattr(server, name, lambda: "")
    return server


@pytest.mark.parametrize("component", [("n1",), ("n1", "n2", "n3"), ()])
def test_only_a_member_that_was_alone_continues_its_history(server, component):
    server._position = POSITION
    server._seen = BootstrapObservation(transactions=POSITION.transactions, component=component)
    asyncio.run(server.enter(BootstrapStep(Action.BOOTSTRAP)))
    assert (DataDirectory(server.data).saved_position() == POSITION) == (component == ("n1",))


def test_copy_without_the_files_of_a_system_table_is_discarded_twice(server):
    definition = server.data / "mysql/index_stats.frm"
    previous = server.data / "ibdata1"
    previous.write_text("previous")
    server._seen = BootstrapObservation(transactions=POSITION.transactions)

    def copy(*_, **__):
        (server.data / "hamgr-untouched").unlink()
        previous.unlink()
        definition.parent.mkdir()
        definition.write_bytes(b"\xfe\x01\x0a\x2a")
        if server._omitted_table():
            raise ServerError(server._observe_member(Mock()).problem)

    server._run_member.side_effect = copy
    step = BootstrapStep(Action.JOIN, BootstrapReport(node="n2"))
    for _ in range(2):
        with pytest.raises(ServerError, match="index_stats"):
            asyncio.run(server.enter(step))
        assert previous.exists() and not definition.exists()
    asyncio.run(server.enter(step))
    assert definition.exists()


def test_joiner_shows_progress_while_it_applies_what_was_committed_during_its_copy(
    server, monkeypatch
):
    """Operations wait only for a member whose description changes."""
    server.outside_pid = lambda: 0
    server.command_line = lambda: ["--wsrep_on=ON"]
    server._observer = Mock(threads=list)

    def shown(committed):
        joiner = GaleraState(has_quorum=True, committed=committed)
        monkeypatch.setattr(state, "update", lambda *_: joiner)
        problem = server.observe().problem
        return Details.parse(server.transfer_details()).copy_progress or problem

    assert shown(10) == shown(10) != shown(20)
