"""Attacks on the listeners of installed nodes, by another host and by local users."""

import base64
import http.client
import socket
import ssl
import subprocess
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from hamgr.admin.provision.zookeeper import CLIENT_PORT, ELECTION_PORT, QUORUM_PORT
from tests.integration.install.cluster import NODES, VIP, Cluster, install_package
from tests.integration.install.nodes import CLIENT_ADDRESS, fresh_nodes, wait_for
from tests.integration.security import flood
from tests.integration.security.local_users import NOBODY, PYTHON, connects
from tests.lab import netns

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

PROBE_PORT = 7412
CONFIG = "/etc/hamgr/hamgr.toml"
CONFIGURATION = f"""{NODES}
[group.crm]
nodes = ["n1", "n2", "n3"]
vips = ["{VIP}/24"]

[web]
probe_listen = "0.0.0.0:{PROBE_PORT}"

[alerts]
command = "/usr/bin/tee -a /var/lib/hamgr-web/notices"
delay = "1s"
"""
SERVER_MODE = """
import socket, ssl, sys
context = ssl.create_default_context(cafile="/etc/hamgr/tls/ca.pem")
context.load_cert_chain("/etc/hamgr/tls/node.pem")
plain = socket.create_connection((sys.argv[1], 2281), 10)
sock = context.wrap_socket(plain, server_hostname=sys.argv[1])
sock.sendall(b"srvr")
print(next(line for line in sock.makefile() if line.startswith("Mode:")).split()[1])
"""
PUBLISH = """
import socket, sys
sock = socket.socket(socket.AF_UNIX)
sock.connect(sys.argv[1])
sock.sendall(b'{"do": "web_state", "state": {}}\\n')
sys.exit(b"error" in sock.recv(999))
"""


@pytest.fixture(scope="module")
def cluster():
    with fresh_nodes() as site:
        site.each(install_package)
        cluster = Cluster(site)
        cluster.create(CONFIGURATION)
        site.each(lambda node: node.run("systemctl restart hamgr-web"))
        cluster.wait_healthy()
        yield cluster


@contextmanager
def flooding(*attacks):
    """Run flood.py for each tuple of a Python command and the script's arguments."""
    source = Path(flood.__file__).read_text()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with ExitStack() as stack:
        processes = [
            stack.enter_context(subprocess.Popen([*python, "-c", source, *map(str, rest)], **pipes))
            for python, *rest in attacks
        ]
        assert all(process.stdout.readline() for process in processes)
        yield
        assert all(process.poll() is None for process in processes)


def server_mode(node):
    """Return "leader" or "follower", or "" if the ZooKeeper server is not in a quorum."""
    command = node.command(*PYTHON, "-c", SERVER_MODE, node.address)
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def wait_for_quorum(site):
    wait_for(lambda: all(map(server_mode, site.nodes)), "all ZooKeeper servers to serve")


def probe(node, path):
    """Return the status and body of a client's request, or status 0 if the port is closed."""
    connection = http.client.HTTPConnection(node.address, PROBE_PORT, timeout=30)
    with netns.entered(node.site.switch), closing(connection), suppress(ConnectionRefusedError):
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    return 0, ""


def exports_health(node, state):
    lines = probe(node, "/metrics")[1].splitlines()
    return any(line.startswith("hamgr_health{") and f'"{state}"}} 1' in line for line in lines)


def peak_memory_kib(node):
    status = "/proc/$(systemctl show -P MainPID hamgr-web)/status"
    return int(node.run(f"grep VmHWM {status}").split()[1])


def test_endless_headers_end_the_connection(cluster):
    node = cluster.holder()
    wait_for(lambda: exports_health(node, "healthy"), "the metrics")
    before = peak_memory_kib(node)
    with netns.open_socket(cluster.site.switch, socket.AF_INET, socket.SOCK_STREAM) as sock:
        sock.settimeout(30)
        sock.connect((node.address, PROBE_PORT))
        with pytest.raises(ConnectionError):
            sock.sendall(b"GET /metrics HTTP/1.1\r\n" + (b"x: " + b"x" * 65536 + b"\r\n") * 1024)
    assert peak_memory_kib(node) - before < 16 << 10
    assert probe(node, "/groups/crm/primary")[0] == 200
    assert node.run("systemctl show -P MemoryMax hamgr-web").strip() != "infinity"


def test_member_of_the_status_group_cannot_pose_as_the_web_process(cluster):
    def publishes(group, name):
        user = ("setpriv", "--reuid=nobody", f"--regid={group}", "--clear-groups")
        command = cluster.site["n3"].command(*user, *PYTHON, "-c", PUBLISH, f"/run/hamgr/{name}")
        return subprocess.call(command) == 0

    assert not publishes("hamgr", "status.sock") and not publishes("hamgr", "monitor.sock")
    assert publishes("hamgr-monitor", "monitor.sock")


def test_abandoned_requests_stop_neither_roles_nor_metrics_nor_alerts(cluster):
    site, holder = cluster.site, cluster.holder()
    stopped = cluster.others(holder)
    paths = ["/api/v1/groups/crm/placement"] * 99 + ["/api/v1/report.html"]
    wait_for(lambda: all(exports_health(node, "healthy") for node in site.nodes), "the metrics")
    cluster.wait_online()

    def alerts():
        text = "".join(node.read("/var/lib/private/hamgr-web/notices") for node in site.nodes)
        # The alert is named after the cause, if its sender knows that in time.
        return text.count('"zookeeper_server_stopped') + text.count('"zookeeper_unavailable')

    def is_reported():
        assert probe(holder, "/groups/crm/primary")[0] == 200
        return alerts() > before and all(exports_health(node, "degraded") for node in site.nodes)

    with flooding(*((n.command(*NOBODY, *PYTHON), "127.0.0.1", 7411, *paths) for n in site.nodes)):
        before = alerts()
        try:
            site.each(lambda node: node.run("systemctl stop hamgr-zookeeper"), stopped)
            wait_for(is_reported, "the metrics and an alert to report the lost quorum", 60)
        finally:
            site.each(lambda node: node.run("systemctl start hamgr-zookeeper"), stopped)
    assert not any("Traceback" in node.journal("-t", "hamgr") for node in site.nodes)


