"""Tests the worker with one real server and no agent."""

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psycopg
import pytest
from msgspec import json
from msgspec.structs import replace

from hamgr.databases.postgresql.programs import parse_lsn
from hamgr.databases.postgresql.settings import replica_name
from hamgr.databases.promotion.model import Branch
from hamgr.databases.runtime.messages import Operate
from hamgr.databases.runtime.store import StateFile
from hamgr.drivers.units.processes import find_member, main_process, members, send_signal
from hamgr.files import sync_directory
from hamgr.model.database.requests import MemberOperation
from hamgr.model.database.state import Ballot, State
from hamgr.model.database.summary import (
    ERROR,
    LOGIN_FAILS,
    OPERATION,
    PENDING_RESTART,
    WARNING,
    WRITE_ERROR,
    MemberSummary,
)
from hamgr.model.types import ObservedState
from tests.integration.postgresql.cluster import AS_POSTGRES, DEBIAN_VERSION, WAIT_S, programs
from tests.integration.postgresql.machine import Machine
from tests.support.limitations import expect, known_limitation
from tests.support.netns import eventually
from tests.support.server_units import ServerHost

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]


@pytest.fixture(params=[DEBIAN_VERSION, 18], ids=["debian", "v18"])
def machine(request: pytest.FixtureRequest, server_units: object) -> Iterator[Machine]:
    base = Path(tempfile.mkdtemp(prefix="hamgr-postgresql-"))
    shutil.chown(base, "postgres", "postgres")
    machine = Machine(base, programs(request.param))
    yield machine
    machine.crash()
    stop = [*AS_POSTGRES, machine.programs / "pg_ctl", "-D", machine.data, "-mi", "stop"]
    subprocess.run(stop, capture_output=True, cwd="/", check=False)
    shutil.rmtree(base)


def test_database_is_created_promoted_restarted_and_never_starts_writable(machine: Machine) -> None:
    async def scenario() -> None:
        async with machine.running():
            assert (await machine.act("probe")).state is ObservedState.STOPPED
            (restored := machine.base / "main.new").mkdir()
            (restored / "file").touch()
            shutil.chown(restored, "postgres")
            await machine.promote(1)
            assert (restored / "file").exists()
            machine.sql("CREATE TABLE t AS SELECT 1 AS n")

            machine.parameters |= {"max_connections": 50, "work_mem": "7MB"}
            assert (await machine.act("monitor", 1)).ok
            await machine.wait(lambda own: own.details.get(PENDING_RESTART) == "max_connections")
            assert machine.sql("SHOW work_mem") == "7MB"
            assert (
                await machine.worker.call(Operate(MemberOperation.RESTART, "n1"), str, WAIT_S) == ""
            )
            await machine.wait(lambda own: OPERATION in own.details)
            await machine.wait(lambda own: own.state == "primary" and not own.shown_details())
            assert machine.sql("SHOW max_connections") == "50"

            machine.parameters["max_connections"] = 40
            assert (await machine.act("demote", 1)).ok
            await machine.wait(lambda own: own.state == "waiting")
            assert machine.sql("SHOW max_connections") == "50"
            await machine.promote(1)
            await machine.wait(lambda own: (machine.data / "standby.signal").exists())
        async with machine.running():
            assert (await machine.act("probe")).state is ObservedState.PROMOTED
            assert (await machine.act("monitor", 1)).ok
            machine.sql("INSERT INTO t VALUES (2)")
        machine.crash()
        machine.start_by_hand()
        assert machine.sql("SELECT pg_is_in_recovery(), count(*) FROM t") == "t|2"

    asyncio.run(scenario())


