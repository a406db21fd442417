"""TLS of an installed application: attacks on the nodes' network, and renewals while users work.

The tests of a product share one cluster. They shorten the timers' periods, and start the
application's job more often than its schedule does. Each decides whether a renewal is due.
"""

import json
import secrets
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from hamgr.admin.provision import zookeeper
from hamgr.model import restarts
from tests.integration.app import users
from tests.integration.app.harness import SITE_AUTHORITY, App, formed_cluster, operations
from tests.integration.app.products import PRODUCTS
from tests.integration.install.cluster import problem_codes
from tests.integration.install.nodes import CLIENT_ADDRESS, Node, run, wait_for
from tests.integration.security.wiretap import ALL_PROTOCOLS, captured
from tests.lab import netns
from tests.support.acme import running_pebble
from tests.support.peer_files import FOREIGN, write_peer_files

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

DATABASE = 7500
FILES = 7505
WEB = 7506
TLS_OFFSET = 10000
LIFETIME_S = 180
NODE_LIFETIME_S = 3600
LIFETIME_FILE = "/srv/node-lifetime"
"""What the timer takes for the lifetime of ZooKeeper's certificates, in seconds.

The servers restart in turn, which takes minutes on a busy machine, so a lifetime like LIFETIME_S
would end first. Each round multiplies this number instead, until only an eighth of it remains.
"""
ACME_LIFETIME_S = 100
PERIOD_S = 20
PYTHON = "/usr/lib/hamgr/current/bin/python3"
JOB = "hamgr job run crm-db/certificate"
USERS_FILE = "/etc/hamgr/apps/crm/certificate.pem"
UNITS = "/etc/systemd/system"
MEMBER_FILE = "$(ls /run/{postgresql/hamgr-crm-db.db,hamgr-mariadb-7500/tls}/member.pem)"
READ_ACCESS = """
from hamgr.app.node.applied import read_application
_, app, secrets = read_application("crm")
print(secrets.value("admin.password"), app.vip)
"""
HOLD_SESSION = f"""
import select, sys
from systemd import daemon
from hamgr.app.node.applied import read_application
from hamgr.config.apps.application import DATABASE_PASSWORD
_, app, secrets = read_application("crm")
port = int(sys.argv[2])
login = dict(port=port, user=app.database_user, password=secrets.value(DATABASE_PASSWORD))
if app.product == "postgresql":
    import psycopg
    host = sys.argv[1] if port == {DATABASE} else "127.0.0.1"
    session = stream = psycopg.connect(host=host, dbname=app.database_name, **login)
else:
    import pymysql
    own = "/run/mysqld/app-crm.sock" if port == {DATABASE} else None
    session = pymysql.connect(host="127.0.0.1", unix_socket=own, **login)
    stream = session._sock
daemon.notify("READY=1")
hangup = select.poll()
hangup.register(stream, select.POLLRDHUP)
hangup.poll()
"""
SHORT_SETUP = f"""
from datetime import timedelta
from pathlib import Path
from hamgr.adapters import certificates
from hamgr.app.node import peer_certificate, setup
certificates.NODE_LIFETIME = timedelta(seconds={LIFETIME_S})
if Path("/srv/renew-now").exists():
    peer_certificate._reusable = lambda path, header: ""
setup.main(Path("/var/lib/hamgr"))
Path("/srv/renew-now").unlink(missing_ok=True)
"""
SHORT_COMMANDS = {
    "hamgr-apps": f"{PYTHON} -I /srv/short-setup.py",
    "hamgr-certificate": f"xargs -a {LIFETIME_FILE} {PYTHON} -Im hamgr.admin.provision.renewal",
}
SHORTEN_NODE = f"""
from datetime import timedelta
from pathlib import Path
from hamgr.admin.provision import files, host, node
changes = files.Changes(Path("/"))
config = node.in_use(changes)
name = host.local_node(config, None)
node.renew(changes, name, config, timedelta(seconds={NODE_LIFETIME_S}))
list(changes.write())
assert host.restart_server(config, host.zookeeper.server_id(config, name))
"""
SHORTEN_USERS = f"""
from datetime import timedelta
from hamgr.app.drafts import certificate, changes
from hamgr.app.node.applied import RUN_DIR, read_application
_, app, before = read_application("crm")
after = certificate._with_issued(app, app.hostname, before, timedelta(seconds={LIFETIME_S}))
assert changes.AppChanges(RUN_DIR, 120, print).store_certificate(app, before, after)
"""


