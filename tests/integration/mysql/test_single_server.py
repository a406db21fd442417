"""Tests the worker with one real server and no agent."""

import asyncio
import shutil
import socket
import subprocess
import time
from pathlib import Path
from uuid import uuid4

import pytest

from hamgr.adapters import certificates
from hamgr.databases.mysql.settings import arguments
from hamgr.databases.runtime.messages import Operate
from hamgr.drivers.units.jobs import journal_command
from hamgr.files import sync_directory
from hamgr.model.database.requests import MemberOperation
from hamgr.model.database.summary import WRITE_ERROR
from hamgr.model.types import ObservedState
from tests.support.databases.mysql import Mysql, as_root
from tests.support.databases.product import SYSTEM_USER, Product
from tests.support.databases.single import Machine, SingleMember, free_port, temporary_machine

pytestmark = pytest.mark.nightly


CONNECTIONS = "SELECT id FROM performance_schema.processlist WHERE user = 'hamgr'"


@pytest.fixture
def machine(server_units):
    with temporary_machine(Mysql(), group_port=free_port()) as machine:
        machine.settings["parameters"]["bind_address"] = "127.0.0.1"
        yield machine


class TestSingleMember(SingleMember):
    connection_limit = "max_connections"


@pytest.mark.timeout(900)
def test_vendors_option_file_gets_its_runtime_directory_and_hides_no_error(machine: Machine):
    async def scenario():
        async with machine.running():
            await machine.act("start")
            await machine.wait(lambda: "misspelled" in machine.problem)
            options.write_text(text)
            await machine.wait_primary()

    machine.data.rmdir()
    machine.database.prepare(machine.data)
    # The test shares only this part of /run with the container.
    socket = Path("/var/run/systemd/mysqld/mysqld.sock")
    options, text = machine.data.parent / "my.cnf", "[mysqld]\nlog-error = error.log\n"
    options.write_text(f"{text}misspelled = 1\n")
    machine.settings |= {"socket": str(socket), "config_file": str(options)}
    asyncio.run(scenario())
    assert socket.parent.owner() == SYSTEM_USER


@pytest.mark.timeout(900)
def test_empty_member_starts_without_its_named_time_zone_but_works_only_with_it(machine: Machine):
    async def scenario():
        async with machine.running():
            await machine.act("start")
            await machine.wait(lambda: machine.statuses and machine.statuses[-1].summary.obstacle)
            machine.paused = True
            await machine.act("monitor")
            as_root(
                machine.data,
                "SET GLOBAL super_read_only = OFF",
                "INSERT INTO mysql.time_zone VALUES (1, 'N')",
                "INSERT INTO mysql.time_zone_name VALUES ('Asia/Dubai', 1)",
                "INSERT INTO mysql.time_zone_transition_type VALUES (1, 0, 14400, 0, '+04')",
            )
            machine.paused, machine.members = False, ("n1",)
            await machine.act("monitor")
            await machine.wait_primary()

    machine.members = ("n1", "n2")
    machine.settings["parameters"]["default_time_zone"] = "Asia/Dubai"
    asyncio.run(scenario())
    assert as_root(machine.data, "SELECT @@time_zone") == [("Asia/Dubai",)]


def test_leaves_a_directory_of_mariadb_alone(machine: Machine):
    async def scenario():
        async with machine.running():
            await machine.act("start")
            await machine.wait(lambda: "MariaDB" in machine.problem)

    (machine.data / "ibdata1").touch()
    asyncio.run(scenario())
    assert [path.name for path in machine.data.iterdir()] == ["ibdata1"]


