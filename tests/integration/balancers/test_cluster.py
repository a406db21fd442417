"""HAProxy and NGINX in a cluster under load: rolling restart, standby, switchover and power cut."""

import time
from collections.abc import Iterator

import pytest

from tests.integration.balancers.client import request
from tests.integration.balancers.cluster import (
    APPLICATION,
    FRONT,
    NODES,
    balancer,
    load,
    states,
    wait_pool,
)
from tests.integration.field.support import active_nodes, cluster_status, field_lab, wait_until
from tests.lab import netns
from tests.lab.lab import Lab
from tests.lab.node import AGENT
from tests.lab.spec import VIP

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

PORTS = {"haproxy": 80, "nginx": 81}
PRIMARY_PORT = 82
SLOW = "/sleep/700"
"""Each backend always has such a request in progress, which a stop without draining would end."""
GROUPS = (
    APPLICATION
    + FRONT
    + "".join(
        balancer(name, name, port, 'group = "app", port = 8000', 'health_check.path = "/"')
        for name, port in PORTS.items()
    )
    + balancer("primary", "haproxy", PRIMARY_PORT, 'group = "db", port = 8000')
    + balancer("replicas", "haproxy", 83, 'group = "db", role = "replicas", port = 8000')
    + """
[group.db]
nodes = ["n1", "n2", "n3"]
stop_within = "0s"

[[group.db.service]]
name = "db"
promotable = true
start = "{hook}"
stop = "{hook}"
promote = "{hook}"
demote = "{hook}"
"""
)


@pytest.fixture(scope="module")
def shared_lab() -> Iterator[Lab]:
    with field_lab("balance", custom_groups=GROUPS, systemd=True) as lab:
        yield lab


@pytest.fixture
def lab(shared_lab: Lab) -> Iterator[Lab]:
    shared_lab.wait_settled(90)
    for node in NODES:
        for name in PORTS:
            wait_pool(shared_lab, node, name, *NODES)
    yield shared_lab
    for node in shared_lab.nodes.values():
        print(*node.log(AGENT).read_text().splitlines()[-60:], sep="\n")  # noqa: T201
    shared_lab.heal()


def run(lab: Lab, *arguments: str) -> None:
    result = lab.hamgr(holder(lab), *arguments, "--yes")
    assert result.returncode == 0, result.stdout + result.stderr


def holder(lab: Lab, group: str = "front") -> str:
    return wait_until(lambda: active_nodes(lab, group), f"{group} is active")[0]


def bystander(lab: Lab) -> str:
    return next(node for node in reversed(NODES) if node != holder(lab))


def pids(lab: Lab) -> dict[str, str]:
    return {name: (node.local_dir / "backend.pid").read_text() for name, node in lab.nodes.items()}


def wait_served(results, nodes) -> None:
    """Wait until each proxy has passed a new request to each of the nodes."""
    since = time.monotonic()
    wanted = {(f"{VIP}:{port}", node) for port in PORTS.values() for node in nodes}
    wait_until(
        lambda: wanted <= {(each.target, each.backend) for each in results if each.began > since},
        f"requests reach {nodes}",
    )


def failures(results):
    return [each for each in results if each.error]


def test_rolling_restart_loses_no_request(lab):
    before = pids(lab)
    with load(lab, SLOW, *PORTS.values()) as results:
        wait_served(results, NODES)
        run(lab, "group", "restart", "app")
        wait_served(results, NODES)
    assert failures(results) == []
    assert all(pid != before[node] for node, pid in pids(lab).items())
    status = cluster_status(lab, holder(lab))
    rows = [row for group in status["groups"] for row in group["services"] if row["name"] in PORTS]
    served = [row for row in rows if row["node"] == holder(lab)]
    assert [all(each["requests"] for each in row["backends"]) for row in served] == [True, True]


@pytest.mark.parametrize(
    "how", ["standby", pytest.param("shutdown", marks=pytest.mark.affected("Load balancing"))]
)
def test_leaving_node_is_drained_first(lab, how):
    node = bystander(lab)
    with load(lab, SLOW, *PORTS.values()) as results:
        wait_served(results, NODES)
        if how == "standby":
            run(lab, "standby", node)
            assert not (lab.nodes[node].local_dir / "backend.pid").exists()
        else:
            lab.stop_agent(node)
        pid_file = lab.nodes[node].local_dir / "backend.pid"
        wait_until(lambda: not pid_file.exists(), "the backend has stopped")
        wait_served(results, set(NODES) - {node})
        if how == "standby":
            run(lab, "resume", node)
        else:
            lab.start_agent(node)
        wait_served(results, NODES)
    assert failures(results) == []


def test_switchover_lets_requests_finish_before_the_demotion(lab):
    old = holder(lab, "db")
    wait_pool(lab, holder(lab), "primary", old)
    with load(lab, "/sleep/2000", PRIMARY_PORT) as results:
        wait_until(lambda: results, "a response")
        run(lab, "switchover", "db")
        new = holder(lab, "db")
        wait_until(lambda: any(each.backend == new for each in results), "the new primary answers")
    demotion = [each for each in lab.hook_runs() if (each.node, each.action) == (old, "demote")][-1]
    last = max(each.ended for each in results if each.backend == old)
    assert last < demotion.begin / 1e9 + 0.5
    assert {each.error for each in results} <= {"", "503"}
    wait_pool(lab, holder(lab), "replicas", *set(NODES) - {new})


@pytest.mark.affected("Load balancing", "driver:haproxy", "driver:nginx")
def test_dead_node_leaves_the_pool(lab):
    node, front = bystander(lab), holder(lab)
    others = set(NODES) - {node}
    lab.crash(node)
    for name in PORTS:
        wait_pool(lab, front, name, *others)
    with load(lab, "/", *PORTS.values()) as results:
        wait_served(results, others)
    assert failures(results) == []


def test_rolling_restart_stops_at_the_first_failure(lab):
    before, broken = pids(lab), lab.nodes["n2"].local_dir / "broken"
    broken.touch()
    try:
        assert lab.hamgr("n1", "group", "restart", "app", "--yes").returncode == 1
        assert (lab.nodes["n1"].local_dir / "backend.pid").read_text() != before["n1"]
        assert (lab.nodes["n3"].local_dir / "backend.pid").read_text() == before["n3"]
        wait_pool(lab, holder(lab), "haproxy", "n1", "n3")
    finally:
        broken.unlink()
        run(lab, "clear")


def test_rolling_restart_is_refused_while_two_backends_fail_their_check(lab):
    def send(path):
        for node in ("n2", "n3"):
            with netns.entered(lab.nodes[node].namespace):
                request("127.0.0.1:8000", path)

    def failed():
        return {node for node, state in states(lab, "n1", "haproxy").items() if state == "down"}

    before = pids(lab)
    send("/fail")
    try:
        wait_until(lambda: failed() == {"n2", "n3"}, "the checks fail")
        assert lab.hamgr("n1", "group", "restart", "app", "--yes").returncode == 1
        assert pids(lab) == before
        run(lab, "group", "restart", "app", "--node", "n2")
        assert failed() == {"n3"}
        run(lab, "group", "restart", "app")  # It can begin with the one that fails.
        assert not failed()
    finally:
        send("/recover")


def test_restart_of_the_proxies_moves_the_vip_first(lab):
    node = holder(lab)
    run(lab, "group", "restart", "lb", "--node", node)
    assert holder(lab) != node
