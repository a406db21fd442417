"""The real PgBouncer in front of one PostgreSQL server, with a cluster state that the test sets."""

import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path

import psycopg
import pytest

from hamgr.adapters.net.port_owner import tcp_connections
from hamgr.databases.pgbouncer.driver import HANDLER
from hamgr.databases.pgbouncer.server import ANSWER_S
from hamgr.drivers.units.processes import members, send_signal
from hamgr.model.types import ObservedState
from tests.integration.balancers.support import Balancer, running_balancer
from tests.integration.field.support import wait_until
from tests.integration.postgresql.cluster import AS_POSTGRES, DEBIAN_VERSION, programs
from tests.support import certificates
from tests.support.limitations import expect, known_limitation

pytestmark = [pytest.mark.nightly, pytest.mark.usefixtures("server_units")]

VIP, PASSWORD = "192.0.2.100", 'a "quoted" password'
DATABASE = f"""
[group.pg]
nodes = ["n1", "n2", "n3"]
vips = ["{VIP}/24"]
service = [{{ name = "db", driver = "postgresql", promotable = true }}]
"""


@pytest.fixture(scope="module")
def files(server_units) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        certificates.make_ca(directory, "ca")
        certificates.make_ca(directory, "other")
        for each in ("server", "pooler"):
            certificates.sign(directory, each, ["127.0.0.1"], by="ca")
        for each, password in (("right", PASSWORD), ("wrong", "wrong")):
            (directory / each).touch(0o600)
            (directory / each).write_text(password)
        for path in (directory, directory / "server.key"):
            shutil.chown(path, "postgres")
        directory.chmod(0o755)
        yield directory


@pytest.fixture(scope="module")
def pg_ctl(files) -> Iterator[Callable[..., None]]:
    def run(program, *arguments):
        command = [*AS_POSTGRES, programs(DEBIAN_VERSION) / program, *arguments]
        subprocess.run(command, check=True, cwd=files)

    def control(*arguments):
        run("pg_ctl", "-s", "-D", "data", "-l", "log", *arguments)

    subprocess.run(["ip", "address", "add", VIP, "dev", "lo"], check=True)
    run("initdb", "--no-sync", "-E", "UTF8", "data")
    hba = "local all all peer\nhostssl all all all scram-sha-256\n"
    (files / "data/pg_hba.conf").write_text(hba)
    (files / "data/postgresql.conf").write_text(
        f"listen_addresses = '{VIP}, 127.0.0.11, 127.0.0.12'\n"
        f"unix_socket_directories = '{files}'\nfsync = off\n"
        "ssl = on\nssl_cert_file = '../server.pem'\nssl_key_file = '../server.key'\n"
    )
    control("start")
    try:
        run("psql", "-h", files, "-c", f"CREATE ROLE crm LOGIN PASSWORD '{PASSWORD}'")
        yield control
    finally:
        control("stop", "-m", "immediate")


@pytest.fixture
def keys(files) -> Callable[..., str]:
    def build(more="", password="right"):
        return f'database_group = "pg"\nsecrets.crm = "{files / password}"\n{more}\n{DATABASE}'

    return build


@pytest.fixture
def pooler(pg_ctl) -> Iterator[Balancer]:
    with running_balancer("pgbouncer") as running:
        running.epoch = 1
        yield running


def connect(**options):
    options = {"password": PASSWORD, "autocommit": True, "prepare_threshold": None, **options}
    return psycopg.connect("host=127.0.0.1 port=6432 user=crm dbname=postgres", **options)


def can_reconnect():
    with suppress(psycopg.OperationalError), connect() as client:
        return client.execute("SELECT true").fetchone()[0]
    return False


def wait_values(pooler, **wanted):
    wait_until(lambda: wanted.items() <= pooler.details.values.items(), str(wanted))


def wait_working(pooler):
    def works():
        details = pooler.details
        return details.values and not (details.problem or details.warning)

    try:
        wait_until(works, "the pooler works")
    except AssertionError as error:
        raise AssertionError(pooler.details) from error


def pause(pooler, within_s=20.0):
    service = pooler.service
    return pooler.call(pooler.driver.quiesce(service, service.quiesced_groups[0], within_s))


