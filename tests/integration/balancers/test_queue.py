"""HAProxy's queue and its buffer, in front of three servers that have two workers each."""

import resource
import select
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.drivers.balancer import body_buffer
from hamgr.drivers.balancer.messages import SharedQueue
from hamgr.drivers.balancer.pool import DesiredUse
from hamgr.model.traffic import BUSY_HEADER
from hamgr.model.types import SECOND
from tests.integration.balancers.queue_site import (
    ADDRESSES,
    CAPACITY,
    LARGE,
    OFFICE,
    VISITOR,
    WORKERS,
    Application,
    Proxy,
)
from tests.integration.balancers.support import NODES, free_port
from tests.integration.field.support import wait_until
from tests.support.limitations import expect, known_limitation

pytestmark = pytest.mark.affected


@pytest.fixture
def app() -> Iterator[Application]:
    with ExitStack() as stack:
        yield Application(stack)


def occupy_workers(app: Application, proxy: Proxy) -> list[HTTPConnection]:
    requests = [proxy.send("/slow", source, b"form") for source in ADDRESSES[:CAPACITY]]
    app.wait_running(CAPACITY)
    return requests


@pytest.mark.parametrize("is_sticky", [False, True])
def test_excess_requests_wait_and_finish(app, is_sticky):
    proxy = Proxy(app, sticky_sessions=is_sticky)
    requests = [proxy.send("/slow", source) for source in ADDRESSES]
    proxy.wait_queued(len(requests) - CAPACITY)
    app.wait_running(CAPACITY)
    app.proceed.set()
    assert {each.getresponse().status for each in requests} == {200}
    assert app.peak == WORKERS


@pytest.mark.parametrize("body", [None, bytes(100_000)], ids=["page", "upload"])
def test_request_that_waits_too_long_is_told_to_retry(app, body):
    proxy = Proxy(app, queue_timeout=SECOND)
    occupy_workers(app, proxy)
    response = proxy.get(body=body)
    assert response.status == 503
    assert response.getheader("Retry-After")
    assert response.getheader(BUSY_HEADER)


@known_limitation("L339")
def test_large_uploads_that_wait_too_long_get_status_503(app):
    proxy = Proxy(app, queue_timeout=SECOND)
    occupy_workers(app, proxy)
    uploads = [proxy.send(body=bytes(2_000_000)) for _ in range(20)]
    responses = [each.getresponse() for each in uploads]
    assert all(each.getheader("Retry-After") for each in responses)
    expect({each.status for each in responses} == {503}, "a refused upload gets status 503")


def test_abandoned_request_leaves_the_queue_but_keeps_its_worker(app):
    proxy = Proxy(app)
    running = occupy_workers(app, proxy)
    abandoned = proxy.send("/abandoned")
    awaited = proxy.send()
    proxy.wait_queued(2)
    for each in (*running, abandoned):
        each.close()
    proxy.wait_queued(1)
    app.proceed.set()
    assert awaited.getresponse().status == 200
    assert "/abandoned" not in app.paths
    assert app.peak == WORKERS


@pytest.mark.parametrize("lost", [(), ("n1",), ("n1", "n2")])
def test_one_client_leaves_a_worker_for_the_others(app, lost):
    proxy = Proxy(app)
    proxy.remove(*lost)
    for _ in range(20):
        proxy.send("/slow")
    app.wait_running(CAPACITY - WORKERS * len(lost) - 1)
    assert proxy.get(source=VISITOR).status == 200


POST = b"POST / HTTP/1.1\r\nHost: x\r\n"
STALLS = {
    "headers": POST,
    "small body": POST + b"Content-Length: 99\r\n\r\na",
    "large body": POST + b"Content-Length: 999999\r\n\r\n" + bytes(20_000),
    "chunks": POST + b"Transfer-Encoding: chunked\r\n\r\n" + b"1\r\na\r\n" * 100,
    "large headers": POST
    + b"A: "
    + b"a" * 14_000
    + b"\r\nContent-Length: 9999\r\n\r\n"
    + bytes(3000),
}


