"""Services before and after the VIP, their health checks, and what `hamgr status` shows of them."""

import json
import sys
from collections.abc import Iterator

import pytest

from tests.integration.field.support import active_nodes, cluster_status, field_lab, wait_until
from tests.lab.lab import Lab
from tests.lab.spec import CLIENT, address

pytestmark = pytest.mark.nightly


VIP, GATEWAY = "10.77.1.100", address(CLIENT, 1)
LONG_ERROR = "the data may be inconsistent, " * 20 + "remove the lock file"


def shell(script: str) -> str:
    return json.dumps(["/bin/sh", "-c", f"cd {{here}}; {script}"])


def http_server(name: str, bind: str, port: int, first: str) -> str:
    """Return the keys of a server whose start returns before it listens."""
    # `python -m http.server` would first wait for a reverse DNS lookup.
    program = (
        "import http.server as h, socketserver as s; s.TCPServer.allow_reuse_address = True; "
        f's.ThreadingTCPServer(("{bind}", {port}), h.SimpleHTTPRequestHandler).serve_forever()'
    )
    serve = f"exec {sys.executable} -I -S -c '{program}'"
    start = f"echo fine >{name}.txt; ({first}; {serve}) >/dev/null 2>&1 & echo $! >{name}.pid"
    stop = f"ip -o addr >{name}.stopped-with; kill $(cat {name}.pid); rm -f {name}.pid"
    return f'name = "{name}"\nstart = {shell(start)}\nstop = {shell(stop)}\nstart_timeout = "60s"'


MONITOR = f"rm slow && sleep 30; if [ -e broken ]; then rm broken; echo {LONG_ERROR}; exit 1; fi"
GROUPS = f"""
[check.backend]
tcp = "127.0.0.1:8000"

[check.page]
http = "http://{VIP}:8080/web.txt"
body = "^fine"
interval = "500ms"
timeout = "5s"

[group.app]
nodes = ["n1", "n2", "n3"]
vips = ["{VIP}/24"]
stop_within = "5s"
routes = [{{ destination = "0.0.0.0/0", gateway = "{GATEWAY}", source = "{VIP}" }}]

[[group.app.service]]
{http_server("backend", "127.0.0.1", 8000, "sleep 3; ip -o addr >backend.listened-with")}
ready_checks = ["backend"]
monitor = {{ command = {shell(MONITOR)}, interval = "1s", timeout = "4s" }}

[[group.app.service]]
name = "route"
driver = "ocf"
agent = "ocf:heartbeat:Route"
after_vips = true
[group.app.service.parameters]
destination = "192.0.2.0/24"
gateway = "{GATEWAY}"
family = "ip4"

[[group.app.service]]
{http_server("web", VIP, 8080, "true")}
after_vips = true
monitor_checks = ["page"]
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    private = ("/run/resource-agents",)
    with field_lab("order", custom_groups=GROUPS, agents=False, private_paths=private) as lab:
        for node in lab.nodes:
            lab.output(node, ["ip", "route", "add", "default", "via", GATEWAY])
            lab.start_agent(node)
        yield lab


@pytest.fixture
def holder(lab: Lab) -> str:
    wait_until(lambda: cluster_status(lab, "n1")["health"] == "healthy", "a healthy cluster", 120)
    [node] = active_nodes(lab, "app")
    return node


def other(lab: Lab, node: str) -> str:
    return next(name for name in lab.nodes if name != node)


def routes(lab: Lab, node: str) -> dict[str, tuple[str, str]]:
    """Return the gateway and source address of each route."""
    listed = json.loads(lab.output(node, ["ip", "-j", "route"]))
    return {
        route["dst"]: (route.get("gateway", ""), route.get("prefsrc", ""))
        for route in listed
        if "metric" not in route  # hamgr's route to the VIP's subnet
    }


def own_routes(node: str) -> dict[str, tuple[str, str]]:
    subnets = {f"10.77.{ring}.0/24": ("", address(node, ring)) for ring in (1, 2)}
    return {"default": (GATEWAY, ""), **subnets}


def row(lab: Lab, service: str, node: str) -> dict:
    """Return a service's row on a node, as another node shows it."""
    [group] = cluster_status(lab, other(lab, node))["groups"]
    return next(row for row in group["services"] if (row["name"], row["node"]) == (service, node))


def test_services_start_and_stop_on_their_side_of_the_vip(lab: Lab, holder: str) -> None:
    here = lab.nodes[holder].local_dir
    assert VIP not in (here / "backend.listened-with").read_text()
    assert f"src {VIP} " in lab.output(holder, ["ip", "route", "get", "198.51.100.1"])
    assert routes(lab, holder)["192.0.2.0/24"] == (GATEWAY, "")
    result = lab.hamgr(holder, "switchover", "app", "--yes")
    assert result.returncode == 0, result.stdout + result.stderr
    assert VIP in (here / "web.stopped-with").read_text()
    assert VIP not in (here / "backend.stopped-with").read_text()
    assert routes(lab, holder) == own_routes(holder)


def test_a_failed_check_restarts_only_its_service(lab: Lab, holder: str) -> None:
    here = lab.nodes[holder].local_dir
    backend = (here / "backend.pid").read_text()
    (here / "web.txt").write_text("maintenance")
    wait_until(lambda: "page" in row(lab, "web", holder)["last_error"], "the failure")
    wait_until(lambda: row(lab, "web", holder)["state"] == "started", "the restart")
    assert (here / "backend.pid").read_text() == backend


def test_one_slow_monitor_restarts_nothing(lab: Lab, holder: str) -> None:
    here = lab.nodes[holder].local_dir
    backend = (here / "backend.pid").read_text()
    (here / "slow").touch()
    wait_until(lambda: row(lab, "backend", holder)["last_error"], "the timeout")
    wait_until(lambda: row(lab, "backend", holder)["failed_monitors"] == 0, "the next monitor")
    assert (here / "backend.pid").read_text() == backend


def test_status_shows_another_nodes_error_in_full(lab: Lab, holder: str) -> None:
    (lab.nodes[holder].local_dir / "broken").touch()
    wait_until(lambda: LONG_ERROR in row(lab, "backend", holder)["last_error"], "the error")
    assert row(lab, "backend", holder)["role"] == "active"
    assert LONG_ERROR in " ".join(
        lab.hamgr(other(lab, holder), "status", "--verbose").stdout.split()
    )


def test_isolated_holder_reports_isolation_and_keeps_its_routes(lab: Lab, holder: str) -> None:
    def codes() -> list[str]:
        return [problem["code"] for problem in cluster_status(lab, holder)["problems"]]

    lab.isolate(holder)
    try:
        wait_until(lambda: "isolated" in codes(), "the report of the isolation")
        wait_until(lambda: routes(lab, holder) == own_routes(holder), "the node's own routes")
        wait_until(lambda: "group_not_running" not in codes(), "no claim about the other side")
        wait_until(lambda: active_nodes(lab, "app") not in ([], [holder]), "the failover")
    finally:
        lab.heal()
    wait_until(lambda: cluster_status(lab, holder)["health"] == "healthy", "the rejoin", 120)