def test_clients_need_tls_and_their_password(pooler, keys, files):
    tls = f'cert_file = "{files}/pooler.pem"\nkey_file = "{files}/pooler.key"\n'
    pooler.start(keys(f'{tls}server_ca_file = "{files}/ca.pem"'))
    wait_working(pooler)
    with connect(sslmode="verify-full", sslrootcert=f"{files}/ca.pem") as client:
        client.execute("SELECT 1")
    for options in ({"sslmode": "disable"}, {"password": "wrong"}, {"dbname": "pgbouncer"}):
        with pytest.raises(psycopg.OperationalError):
            connect(**options)
    copies = list(pooler.directory.glob("*/*.copy"))
    reader = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "cat", *copies]
    assert copies and not subprocess.run(reader, capture_output=True, check=False).stdout


@pytest.mark.parametrize("fault", ["password", "authority"])
def test_failing_login_is_reported_until_it_is_corrected(pooler, keys, files, fault):
    other = f'server_ca_file = "{files}/other.pem"'
    pooler.start(keys(password="wrong") if fault == "password" else keys(other))
    wait_until(lambda: "crm" in pooler.details.problem, "the role is reported")
    assert pooler.act("monitor").ok
    pooler.configure(keys())
    wait_working(pooler)


def test_changed_password_is_reported_while_the_pool_still_works(pooler, keys):
    pooler.start(keys())
    wait_working(pooler)
    with connect() as client:
        client.execute("ALTER ROLE crm PASSWORD 'new'")
        try:
            wait_until(lambda: "crm" in pooler.details.problem, "the role is reported")
        finally:
            client.execute(f"ALTER ROLE crm PASSWORD '{PASSWORD}'")
    wait_working(pooler)


def test_client_with_a_replaced_password_is_disconnected(pooler, keys):
    pooler.start(keys())
    wait_working(pooler)
    with connect() as client:
        client.execute("SELECT 1")
        pooler.configure(keys(password="wrong"))
        wait_until(lambda: "crm" in pooler.details.problem, "the other password is in use")
        pooler.configure(keys())
        wait_working(pooler)
        with pytest.raises(psycopg.OperationalError):
            client.execute("SELECT 1")


def test_rejected_settings_leave_the_pooler_working(pooler, keys, files):
    pooler.start(keys())
    with connect() as client:
        for bad in ("parameters.no_such = 1", f'cert_file = "{files}/pooler.pem"'):
            wait_working(pooler)
            pooler.configure(keys(bad))
            wait_until(lambda: pooler.details.warning, "a warning")
            client.execute("SELECT 1")
            pooler.configure(keys("parameters.query_timeout = 1"))
        wait_working(pooler)
        with pytest.raises(psycopg.OperationalError):
            client.execute("SELECT pg_sleep(30)")


def test_settings_that_would_fail_a_start_are_found_beforehand(pooler, keys, files, tmp_path):
    def rejected(more):
        pooler.configure(keys(more))
        return [each.key for each in pooler.driver.test_settings(pooler.service, None, tmp_path)]

    certificate = f'cert_file = "{files}/pooler.pem"\n'
    valid = f'{certificate}key_file = "{files}/pooler.key"\nparameters.log_stats = true\n'
    assert rejected(valid) == []
    assert rejected(f"{valid}parameters.no_such = 1") == ["parameters.no_such"]
    assert rejected('parameters.query_timeout = "5min"') == ["parameters.query_timeout"]
    with pytest.raises(OSError, match=r"pooler\.pem"):
        rejected(f'{certificate}key_file = "{files}/server.key"')


def test_pause_awaits_transactions_and_hides_a_restart(pooler, keys, pg_ctl):
    pooler.start(keys('pause_timeout = "1m"'))
    wait_working(pooler)
    with connect() as client, ThreadPoolExecutor() as pool:
        with client.transaction():
            assert pause(pooler, 0.2)
        assert pause(pooler) is None
        pg_ctl("stop")
        waiting = pool.submit(client.execute, "SELECT 1")
        pg_ctl("start")
        assert not waiting.done()
        pooler.epoch += 1
        waiting.result(30)


def test_clients_stay_connected_through_a_crash(pooler, keys, pg_ctl):
    pooler.start(keys('pause_timeout = "1m"'))
    wait_working(pooler)
    with connect() as idle, connect() as early, ThreadPoolExecutor() as pool:
        idle.execute("SELECT 1")
        pg_ctl("stop", "-m", "immediate")
        pooler.up = dict.fromkeys(pooler.up, False)
        wait_values(pooler, paused=True)
        waiting = pool.submit(early.execute, "SELECT 1")
        pg_ctl("start")
        pooler.epoch, pooler.up = 2, {"n2": True}
        waiting.result(30)
        idle.execute("SELECT 1")


def without_vip(text):
    return text.replace(f'vips = ["{VIP}/24"]', "")


def server_address(client):
    return client.execute("SELECT host(inet_server_addr())").fetchone()[0]