@pytest.mark.parametrize("place", STALLS)
def test_stalled_requests_do_not_block_even_their_own_address(app, place):
    proxy = Proxy(app)
    proxy.stall(STALLS[place], 200)
    for _ in range(20):
        assert proxy.get(body=b"record").read() == b"record"
    assert len(proxy.get(source=VISITOR, body=bytes(LARGE)).read()) == LARGE


def test_one_client_cannot_take_all_connections(app):
    proxy = Proxy(app, max_connections=100)
    for _ in range(150):
        with suppress(ConnectionError):
            proxy.stall(b"GET /slow HTTP/1.1\r\nHost: x\r\n\r\n", 1)
    assert proxy.get(source=VISITOR).status == 200


def test_routes_are_not_limited_and_end_with_their_server(app):
    proxy = Proxy(app)
    routed = [proxy.send("/routed") for _ in range(2 * CAPACITY)]
    app.wait_running(len(routed))
    assert proxy.get().status == 200
    assert proxy.haproxy.apply(proxy.pool)["n1"].connections
    proxy.remove(*NODES)
    for each in routed:
        with suppress(ConnectionError):
            assert each.getresponse().status != 200


def test_only_a_trusted_proxy_can_name_the_client(app):
    proxy = Proxy(app, trusted_proxies=[OFFICE])
    for _ in range(20):
        proxy.send("/slow", headers={"X-Forwarded-For": "192.0.2.1"})
    app.wait_running(CAPACITY - 1)
    for client in ("192.0.2.2", "2001:db8::1"):
        headers = {"X-Forwarded-For": f"192.0.2.1, {client}"}
        assert proxy.get(headers=headers).getheader("Client") == client
        assert proxy.get(source=VISITOR, headers=headers).getheader("Client") == VISITOR


def test_lost_servers_are_not_called_busy(app):
    proxy = Proxy(app)
    running = occupy_workers(app, proxy)
    waiting = [proxy.send(source=source) for source in ADDRESSES]
    proxy.wait_queued(len(waiting))
    proxy.haproxy.apply(tuple(replace(each, desired=DesiredUse.DRAIN) for each in proxy.pool))
    proxy.remove(*NODES)
    for each in running:
        response = each.getresponse()
        assert (response.status, response.getheader(BUSY_HEADER)) == (502, None)
    assert {each.getresponse().read() for each in (*waiting, proxy.send())} == {b"maintenance"}


def test_proxies_share_one_queue_and_survive_its_loss(app):
    port = free_port()
    proxies = []
    for own in NODES:
        peers = {node: address for node, address in NODES.items() if node != own}
        proxies.append(Proxy(app, SharedQueue(peers=peers, node="n1"), queue_port=port))
    first, *others = proxies
    requests = [proxy.send("/slow", source) for proxy in proxies for source in ADDRESSES[:CAPACITY]]
    first.wait_queued(len(requests) - CAPACITY)
    app.wait_running(CAPACITY)
    app.proceed.set()
    assert {each.getresponse().status for each in requests} == {200}
    assert app.peak == WORKERS
    first.process.kill()
    first.process.wait()
    assert {proxy.get(body=b"record").status for proxy in others} == {200}


def test_only_a_safe_request_is_repeated_after_an_interruption(app):
    proxy = Proxy(app)
    page = proxy.send("/slow")
    form = proxy.send("/slow", body=b"form")
    app.wait_running(2)
    with socket.socket(socket.AF_UNIX) as api:
        api.connect(str(proxy.haproxy.directory / "api.sock"))
        api.sendall(b"shutdown sessions server web:total-3/bucket1\n")
        api.recv(100)
    assert form.getresponse().status == 502
    app.proceed.set()
    assert page.getresponse().status == 200
    assert len(app.paths) == 3