def test_running_database_is_adopted_and_overrides_are_removed(
    server_host: ServerHost, machine: Machine
) -> None:
    machine.program("initdb", "--no-sync", "-D", machine.data)
    machine.start_by_hand()
    machine.sql("CREATE TABLE t AS SELECT 1 AS n")
    machine.sql("ALTER SYSTEM SET synchronous_standby_names = 'gone'")
    machine.sql("ALTER SYSTEM SET synchronous_commit = off")
    machine.append_setting("recovery_target_time = '2020-01-01'")
    server_host.disk.flush()

    async def scenario() -> None:
        async with machine.running():
            assert (await machine.act("probe")).state is ObservedState.STARTED
            await machine.promote(1)
            assert machine.sql("INSERT INTO t VALUES (2) RETURNING n") == "2"
            assert machine.sql("SHOW synchronous_commit") == "on"
            machine.sql("CREATE ROLE fast; ALTER ROLE fast SET synchronous_commit = off")
            await machine.wait(lambda own: "fast" in own.details.get(ERROR, ""))
            assert (await machine.act("demote", 1)).ok
            assert (await machine.act("stop")).ok
            assert not members(machine.unit.cgroup)

            machine.data.rename(machine.base / "unmounted")
            machine.data.mkdir()
            assert (await machine.act("start")).ok
            await machine.wait(lambda own: own.problem)
            assert not (await machine.act("promote", 2)).ok
            assert list(machine.data.iterdir()) == []

            assert (await machine.act("stop")).ok
            (machine.base / "unmounted").rename(machine.data)
            sync_directory(machine.base)
        async with machine.running():
            await machine.promote(3)

    asyncio.run(scenario())
    machine.assert_survives_power_cut(server_host, 4)


def test_clients_of_an_adopted_server_get_no_read_only_session(machine: Machine) -> None:
    machine.program("initdb", "--no-sync", "-D", machine.data)
    machine.start_by_hand()
    machine.sql("CREATE ROLE crm LOGIN")
    target = f"host={machine.base} port={machine.port} user=crm dbname=postgres"
    client = ("psql", target, "-XAtc", "SELECT pg_is_in_recovery()")

    async def scenario() -> None:
        async with machine.running():
            assert (await machine.act("start")).ok
            await machine.wait(lambda own: own.state == "waiting")
            assert machine.sql("SELECT pg_is_in_recovery()") == "t"
            with pytest.raises(AssertionError, match="rejects"):
                machine.program(*client)
            await machine.promote(1)
            assert machine.program(*client) == "f"

    asyncio.run(scenario())


def test_primary_is_demoted_without_the_state_disk(machine: Machine) -> None:
    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
        machine.state_file = Path("/proc/hamgr/db")
        async with machine.running():
            assert (await machine.act("demote", 1)).ok
            assert not (machine.data / "postmaster.pid").exists()
            assert not (await machine.act("promote", 2)).ok

    asyncio.run(scenario())


def test_server_is_stopped_after_its_data_directory_has_gone(machine: Machine) -> None:
    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            machine.data.rename(machine.base / "gone")
            assert (await machine.act("demote", 1)).ok
            assert not members(machine.unit.cgroup)

    asyncio.run(scenario())


@pytest.mark.parametrize("has_log_file", [False, True])
def test_failed_start_is_explained_from_the_log(machine: Machine, has_log_file: bool) -> None:
    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            machine.append_setting("shared_preload_libraries = 'misspelled'")
            assert (await machine.act("demote", 1)).ok
            await machine.wait(lambda own: "misspelled" in own.problem)

    log = machine.base / "$HOME %n.log"
    machine.log_file = str(log) if has_log_file else ""
    asyncio.run(scenario())
    assert log.exists() is has_log_file


def test_missing_server_fails_only_its_start(machine: Machine) -> None:
    machine.programs = machine.base / "missing"

    async def scenario() -> None:
        async with machine.running():
            assert (await machine.act("probe"))[:2] == (True, ObservedState.STOPPED)
            assert (await machine.act("start"))[:2] == (False, ObservedState.ABSENT)
            assert (await machine.act("stop")).ok

    asyncio.run(scenario())


