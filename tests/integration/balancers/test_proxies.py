"""The real HAProxy and NGINX on loopback: algorithms, draining, reloads and own configurations."""

import os
import signal
import socket
import ssl
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from hamgr.adapters.attributes.store import Lifetime
from hamgr.drivers.balancer.nginx import UNREAD_BYTES_MAX
from hamgr.drivers.balancer.settings import parse_endpoint
from hamgr.drivers.draining import attribute_name
from hamgr.drivers.units.processes import main_process, members, send_signal
from hamgr.model.types import ObservedState
from tests.integration.balancers.client import request
from tests.integration.balancers.support import (
    NODES,
    Balancer,
    free_port,
    process,
    running_backends,
    running_balancer,
)
from tests.integration.field.support import wait_until
from tests.support import certificates

pytestmark = [pytest.mark.nightly, pytest.mark.usefixtures("server_units")]

ALL_UP = dict.fromkeys(NODES, "up")


@pytest.fixture(scope="module")
def port(server_units) -> Iterator[int]:
    with running_backends(dict.fromkeys(NODES, 0)) as number:
        yield number


@pytest.fixture(params=["haproxy", "nginx"])
def balancer(request) -> Iterator[Balancer]:
    with running_balancer(request.param) as running:
        yield running


@pytest.fixture
def listen() -> str:
    return f"127.0.0.1:{free_port()}"


def keys(listen: str, port: int, more: str = "") -> str:
    return f'listen = "{listen}"\nbackends = {{ group = "app", port = {port} }}\n{more}\n'


def spread(listen: str, count: int = 30) -> Counter[str]:
    return Counter(request(listen).backend for _ in range(count))


def hold(stack: ExitStack, listen: str) -> socket.socket:
    """Begin a request that takes a minute."""
    host, number = listen.split(":")
    connection = stack.enter_context(socket.create_connection((host, int(number)), 30))
    connection.sendall(b"POST /sleep/60000 HTTP/1.1\r\nHost: test\r\nContent-Length: 0\r\n\r\n")
    return connection


@pytest.mark.parametrize("protocol", ["http", "tcp"])
def test_round_robin_spreads_evenly_and_is_counted(balancer, listen, port, protocol):
    balancer.start(keys(listen, port, f'protocol = "{protocol}"'))
    assert spread(listen) == dict.fromkeys(NODES, 10)
    assert request(listen, "/error").error == "500"
    wait_until(lambda: sum(row.requests for row in balancer.details.backends) == 31, "all count")
    assert sum(row.errors for row in balancer.details.backends) == (protocol == "http")
    assert all(row.response_time_ms is not None for row in balancer.details.backends)


def test_backends_that_pass_their_checks_but_fail_requests_are_reported(balancer, listen, port):
    def problem_after(path):
        for _ in NODES:
            request(listen, path)
        return balancer.details.problem

    balancer.start(keys(listen, port))
    assert not problem_after("/")
    wait_until(lambda: problem_after("/error"), "the errors are reported")
    wait_until(lambda: not problem_after("/"), "the problem ends")


def test_requests_without_a_backend_are_counted(balancer, listen):
    def errors():
        details = balancer.details
        return (details.values.get("unserved") or 0) + sum(row.errors for row in details.backends)

    balancer.start(keys(listen, free_port()))
    balancer.wait_states(**dict.fromkeys(NODES, "down"))
    assert all(request(listen).error for _ in range(10))
    wait_until(lambda: errors() >= 10, "all count")


def test_least_connections_avoids_a_busy_backend(balancer, listen, port):
    balancer.start(keys(listen, port, 'algorithm = "least-connections"\ndrain_timeout = "1s"'))
    with ExitStack() as stack:
        hold(stack, listen)
        # HAProxy can give simultaneous requests to one backend, which would leave two idle.
        wait_until(lambda: len(spread(listen, 12)) == 2, "the busy backend gets no requests")
        hold(stack, listen)
        wait_until(lambda: len(spread(listen, 12)) == 1, "only the idle backend gets requests")
        assert "" not in spread(listen, 3)


def test_ip_hash_keeps_clients_on_their_backends(balancer, listen, port):
    def assignment():
        return [request(listen, source=f"127.0.1.{number}").backend for number in range(1, 61)]

    balancer.start(keys(listen, port, 'algorithm = "ip-hash"'))
    first = assignment()
    assert set(first) == set(NODES) and assignment() == first
    balancer.up["n3"] = False
    balancer.wait_states(n3="out")
    second = assignment()
    assert set(second) == {"n1", "n2"}
    assert all(new == old for old, new in zip(first, second, strict=True) if old != "n3")