@pytest.mark.parametrize("path", ["/large", "/stream"])
def test_slow_transfers_of_many_clients_occupy_no_worker(app, path):
    proxy = Proxy(app)
    sources = ADDRESSES[: CAPACITY + 1]
    half = bytes(100_000)
    length = {"Content-Length": str(2 * len(half))}
    uploads = [proxy.send("/", source, half, length) for source in sources]
    downloads = [proxy.get(path, source) for source in sources]
    occupy_workers(app, proxy)
    assert "/" not in app.paths
    app.proceed.set()
    assert {len(each.read()) for each in downloads} == {LARGE}
    for each in uploads:
        each.send(half)
        assert each.getresponse().read() == 2 * half


@pytest.mark.parametrize("path", ["/events", "/chunks"])
def test_part_of_a_response_arrives_at_once(app, path):
    assert Proxy(app).get(path).readline() == b"first\n"


def test_connection_can_change_its_protocol(app):
    stream = Proxy(app).send("/socket", headers={"Connection": "upgrade", "Upgrade": "echo"}).sock
    assert b" 101 " in stream.recv(1000)
    assert app.headers["Upgrade"] == "echo"
    stream.sendall(b"message\n")
    assert stream.recv(1000) == b"message\n"


def test_buffer_leaves_a_request_unchanged(app):
    path = "/a//b/../%2F%41?c=" + "d" * 9000
    headers = {"Host": "CRM.example:8443", "api_key": "1", "a.b": "2", "Range": "bytes=0-1"}
    assert Proxy(app).get(path, headers=headers).status == 200
    assert app.paths == [path]
    assert {name: app.headers[name] for name in headers} == headers


def test_other_users_cannot_reach_the_buffer(app):
    proxy = Proxy(app)
    command = ["test", "-w", str(proxy.haproxy.directory / body_buffer.SOCKET)]
    assert subprocess.call(command) == 0
    assert subprocess.call(command, user="nobody", group="nogroup", extra_groups=[]) == 1


def test_lost_buffer_is_bypassed_and_only_safe_requests_are_repeated(app):
    proxy = Proxy(app)
    page = proxy.send("/slow")
    form = proxy.send("/slow", body=b"form")
    app.wait_running(2)
    proxy.kill_buffer()
    assert form.getresponse().status == 502
    assert len(proxy.get(body=bytes(LARGE)).read()) == LARGE
    app.proceed.set()
    assert page.getresponse().status == 200
    assert app.paths.count("/slow") == 3


def test_request_that_crashes_servers_is_not_repeated_by_each_stage(app):
    assert Proxy(app).get("/crash").status == 502
    assert len(app.paths) == 4


@pytest.fixture
def disk(app, monkeypatch) -> Path:
    """A file system for the buffer that holds four large bodies, of which one is the reserve."""
    path = Path(app.stack.enter_context(tempfile.TemporaryDirectory()))
    subprocess.check_call(["mount", "-t", "tmpfs", "-o", f"size={4 * LARGE}", "tmpfs", path])
    app.stack.callback(subprocess.check_call, ["umount", "--lazy", path])
    monkeypatch.setattr(body_buffer, "STORAGE", path)
    monkeypatch.setattr(body_buffer, "reserve_bytes", lambda: LARGE)
    return path