@pytest.mark.parametrize("last", ["SELECT 1", "SELECT pg_switch_wal()"], ids=["within", "switch"])
def test_server_that_cannot_open_after_a_crash_is_promoted(machine: Machine, last: str) -> None:
    machine.parameters["listen_addresses"] = "127.0.0.1"
    machine.pg_hba = ("host all postgres 127.0.0.1/32 trust",)

    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            machine.sql("CREATE TABLE t (n int)")
            conninfo = f"host=127.0.0.1 port={machine.port} user=postgres"
            with closing(psycopg.connect(conninfo)) as connection:
                connection.execute(b"SAVEPOINT s; INSERT INTO t VALUES (1);" * 100)
                machine.sql("CHECKPOINT")
                machine.sql("INSERT INTO t VALUES (0)")
                machine.sql(last)
                await machine.worker.close()
                machine.crash()
        async with machine.running():
            assert (await machine.act("start")).ok
            await machine.wait(lambda own: own.state == "waiting")
            assert "ready" not in (machine.data / "postmaster.pid").read_text()
            await machine.wait(lambda own: machine.statuses[-1].score > 0)
            await machine.promote(2)
            assert machine.sql("SELECT n FROM t") == "0"
        with closing(StateFile(machine.state_file)) as file:
            branch = file.stored.history[-1]
        history = (machine.data / f"pg_wal/{branch.timeline:08X}.history").read_text()
        assert parse_lsn(history.splitlines()[-1].split()[1]) == branch.start

    asyncio.run(scenario())


_WORDS = """
CREATE ROLE app LOGIN;
CREATE COLLATION german (provider = icu, locale = 'de');
CREATE TABLE words (word text COLLATE german PRIMARY KEY);
INSERT INTO words SELECT md5(n::text) FROM generate_series(1, 1000) AS n;
GRANT SELECT ON words TO app;
CREATE FUNCTION f(text) RETURNS text IMMUTABLE RETURN $1;
CREATE INDEX ON words (f(word))
"""
# Numbers now sort by their value, as with another version of ICU. Version 17 renames the column.
_OTHER_COLLATION = (
    "UPDATE pg_collation SET {} = 'de-u-kn', collversion = '1' WHERE collname = 'german'"
)
_FOUND = b"""
SELECT count((SELECT 1 FROM words WHERE word = md5(n::text))) FROM generate_series(1, 1000) AS n
"""
_OBSTACLES = {
    "none": ("", ""),
    "prepared": (
        "BEGIN; LOCK words IN ROW EXCLUSIVE MODE; PREPARE TRANSACTION 'p'",
        "COMMIT PREPARED 'p'",
    ),
    "error": (
        "CREATE OR REPLACE FUNCTION f(text) RETURNS text IMMUTABLE RETURN $1::int::text",
        # Without the lock, the repair can deadlock with one of the worker's own attempts.
        "LOCK words; DROP FUNCTION f CASCADE; REINDEX TABLE words; "
        "ALTER COLLATION german REFRESH VERSION",
    ),
}


_INSPECT = """
import asyncio, pwd, sys
from msgspec import json
from hamgr.databases.postgresql.worker import PostgresqlHandler
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import change_user
configure = json.decode(sys.argv[1], type=Configure)
change_user(pwd.getpwnam("postgres"))
server = PostgresqlHandler(print).open_server(configure)
print(*asyncio.run(server.inspect()).obstacles, sep="\\n")
"""


def test_adoption_is_refused_if_clients_would_wait_for_large_indexes(machine: Machine) -> None:
    def is_refused() -> bool:
        argv = [sys.executable, "-c", _INSPECT, json.encode(machine.configuration()).decode()]
        return "REINDEX" in subprocess.check_output(argv, text=True)

    machine.program("initdb", "-N", "--no-locale", "-EUTF8", machine.data)
    machine.start_by_hand()
    machine.sql(_WORDS)
    machine.sql("UPDATE pg_collation SET collversion = '1' WHERE collname = 'german'")
    assert not is_refused()
    machine.sql("ALTER TABLE words SET (autovacuum_enabled = off)")
    machine.sql("UPDATE pg_class SET relpages = 10000000 WHERE relname = 'words'")
    assert is_refused()
    machine.sql("ALTER COLLATION german REFRESH VERSION")
    assert not is_refused()