@pytest.mark.parametrize("has_gap", [True, False])
def test_pooler_follows_a_primary_without_a_vip(pooler, keys, has_gap):
    pooler.up = {"n1": True}
    pooler.start(without_vip(keys('pause_timeout = "1m"')))
    wait_working(pooler)
    # The former server stays silent, as a dead node does.
    with connect() as idle, connect() as busy, ThreadPoolExecutor() as pool:
        assert server_address(idle) == "127.0.0.11"
        busy.execute("BEGIN")
        running = pool.submit(busy.execute, "SELECT pg_sleep(60)")
        if has_gap:
            pooler.up = {"n1": False}
            wait_values(pooler, paused=True)
            waiting = pool.submit(server_address, idle)
        pooler.epoch, pooler.up = 2, {"n2": True}
        assert running.exception(30)
        assert (waiting.result(30) if has_gap else server_address(idle)) == "127.0.0.12"


def test_pooler_uses_no_server_while_the_database_is_down(pooler, keys):
    pooler.up = {"n1": False}
    pooler.start(without_vip(keys("parameters.client_login_timeout = 1")))
    assert not can_reconnect()
    pooler.up = {"n2": True}
    wait_working(pooler)
    pooler.up = None
    pooler.restart_agent()
    pooler.configure(without_vip(keys()))
    wait_working(pooler)
    with connect() as client:
        assert server_address(client) == "127.0.0.12"


@pytest.mark.parametrize("name", ["postgres", "*"])
def test_pause_does_not_wait_for_a_listening_session(pooler, keys, name):
    pooler.start(keys(f'session_databases = ["{name}"]'))
    wait_working(pooler)
    with connect() as listener, connect() as sender:
        listener.execute("LISTEN bus")
        sender.execute("NOTIFY bus")
        assert len(list(listener.notifies(timeout=30, stop_after=1))) == 1
        assert pause(pooler, 5) is None


@known_limitation("L51")
def test_query_waits_for_a_login_that_follows_an_interrupted_one(pooler, keys, pg_ctl):
    pooler.start(keys('pause_timeout = "1m"\nparameters.server_connect_timeout = 60'))
    wait_working(pooler)
    with connect() as client:
        pause(pooler)
        pg_ctl("restart", "-o", "-c pre_auth_delay=10")
        try:
            for _ in range(2):  # The second pause interrupts the login that the first one caused.
                pause(pooler)
                service = pooler.service
                pooler.call(pooler.driver.release(service, service.quiesced_groups[0]))
                wait_until(lambda: VIP in tcp_connections([5432]), "a login")
            try:
                client.execute("SELECT 1")
            except psycopg.OperationalError:
                expect(False, "the query waits for the login")
        finally:
            pg_ctl("restart", "-m", "immediate", "-o", "-c pre_auth_delay=0")
            wait_until(can_reconnect, "a new connection works")


def test_pause_ends_without_hamgr(pooler, keys):
    text = keys('drain_timeout = "1s"\npause_timeout = "4s"')
    pooler.start(text)
    with connect() as client:
        assert pause(pooler) is None
        pooler.restart_agent()
        client.execute("SELECT 1")
    pooler.configure(text)


def test_pooler_outlives_its_worker_and_its_death_is_noticed(pooler, keys):
    pooler.start(keys('pause_timeout = "1m"'))
    with connect() as client, ThreadPoolExecutor() as pool:
        assert pause(pooler) is None
        pooler.kill_worker(handler=HANDLER)
        assert pooler.act("monitor").ok
        pool.submit(client.execute, "SELECT 1").result(40)
    send_signal(members(pooler.unit.cgroup), signal.SIGSTOP)
    assert not pooler.act("monitor", timeout_s=20).ok
    assert pooler.act("stop").ok
    assert pooler.act("probe").found is ObservedState.STOPPED


def test_slow_pooler_passes_a_monitor_that_has_time_left(pooler, keys):
    pooler.start(keys())
    processes = members(pooler.unit.cgroup)
    with connect() as client, ThreadPoolExecutor() as pool:
        send_signal(processes, signal.SIGSTOP)
        try:
            monitor = pool.submit(pooler.act, "monitor")
            wait([monitor], 2.5 * ANSWER_S)
        finally:
            send_signal(processes, signal.SIGCONT)
        assert monitor.result().ok
        client.execute("SELECT 1")


def test_occupied_port_fails_the_start(pooler, keys):
    pooler.configure(keys())
    with socket.create_server(("127.0.0.1", 6432)):
        assert not pooler.act("start").ok
        assert pooler.act("stop").ok