@pytest.mark.timeout(900)
def test_adopts_a_running_standalone_server_once_the_missing_member_is_given_up(
    server_host, machine: Machine
):
    async def scenario():
        await machine.insert(1)
        server_host.disk.flush()
        async with machine.running():
            await machine.act("monitor")
            await machine.wait(lambda: machine.statuses and "n2" in machine.problem)
            server.terminate()  # hamgr leaves it running, because it could not serve again.
            await machine.wait(lambda: machine.statuses and machine.statuses[-1].summary.obstacle)
            assert as_root(machine.data, "SELECT @@super_read_only") == [(1,)]
            assert not await machine.worker.call(
                Operate(MemberOperation.ACCEPT_LOSS, "n1"), str, 30
            )
            await machine.wait_primary()
            await machine.wait(lambda: as_root(machine.data, "SELECT @@gtid_executed") != [("",)])
            assert machine.rows() == {1}

            seen = len(machine.statuses)
            [(observer,)] = as_root(machine.data, f"{CONNECTIONS} ORDER BY id LIMIT 1")
            as_root(machine.data, f"KILL {observer}")
            await machine.wait(lambda: as_root(machine.data, f"{CONNECTIONS} AND id > {observer}"))
            await asyncio.sleep(1)  # A lost term would be reported by now.
            assert all(status.primary_term for status in machine.statuses[seen:])

    machine.members = ("n1", "n2")
    machine.data.rmdir()
    machine.database.prepare(machine.data)
    options = {f"loose_{name}": value for name, value in Mysql.parameters.items()}
    options |= {"user": SYSTEM_USER, "datadir": machine.data, "socket": machine.data / "mysql.sock"}
    options |= {"port": machine.port, "bind_address": "127.0.0.1", "mysqlx": False}
    server = subprocess.Popen([machine.database.program, "--no-defaults", *arguments(options)])
    try:
        asyncio.run(scenario())
    finally:
        server.kill()
        server.wait()
    machine.members = ("n1",)
    machine.assert_survives_power_cut(server_host)


@pytest.mark.timeout(900)
def test_adopted_member_is_restarted_with_its_own_options_and_can_be_cloned(
    server_host, machine: Machine
):
    async def scenario():
        await machine.wait(lambda: as_root(machine.data, "SELECT 1"))
        bootstrap = "SET GLOBAL group_replication_bootstrap_group = ON"
        before = as_root(machine.data, bootstrap, "START GROUP_REPLICATION", kept)
        await machine.insert(1)
        server_host.disk.flush()
        async with machine.running():
            await machine.act("start")
            await machine.wait(lambda: server.poll() is not None)
            await machine.insert(2)
            assert machine.rows() == {1, 2} and as_root(machine.data, kept) == before
            assert as_root(machine.data, "SELECT @@clone_valid_donor_list")

            await machine.act("stop")
            adopted = machine.data.rename(machine.data.with_name("adopted"))
            Product.prepare(machine.database, machine.data)
            await machine.act("start")
            await machine.wait(lambda: as_root(machine.data, "SELECT @@gtid_executed") == [("",)])

            await machine.act("stop")
            shutil.rmtree(machine.data)
            adopted.rename(machine.data)
            sync_directory(machine.data.parent)
            await machine.act("start")
            await machine.wait_primary()

    kept = "SELECT @@log_bin_basename, @@relay_log_basename, @@skip_name_resolve"
    machine.data.rmdir()
    machine.database.prepare(machine.data)
    options = machine.settings["parameters"] | {
        "datadir": machine.data,
        "socket": machine.data / "mysql.sock",
        "port": machine.port,
        "mysqlx": False,
        "log_bin": "crm-bin",
        "gtid_mode": True,
        "enforce_gtid_consistency": True,
        "plugin_load_add": "group_replication.so",
        "group_replication_start_on_boot": False,
        "group_replication_group_name": uuid4(),
        "group_replication_local_address": f"127.0.0.1:{machine.settings['group_port']}",
    }
    file = machine.data.parent / "my.cnf"
    file.write_text("[mysqld]\n" + "".join(f"{each[2:]}\n" for each in arguments(options)))
    machine.settings["config_file"] = str(file)
    server = subprocess.Popen(
        [machine.database.program, f"--defaults-file={file}"], user=SYSTEM_USER
    )
    try:
        asyncio.run(scenario())
    finally:
        server.kill()
        server.wait()
    machine.assert_survives_power_cut(server_host)


@pytest.fixture
def primary(machine: Machine):
    """A group of one member, whose worker has ended."""

    async def bootstrap():
        async with machine.running():
            await machine.act("start")
            await machine.wait_primary()

    asyncio.run(bootstrap())
    return machine


@pytest.mark.timeout(900)
def test_primary_that_refuses_only_its_clients_is_reported(primary: Machine):
    async def scenario():
        async with primary.running():
            await primary.act("start")
            for name in ("read_only", "offline_mode"):
                as_root(primary.data, f"SET GLOBAL {name} = ON")
                await primary.wait(lambda: WRITE_ERROR in primary.member.details)
                as_root(primary.data, f"SET GLOBAL {name} = OFF")
                await primary.wait(lambda: WRITE_ERROR not in primary.member.details)

    asyncio.run(scenario())