@pytest.mark.parametrize(
    ("how", "obstacle"), [("promote", "none"), ("promote", "prepared"), ("restart", "error")]
)
def test_no_client_uses_an_index_of_another_collation(
    machine: Machine, how: str, obstacle: str
) -> None:
    machine.parameters |= {"listen_addresses": "127.0.0.1", "max_prepared_transactions": 1}
    machine.pg_hba = ("host all app 127.0.0.1/32 trust",)
    conninfo = f"host=127.0.0.1 port={machine.port} user=app options='-c enable_seqscan=off'"
    create, remove = _OBSTACLES[obstacle]

    def search() -> int | None:
        """Return the number of rows that a client finds, or None if it is refused."""
        with suppress(psycopg.OperationalError), psycopg.connect(conninfo, dbname="postgres") as s:
            [(found,)] = s.execute(_FOUND)
            assert found == 1000
            return int(found)
        return None

    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            machine.sql(_WORDS)
            is_new = int(machine.sql("SHOW server_version_num")) >= 170000
            machine.sql(_OTHER_COLLATION.format("colllocale" if is_new else "colliculocale"))
            machine.sql(create)
            if how == "promote":
                assert (await machine.act("demote", 1)).ok
                await machine.wait(lambda own: own.state == "waiting")
                with closing(psycopg.connect(conninfo, dbname="postgres")) as reader:
                    await machine.promote(2)
                    with pytest.raises(psycopg.OperationalError):
                        reader.execute(_FOUND)
            else:
                server = main_process(machine.unit.cgroup)
                restart = Operate(MemberOperation.RESTART, "n1")
                assert await machine.worker.call(restart, str, WAIT_S) == ""
                await machine.wait(lambda _: main_process(machine.unit.cgroup) != server)
            if not create:
                assert search()
                return
            await machine.wait(lambda own: not search() and WRITE_ERROR in own.details)
            psycopg.connect(conninfo, dbname="template1").close()
        async with machine.running():
            assert (await machine.act("monitor", 2)).ok
            await machine.wait(lambda own: not search() and WRITE_ERROR in own.details)
            machine.sql(remove)
            await machine.wait(lambda own: search() and WRITE_ERROR not in own.details)

    asyncio.run(scenario())


@known_limitation("L166")
def test_member_starts_although_the_database_postgres_is_closed(machine: Machine) -> None:
    close = ("-d", "template1", "-c", "ALTER DATABASE postgres ALLOW_CONNECTIONS false")

    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            machine.program("psql", "-Xq", "-h", machine.base, "-p", machine.port, *close)
            assert (await machine.act("stop", 1)).ok
            await machine.act("start")
            await machine.wait(lambda own: own.state == "waiting" or '"postgres"' in str(own))

    asyncio.run(scenario())
    expect(machine.own.state == "waiting", f"the member can follow a primary ({machine.own})")