def test_least_response_time_prefers_the_fast_backend(balancer, listen):
    more = 'algorithm = "least-response-time"\nhealth_check = { path = "/", interval = "100ms" }'
    with running_backends({"n1": 20, "n2": 150, "n3": 600}) as port:
        balancer.start(keys(listen, port, more))

        def is_ranked():
            weights = [row.weight for row in balancer.backends.values()]
            return weights and weights[0] > 2 * weights[1] > 4 * weights[2]

        wait_until(is_ranked, "the weights follow the response times")
        with ThreadPoolExecutor(6) as pool:
            counts = Counter(each.backend for each in pool.map(request, [listen] * 120))
    assert counts["n1"] > 60 > counts["n2"] > counts["n3"] and "" not in counts


def test_leaving_backend_is_in_use_until_its_connections_end(balancer, listen, port):
    balancer.up = {"n1": True, "n2": False, "n3": False}
    balancer.start(keys(listen, port, 'drain_timeout = "15s"'))
    balancer.wait_states(n1="up")
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(request, listen, "/sleep/6000")
        wait_until(lambda: balancer.backends["n1"].connections, "the request has arrived")
        balancer.up = {"n1": False, "n2": True, "n3": False}
        balancer.wait_states(n1="draining", n2="up")
        assert spread(listen, 4) == {"n2": 4}
        balancer.wait_states(n1="out")
        assert slow.result().backend == "n1"


def test_draining_ends_at_its_timeout(balancer, listen, port):
    balancer.up = {"n1": True, "n2": False, "n3": False}
    balancer.start(keys(listen, port, 'drain_timeout = "1s"'))
    balancer.wait_states(n1="up")
    with ExitStack() as stack:
        hold(stack, listen)
        wait_until(lambda: balancer.backends["n1"].connections, "the request has arrived")
        balancer.up = {"n1": False, "n2": True, "n3": False}
        balancer.wait_states(n1="out")


def test_pool_survives_missing_status_and_a_new_agent(balancer, listen, port):
    balancer.up["n3"] = False
    balancer.start(keys(listen, port))
    balancer.wait_states(n1="up", n2="up", n3="out")
    balancer.restart_agent()
    balancer.up = None
    balancer.configure(keys(listen, port))
    assert balancer.act("probe").found is ObservedState.STARTED
    balancer.wait_states(n1="up", n2="up", n3="out")
    assert spread(listen, 10) == {"n1": 5, "n2": 5}


def test_backend_that_fails_its_health_check_gets_no_requests(balancer, listen):
    with running_backends({"n1": 0, "n2": 0}) as port:
        balancer.start(keys(listen, port, 'health_check = { path = "/", interval = "100ms" }'))
        balancer.wait_states(n1="up", n2="up", n3="down")
        assert set(spread(listen)) == {"n1", "n2"}
        assert "n3" in balancer.details.problem


def test_listener_changes_from_one_address_to_all_and_back(balancer, listen, port):
    def serves():
        assert balancer.act("monitor").ok
        other = listen.replace("127.0.0.1", "127.0.0.2")
        return [bool(request(each).backend) for each in (listen, other)]

    balancer.start(keys(listen, port))
    balancer.wait_states(**ALL_UP)
    with socket.create_connection(parse_endpoint(listen), 30) as running:
        running.sendall(b"GET /sleep/3000 HTTP/1.0\r\n\r\n")
        assert serves() == [True, False]
        balancer.configure(keys(listen.replace("127.0.0.1", "0.0.0.0"), port))
        wait_until(lambda: serves() == [True, True], "the proxy listens on all addresses")
        assert b" 200 " in running.recv(1000)
    balancer.configure(keys(listen, port))
    wait_until(lambda: serves() == [True, False], "the proxy listens on one address")


def test_listener_stays_if_another_program_has_its_port_on_another_address(balancer, listen, port):
    def is_rejected():
        assert request(listen).backend
        return "former" in balancer.details.problem

    balancer.start(keys(listen, port))
    balancer.wait_states(**ALL_UP)
    with socket.create_server(("127.0.0.2", parse_endpoint(listen)[1])):
        balancer.configure(keys(listen.replace("127.0.0.1", "0.0.0.0"), port))
        wait_until(is_rejected, "the reload fails")