@pytest.fixture(scope="module", params=["notes", "wordpress"])
def installed(request: pytest.FixtureRequest) -> Iterator[App]:
    with formed_cluster(PRODUCTS[request.param]) as cluster:
        app = cluster.app
        if app.authority():  # HAMGR_SITE has the application already.
            app.password, app.vip = run_python(cluster.site.nodes[0], READ_ACCESS).split()
        else:
            app.install()
        yield app


@pytest.fixture
def app(installed: App) -> Iterator[App]:
    installed.cluster.site.heal()
    installed.cluster.wait_healthy()
    yield installed
    print(installed.cluster.journals())  # noqa: T201 - pytest shows this only for a failed test
    installed.cluster.site.heal()


@pytest.fixture
def lasting_certificate_afterwards(app: App) -> Iterator[None]:
    yield
    app.cluster.site.heal()
    first = app.cluster.site.nodes[0]
    first.run(f"rm -f {SITE_AUTHORITY}")
    insist(first, "sed -i '/^certificate = /d' /etc/hamgr/hamgr.toml; hamgr config apply --yes")
    insist(first, app.configure_command("--renew-certificate"))
    insist(first, JOB)


def insist(node: Node, command: str) -> None:
    """Repeat a command, which the cluster refuses during an automatic restart."""
    try:
        wait_for(lambda: not node.attempt(command, 300).returncode, command)
    except TimeoutError:
        node.run(command, 300)


def run_python(node: Node, script: str) -> str:
    node.write("script.py", script)
    return node.run(f"{PYTHON} -I script.py", 300)


def has_mariadb(node: Node) -> bool:
    return bool(node.read("/etc/hamgr/apps/crm/my.cnf"))


def test_capture_contains_nothing_that_users_have_written(app: App) -> None:
    site = app.cluster.site
    marker = secrets.token_hex(6)
    control = secrets.token_hex(6)
    tap = netns.open_socket(site.switch, socket.AF_PACKET, socket.SOCK_RAW, ALL_PROTOCOLS)
    with captured(tap) as frames:
        site["n1"].run(f"bash -c 'echo {control} >/dev/udp/{site['n2'].address}/9'")
        for number in range(6):
            session = app.log_in()
            session.write(f"{marker}{number:04}")
            content = f"{marker}{number:04}".encode() * 100
            assert session.download(session.upload(content)) == content
            assert f"{marker}{number:04}" in session.records()
    assert [each for each in (control, marker, app.password) if each.encode() in frames] == [
        control
    ]


def test_host_with_a_stopped_node_s_address_is_refused(app: App, tmp_path: Path) -> None:
    site = app.cluster.site
    stopped = app.holder("db")
    own = tmp_path / "own.pem"
    own.write_text(stopped.read("/etc/hamgr/apps/crm/peer.pem"))
    foreign = write_peer_files(tmp_path, FOREIGN)["peer_cert_file"]
    database = [DATABASE] if has_mariadb(stopped) else []
    source = stopped.address
    others = [node for node in site.nodes if node != stopped]
    stopped.power_off()
    app.log_in()
    address = (f"{source}/32", "dev", "br0")
    run(*site.client_command("ip", "address", "add", *address))
    try:
        for node in others:
            node.run("ip neighbor flush all")
            closed = [WEB, *database] if node in app.servers() else database
            for port in (FILES, *(each + TLS_OFFSET for each in closed)):
                # With the node's own key, the same attempt succeeds.
                wait_for(partial(_is_admitted, source, node, port, str(own)), f"port {port}")
                assert not _is_admitted(source, node, port, foreign)
                assert not _is_admitted(source, node, port, "")
            for port in closed:
                with _socket(source, node) as client:
                    assert client.connect_ex((node.address, port))
    finally:
        run(*site.client_command("ip", "address", "delete", *address))
        for node in others:
            node.run("ip neighbor flush all")


def _socket(source: str, node: Node) -> socket.socket:
    client = netns.open_socket(node.site.switch, socket.AF_INET, socket.SOCK_STREAM)
    client.settimeout(3)
    client.bind((source, 0))
    return client