@known_limitation("L66")
def test_wal_sender_that_ignores_sigterm_does_not_keep_its_slot(machine: Machine) -> None:
    name = replica_name("n2")
    machine.parameters["wal_sender_timeout"] = "2s"
    sender = f"SELECT active_pid FROM pg_replication_slots WHERE slot_name = '{name}'"
    streaming = "SELECT pid FROM pg_stat_replication WHERE state = 'streaming'"

    def freeze(pid: str) -> None:
        """Like a process that is blocked in the kernel, a frozen one handles no signal."""
        (frozen := Path(machine.unit.cgroup, "frozen")).mkdir()
        (frozen / "cgroup.freeze").write_text("1")
        stack.callback((frozen / "cgroup.kill").write_text, "1")
        (frozen / "cgroup.procs").write_text(str(find_member(machine.unit.cgroup, int(pid))))

    async def scenario() -> bool:
        async with machine.running():
            await machine.promote(1)
            machine.addresses["n2"] = ("127.0.0.2",)
            assert (await machine.act("monitor", 1)).ok
            await machine.wait(lambda own: name in machine.sql("TABLE pg_replication_slots"))
            options = f"host={machine.base} port={machine.port} application_name={name}"
            receiver = [machine.programs / "pg_receivewal", "-d", options, "-S", name, "-D", wal]
            stack.callback(subprocess.Popen([*AS_POSTGRES, *receiver], cwd="/").kill)  # noqa: ASYNC220
            await machine.wait(lambda own: machine.sql(streaming))
            freeze(hung := machine.sql(sender))
            deadline = time.monotonic() + 20
            await machine.wait(lambda _: machine.sql(sender) != hung or time.monotonic() > deadline)
            return machine.sql(sender) != hung

    (wal := machine.base / "received").mkdir()
    shutil.chown(wal, "postgres")
    with ExitStack() as stack:
        expect(asyncio.run(scenario()), "the replica can reconnect")


def test_new_worker_promotes_although_superusers_have_all_connections(machine: Machine) -> None:
    machine.parameters |= {"listen_addresses": "127.0.0.1", "max_connections": 8}
    machine.pg_hba = ("host all postgres 127.0.0.1/32 trust",)
    conninfo = f"host=127.0.0.1 port={machine.port} user=postgres"
    clients = []

    def is_full() -> bool:
        with suppress(psycopg.OperationalError):
            clients.append(psycopg.connect(conninfo))
        return len(clients) == 8

    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            assert (await machine.act("demote", 1)).ok
            await machine.wait(lambda own: own.state == "waiting")
        eventually(is_full, within_s=WAIT_S)
        async with machine.running():
            await machine.promote(2)

    asyncio.run(scenario())
    assert clients[0].execute(b"SELECT pg_is_in_recovery()").fetchone() == (False,)
    for client in clients:
        client.close()


def test_primary_that_refuses_ordinary_clients_is_reported(machine: Machine) -> None:
    setting = "default_transaction_read_only"
    machine.parameters |= {"listen_addresses": "127.0.0.1", "max_connections": 12, setting: "on"}
    machine.pg_hba = ("host all app 127.0.0.1/32 trust",)
    conninfo = f"host=127.0.0.1 port={machine.port} user=app"
    clients = []

    def is_full(own: MemberSummary) -> bool:
        with suppress(psycopg.OperationalError):
            clients.append(psycopg.connect(conninfo))
        return WARNING in own.details

    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            await machine.wait(lambda own: WRITE_ERROR in own.details)
            await machine.wait(lambda own: machine.sql(r"\du hamgr_replication"))
            del machine.parameters[setting]
            assert (await machine.act("monitor", 1)).ok
            await machine.wait(lambda own: WRITE_ERROR not in own.details)

            machine.sql("CREATE DATABASE app")
            machine.sql(f"CREATE USER app; ALTER DATABASE app SET {setting} = on")
            await machine.wait(lambda own: WRITE_ERROR in own.details)
            with psycopg.connect(conninfo) as pooled:
                machine.sql(f"ALTER DATABASE app RESET {setting}")
                await machine.wait(lambda own: WRITE_ERROR not in own.details)
                assert pooled.execute(f"SHOW {setting}".encode()).fetchone() == ("on",)
                await machine.wait(lambda own: WARNING in own.details)
                await machine.worker.close()
                machine.statuses.clear()
                assert (await machine.act("monitor", 1)).ok
                await machine.wait(lambda own: WARNING in own.details)
            await machine.wait(lambda own: WARNING not in own.details)

            machine.sql(f"ALTER DATABASE app SET {setting} = on")
            await machine.wait(lambda own: WRITE_ERROR in own.details)
            machine.sql("CREATE DATABASE writable")
            await machine.wait(lambda own: WRITE_ERROR not in own.details)

            await machine.wait(is_full)
            for client in clients:
                client.close()
            await machine.wait(lambda own: WARNING not in own.details)

    asyncio.run(scenario())


