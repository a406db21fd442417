"""The probe of a port, against real sockets."""

import socket
import struct
import threading

import pytest

from hamgr.drivers.checks.probe_batch import run_batch
from hamgr.drivers.checks.settings import Question
from hamgr.model.probes import ProbeKind, Target

pytestmark = pytest.mark.quick


def fails(server, must_accept=False):
    host, port = server.getsockname()
    target = Target(kind=ProbeKind.PORT, host=host, port=port, node="n1", must_accept=must_accept)
    [answer] = run_batch((Question(target, ""),))
    assert not answer.is_skipped, answer
    return answer.has_failed


def test_port_must_listen():
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        assert fails(server)
        server.listen()
        assert not fails(server)


@pytest.mark.ci
def test_proxy_must_react_to_the_connection():
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve():
            server.accept()[0].close()

        threading.Thread(target=serve, daemon=True).start()
        assert not fails(server, must_accept=True)
        assert fails(server, must_accept=True)


def test_proxy_may_reject_the_node_before_the_probe_looks(monkeypatch):
    def connect_and_reject(client, address):
        client.connect_ex(address)
        with server.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    monkeypatch.setattr(socket.socket, "connect", connect_and_reject)
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert not fails(server, must_accept=True)