def test_buffer_is_bypassed_and_reported_while_space_is_short(app, disk):
    proxy = Proxy(app)
    occupy_workers(app, proxy)
    waiting = [proxy.send("/large") for _ in range(3)]
    proxy.wait_queued(len(waiting))
    (disk / "database").write_bytes(bytes(LARGE * 5 // 2))
    wait_until(proxy.haproxy.problems, "the report of the shortage")
    proxy.haproxy.apply(proxy.pool)
    app.proceed.set()
    assert len(proxy.get(body=bytes(2 * LARGE)).read()) == 2 * LARGE
    assert {len(each.getresponse().read()) for each in waiting} == {LARGE}
    (disk / "database").unlink()
    proxy.haproxy.apply(proxy.pool)
    assert not proxy.haproxy.problems()
    proxy.send(body=bytes(LARGE), headers={"Content-Length": str(2 * LARGE)})
    wait_until(lambda: shutil.disk_usage(disk).used, "a stored body")


def test_buffer_frees_the_reserve_without_the_worker(app, disk):
    proxy = Proxy(app)
    with suppress(ConnectionError):
        proxy.send(body=bytes(LARGE * 7 // 2), headers={"Content-Length": str(9 * LARGE)})
    wait_until(lambda: not shutil.disk_usage(disk).used, "free space")
    assert proxy.get().status == 200


def test_buffer_ends_without_the_worker_if_other_data_takes_the_reserve(app, disk):
    proxy = Proxy(app)
    (disk / "database").write_bytes(bytes(LARGE * 7 // 2))
    proxy.buffer.wait(60)
    assert len(proxy.get(body=bytes(LARGE)).read()) == LARGE


def test_visitors_who_fill_the_disk_cannot_make_requests_bypass_the_buffer(app, disk):
    proxy = Proxy(app)
    endless = {"Content-Length": str(9 * LARGE)}

    def assert_that_stalled_uploads_occupy_no_worker() -> None:
        proxy.haproxy.apply(proxy.pool)
        for source in ADDRESSES:
            proxy.send("/stalled", source, bytes(100_000), endless)
        assert proxy.get().status == 200
        assert "/stalled" not in app.paths

    filler = proxy.send("/", VISITOR, bytes(LARGE * 5 // 2), endless)
    wait_until(body_buffer.storage_problem, "a shortage of space")
    time.sleep(body_buffer.SHORTAGE_S + 2)  # The buffer must not react in this time.
    assert_that_stalled_uploads_occupy_no_worker()
    with suppress(ConnectionError):
        filler.send(bytes(LARGE))
    wait_until(lambda: not shutil.disk_usage(disk).used, "the end of the stored transfers")
    assert_that_stalled_uploads_occupy_no_worker()


@pytest.mark.parametrize(("connections", "files"), [(100, 4096), (4000, 1500)])
def test_requests_beyond_the_limits_of_the_proxy_are_told_to_retry(
    app, monkeypatch, connections, files
):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (files, files))
    proxy = Proxy(app, max_connections=connections)
    occupy_workers(app, proxy)
    requests = [proxy.send("/", each) for each in 20 * ADDRESSES]
    refusal = requests.pop().getresponse()
    assert refusal.status == 503 and refusal.will_close
    assert refusal.getheader("Retry-After") and refusal.getheader(BUSY_HEADER)
    app.proceed.set()
    assert {each.getresponse().status for each in requests} == {200, 503}


@pytest.mark.parametrize("limit", [0, WORKERS])
def test_requests_wait_while_a_single_server_moves(app: Application, limit: int) -> None:
    proxy = Proxy(
        app, is_single=True, max_requests=limit, idle_timeout=SECOND, response_timeout=60 * SECOND
    )
    last = proxy.pool[-1]
    proxy.haproxy.expect_backend(proxy.pool, is_expected=True)
    proxy.remove(*NODES)
    bodies = [b"form", bytes(50_000)]
    held = [proxy.send(body=body) for body in bodies] + [proxy.send("/routed")]
    app.proceed.set()
    assert select.select([each.sock for each in held], [], [], 1.5)[0] == []
    proxy.haproxy.apply((*proxy.pool[:-1], last))
    responses = [each.getresponse() for each in held]
    assert [(each.status, each.read()) for each in responses] == [(200, b) for b in (*bodies, b"")]

    proxy.remove(*NODES)
    refused = proxy.send()
    proxy.haproxy.expect_backend(proxy.pool, is_expected=False)
    assert refused.getresponse().read() == b"maintenance"