def test_replica_whose_source_refuses_it_is_never_streaming(machine: Machine) -> None:
    # The only slot is that of n2, so the source has none for n1.
    machine.parameters |= {"listen_addresses": "127.0.0.1", "max_replication_slots": 1}

    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            await machine.wait(lambda own: machine.sql(r"\du hamgr_replication"))
            assert (await machine.act("demote", 1)).ok
            async with machine.receiving_from_primary():
                assert (await machine.act("monitor")).ok
                await machine.wait(lambda own: "reinit" in own.details.get(ERROR, ""))
        states = {each.summary.members[0].state for each in machine.statuses}
        assert not states & {State.STREAMING, State.COPYING}

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("is_opened", "how"), [(True, "start"), (True, "restart"), (False, "start")]
)
def test_replica_that_was_opened_by_hand_is_not_promoted(
    machine: Machine, is_opened: bool, how: str
) -> None:
    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            machine.sql("CREATE TABLE a ()")
            assert (await machine.act("stop")).ok
        with closing(StateFile(machine.state_file)) as file:
            assert file.stored.sync_set is not None
            file.write(replace(file.stored, sync_set=replace(file.stored.sync_set, primary="n2")))
        if is_opened:
            (machine.data / "standby.signal").unlink()
        if how == "restart":  # pg_ctl repeats the options with which hamgr started the server.
            machine.program("pg_ctl", "-D", machine.data, "-l", machine.base / "log", "restart")
        else:
            machine.start_by_hand()
        async with machine.running():
            assert (await machine.act("start")).ok
            assert (await machine.act("promote", 2)).ok is not is_opened

    asyncio.run(scenario())


def test_replica_whose_source_accepts_it_is_streaming(machine: Machine) -> None:
    machine.parameters["listen_addresses"] = "127.0.0.1"

    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            await machine.wait(lambda own: machine.sql(r"\du hamgr_replication"))
            assert (await machine.act("demote", 1)).ok
            await machine.wait(lambda own: own.state == "waiting")
            async with machine.receiving_from_primary():
                assert (await machine.act("monitor")).ok
                await machine.wait(lambda own: own.state == "streaming")

    asyncio.run(scenario())


def test_monitor_does_not_succeed_while_the_postmaster_hangs(machine: Machine) -> None:
    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            await machine.wait(lambda own: (machine.data / "standby.signal").exists())
            pid = main_process(machine.unit.cgroup)
            assert pid
            os.kill(pid, signal.SIGSTOP)
            try:
                await machine.wait(lambda own: LOGIN_FAILS in own.details.get(ERROR, ""))
                monitor = asyncio.create_task(machine.act("monitor", 1))
                assert not (await asyncio.wait([monitor], timeout=1))[0]
            finally:
                os.kill(pid, signal.SIGCONT)
            assert (await monitor).ok

    asyncio.run(scenario())


def test_monitor_fails_without_a_timeout_if_the_postmaster_stays_hung(machine: Machine) -> None:
    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            assert (pid := main_process(machine.unit.cgroup))
            send_signal([pid], signal.SIGSTOP)
            try:
                await machine.wait(lambda own: LOGIN_FAILS in own.details.get(ERROR, ""))
                result = await machine.act("monitor", 1, timeout_s=4)
                assert result[:2] == (False, ObservedState.FAILED)
            finally:
                send_signal([pid], signal.SIGCONT)

    asyncio.run(scenario())


def test_primary_fails_when_its_data_directory_disappears(machine: Machine) -> None:
    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            machine.data.rename(machine.base / "moved")
            await machine.wait(lambda own: own.state == "stopped")
            assert (await machine.act("monitor", 1)).state is ObservedState.FAILED

    asyncio.run(scenario())