def test_failed_backend_gets_no_requests_after_a_reload(balancer, listen):
    def is_reloaded():
        is_new = loaded.read_text() != before
        assert set(spread(listen, 6)) == {"n1", "n2"}
        return is_new

    loaded = balancer.directory / "lb@app/loaded"
    with running_backends(dict.fromkeys(NODES, 0)) as port:
        request(f"{NODES['n3']}:{port}", "/fail")
        text = keys(listen, port, 'health_check.path = "/"')
        balancer.start(text)
        balancer.wait_states(n1="up", n2="up", n3="down")
        wait_until(lambda: set(spread(listen, 6)) == {"n1", "n2"}, "n3 is not used")
        before = loaded.read_text()
        balancer.configure(f'{text}idle_timeout = "2m"')
        wait_until(is_reloaded, "the reload")
        request(f"{NODES['n3']}:{port}", "/recover")
        wait_until(lambda: "n3" in spread(listen, 6), "n3 is used")


@pytest.mark.parametrize(
    "more", ["fall = 3", 'fall = 1, rise = 1, interval = "4s"'], ids=["fall3", "fall1"]
)
def test_joining_backend_gets_no_requests_before_it_passes_a_check(balancer, listen, more):
    def is_down():
        assert balancer.backends["n2"].state != "up"
        assert set(spread(listen, 4)) == {"n1"}
        return balancer.backends["n2"].state == "down"

    with running_backends({"n1": 0, "n2": 0}) as port:
        balancer.up = {"n1": True, "n2": False}
        balancer.start(keys(listen, port, f'health_check = {{ path = "/", {more} }}'))
        balancer.wait_states(n1="up", n2="out")
        request(f"{NODES['n2']}:{port}", "/fail")
        balancer.up["n2"] = True
        wait_until(is_down, "the check fails")
        request(f"{NODES['n2']}:{port}", "/recover")
        balancer.wait_states(n2="up")
        wait_until(lambda: set(spread(listen, 4)) == {"n1", "n2"}, "n2 is used")
        for is_up, state in ((False, "out"), (True, "up")):
            balancer.up["n2"] = is_up
            balancer.wait_states(n2=state)


def test_connections_to_a_former_primary_are_closed_even_after_a_reload(balancer, listen, port):
    def connect():
        connection = stack.enter_context(socket.create_connection(parse_endpoint(listen), 30))
        return connection, ask(connection)

    def ask(connection):
        with suppress(ConnectionError):
            connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
            return connection.recv(1000)[-2:].decode()
        return ""

    def reload(idle_timeout):
        before = loaded.read_text()
        balancer.configure(f'{text}idle_timeout = "{idle_timeout}"')
        wait_until(lambda: loaded.read_text() != before, "the proxy is reloaded")

    text = keys(listen, port, 'protocol = "tcp"').replace('"app"', '"db"')
    loaded = balancer.directory / "lb@app/loaded"
    balancer.up = {"n1": True, "n2": False}
    balancer.start(text)
    with ExitStack() as stack:
        old, _ = connect()
        reload("2h")
        assert ask(old) == "n1"
        balancer.up = {"n1": False, "n2": True}
        balancer.wait_states(n1="out", n2="up")
        wait_until(lambda: not ask(old), "the connection is closed")
        new, _ = connect()
        reload("3h")
        balancer.restart_agent()
        balancer.configure(f'{text}idle_timeout = "3h"')
        balancer.wait_states(n1="out", n2="up")
        assert ask(new) == "n2"


def test_backends_have_no_state_while_the_proxy_cannot_be_changed(balancer, listen, port):
    balancer.start(keys(listen, port))
    balancer.wait_states(**ALL_UP)
    send_signal(members(balancer.unit.cgroup), signal.SIGKILL)
    wait_until(lambda: balancer.details.problem, "the error appears")
    assert not balancer.backends
    in_use = attribute_name(balancer.service.key)
    assert balancer.driver.context.attributes.get("n1", in_use, Lifetime.REBOOT)
    assert balancer.act("start").ok
    balancer.wait_states(**ALL_UP)


@pytest.mark.parametrize("balancer", ["nginx"], indirect=True)
def test_statistics_log_is_limited_without_an_agent(balancer, listen, port):
    balancer.start(keys(listen, port))
    trimmer = balancer.unit.cgroup.replace("hamgr-server-", "hamgr-trim-")
    balancer.restart_agent()
    log = balancer.directory / "lb@app/access.log"
    log.write_bytes(bytes(2 * UNREAD_BYTES_MAX))
    wait_until(lambda: log.stat().st_size <= UNREAD_BYTES_MAX, "the log is shortened")
    balancer.configure(keys(listen, port))
    balancer.wait_states(**ALL_UP)
    spread(listen)
    wait_until(lambda: sum(row.requests for row in balancer.details.backends) == 30, "all count")
    assert members(trimmer) and balancer.act("stop").ok
    wait_until(lambda: not members(trimmer), "the unit ends")


