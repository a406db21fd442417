"""An attacker on the switch of an installed application captures, and takes a node's address."""

import secrets
import socket
import ssl
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from tests.integration.app.harness import App, formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.integration.install.nodes import Node, run, wait_for
from tests.integration.security.wiretap import ALL_PROTOCOLS, captured
from tests.lab import netns
from tests.support.peer_files import FOREIGN, write_peer_files

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]
DATABASE = 7500
FILES = 7505
WEB = 7506


@pytest.fixture(scope="module", params=["notes", "wordpress"])
def installed(request: pytest.FixtureRequest) -> Iterator[App]:
    with formed_cluster(PRODUCTS[request.param]) as cluster:
        cluster.app.install()
        yield cluster.app


@pytest.fixture
def app(installed: App) -> App:
    installed.cluster.site.heal()
    installed.cluster.wait_healthy()
    return installed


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
    has_mariadb = bool(stopped.read("/etc/hamgr/apps/crm/my.cnf"))
    closed = [WEB, DATABASE] if has_mariadb else [WEB]
    source = stopped.address
    others = [node for node in site.nodes if node != stopped]
    stopped.power_off()
    app.log_in()
    address = (f"{source}/32", "dev", "lo")
    run(*site.client_command("ip", "address", "add", *address))
    try:
        for node in others:
            node.run("ip neighbor flush all")
            for port in (FILES, *(each + 10000 for each in closed)):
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
        return True
    return False
