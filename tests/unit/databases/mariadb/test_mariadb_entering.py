"""What a member does with its data directory when it joins or founds a cluster (M18, M24)."""

import asyncio
import re
import shutil
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from hamgr.databases.bootstrap.membership import (
    Action,
    BootstrapObservation,
    BootstrapReport,
    BootstrapStep,
)
from hamgr.databases.mariadb import provider, state
from hamgr.databases.mariadb.directory import DataDirectory, GaleraPosition, Usage
from hamgr.databases.mariadb.server import MariadbServer
from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.databases.mariadb.state import GaleraState
from hamgr.databases.promotion.model import Policy
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.details import Details

pytestmark = pytest.mark.quick

POSITION = GaleraPosition("11111111-2222-3333-4444-555555555555", 9)
JOIN = Action.JOIN


class Launched(Exception):
    """Has the arguments with which the server would have started."""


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


@pytest.fixture
def cache_mb(server, monkeypatch):
    """Return a function that lets the member enter a cluster, and returns its cache's size."""

    def enter(action, data_mb, free_mb, members=("n1", "n2", "n3")):
        server.config = replace(
            server.config,
            policy=Policy(members=members, voters=members),
            addresses=dict.fromkeys(members, ("10.0.0.11",)),
        )
        monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=free_mb << 20))
        monkeypatch.setattr(DataDirectory, "usage", lambda _: Usage(data_mb << 20))
        source = BootstrapReport(node="n2", server=BootstrapObservation(size_mb=data_mb))
        with pytest.raises(Launched) as launched:
            asyncio.run(server.enter(BootstrapStep(action, source if action is JOIN else None)))
        found = re.search(r"gcache\.size=(\d+)M", " ".join(launched.value.args[0]))
        return int(found[1]) if found else 128

    def launch(arguments, prefix):
        raise Launched(arguments)

    server._run_member = partial(MariadbServer._run_member, server)
    server.launch = launch
    server._identity, server.guard = Mock(), Mock(install=lambda: "")
    monkeypatch.setattr(MariadbSettings, "run_directory", server.data)
    monkeypatch.setattr(provider, "command", lambda _: ())
    return enter


@pytest.mark.parametrize("action", [JOIN, Action.BOOTSTRAP])
@pytest.mark.parametrize(
    ("data_mb", "free_mb", "expected"),
    [
        (50, 300, 128),
        (50, 500_000, 128),
        (10_000, 500_000, 512),
        (100_000, 500_000, 2048),
        (100_000, 106_000, 512),
        (100_000, 50_000, 128),
    ],
)
def test_cache_grows_with_the_data_but_leaves_room_for_a_copy(
    cache_mb, action, data_mb, free_mb, expected
):
    assert cache_mb(action, data_mb, free_mb) == expected


def test_cache_stays_small_without_peers(cache_mb):
    assert cache_mb(Action.BOOTSTRAP, 100_000, 500_000, members=("n1",)) == 128


def test_operator_can_set_the_size_of_the_cache(server, cache_mb):
    server.settings = replace(server.settings, provider_options={"gcache.size": "32M"})
    assert cache_mb(JOIN, 100_000, 500_000) == 32


@pytest.mark.parametrize(
    ("action", "data_mb", "expected"),
    [(Action.BOOTSTRAP, 100_000, 256), (JOIN, 5_000, 256), (JOIN, 100_000, 2048)],
)
def test_only_a_joiner_gives_up_its_cache_for_another_size(
    server, cache_mb, action, data_mb, expected
):
    """After a total outage, the other members catch up from the founder's cache."""
    cache = server.data / "galera.cache"
    with open(cache, "wb") as file:
        file.truncate((256 << 20) + 1304)
    assert cache_mb(action, data_mb, 500_000) == expected
    assert cache.exists() == (expected == 256)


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