def test_private_configuration_file_is_read_without_the_capabilities_of_root(
    machine: Machine,
) -> None:
    file = machine.base / f"{DEBIAN_VERSION}/main/postgresql.conf"
    file.parent.mkdir(parents=True)
    file.write_text(f"data_directory = '{machine.data}'\n")
    shutil.chown(file, "postgres", "postgres")
    file.chmod(0o640)
    machine.base.chmod(0o755)
    script = f"""
from pathlib import Path
from unittest.mock import Mock
from types import SimpleNamespace
from hamgr.databases.postgresql import layout, server, worker
layout.DEBIAN_CONFIG = Path("{machine.base}")
server.PostgresServer = lambda found, *rest: print(found.data) or Mock()
settings = dict(version={DEBIAN_VERSION}, bin_directory="{machine.programs}")
configure = SimpleNamespace(settings=settings, name="database", state_file="")
worker.PostgresqlHandler(print).open_server(configure)
"""
    argv = ["setpriv", "--bounding-set=-all,+setuid,+setgid", sys.executable, "-c", script]
    assert subprocess.check_output(argv, text=True).strip() == str(machine.data)


def test_database_is_left_running_until_adoption_cannot_damage_it(
    server_host: ServerHost, machine: Machine
) -> None:
    machine.program("initdb", "--no-sync", "-D", machine.data)
    machine.append_setting("wal_level = minimal\nmax_wal_senders = 0")
    machine.start_by_hand()
    machine.sql("CREATE UNLOGGED TABLE t AS SELECT 1 AS n")

    async def scenario() -> None:
        async with machine.running():
            assert (await machine.act("start")).ok
            await machine.wait(lambda own: "wal_level" in own.problem)
            assert not (await machine.act("promote", 1)).ok
            assert (await machine.act("stop")).ok
            assert machine.sql("SELECT n FROM t") == "1"

            machine.append_setting("wal_level = replica\nmax_wal_senders = 10")
            machine.program("pg_ctl", "-D", machine.data, "stop")
            machine.start_by_hand()
            assert (await machine.act("start")).ok
            await machine.wait(lambda own: "unlogged" in own.problem)
            server_host.disk.flush()
            machine.sql("ALTER TABLE t SET LOGGED")
            await machine.wait(lambda own: own.state == "waiting")
            await machine.promote(2)
            assert machine.sql("SELECT n FROM t") == "1"

    asyncio.run(scenario())
    machine.assert_survives_power_cut(server_host, 3)


def test_invalid_settings_do_not_prevent_a_change_of_role(machine: Machine) -> None:
    machine.parameters["work_mem"] = "7MB"
    machine.pg_hba = ("host all all 10.0.0.0/8 reject",)

    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            machine.sql("CREATE ROLE fast; ALTER ROLE fast SET synchronous_commit = off")
            await machine.wait(lambda own: ERROR in own.details)  # The files have been checked.
            machine.pg_hba = ("host all all nonsense",)
            assert (await machine.act("monitor", 1)).ok
            await machine.wait(lambda own: own.details.get(ERROR, "").startswith("pg_hba"))
            machine.pg_hba = ()  # The reported error makes the trial restore the former lines.
            machine.parameters |= {"work_mem": "much", "work_men": "8MB", "jit": False}
            assert (await machine.act("demote", 1)).ok
            await machine.wait(lambda own: "work_men" in own.details.get(ERROR, ""))
            await machine.promote(2)
            assert machine.sql("SHOW work_mem") + machine.sql("SHOW jit") == "4MBoff"
        async with machine.running():
            assert (await machine.act("demote", 2)).ok
            await machine.wait(lambda own: machine.statuses[-1].score > 0)
            machine.append_setting("work_men = 1")
            await machine.wait(lambda own: "work_men" in own.problem)
            assert machine.statuses[-1].score < 0

    asyncio.run(scenario())


