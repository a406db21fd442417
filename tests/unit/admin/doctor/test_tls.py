"""The doctor's findings about TLS connections to ZooKeeper servers."""

import socket
import ssl
from contextlib import AbstractContextManager
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.admin.doctor import zookeeper as checks
from hamgr.admin.doctor.collect import zookeeper
from hamgr.admin.doctor.facts import EnsembleFacts, ZooKeeperServerFacts
from hamgr.admin.doctor.finding import FindingSeverity
from hamgr.options.values import ZooKeeperAddress as Address
from tests.support import certificates
from tests.unit.admin.doctor.healthy_facts import here
from tests.unit.admin.doctor.tcp_server import HOST, listening

pytestmark = pytest.mark.quick


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("tls")
    for name in ("ca", "other"):
        certificates.make_ca(made, name)
    certificates.sign(made, "server", [HOST])
    certificates.sign(made, "elsewhere", ["10.9.9.9"])
    certificates.sign(made, "client")
    certificates.sign(made, "stranger", by="other")
    return made


def serving(context: ssl.SSLContext | None) -> AbstractContextManager[int]:
    """Run a server that gives one answer to every command. Without a context, it uses no TLS."""

    def talk(plain: socket.socket) -> None:
        with context.wrap_socket(plain, server_side=True) if context else plain as sock:
            if sock.recv(4096):
                sock.sendall(b"Mode: follower\n")

    return listening(talk)


def query(
    folder: Path, certificate: str = "server", client: str = "client", plain: bool = False
) -> ZooKeeperServerFacts:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / f"{certificate}.pem", folder / f"{certificate}.key")
    context.load_verify_locations(folder / "ca.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    config = here().config
    with serving(None if plain else context) as port:
        access = replace(
            config.zookeeper,
            ca_file=str(folder / "ca.pem"),
            cert_file=str(folder / f"{client}.pem"),
            key_file=str(folder / f"{client}.key"),
        )
        cluster = replace(config.cluster, zookeeper=(Address(HOST, port),))
        (server,) = zookeeper.ensemble(replace(config, cluster=cluster, zookeeper=access)).servers
    return server


@pytest.mark.ci
def test_server_with_matching_certificates_answers(folder: Path) -> None:
    server = query(folder)
    assert (server.fault, server.refusal, server.value("srvr", "Mode")) == ("", "", "follower")


@pytest.mark.parametrize(
    ("how", "fragment"),
    [
        (
            {"certificate": "elsewhere"},
            "IP address mismatch",
        ),
        ({"client": "stranger"}, "this node's certificate"),
        ({"plain": True}, "secureClientPort"),
    ],
    ids=["its name", "ours", "none"],
)
def test_tls_failure_names_the_certificate_to_correct(
    folder: Path, how: dict[str, str], fragment: str
) -> None:
    """A TLS failure must not be attributed to a firewall."""
    server = query(folder, **how)  # type: ignore[arg-type]
    assert fragment in server.refusal
    (found,) = checks.servers(EnsembleFacts(servers=(server,)))
    assert found.severity is FindingSeverity.FAULT and found.what == server.refusal
    assert "docs/how-to/secure-zookeeper.md" in found.remedy and "firewall" not in found.remedy


@pytest.mark.parametrize("ended", [ConnectionResetError, BrokenPipeError, ssl.SSLEOFError])
def test_lost_tls_alert_is_still_reported_as_a_rejected_certificate(
    folder: Path, monkeypatch: pytest.MonkeyPatch, ended: type[OSError]
) -> None:
    """If a server closes right after sending an alert, the reset can arrive first."""

    def recv(sock: ssl.SSLSocket, size: int) -> bytes:
        raise ended

    monkeypatch.setattr(ssl.SSLSocket, "recv", recv)
    assert "this node's certificate" in (query(folder).refusal)
