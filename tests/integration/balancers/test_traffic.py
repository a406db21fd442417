"""A real HAProxy's requests reach the figures and the access log, and its queue is judged."""

import asyncio
import json
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from hamgr.drivers.balancer.messages import buffer_unit
from hamgr.drivers.balancer.settings import parse_endpoint
from hamgr.drivers.checks.probes import ProbeHandler
from hamgr.drivers.checks.settings import Probe
from hamgr.drivers.units.processes import main_process, members, send_signal
from hamgr.model.traffic import BUSY_HEADER, p95_ms
from tests.integration.balancers.support import NODES, free_port, running_backends, running_balancer
from tests.integration.field.support import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.usefixtures("server_units")]

OWN = {"User-Agent": "hamgr/1"}


class Site:
    def __init__(self, balancer, port):
        self.balancer = balancer
        self.backend = f"{NODES['n1']}:{port}"
        self.listen = f"127.0.0.1:{free_port()}"
        self.log = balancer.directory / "lb@app.log"

    def start(self, *directives, keys="access_log = true"):
        self.balancer.start(
            f'listen = "{self.listen}"\nbackends.addresses = ["{self.backend}"]\n'
            f"directives = {json.dumps(directives)}\n{keys}"
        )
        self.balancer.wait_states(**{self.backend: "up"})

    def get(self, path="/", headers=None, source="127.0.9.9"):
        with closing(HTTPConnection(self.listen, timeout=60, source_address=(source, 0))) as client:
            client.request("GET", path, headers=headers or {})
            with client.getresponse() as response:
                response.read()
                return response

    def traffic(self, condition):
        def found():
            traffic = self.balancer.details.traffic
            return traffic and condition(traffic) and traffic

        return wait_until(found, "the worker reports the traffic")

    def wait_logged(self, text):
        wait_until(lambda: self.log.exists() and text in self.log.read_text(), f"{text} is logged")


@pytest.fixture
def site():
    with running_backends({"n1": 0}) as port, running_balancer("haproxy") as balancer:
        yield Site(balancer, port)


def test_figures_count_only_the_requests_of_users(site):
    site.start(keys="measure_requests = true")
    site.get(headers=OWN)
    upgrade = b"GET /socket HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n"
    for request, status in ((upgrade, b" 101 "), (b"nonsense\r\n\r\n", b" 400 ")):
        with socket.create_connection(parse_endpoint(site.listen)) as client:
            client.sendall(request)
            assert status in client.recv(1000)
    for path in ("/", "/" + "x" * 3000, "/sleep/1100", "/error"):
        site.get(path)
    traffic = site.traffic(lambda each: each.total.errors)
    assert (traffic.total.requests, traffic.total.errors, traffic.total.faults) == (4, 1, 1)
    assert p95_ms(traffic.total.buckets) > 1000
    assert traffic.gets_answers and not traffic.is_congested
    assert not site.log.exists()


def test_log_is_private_and_has_no_queries_or_test_requests(site):
    since = time.time()
    site.start()
    site.get("/health", OWN, source="127.0.0.1")
    site.get("/disguised", OWN)
    site.get("http://crm.example.com/absolute?token=secret")
    site.get("/logged?token=secret", {"Referer": "/?secret"})
    site.wait_logged("GET /logged")
    text = site.log.read_text()
    assert "127.0.9.9 200" in text and "/disguised" in text
    assert "secret" not in text and "/health" not in text
    for file in (site.log, site.balancer.directory / "lb@app/log.sock"):
        assert not file.stat().st_mode & 0o007
    assert b"/logged" not in subprocess.check_output(["journalctl", "-m", f"-S@{since:.0f}"])


def test_frozen_worker_delays_no_request_and_its_successor_logs(site):
    site.start()
    site.balancer.kill_worker(signal.SIGSTOP)
    try:
        assert {site.get().status for _ in range(700)} == {200}
    finally:
        site.balancer.kill_worker()
    wait_until(lambda: site.get("/later") and site.log.exists(), "the log continues")


def test_waiting_requests_are_noticed_before_any_ends(site):
    site.start(keys='access_log = true\nmax_requests = 1\nqueue_timeout = "1m"')
    with ThreadPoolExecutor() as pool:
        pool.submit(site.get, "/sleep/12000")
        wait_until(lambda: site.balancer.backends[site.backend].connections, "the server is busy")
        pool.submit(site.get)
        traffic = site.traffic(lambda each: each.is_congested)
    assert traffic.queued == 1 and not traffic.gets_answers
    site.traffic(lambda each: each.gets_answers and not each.queued)


