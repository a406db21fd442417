"""TLS between nodes, with the real GlusterFS, HAProxy and nftables, but no agents."""

import signal
import socket
import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.admin.provision.filter_rules import private_ports_script
from hamgr.drivers.balancer.peer_tls import tls_port
from hamgr.drivers.balancer.proxy import accepts_connection
from hamgr.drivers.replicated_directory.volume import client_volfile
from tests.integration.balancers.queue_site import Application, Proxy, server_port, start_tls_server
from tests.integration.balancers.support import NODES, process
from tests.integration.field.support import wait_until
from tests.integration.files.loopback import LoopbackNode, running_volume
from tests.integration.security.wiretap import ALL_PROTOCOLS, captured
from tests.support.peer_files import FOREIGN, follow_keys, write_peer_files

pytestmark = pytest.mark.affected
MARKER = b"a customer's secret"


@pytest.fixture
def app() -> Iterator[Application]:
    with ExitStack() as stack:
        yield Application(stack)


def _pose_as_node(directory: Path) -> dict[str, str]:
    """Return the files of an attacker, who trusts the nodes' CA but has a foreign certificate."""
    trusted = Path(write_peer_files(directory)["peer_ca_file"]).read_text()
    files = write_peer_files(directory, FOREIGN)
    Path(files["peer_ca_file"]).write_text(trusted)
    return files


def _read_from_first_brick(node: LoopbackNode) -> bytes:
    file = node.home / "direct.vol"
    file.write_text(client_volfile(node.volume, "n1"))
    target = Path(tempfile.mkdtemp(dir=node.home))
    argv = ["glusterfs", "--no-daemon", "--log-file=-", f"--volfile={file}", str(target)]
    with node.entered(), process(argv) as client, suppress(OSError):
        mounts = Path("/proc/thread-self/mounts")
        wait_until(lambda: client.poll() is not None or str(target) in mounts.read_text(), "mount")
        return subprocess.run(
            ["timeout", "-sKILL", "20", "cat", target / "a"], capture_output=True, check=False
        ).stdout
    return b""


def test_files_reach_neither_a_capture_nor_a_host_with_a_node_s_address() -> None:
    with running_volume(("brick",)) as (n1, n2, n3):
        n1.start("mount")
        n1.wait_connected()
        with captured(socket.socket(socket.AF_PACKET, socket.SOCK_RAW, ALL_PROTOCOLS)) as frames:
            (n1.mount / "a").write_bytes(MARKER * 1000)
        assert len(frames) > 1000 * len(MARKER)
        assert MARKER not in frames
        assert MARKER in _read_from_first_brick(n3)

        n3.kill()
        _pose_as_node(n3.home)
        n3.start("brick")
        assert not _read_from_first_brick(n3)
        n3.volume = replace(n3.volume, cert_file="", ca_file="")
        assert not _read_from_first_brick(n3)
        n2.start("mount")
        wait_until(lambda: n2.reached() >= {"n1", "n2"}, "the real copies")
        (n2.mount / "b").write_bytes(MARKER)
        assert "b" not in n3.contents()


def test_running_glusterfs_follows_a_rotation_and_refuses_the_old_key() -> None:
    with running_volume(("brick",)) as (n1, n2, removed):
        n1.start("mount")
        n1.wait_connected()
        (n1.mount / "a").write_bytes(MARKER)
        follow_keys(removed.home, b"old", b"new")
        follow_keys(n1.home, b"new", b"old")
        assert _read_from_first_brick(removed) == MARKER
        for node in (n1, n2):
            follow_keys(node.home, b"new")
        assert not _read_from_first_brick(removed)
        n2.kill("brick")
        wait_until(lambda: "n2" not in n1.reached(), "the end of the connection")
        n2.start("brick")
        wait_until(lambda: "n2" in n1.reached(), "a connection with the new certificates")


def test_a_reload_replaces_the_authority_and_fails_no_connection(tmp_path: Path) -> None:
    def connect(*keys: bytes) -> ssl.SSLSocket:
        follow_keys(client, *keys)
        context = ssl.create_default_context(cafile=client / "peer-ca.pem")
        context.check_hostname = False
        context.load_cert_chain(client / "peer.pem")
        return context.wrap_socket(socket.create_connection((NODES["n2"], tls_port(port)), 30))

    def refuses_old_key() -> bool:
        connect(b"new", b"old").close()
        try:
            connect(b"old", b"new").close()
        except ssl.SSLError:
            return True
        return False

    (client := tmp_path / "client").mkdir()
    files = write_peer_files(tmp_path)
    follow_keys(tmp_path, b"old", b"new")
    port = server_port()
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server((NODES["n2"], port), backlog=4096))
        listener.settimeout(30)
        proxy = start_tls_server(stack, NODES["n2"], port, files)
        session = stack.enter_context(connect(b"old"))
        follow_keys(tmp_path, b"new")
        proxy.send_signal(signal.SIGUSR2)
        wait_until(refuses_old_key, "the reload")
        session.sendall(MARKER)

        def has_arrived() -> bool:
            with suppress(ConnectionError), listener.accept()[0] as connection:
                return connection.recv(100) == MARKER
            return False

        wait_until(has_arrived, "the data of the earlier connection")