def test_port_is_not_shared_with_another_proxy(balancer, listen, port):
    with socket.create_server(parse_endpoint(listen), reuse_port=True):
        balancer.configure(keys(listen, port))
        assert not balancer.act("start").ok


def test_stop_does_not_need_the_worker(balancer, listen, port):
    balancer.start(keys(listen, port))
    balancer.kill_worker(signal.SIGSTOP)
    assert balancer.act("stop", timeout_s=8).ok and request(listen).error
    assert balancer.act("probe").found is ObservedState.STOPPED


def test_stop_survives_the_death_of_the_worker(balancer, listen, port):
    balancer.up = {"n1": True, "n2": False}
    balancer.start(keys(listen, port, 'drain_timeout = "5s"'))
    balancer.wait_states(n1="up")
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        hold(stack, listen)
        wait_until(lambda: balancer.backends["n1"].connections, "the request has arrived")
        stop = pool.submit(balancer.act, "stop")
        wait_until(lambda: request(listen).error, "the listener is closed")
        balancer.kill_worker()
        assert stop.result().ok


@pytest.mark.parametrize("fault", ["directive", "port"])
def test_bad_configuration_leaves_the_running_one(balancer, listen, port, fault):
    balancer.start(keys(listen, port))
    with socket.create_server(("127.0.0.1", 0)) as occupied:
        if fault == "port":
            balancer.configure(keys(f"127.0.0.1:{occupied.getsockname()[1]}", port))
        else:
            balancer.configure(keys(listen, port, 'directives = ["no_such_directive 1;"]'))
        while not balancer.details.problem:
            assert not request(listen).error
            time.sleep(0.05)
        balancer.up["n1"] = False
        balancer.wait_states(n1="out")
        assert set(spread(listen)) == {"n2", "n3"} and balancer.details.problem
    other = f"127.0.0.1:{free_port()}"
    balancer.configure(keys(other, port))
    wait_until(lambda: not balancer.details.problem, "the problem is gone")
    assert set(spread(other)) == {"n2", "n3"}


@pytest.mark.parametrize("balancer", ["haproxy"], indirect=True)
def test_failed_reload_does_not_quote_the_access_log(balancer, listen, port):
    balancer.start(keys(listen, port, "access_log = true"))
    with socket.create_server(("127.0.0.1", 0)) as occupied:
        other = f"127.0.0.1:{occupied.getsockname()[1]}"
        balancer.configure(keys(other, port))
        wait_until(lambda: request(listen, "/private") and balancer.details.problem, "the error")
    assert "/private" not in balancer.details.problem


def test_fixed_addresses_follow_the_configuration(balancer, listen, port):
    def fixed(*nodes):
        addresses = [f"{NODES[node]}:{port}" for node in nodes]
        return f'listen = "{listen}"\nbackends = {{ addresses = {addresses} }}'

    balancer.start(fixed("n1", "n2"))
    assert set(spread(listen)) == {"n1", "n2"}
    balancer.configure(fixed("n2", "n3"))
    wait_until(lambda: set(spread(listen, 6)) == {"n2", "n3"}, "the new addresses are used")


def test_renewed_certificate_is_loaded(balancer, listen, port, tmp_path):
    def served():
        context = ssl.create_default_context(cafile=tmp_path / f"{certificates.CA}.pem")
        with (
            socket.create_connection(("127.0.0.1", int(listen.split(":")[1]))) as plain,
            context.wrap_socket(plain, server_hostname="127.0.0.1") as connection,
        ):
            connection.sendall(b"GET / HTTP/1.1\r\nHost: test\r\n\r\n")
            assert connection.recv(12) == b"HTTP/1.1 200"
            return connection.getpeercert()["serialNumber"]

    certificates.make_ca(tmp_path)
    certificates.sign(tmp_path, "web", ["127.0.0.1"])
    files = f'cert_file = "{tmp_path}/web.pem"\nkey_file = "{tmp_path}/web.key"'
    balancer.start(keys(listen, port, files))
    first = served()
    certificates.sign(tmp_path, "web", ["127.0.0.1"])
    wait_until(lambda: served() != first, "the new certificate is served")


def test_killed_proxy_fails_its_monitor_and_can_be_restarted(balancer, listen, port):
    balancer.start(keys(listen, port))
    assert balancer.act("monitor").ok
    pid = main_process(balancer.unit.cgroup)
    assert pid
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not balancer.act("monitor").ok, "the monitor fails")
    assert balancer.act("stop").ok and request(listen).error
    assert balancer.act("probe").found is ObservedState.STOPPED
    assert balancer.act("start").ok and not request(listen).error


