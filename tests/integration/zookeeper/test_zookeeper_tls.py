"""Tests of kazoo's TLS transport, using a fake server whose behavior each test controls."""

import asyncio
import os
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from kazoo.exceptions import ConnectionDropped

from hamgr.adapters.zookeeper.access import Access, HandshakeError, describe_refusal
from hamgr.adapters.zookeeper.client import LoopHandler
from hamgr.adapters.zookeeper.servers import Address
from hamgr.options.secrets import client_context
from tests.support import certificates

pytestmark = pytest.mark.affected

LOOPBACK = "127.0.0.1"
TIMEOUT_S = 5.0


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    certificates.make_ca(directory)
    certificates.make_ca(directory, "other")
    certificates.sign(directory, "here", [LOOPBACK])
    certificates.sign(directory, "elsewhere", ["127.0.0.2"])
    return directory


@contextmanager
def server(folder: Path, name: str, handle: Callable[[ssl.SSLSocket], None]) -> Iterator[int]:
    """Serve one client with the certificate `name`, and yield the port."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / f"{name}.pem", folder / f"{name}.key")

    def serve() -> None:
        sock, _ = listener.accept()
        try:
            with context.wrap_socket(sock, server_side=True) as encrypted:
                handle(encrypted)
        except OSError:
            sock.close()  # The client rejected the certificate.

    with socket.create_server((LOOPBACK, 0)) as listener:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield listener.getsockname()[1]
        thread.join(TIMEOUT_S)


def connected(folder: Path, port: int, ca: str = "ca") -> tuple[LoopHandler, socket.socket]:
    access = Access(tls=lambda: client_context(str(folder / f"{ca}.pem"), None, None))
    handler = LoopHandler(asyncio.new_event_loop(), TIMEOUT_S, access)
    handler.dialed.set_result(handler.dial(Address(LOOPBACK, LOOPBACK, port)))
    return handler, handler.create_connection()


def test_select_reports_data_buffered_by_tls(folder: Path) -> None:
    """The kernel does not see buffered data, so kazoo would otherwise wait until its next ping."""
    read = threading.Event()

    def handle(client: ssl.SSLSocket) -> None:
        client.sendall(b"first" + b"second")  # Both parts arrive in one TLS record.
        read.wait(TIMEOUT_S)

    with server(folder, "here", handle) as port:
        handler, sock = connected(folder, port)
        wakeup, waker = socket.socketpair()
        with sock, wakeup, waker:
            assert handler.select([sock, wakeup], [], [], TIMEOUT_S)[0] == [sock]
            assert sock.recv(5) == b"first"
            assert handler.select([sock, wakeup], [], [], 0)[0] == [sock]
            waker.send(b"x")
            assert handler.select([sock, wakeup], [], [], 0)[0] == [sock, wakeup]
            assert sock.recv(6) == b"second"
            assert handler.select([sock, wakeup], [], [], 0)[0] == [wakeup]
            read.set()


def test_cut_connection_returns_no_ciphertext(folder: Path) -> None:
    """After SSLSocket.shutdown, recv would return the remaining bytes undecrypted."""
    cut = threading.Event()

    def handle(client: ssl.SSLSocket) -> None:
        client.sendall(b"late")
        cut.wait(TIMEOUT_S)

    with server(folder, "here", handle) as port:
        handler, sock = connected(folder, port)
        with sock:
            handler.select([sock], [], [], TIMEOUT_S)
            handler.cut()
            assert sock.recv(100) in (b"late", b"")
            cut.set()


def test_certificate_must_match_server_address(folder: Path) -> None:
    with (
        server(folder, "elsewhere", lambda client: None) as port,
        pytest.raises(HandshakeError, match=f"IP address mismatch.*{LOOPBACK}"),
    ):
        connected(folder, port)


def test_system_trust_store_is_ignored(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(os.environ, "SSL_CERT_FILE", str(folder / "ca.pem"))
    system_context = ssl.create_default_context()
    assert len(system_context.get_ca_certs()) == 1, "the system trust store must contain the CA"
    with (
        server(folder, "here", lambda client: None) as port,
        pytest.raises(HandshakeError, match="unable to get local issuer"),
    ):
        connected(folder, port, ca="other")


def test_handshake_with_silent_server_times_out(folder: Path) -> None:
    with socket.create_server((LOOPBACK, 0)) as listener:
        access = Access(tls=lambda: client_context(str(folder / "ca.pem"), None, None))
        handler = LoopHandler(asyncio.new_event_loop(), 0.3, access)
        with pytest.raises(HandshakeError, match="timed out"):
            handler.dial(Address(LOOPBACK, *listener.getsockname()))


@pytest.mark.parametrize("cause", [ConnectionResetError, BrokenPipeError, ssl.SSLEOFError])
def test_close_after_handshake_suggests_rejected_certificate(
    cause: type[OSError],
) -> None:
    """With TLS 1.3, a rejected client certificate looks like this if the alert is lost."""
    dropped = ConnectionDropped("socket connection error")
    dropped.__cause__ = cause()
    message = describe_refusal(dropped, Access(tls=ssl.create_default_context))
    assert "quorum" in message and "cert_file" in message