@pytest.mark.parametrize("is_marked", [True, False])
def test_primary_that_crashes_just_after_its_promotion_is_rewound(
    machine: Machine, is_marked: bool
) -> None:
    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            assert (machine.data / "standby.signal").exists()
            fork = int(machine.sql("SELECT pg_current_wal_lsn() - '0/0'"))
            machine.sql("CREATE TABLE a (); CHECKPOINT")
            machine.crash()
        if not is_marked:  # The state between the promotion and the new mark.
            (machine.data / "standby.signal").unlink()
            (machine.data / "hamgr.opening").touch()
            with closing(StateFile(machine.state_file)) as file:
                assert (record := file.stored.sync_set) is not None
                file.write(replace(file.stored, sync_set=replace(record, primary="n2")))
        async with machine.running(), machine.receiving_from_primary(Branch(Ballot(2, 1), fork, 3)):
            assert (await machine.act("start")).ok
            await machine.wait(lambda own: "connection" in own.problem)
        assert State.REWINDING in {
            each.summary.members[0].state for each in machine.statuses if each.summary.members
        }

    asyncio.run(scenario())


@pytest.mark.parametrize("archive_works", [True, False])
def test_pending_wal_is_archived_or_kept_before_a_rewind(
    machine: Machine, archive_works: bool
) -> None:
    archive = machine.base / "archive"
    machine.parameters |= {"archive_mode": "on", "archive_command": f"cp %p {archive}/%f"}

    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            machine.sql("CREATE TABLE a (); SELECT pg_switch_wal()")
            fork = int(machine.sql("SELECT pg_current_wal_lsn() - '0/0'"))
            machine.sql("CREATE TABLE b ()")
        machine.crash()
        pending = {file.stem for file in machine.data.glob("pg_wal/archive_status/*.ready")}
        assert pending
        if archive_works:
            archive.mkdir()
            shutil.chown(archive, "postgres")
        async with machine.running(), machine.receiving_from_primary(Branch(Ballot(2, 1), fork, 3)):
            assert (await machine.act("start")).ok
            await machine.wait(lambda own: "connection" in own.problem)
            saved = archive if archive_works else machine.base / "main.unarchived"
            await machine.wait(lambda own: pending <= {file.name for file in saved.iterdir()})

    asyncio.run(scenario())


def test_server_without_its_ipv4_port_is_reported(machine: Machine) -> None:
    machine.parameters["listen_addresses"] = "127.0.0.1,127.0.0.2"

    async def scenario() -> None:
        async with machine.running():
            with socket.create_server(("127.0.0.1", machine.port)):
                await machine.act("start")
                promotion = asyncio.create_task(machine.act("promote", 1))
                await machine.wait(lambda own: "127.0.0.1" in own.problem or promotion.done())
                assert not promotion.done()
            assert (await promotion).ok
            await machine.wait(lambda own: not own.problem)
            socket.create_connection(("127.0.0.1", machine.port)).close()

    asyncio.run(scenario())


def test_own_certificate_and_leftover_slot_are_reported(machine: Machine) -> None:
    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
            await machine.wait(lambda _: machine.statuses[-1].last_flush)
            machine.sql("SELECT pg_create_physical_replication_slot('backup', true)")
            machine.program(
                "/usr/bin/openssl",
                *("req", "-x509", "-nodes", "-subj", "/CN=db", "-days", "3"),
                *("-keyout", machine.data / "own.key", "-out", machine.data / "own.crt"),
            )
            machine.append_setting("ssl = on\nssl_cert_file = 'own.crt'\nssl_key_file = 'own.key'")
            assert (await machine.act("demote", 1)).ok
            await machine.wait(lambda own: "backup" in own.details.get(WARNING, ""))
            path = str(machine.data / "own.crt")
            await machine.wait(lambda _: machine.statuses[-1].certificates.get(path))
            machine.sql("SELECT pg_drop_replication_slot('backup')")
            await machine.wait(lambda own: WARNING not in own.details)

    asyncio.run(scenario())
