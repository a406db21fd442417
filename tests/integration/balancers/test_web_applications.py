"""HAProxy and NGINX treat a web application alike, and drain a VIP without failing a request."""

import json
import select
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from hamgr.drivers.balancer import connection_hold
from hamgr.drivers.balancer.settings import parse_endpoint
from hamgr.drivers.settings import QuiescedGroup
from tests.integration.balancers.client import browsing, request
from tests.integration.balancers.support import (
    NODES,
    Balancer,
    free_port,
    running_backends,
    running_balancer,
)
from tests.integration.field.support import wait_until
from tests.support import certificates
from tests.support.limitations import expect, known_limitation
from tests.unit.config.applications import MINIMAL, stored_text, valid

pytestmark = [pytest.mark.nightly, pytest.mark.usefixtures("server_units")]

VIP = "127.0.0.1"
FRONT = QuiescedGroup(name="app", timeout=0, vips=(VIP,))
NAMES = {address: name for name, address in NODES.items()}
seen: list[tuple[str, str, dict[str, list[str] | None], bytes]] = []
"""The backend, path, headers and body of each request."""
proceed = threading.Event()


class Application(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        name = NAMES[self.connection.getsockname()[0]]
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        headers = {key.lower(): self.headers.get_all(key) for key in self.headers}
        seen.append((name, self.path, headers, body))
        if self.path == "/crash" and name == "n1":
            self.close_connection = True
            return
        if self.path == "/socket":
            self.wfile.write(b"HTTP/1.1 101 OK\r\nUpgrade: echo\r\nConnection: upgrade\r\n\r\n")
            self.wfile.write(self.rfile.readline())
            return
        if self.path == "/slow":
            proceed.wait(60)
        is_foreign = self.path == "/health" and self.headers["Host"] != "crm.example.com"
        self.send_response(400 if is_foreign else 200)
        self.send_header("Content-Length", "2")
        self.send_header("Content-Security-Policy", "x" * (10000 if self.path == "/large" else 1))
        self.end_headers()
        self.wfile.write(b"n")
        if self.path == "/events":
            proceed.wait(60)
        self.wfile.write(name[1:].encode())

    def do_POST(self):
        self.do_GET()

    def log_message(self, *arguments):
        pass


@pytest.fixture(scope="module")
def port(server_units) -> Iterator[int]:
    number = free_port()
    with ExitStack() as stack:
        for address in NODES.values():
            server = stack.enter_context(ThreadingHTTPServer((address, number), Application))
            threading.Thread(target=server.serve_forever).start()
            stack.callback(server.shutdown)
        yield number


@pytest.fixture(params=["haproxy", "nginx"])
def balancer(request) -> Iterator[Balancer]:
    seen.clear()
    proceed.clear()
    with running_balancer(request.param) as running:
        yield running
        proceed.set()


@pytest.fixture
def listen() -> str:
    return f"{VIP}:{free_port()}"


@pytest.fixture
def keys(listen, port) -> str:
    return f'listen = "{listen}"\nbackends = {{ group = "app", port = {port} }}\n'


def get(listen, path="/", body=None, **headers):
    with closing(HTTPConnection(listen, timeout=30)) as connection:
        connection.request("POST" if body else "GET", path, body, headers)
        response = connection.getresponse()
        return response, response.read().decode()


def quiesce(balancer, within_s):
    return balancer.call(balancer.driver.quiesce(balancer.service, FRONT, within_s))


def release(balancer):
    balancer.call(balancer.driver.release(balancer.service, FRONT))


def test_session_stays_on_its_backend_until_that_leaves(balancer, listen, keys):
    def visit(cookie=""):
        response, backend = get(listen, Cookie=cookie)
        return backend, response.getheader("Set-Cookie", "").partition(";")[0]

    balancer.start(keys)
    assert not visit()[1]
    balancer.configure(keys + "sticky_sessions = true")
    wait_until(lambda: all(visit()[1] for _ in range(6)), "cookies")
    cookies = dict(visit() for _ in range(9))
    assert cookies.keys() == NODES.keys()
    assert balancer.act("stop").ok and balancer.act("start").ok  # Like the proxy of another node.
    for name, cookie in cookies.items():
        assert {visit(f"a=b; {cookie}") for _ in range(4)} == {(name, "")}
    balancer.up["n1"] = False
    balancer.wait_states(n1="out")
    other, cookie = visit(cookies["n1"])
    assert other != "n1" and cookie == cookies[other]
    balancer.up["n1"] = True
    balancer.wait_states(n1="up")
    assert {visit(cookie)[0] for _ in range(4)} == {other}
    assert not balancer.details.problem


def test_health_check_names_the_host(balancer, keys):
    keys += 'health_check.path = "/health"\nhealth_check.interval = "100ms"\n'
    balancer.start(keys)
    balancer.wait_states(**dict.fromkeys(NODES, "down"))
    balancer.configure(keys + 'health_check.host = "crm.example.com"')
    wait_until(lambda: sum(e[2].get("host") == ["crm.example.com"] for e in seen) > 15, "checks")
    balancer.wait_states(**dict.fromkeys(NODES, "up"))


def test_http_is_redirected_to_https(balancer, listen, keys, tmp_path):
    certificates.make_ca(tmp_path)
    certificates.sign(tmp_path, "web", [VIP])
    plain = free_port()
    keys += f'cert_file = "{tmp_path}/web.pem"\nkey_file = "{tmp_path}/web.key"\n'
    balancer.start(f"{keys}redirect_port = {plain}\nsticky_sessions = true")
    response, _ = get(f"{VIP}:{plain}", "/a%2Fb?c=d")
    assert (response.status, response.headers["Location"]) == (308, f"https://{listen}/a%2Fb?c=d")
    assert not seen
    context = ssl.create_default_context(cafile=tmp_path / f"{certificates.CA}.pem")
    with closing(HTTPSConnection(listen, context=context)) as connection:
        connection.request("GET", "/")
        assert "Secure" in connection.getresponse().headers["Set-Cookie"]


# For HTTP, HAProxy has a log file, which test_traffic.py tests.
@pytest.mark.parametrize(
    ("balancer", "protocol"),
    [("haproxy", "tcp"), ("nginx", "tcp"), ("nginx", "http")],
    indirect=["balancer"],
)
def test_access_log_omits_the_query(balancer, listen, keys, protocol, port):
    since = time.time()
    balancer.start(f'{keys}access_log = true\nprotocol = "{protocol}"')
    backend = request(listen, "/logged?token=secret", source="127.0.9.9").backend

    def lines():
        command = ["journalctl", "--merge", "--output=cat", f"--since=@{since:.6f}"]
        output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        return [line for line in output.splitlines() if "127.0.9.9" in line]

    [line] = wait_until(lines, "the request is logged")
    assert f"{NODES[backend]}:{port}" in line and "secret" not in line
    assert ("POST /logged 200" in line) == (protocol == "http")


def test_only_safe_requests_are_repeated(balancer, listen, keys):
    balancer.start(keys)
    assert sorted(get(listen, "/crash", b"x")[0].status for _ in range(3)) == [200, 200, 502]
    assert len(seen) == 3
    assert {get(listen, "/crash")[0].status for _ in range(6)} == {200}
    assert any(each[0] == "n1" for each in seen[3:])


@pytest.mark.parametrize("balancer", ["nginx"], indirect=True)
def test_headers_in_directives_replace_the_generated_ones(balancer, listen, keys):
    own = ["proxy_set_header X-Real-IP $remote_addr;", "proxy_set_header x-forwarded-proto https;"]
    balancer.start(f"{keys}directives = {own}")
    get(listen, **{"X-Real-IP": "forged"})
    found = [seen[0][2][name] for name in ("x-real-ip", "x-forwarded-proto", "host")]
    assert found == [[VIP], ["https"], [listen]]


@pytest.mark.parametrize("balancer", ["haproxy"], indirect=True)
def test_client_of_an_application_cannot_forge_its_address(balancer, listen, keys):
    [proxy] = valid(stored_text()).group["crm-proxy"].service
    balancer.start(f"{keys}directives = {json.dumps(proxy.settings.directives)}")
    forged = ("X-Forwarded-For", "X_Forwarded_For", "X-Real-IP", "Forwarded", "Proxy")
    others = ("Client-IP", "Client_IP", "True-Client-IP", "CF-Connecting-IP", "Forwarded-For")
    get(listen, **dict.fromkeys((*forged, *others, "X-Forwarded", "X-Remote-Addr"), "forged"))
    assert seen[0][2]["x-forwarded-for"] == [VIP] and "forged" not in str(seen[0][2])


@pytest.mark.parametrize("balancer", ["haproxy"], indirect=True)
def test_override_takes_the_address_and_replaces_the_page_but_keeps_the_filter(
    balancer, listen, keys
):
    own = [
        f"http-request set-src hdr_ip(X-Forwarded-For,-1) if {{ src {VIP} }}",
        "http-error status 503 content-type text/plain hdr X-Page own string later",
        "http-request deny deny_status 503 if { path /closed }",
    ]
    override = f'[[group.crm-proxy.service]]\nname = "web"\ndirectives = {json.dumps(own)}\n'
    [proxy] = valid(stored_text() + override).group["crm-proxy"].service
    balancer.start(f"{keys}directives = {json.dumps(proxy.settings.directives)}")
    get(listen, **{"X-Forwarded-For": "forged, 198.51.100.7", "X-Real-IP": "forged"})
    assert seen[0][2]["x-forwarded-for"] == ["198.51.100.7"] and "forged" not in str(seen[0][2])
    assert get(listen, "/closed")[0].getheader("X-Page") == "own"


@pytest.mark.parametrize("balancer", ["haproxy"], indirect=True)
def test_profile_can_take_the_address_from_a_trusted_proxy(balancer, listen, keys):
    trust = f"http-request set-src hdr_ip(X-Forwarded-For,-1) if {{ src {VIP} }}"
    profile = f'{MINIMAL}\n[proxy]\ndirectives = ["{trust}"]\n'
    [proxy] = valid(stored_text(profile=profile)).group["crm-proxy"].service
    balancer.start(f"{keys}directives = {json.dumps(proxy.settings.directives)}")
    get(listen, **{"X-Forwarded-For": "192.0.2.66, 198.51.100.7"})
    assert seen[0][2]["x-forwarded-for"] == ["198.51.100.7"]


@pytest.mark.parametrize("balancer", ["haproxy"], indirect=True)
@pytest.mark.parametrize(
    "own", [pytest.param([], marks=known_limitation("L512")), ["timeout http-keep-alive 50s"]]
)
def test_connection_stays_open_between_requests(balancer, listen, keys, own):
    balancer.start(f"{keys}directives = {json.dumps(own)}")
    with closing(HTTPConnection(listen, timeout=30)) as connection:
        connection.request("GET", "/")
        connection.getresponse().read()
        closed, _, _ = select.select([connection.sock], [], [], 15)
    expect(not closed, "the connection stays open")


@pytest.mark.parametrize("balancer", ["nginx"], indirect=True)
def test_buffers_and_timeout_in_directives_replace_the_generated_ones(balancer, listen, keys):
    balancer.start(f'{keys}directives = ["proxy_buffers 4 4k;", "proxy_read_timeout 1s;"]')
    assert get(listen, "/slow", Upgrade="echo")[0].status == 504


@pytest.mark.parametrize("sticky", ["false", "true"])
def test_requests_and_responses_pass_unchanged_and_at_once(balancer, listen, keys, sticky):
    balancer.start(f"{keys}sticky_sessions = {sticky}")
    get(listen, "/a%2Fb//c?d=%20", body := b"x" * 300000)
    assert (seen[0][1], seen[0][3]) == ("/a%2Fb//c?d=%20", body)
    assert get(listen, "/large", Cookie="x" * 10000)[0].status == 200
    with closing(HTTPConnection(listen, timeout=20)) as connection:
        connection.request("GET", "/events")
        assert connection.getresponse().read(1) == b"n"


def test_websocket_outlasts_the_idle_timeout(balancer, listen, keys):
    balancer.start(keys + 'idle_timeout = "2s"')
    with socket.create_connection(parse_endpoint(listen), 30) as tunnel:
        head = b"GET /socket HTTP/1.1\r\nHost: a\r\nUpgrade: echo\r\nConnection: upgrade\r\n\r\n"
        tunnel.sendall(head)
        assert b" 101 " in tunnel.recv(4096)
        assert get(listen, "/slow")[0].status == 504
        tunnel.sendall(b"ping\n")
        assert tunnel.recv(4096) == b"ping\n"


@pytest.mark.parametrize("balancer", ["haproxy"], indirect=True)
def test_routes_reach_another_port_of_the_working_backends(balancer, listen, keys):
    def paths_at_main_port(*paths):
        seen.clear()
        with closing(HTTPConnection(listen, timeout=30)) as connection:
            for path in paths * 3:
                connection.request("GET", path)
                assert connection.getresponse().read() in (b"n1", b"n2", b"n3")
        return {each[1] for each in seen}

    with running_backends(dict.fromkeys(NODES, 0)) as other:
        balancer.start(keys)
        balancer.configure(keys + f'routes = [{{ path = "/bus", port = {other} }}]')
        wait_until(lambda: not paths_at_main_port("/bus"), "the route")
        assert paths_at_main_port("/bus?a", "/", "/bus/a", "/busy") == {"/", "/busy"}
        assert seen[0][2]["x-forwarded-host"] == [listen]
        balancer.up["n1"] = False
        balancer.wait_states(n1="out", n2="up", n3="up")
        assert {get(listen, "/bus")[1] for _ in range(6)} == {"n2", "n3"}
        balancer.configure(keys)
        wait_until(lambda: paths_at_main_port("/bus"), "the end of the route")
        assert not balancer.details.problem


@pytest.mark.parametrize("balancer", ["haproxy"], indirect=True)
def test_routed_websocket_outlasts_the_limit_for_responses(balancer, listen, port):
    with running_backends(dict.fromkeys(NODES, 0)) as main:
        balancer.start(
            f'listen = "{listen}"\nbackends = {{ group = "app", port = {main} }}\n'
            f'routes = [{{ path = "/socket", port = {port} }}]\n'
            'idle_timeout = "1s"\nresponse_timeout = "4s"'
        )
        with socket.create_connection(parse_endpoint(listen), 30) as tunnel:
            upgrade = b"Upgrade: echo\r\nConnection: upgrade"
            tunnel.sendall(b"GET /socket HTTP/1.1\r\nHost: a\r\n%s\r\n\r\n" % upgrade)
            assert b" 101 " in tunnel.recv(4096)
            assert get(listen, "/sleep/1500")[0].status == 200
            assert get(listen, "/sleep/9000")[0].status == 504
            tunnel.sendall(b"ping\n")
            assert tunnel.recv(4096) == b"ping\n"


@pytest.mark.parametrize("balancer", ["haproxy"], indirect=True)
def test_local_proxy_holds_new_connections_until_the_primary_has_moved(balancer, listen, port):
    def hold(within_s):
        [group] = balancer.service.quiesced_groups
        return balancer.call(balancer.driver.quiesce(balancer.service, group, within_s))

    balancer.up, balancer.epoch = {"n1": True}, 1
    balancer.start(
        f'listen = "{listen}"\nprotocol = "tcp"\nbackends = {{ group = "db", port = {port} }}'
    )
    with ThreadPoolExecutor() as pool:
        running = pool.submit(get, listen, "/slow")
        wait_until(lambda: seen, "the request")
        assert hold(0.2)
        waiting = pool.submit(get, listen)
        proceed.set()
        assert not hold(10)
        assert running.result()[1] == "n1"
        balancer.up = {"n1": False}
        balancer.wait_states(n1="out")
        assert not waiting.done()
        balancer.epoch, balancer.up = 2, {"n2": True}
        assert waiting.result(8)[1] == "n2"
        assert not hold(1)
        balancer.kill_worker()
        assert get(listen)[1] == "n2"  # HAProxy ends the hold by itself.


def test_drain_finishes_requests_and_closes_idle_connections(balancer, listen, keys):
    balancer.start(keys)
    with ThreadPoolExecutor() as pool, closing(HTTPConnection(listen, timeout=30)) as idle:
        idle.request("GET", "/")
        idle.getresponse().read()
        running = pool.submit(request, listen, "/slow")
        wait_until(lambda: len(seen) == 2, "the request runs")
        drain = pool.submit(quiesce, balancer, 30)
        assert idle.sock.recv(1) == b""
        with pytest.raises(TimeoutError):
            socket.create_connection(parse_endpoint(listen), 0.3)
        delayed = pool.submit(request, listen)
        assert not drain.done()
        proceed.set()
        assert (drain.result(), running.result().error) == (None, "")
        balancer.up["n1"] = False  # The group has left.
        assert delayed.result().error == ""
    wait_until(lambda: not get(listen)[0].will_close, "connections are kept alive again")


def test_drain_closes_idle_connections_during_a_shutdown(balancer, listen, keys, server_units):
    def run(command):
        server_units.node.do(*command.split())

    balancer.start(keys)
    # Like the agent, this unit makes the proxy's stop job wait.
    proxy, blocker = balancer.unit.name, f"blocker-{free_port()}"
    run(f"systemd-run -u {blocker} -p After={proxy} -p KillSignal=CONT sleep 300")
    try:
        run(f"systemctl stop --no-block --job-mode=replace-irreversibly {blocker} {proxy}")
        with closing(HTTPConnection(listen, timeout=30)) as idle:
            idle.request("GET", "/")
            idle.getresponse().read()
            assert quiesce(balancer, 6) is None  # HAProxy itself would close it after 10 s.
            assert idle.sock.recv(1) == b""
        release(balancer)
        assert balancer.act("monitor").ok and not request(listen).error
        assert balancer.act("stop").ok and request(listen).error
    finally:
        run(f"systemctl kill {blocker}")


def test_drain_tells_clients_to_close_although_the_reload_fails(balancer, listen, keys):
    balancer.start(keys)
    for file in list(balancer.directory.rglob("*.conf")):
        file.with_suffix(".new").mkdir()
    with ThreadPoolExecutor() as pool, closing(HTTPConnection(listen, timeout=30)) as kept:

        def response_announces_close():
            kept.request("GET", "/")
            response = kept.getresponse()
            response.read()
            return response.will_close

        assert not response_announces_close()
        drain = pool.submit(quiesce, balancer, 30)
        with pytest.raises(TimeoutError):
            drain.result(2)
        wait_until(response_announces_close, "a response announces the close")
        assert drain.result() is None
    release(balancer)


def test_client_that_pauses_briefly_is_told_to_close_before_the_drain(balancer, listen, keys):
    balancer.start(keys)
    with ThreadPoolExecutor() as pool, closing(HTTPConnection(listen, timeout=30)) as kept:
        kept.request("GET", "/")
        kept.getresponse().read()
        drain = pool.submit(quiesce, balancer, 30)
        time.sleep(0.6)  # The pause is twice LAST_REQUEST_S.
        kept.request("GET", "/")
        response = kept.getresponse()
        assert (response.status, len(response.read())) == (200, 2)
        assert drain.result() is None
    release(balancer)


def test_busy_clients_lose_no_request_in_a_drain(balancer, listen, keys):
    balancer.start(keys)
    with browsing([listen] * 4, "/") as results:
        for _ in range(3):
            goal = len(results) + 100
            wait_until(lambda goal=goal: len(results) > goal, "requests")
            assert quiesce(balancer, 20) is None
            release(balancer)
    assert [each for each in results if each.error] == []


def test_drain_and_hold_end_by_their_deadlines(balancer, listen, keys, monkeypatch):
    monkeypatch.setattr(connection_hold, "MOVE_S", 2.0)
    balancer.start(keys)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(request, listen, "/slow")
        wait_until(lambda: seen, "the request runs")
        assert quiesce(balancer, 0.5)
        balancer.restart_agent()
        assert running.result(20).error
    assert request(listen).error == ""
    balancer.configure(keys)
    wait_until(lambda: not get(listen)[0].will_close, "connections are kept alive again")