def test_idle_connections_do_not_keep_a_server_out_of_the_quorum(cluster):
    site = cluster.site
    wait_for_quorum(site)
    leader = next(node for node in site.nodes if server_mode(node) == "leader")
    follower, bystander = cluster.others(leader)
    attackers = (site.client_command(), bystander.command(*NOBODY))
    for port in (QUORUM_PORT, ELECTION_PORT):
        assert connects(bystander.command(), leader, port)
        assert not any(connects(attacker, leader, port) for attacker in attackers)
    attacks = [([*a, *PYTHON], n.address, ELECTION_PORT) for a in attackers for n in site.nodes]
    with flooding(*attacks):
        follower.run("systemctl restart hamgr-zookeeper")
        wait_for_quorum(site)
        leader.run("kill -KILL $(systemctl show -P MainPID hamgr-zookeeper)")
        wait_for_quorum(site)
    assert not any(connects(site.client_command(), node, ELECTION_PORT) for node in site.nodes)


@pytest.mark.parametrize("source", [VIP, "10.0.0.77"])
def test_server_rejoins_from_another_source_address(cluster, source):
    node = cluster.holder()
    node.run(
        f"ip address add 10.0.0.77/32 dev eth0; ip route add 10.0.0.8/29 dev eth0 src {source}"
    )
    try:
        node.run("systemctl restart hamgr-zookeeper")
        wait_for_quorum(cluster.site)
        assert connects(node.command(), cluster.others(node)[0], ELECTION_PORT)
    finally:
        node.run("ip route delete 10.0.0.8/29; ip address delete 10.0.0.77/32 dev eth0")
        node.run("systemctl restart hamgr-zookeeper")
        wait_for_quorum(cluster.site)


def test_filter_survives_a_flush_and_admits_a_node_that_is_about_to_join(cluster):
    first, second, third = cluster.site.nodes
    newcomer = cluster.site.client_command()
    cluster.wait_healthy()
    assert connects(newcomer, second, CLIENT_PORT)
    assert not connects(newcomer, second, ELECTION_PORT)
    table = f'\n[node.n4]\naddresses = ["{CLIENT_ADDRESS}"]\nvoter = false\n'
    first.write("new.toml", first.read(CONFIG) + table)
    third.run("nft flush ruleset")
    first.run("hamgr config apply --yes new.toml")
    wait_for(lambda: connects(newcomer, second, ELECTION_PORT), "the filter to admit the node")
    wait_for(lambda: not connects(third.command(*NOBODY), third, ELECTION_PORT), "the filter")
    first.run("hamgr config rollback --yes")
    cluster.site.each(lambda node: node.run("systemctl start hamgr-zookeeper-filter"))
    assert not connects(newcomer, second, ELECTION_PORT)


def test_agent_restores_the_filter_without_the_timer(cluster):
    node, timer = cluster.site["n3"], "hamgr-zookeeper-filter.timer"
    cluster.wait_healthy()
    node.run(f"systemctl stop {timer}; systemctl start hamgr-zookeeper-filter; nft flush ruleset")
    try:
        wait_for(lambda: "hamgr_zookeeper" in node.run("nft list tables"), "the filter")
    finally:
        node.run(f"systemctl start {timer}")


def test_dashboard_on_the_network_needs_a_password(cluster):
    node, password = cluster.site["n1"], "p" * 16
    for each in cluster.site.nodes:
        each.write("/etc/hamgr/web/password", password, 0o600)
        each.run("cp -p /etc/hamgr/tls/node.pem /etc/hamgr/web; systemctl restart hamgr-web")
    context = ssl.create_default_context(cadata=node.read("/etc/hamgr/tls/ca.pem"))

    def apply(keys):
        pem = '"/etc/hamgr/web/node.pem"'
        table = f'[web]\nlisten = "0.0.0.0:7411"\ncert_file = {pem}\nkey_file = {pem}\n{keys}'
        node.write("new.toml", node.read(CONFIG).replace("[web]", table))
        return node.attempt("hamgr config apply --yes new.toml").returncode

    def status(sent):
        connection = http.client.HTTPSConnection(node.address, 7411, timeout=30, context=context)
        login = {"Authorization": b"Basic " + base64.b64encode(f"me:{sent}".encode())}
        with netns.entered(node.site.switch), closing(connection), suppress(ConnectionError):
            connection.request("GET", "/api/v1/status", headers=login)
            return connection.getresponse().status
        return 0

    assert apply("") != 0
    assert apply('password_file = "/etc/hamgr/web/password"') == 0
    assert wait_for(lambda: status("wrong"), "the listener") == 401
    assert status(password) == 200
    node.run("hamgr config rollback --yes")


def test_agent_rejoins_despite_an_interface_name_that_is_not_utf8(cluster):
    node = cluster.others(cluster.holder())[0]
    node.run(r"ip link add $'caf\xe9' up type bridge; ip address add 192.0.2.1/24 dev $'caf\xe9'")
    node.run("systemctl restart hamgr")
    cluster.wait_healthy()
    doctor = node.attempt("hamgr doctor")
    assert "Unicode" not in doctor.stdout + doctor.stderr
