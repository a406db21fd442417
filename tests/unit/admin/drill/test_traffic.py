"""The probe and the load of a drill, against a server on the loopback interface."""

import asyncio
import socket
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from hamgr.admin.drill import traffic
from hamgr.admin.drill.traffic import DrillTraffic, TrafficTarget
from hamgr.model.types import SECOND

pytestmark = pytest.mark.quick


class StatusInPath(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(int(self.path[1:]))
        self.end_headers()


@pytest.fixture
def port(monkeypatch):
    monkeypatch.setattr(traffic, "REQUEST_TIMEOUT_S", 60)
    with ThreadingHTTPServer(("127.0.0.1", 0), StatusInPath) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server.server_port
        server.shutdown()


def load(port, path):
    sender = DrillTraffic(TrafficTarget("127.0.0.1", port, path), rate=20, limit_s=0.2)
    asyncio.run(sender.run())
    return sender


def test_load_is_bounded_and_a_client_error_counts_as_served(port):
    result = load(port, "/405").load_result()
    assert 1 <= result.requests <= 5 and result.errors == 0
    assert 0 < result.p50_ms <= result.p99_ms <= result.max_ms


def test_server_error_counts_as_failed(port):
    result = load(port, "/503").load_result()
    assert result.errors == result.requests and result.p50_ms is None


def test_outage_includes_the_time_after_the_last_reply(port):
    sender = load(port, "/200")
    assert sender.outage_s(sender.last_reply, sender.last_reply + 1000 * SECOND) > 900


def test_slow_reply_counts_as_served_when_it_arrives(port, monkeypatch):
    monkeypatch.setattr(StatusInPath, "end_headers", delayed(StatusInPath.end_headers))
    sender = load(port, "/200")
    assert sender.is_served(sender.last_reply + 2 * SECOND)
    assert not sender.is_served(time.monotonic_ns() + 2 * SECOND)


def delayed(method):
    return lambda self: (time.sleep(1.1), method(self))


@pytest.mark.parametrize(("rate", "is_reset"), [(20, False), (1000, True)])
def test_high_load_resets_its_connections_to_free_their_ports(rate, is_reset):
    with socket.create_server(("127.0.0.1", 0)) as server:
        asyncio.run(DrillTraffic(TrafficTarget(*server.getsockname()), rate, limit_s=0.001).run())
        with server.accept()[0] as connection:
            assert bool(connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)) is is_reset