def test_refusals_are_not_blamed_on_the_server_but_its_errors_are(site):
    keys = "access_log = true\nsticky_sessions = true"
    site.start("default-server maxconn 1", "timeout queue 50ms", keys=keys)
    cookie = {"Cookie": site.get().headers["Set-Cookie"].partition(";")[0]}
    with ThreadPoolExecutor() as pool:
        pool.submit(site.get, "/sleep/8000")
        wait_until(lambda: site.balancer.backends[site.backend].connections, "the server is busy")
        assert {site.get(headers=cookie).status for _ in range(15)} == {503}
        traffic = site.traffic(lambda each: each.total.refused == 15)
        assert traffic.is_congested and not traffic.total.faults
        assert not site.balancer.details.problem
    wait_until(lambda: site.get("/error") and site.balancer.details.problem, "errors are reported")


def test_generated_queue_gives_refusals_and_its_hung_server_a_fault(site):
    limits = 'max_requests = 1\nqueue_timeout = "1s"\nresponse_timeout = "10s"'
    site.start(keys=f"access_log = true\n{limits}")
    with ThreadPoolExecutor() as pool:
        statuses = [each.status for each in pool.map(site.get, ["/sleep/30000"] * 3)]
    assert sorted(statuses) == [503, 503, 504]
    traffic = site.traffic(lambda each: each.total.requests == 3)
    assert (traffic.total.refused, traffic.total.faults) == (2, 1)
    assert traffic.is_congested and not traffic.gets_answers


def test_hung_buffer_is_bypassed_reported_and_replaced(site):
    site.start(keys="max_requests = 1")
    cgroup = buffer_unit(site.balancer.unit.cgroup)
    send_signal(members(cgroup), signal.SIGSTOP)
    wait_until(lambda: site.balancer.details.problem, "the problem")
    assert site.get().status == 200
    assert site.balancer.act("monitor").ok
    wait_until(lambda: not site.balancer.details.problem, "a new buffer", 90)
    assert Path(f"/proc/{main_process(cgroup)}").owner() == "haproxy"


def test_upload_in_the_buffer_survives_a_reload_and_delays_a_stop(site):
    site.start(keys="max_requests = 1")
    pid_file = site.balancer.directory / "lb@app/pid"
    former = pid_file.read_text()
    half = bytes(20_000)
    with closing(HTTPConnection(site.listen, timeout=60)) as client, ThreadPoolExecutor() as pool:
        client.request("POST", "/", half, {"Content-Length": str(2 * len(half))})
        site.balancer.configure(
            f'listen = "{site.listen}"\nbackends.addresses = ["{site.backend}"]\nmax_requests = 2'
        )
        wait_until(lambda: pid_file.exists() and pid_file.read_text() != former, "the reload")
        stop = pool.submit(site.balancer.act, "stop")
        with pytest.raises(TimeoutError):
            stop.result(2)
        client.send(half)
        assert client.getresponse().status == 200
    assert stop.result().ok
    assert not members(buffer_unit(site.balancer.unit.cgroup))


def test_answer_on_a_route_is_no_evidence_about_the_main_server(site):
    port = parse_endpoint(site.backend)[1]
    site.balancer.up = {"n1": True}
    site.balancer.start(
        f'listen = "{site.listen}"\nbackends = {{ group = "app", port = {port} }}\n'
        f'measure_requests = true\nroutes = [{{ path = "/bus", port = {port} }}]'
    )
    assert site.get("/bus/peek").status == 200
    assert not site.traffic(lambda each: each.total.requests).gets_answers
    site.get("/business")
    site.traffic(lambda each: each.gets_answers)


def test_timeout_is_a_fault_and_the_busy_page_is_a_refusal(site):
    page = f"status 503 content-type text/plain string busy hdr {BUSY_HEADER} 1"
    keys = 'access_log = true\nresponse_timeout = "1s"'
    site.start(f"http-request return {page} if {{ path /busy }}", keys=keys)
    assert site.get("/sleep/5000").status == 504
    assert not site.traffic(lambda each: each.total.faults).is_congested
    site.get("/busy")
    traffic = site.traffic(lambda each: each.total.refused)
    assert traffic.is_congested and not traffic.gets_answers
    for path, is_busy in (("/busy", True), ("/error", False)):
        probe = Probe(kind="http", target=f"http://{site.listen}{path}", timeout_s=30)
        sample = asyncio.run(ProbeHandler(lambda _: None).sample(probe))
        assert sample.error and sample.is_busy == is_busy