def _is_admitted(source: str, node: Node, port: int, certificate: str) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    # In TLS 1.3, a client's handshake ends before the server has examined its certificate.
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    if certificate:
        context.load_cert_chain(certificate)
    with suppress(OSError), context.wrap_socket(_socket(source, node)) as client:
        client.connect((node.address, port))
        # GlusterFS completes a handshake without a certificate, and then closes the connection.
        with suppress(TimeoutError):
            return bool(client.recv(1))
        return True
    return False


def renew_twice(app: App, sources: Callable[[Node], list[str]]) -> None:
    """Await two renewals of the users' certificate, and of those that `sources` print."""
    site, browser = app.cluster.site, app.browser()
    first = site.nodes[0]

    def running() -> list[Node]:
        return [node for node in site.nodes if node.is_on]

    def observe() -> dict[str, str]:
        found = {"users": browser.certificate().hex()}
        for node in running():
            for source in sources(node):
                found[f"{node}: {source}"] = node.attempt(f"{source} | openssl x509").stdout
        return found

    def is_restarting() -> bool:
        states = {each["state"] for each in operations(first, restarts.OPERATION)}
        return bool(states & {"pending", "running"})

    def await_renewal() -> None:
        before = observe()
        # A database member's certificate is due when its first line is not that of this year.
        for node in filter(sources, running()):
            node.run(f"sed -i '1s/:.*/: last year/' {MEMBER_FILE}")
            node.write(LIFETIME_FILE, str(8 * int(node.read(LIFETIME_FILE))))
        deadline = time.monotonic() + 2 * LIFETIME_S
        pending = {*before}
        while pending or is_restarting():
            assert time.monotonic() < deadline, f"still waiting for {pending or 'a restart'}"
            time.sleep(PERIOD_S / 2)
            print(first.attempt(JOB).stdout)  # noqa: T201
            for name, certificate in observe().items():
                before[name] = before[name] or certificate  # A restarting server shows none.
                if certificate not in ("", before[name]):
                    pending.discard(name)

    with users.working([app.log_in() for _ in range(users.COUNT)]) as staff:
        await_renewal()
        absent = site.nodes[-1]
        absent.run("systemctl stop hamgr; sync", 300)
        absent.attempt("systemctl poweroff")
        wait_for(lambda: not absent.is_on, "the shutdown")
        await_renewal()
    staff.assert_no_failure()
    first.attempt(JOB)
    staff.assert_nothing_lost()
    site.heal()

    def has_caught_up() -> bool:
        return absent.read(USERS_FILE) == first.read(USERS_FILE)

    wait_for(has_caught_up, "the certificate on the returning node", LIFETIME_S)


@pytest.mark.usefixtures("lasting_certificate_afterwards")
def test_certificates_that_hamgr_issues(app: App) -> None:
    def sources(node: Node) -> list[str]:
        served = f"timeout 5 openssl s_client -connect {node.address}"
        if has_mariadb(node):
            own = [f"{served}:{DATABASE + TLS_OFFSET}", f"cat {MEMBER_FILE}"]
        else:
            own = [f"{served}:{WEB + TLS_OFFSET}", f"{served}:{DATABASE} -starttls postgres"]
        return [f"{served}:{zookeeper.CLIENT_PORT}", f"{served}:{FILES}", *own]

    site = app.cluster.site
    timer = f"[Timer]\nOnActiveSec=1\nOnUnitInactiveSec={PERIOD_S}\nAccuracySec=1\n"
    try:
        for node in site.nodes:
            run_python(node, SHORTEN_NODE)
        run_python(site.nodes[0], SHORTEN_USERS)
        for node in site.nodes:
            node.write(LIFETIME_FILE, str(NODE_LIFETIME_S))
            node.write("/srv/short-setup.py", SHORT_SETUP)
            node.write("/srv/renew-now", "")
            for unit, command in SHORT_COMMANDS.items():
                service = f"[Service]\nExecStart=\nExecStart={command}\n"
                node.write(f"{UNITS}/{unit}.service.d/short.conf", service)
                node.write(f"{UNITS}/{unit}.timer.d/short.conf", timer)
            node.run("systemctl daemon-reload; systemctl restart hamgr-apps")
            node.run("systemctl restart hamgr-apps.timer hamgr-certificate.timer")
        renew_twice(app, sources)
    finally:
        site.heal()
        for node in site.nodes:
            node.run(f"rm -f {UNITS}/hamgr-*.d/short.conf; systemctl daemon-reload")
            insist(node, "systemctl restart hamgr-apps hamgr-certificate")