@pytest.mark.timeout(900)
def test_error_that_the_server_survived_is_not_the_cause_of_its_exit(machine: Machine):
    def problems():
        return "".join(status.summary.members[0].problem for status in machine.statuses)

    async def scenario():
        async with machine.running():
            await machine.act("start")
            await machine.wait_primary()
            [(certificate,)] = as_root(machine.data, "SELECT @@ssl_cert")
            as_root(machine.data, "SET GLOBAL ssl_cert = '/unrelated'")
            with pytest.raises(machine.database.errors):
                as_root(machine.data, "ALTER INSTANCE RELOAD TLS")
            # Otherwise the worker's own reloads would repeat the error.
            as_root(machine.data, f"SET GLOBAL ssl_cert = '{certificate}'")
            logged = time.time()
            await machine.wait(lambda: machine.statuses[-1].last_flush > logged + 5)
            machine.kill()
            await machine.wait(lambda: "journalctl" in problems())

    asyncio.run(scenario())
    assert b"/unrelated" in subprocess.check_output(journal_command(machine.unit(), 0))
    assert "/unrelated" not in problems()


@pytest.mark.timeout(900)
def test_root_has_no_password_and_a_false_donor_gets_none(primary: Machine):
    root = "SELECT plugin, authentication_string FROM mysql.user WHERE user = 'root'"
    assert as_root(primary.data, root) == [("auth_socket", "")]
    with pytest.raises(Mysql.errors, match="certificate verify failed"):
        as_root(
            primary.data,
            "STOP GROUP_REPLICATION",
            "SET GLOBAL super_read_only = OFF",
            "SET GLOBAL ssl_cert = 'server-cert.pem', GLOBAL ssl_key = 'server-key.pem'",
            "SET GLOBAL ssl_ca = 'ca.pem'",
            "ALTER INSTANCE RELOAD TLS",
            f"SET GLOBAL clone_valid_donor_list = '127.0.0.1:{primary.port}'",
            f"CLONE INSTANCE FROM hamgr@'127.0.0.1':{primary.port} IDENTIFIED BY 'x' REQUIRE SSL",
        )


@pytest.mark.timeout(900)
def test_group_port_is_open_and_reported_only_until_the_account_may_stream(machine: Machine):
    def is_open():
        with socket.socket() as client:
            return not client.connect_ex(("127.0.0.1", machine.settings["group_port"]))

    def bootstrap_after(statement):
        as_root(machine.data, f"{statement} hamgr@'%'", "STOP GROUP_REPLICATION")

    async def scenario():
        async with machine.running():
            await machine.act("start")
            await machine.wait_primary()
            assert not is_open()
            bootstrap_after("REVOKE GROUP_REPLICATION_STREAM ON *.* FROM")
            await machine.wait(lambda: "group_port" in machine.problem)
            await machine.wait_primary()
            assert is_open()
            machine.key = b"n" * 32
            await machine.act("monitor")
            await machine.wait(lambda: "cluster key" in machine.problem)
            bootstrap_after("GRANT GROUP_REPLICATION_STREAM ON *.* TO")
            await machine.wait(lambda: machine.member.details and not machine.problem)
            assert not is_open()

    machine.data.rmdir()
    machine.database.prepare(machine.data)
    asyncio.run(scenario())


@pytest.mark.timeout(900)
def test_own_certificate_outside_the_tls_table_is_kept_and_reported(machine: Machine):
    async def scenario():
        async with machine.running():
            await machine.act("start")
            await machine.wait(lambda: "table tls" in machine.problem)

    own = machine.data.parent / "own.pem"
    own.write_text(certificates.issue(certificates.authority(certificates.new_key()), "a").combined)
    machine.settings["parameters"] |= {"ssl_cert": str(own), "ssl_key": str(own)}
    asyncio.run(scenario())
    assert as_root(machine.data, "SELECT @@ssl_cert") == [(str(own),)]


@pytest.mark.timeout(900)
def test_new_worker_finds_a_server_that_has_served_a_clone(primary: Machine):
    async def scenario():
        async with primary.running():
            assert (await primary.act("probe")).state is ObservedState.STARTED

    Product.prepare(primary.database, copies := primary.data.parent / "copies")
    as_root(primary.data, f"CLONE LOCAL DATA DIRECTORY = '{copies}/data'")
    asyncio.run(scenario())