def test_a_node_s_address_does_not_open_a_server_s_own_port() -> None:
    with running_volume((), count=2) as (n1, n2), ExitStack() as stack:
        script = private_ports_script([7506, 17506], [ip_address(n2.address)], [7506])
        with n1.entered():
            subprocess.run(["nft", "-f", "-"], input=script.encode(), check=True)
            for port in (7506, 17506):
                stack.enter_context(socket.create_server(("", port)))
            assert accepts_connection(n1.address, 7506)
        with n2.entered():
            wait_until(lambda: accepts_connection(n1.address, 17506), "the TLS port")
            assert not accepts_connection(n1.address, 7506)


def test_only_a_node_s_certificate_reaches_a_server(app: Application, tmp_path: Path) -> None:
    foreign = _pose_as_node(tmp_path)["peer_cert_file"]
    for path, file in {
        "/none": "",
        "/foreign": foreign,
        "/own": app.peer_files["peer_cert_file"],
    }.items():
        context = ssl.create_default_context(cafile=app.peer_files["peer_ca_file"])
        context.check_hostname = False
        if file:
            context.load_cert_chain(file)
        plain = socket.create_connection((NODES["n2"], tls_port(app.port)), 30)
        with suppress(OSError), context.wrap_socket(plain) as client:
            client.sendall(f"GET {path} HTTP/1.0\r\nX-Forwarded-For: x\r\n\r\n".encode())
            client.recv(100)
    assert app.paths == ["/own"]


def test_an_impostor_gets_no_request(app: Application, tmp_path: Path) -> None:
    port = server_port()
    listener = app.stack.enter_context(socket.create_server((NODES["n2"], port)))
    start_tls_server(app.stack, NODES["n2"], port, _pose_as_node(tmp_path))
    proxy = Proxy(app, backends={"group": "app", "port": port})
    assert proxy.get(body=MARKER).status == 503
    listener.setblocking(False)
    with suppress(OSError), listener.accept()[0] as connection:
        assert not connection.recv(100)


def test_a_post_avoids_a_dead_server_before_the_proxy_has_noticed(app: Application) -> None:
    proxy = Proxy(app, algorithm="round-robin", health_check={"fall": 1000})
    server = app.servers[NODES["n2"]]
    server.shutdown()
    server.server_close()

    def is_refused() -> bool:
        try:
            with socket.create_connection((NODES["n2"], tls_port(app.port)), 0.2) as client:
                return not client.recv(1)
        except OSError as error:
            return not isinstance(error, TimeoutError)

    wait_until(is_refused, "the node's own check")
    assert {proxy.get(body=MARKER).read() for _ in range(9)} == {MARKER}


def test_a_server_that_speaks_first_sees_clients_but_no_checks(app: Application) -> None:
    port = server_port()
    listener = app.stack.enter_context(socket.create_server((NODES["n2"], port)))
    start_tls_server(app.stack, NODES["n2"], port, app.peer_files)
    proxy = Proxy(
        app,
        protocol="tcp",
        backends={"group": "app", "port": port},
        health_check={"interval": 100_000_000},
        max_requests=0,
        routes=[],
        directives=[],
    )
    proxy.remove("n1", "n3")
    listener.settimeout(1)
    with pytest.raises(TimeoutError):  # noqa: PT012 - the harness has connected at the start
        for _ in range(6):
            listener.accept()[0].close()
    listener.settimeout(30)
    for _ in range(3):
        with socket.create_connection(("127.0.0.1", proxy.port), 30) as client:
            with listener.accept()[0] as server:
                server.sendall(MARKER)
            assert client.recv(100) == MARKER


def test_the_tls_server_feeds_its_watchdog(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        directory.chmod(0o755)
        systemd = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        systemd.bind(str(directory / "notify"))
        (directory / "notify").chmod(0o777)
        systemd.settimeout(20)
        monkeypatch.setenv("NOTIFY_SOCKET", str(directory / "notify"))
        proxy = start_tls_server(stack, NODES["n1"], server_port(), write_peer_files(tmp_path))
        for is_reload in (False, True):
            if is_reload:
                proxy.send_signal(signal.SIGUSR2)
            while not systemd.recv(100).startswith(b"READY=1"):
                pass
            messages = [b"READY=1"]
            while messages.count(b"WATCHDOG=1") < 3:
                messages.append(systemd.recv(100).splitlines()[0])
            assert [each for each in messages if each != b"WATCHDOG=1"][-1] == b"READY=1"