@pytest.mark.usefixtures("lasting_certificate_afterwards")
def test_certificate_from_an_acme_server(app: App, tmp_path: Path) -> None:
    site = app.cluster.site
    first = site.nodes[0]
    prefix = site.client_command()
    with running_pebble(tmp_path, 80, ACME_LIFETIME_S, CLIENT_ADDRESS, app.vip, prefix) as pebble:
        authority = f"/etc/pebble-{pebble.resolver.rpartition(':')[2]}.pem"
        first.write(authority, pebble.ca_file.read_text())
        keys = (f"server={pebble.url}", f"ca_file={authority}", "email=admin@example.com")
        options = " ".join(f"--set acme.{key}" for key in keys)
        insist(first, app.configure_command(f"--certificate acme {options}"))
        first.write(SITE_AUTHORITY, pebble.root)
        app.log_in()
        renew_twice(app, lambda node: [])
        insist(first, app.configure_command("--renew-certificate"))  # It must outlast the test.
    kept = first.read(USERS_FILE)
    assert first.attempt(app.configure_command("--renew-certificate"), 300).returncode
    wait_for(lambda: "job_failed" in problem_codes(first), "the problem")
    assert first.read(USERS_FILE) == kept
    app.log_in()


def open_sessions(node: Node) -> Iterator[str]:
    """Log in at the node's pooler and at its member. Yield units that end with their sessions."""
    node.write("/srv/session.py", HOLD_SESSION)
    for port in (DATABASE, DATABASE + 1):
        unit = f"session-{port}"
        command = f"{PYTHON} -I /srv/session.py {node.address} {port}"
        node.run(f"systemd-run --collect --unit={unit} --service-type=notify {command}")
        yield unit


def is_active(node: Node, unit: str) -> bool:
    return not node.attempt(f"systemctl is-active {unit}").returncode


def test_key_rotation_fails_no_request_and_revokes_a_node_s_disk(app: App) -> None:
    first, second, _ = app.cluster.site.nodes

    def opens_zookeeper(directory: str) -> bool:
        client = f"openssl s_client -quiet -connect {second.address}:{zookeeper.CLIENT_PORT}"
        query = f"echo srvr | timeout 20 {client} -cert {directory}/tls/node.pem"
        return "Mode" in first.attempt(query).stdout

    first.run("rm -rf stolen; cp -a /etc/hamgr stolen")
    with app.judged() as staff:
        app.cluster.rotate_key()
    staff.assert_no_failure()
    assert opens_zookeeper("/etc/hamgr")
    assert not opens_zookeeper("stolen")
    sessions = [(node, unit) for node in app.cluster.site.nodes for unit in open_sessions(node)]
    assert all(is_active(*each) for each in sessions)
    insist(first, "hamgr app rotate-secrets --yes")
    wait_for(lambda: not any(is_active(*each) for each in sessions), "the end of the sessions")
    assert first.attempt("cmp stolen/apps/secrets.key /etc/hamgr/apps/secrets.key").returncode == 1
    app.log_in().write("rotated")
    app.cluster.wait_healthy()


def test_rotation_fails_until_an_unreachable_member_has_ended_its_sessions(app: App) -> None:
    primary = app.holder("db")
    absent = app.cluster.others(primary)[-1]
    direct, _ = open_sessions(absent)
    absent.unplug()
    wait_for(lambda: "node_offline" in problem_codes(primary), "the loss of the node")

    def is_named_in_failure() -> bool:
        result = primary.attempt("hamgr app rotate-secrets --yes --json", 600)
        assert result.returncode
        report = json.loads(result.stdout or "{}")
        return report.get("state") == "failed" and absent.name in report["reason"]

    # The cluster refuses the command while it elects a leader.
    wait_for(is_named_in_failure, "the failure of the rotation")
    app.log_in().write("rotated without a member")
    # A Galera member without a quorum restarts, which ends its sessions before it returns.
    assert has_mariadb(absent) or is_active(absent, direct)

    absent.plug()
    wait_for(lambda: not is_active(absent, direct), "the end of the former session")
    insist(primary, "hamgr app rotate-secrets --yes")
    app.cluster.wait_healthy()