@pytest.mark.parametrize("protocol", ["http", "tcp"])
def test_hung_proxy_fails_its_monitor_and_can_be_restarted(balancer, listen, port, protocol):
    balancer.start(keys(listen, port, f'protocol = "{protocol}"'))
    assert balancer.act("monitor").ok
    send_signal(members(balancer.unit.cgroup), signal.SIGSTOP)
    assert not balancer.act("monitor").ok
    assert balancer.act("stop").ok and balancer.act("start").ok
    assert balancer.act("monitor").ok and not request(listen).error


def test_hung_proxy_is_noticed_in_maintenance(balancer, listen, port):
    def observed():
        return balancer.driver.observed_state(balancer.service.key)

    balancer.maintenance = ("lb",)
    balancer.start(keys(listen, port))
    balancer.wait_states(**ALL_UP)
    send_signal(members(balancer.unit.cgroup), signal.SIGSTOP)
    wait_until(lambda: balancer.details.problem, "a request to the proxy times out")
    wait_until(lambda: observed() is ObservedState.FAILED, "the proxy has failed")
    send_signal(members(balancer.unit.cgroup), signal.SIGCONT)
    balancer.wait_states(**ALL_UP)
    wait_until(lambda: observed() is ObservedState.STARTED, "the proxy works")


def test_interrupted_reload_of_nginx_is_repeated(listen, port):
    with running_balancer("nginx") as balancer:
        balancer.start(keys(listen, port))
        balancer.wait_states(**ALL_UP)
        upstream = balancer.directory / "lb@app/upstream.conf"
        # The test of the configuration blocks while it opens this FIFO as the access log.
        log = balancer.directory / "lb@app/access.log"
        log.rename(log.with_suffix(".hidden"))
        os.mkfifo(log)
        balancer.up["n1"] = False
        wait_until(lambda: " down;" in upstream.read_text(), "the upstream is written")
        balancer.kill_worker()
        log.with_suffix(".hidden").rename(log)
        wait_until(lambda: set(spread(listen, 6)) == {"n2", "n3"}, "NGINX has the new upstream")


def test_own_haproxy_keeps_its_other_servers(listen, port):
    with running_balancer("haproxy") as balancer:
        file, api = balancer.directory / "own.cfg", balancer.directory / "own.sock"
        file.write_text(
            f"global\n maxconn 100\n stats socket {api} level admin\n"
            f"listen shop\n bind {listen}\n mode http\n"
            " timeout connect 5s\n timeout client 5s\n timeout server 5s\n"
            f" server n1 {NODES['n1']}:{port}\n server foreign {NODES['n3']}:{port}\n"
        )
        balancer.up["n3"] = False
        backends = f'backends = {{ group = "app", port = {port} }}'
        balancer.start(f'socket = "{api}"\nbackend = "shop"\n{backends}')
        wait_until(lambda: balancer.details.problem, "the missing HAProxy is reported")
        for _ in range(2):  # A new HAProxy has lost the added server.
            with process(["haproxy", "-f", str(file)]):
                wait_until(lambda: set(spread(listen, 210)) == set(NODES), "n2 is added")
        with process(["haproxy", "-f", str(file)]):
            balancer.up = {"n1": False, "n2": True, "n3": False}
            wait_until(lambda: set(spread(listen, 210)) == {"n2", "n3"}, "n1 is removed")


def test_own_nginx_is_not_reloaded_with_a_broken_configuration(listen, port):
    with running_balancer("nginx") as balancer:
        here = balancer.directory
        text = (
            f"daemon off; user www-data; pid {here}/own.pid; error_log stderr; events {{}}\n"
            f"http {{ access_log off; include {here}/app.conf;\n"
            + "".join(
                f"{kind}_temp_path {here}/temporary;"
                for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
            )
            + f"server {{ listen {listen}; location / {{ proxy_pass http://app; }} }} }}\n"
        )
        (here / "own.conf").write_text(text)
        balancer.start(
            f'upstream_file = "{here}/app.conf"\nconfig_file = "{here}/own.conf"\n'
            f'pid_file = "{here}/own.pid"\nbackends = {{ group = "app", port = {port} }}'
        )
        with process(["nginx", "-e", "stderr", "-c", str(here / "own.conf")]):
            balancer.wait_states(**ALL_UP)
            (here / "own.conf").write_text(text + "nonsense;")
            balancer.up["n1"] = False
            wait_until(lambda: "nonsense" in balancer.details.problem, "the error is reported")
            assert set(spread(listen)) == set(NODES)
            (here / "own.conf").write_text(text)
            balancer.wait_states(n1="out")
            assert set(spread(listen)) == {"n2", "n3"}
