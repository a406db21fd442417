"""Stops, restarts and a shutdown by their guide, and with a command or leader that dies."""

import json
import signal
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from typing import Any

import pytest

from tests.integration.install import guide
from tests.integration.install.cluster import VIP, problem_codes, status
from tests.integration.install.nodes import Node, wait_for
from tests.integration.operations.cluster import OperatedCluster
from tests.soak.database import running

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("writer", "nothing_left_stopped"),
]

TOKEN = "0123456789abcdef0123456789abcdef"
GROUPS = """
[group.app]
nodes = ["n1", "n2", "n3"]
mode = "clone"

[[group.app.service]]
name = "server"
driver = "systemd"
unit = "server.service"

[web]
token_file = "/etc/web.token"
allow_operations = true
"""
STARTS, HOLD = "/var/log/server-starts", "/run/hold"
UNIT = f"""
[Service]
ExecStartPre=/bin/sh -c 'echo >>{STARTS}; while [ -e {HOLD} ]; do sleep 0.2; done'
ExecStart=/bin/sleep infinity
ExecStop=/bin/sleep 1
"""


class WithApplication(OperatedCluster):
    """Adds a clone that counts its starts, and does not finish one while `HOLD` exists."""

    def prepare(self, node: Node) -> None:
        super().prepare(node)
        node.write("/etc/systemd/system/server.service", UNIT)
        node.write("/etc/web.token", TOKEN, 0o600)

    def configuration(self) -> str:
        return super().configuration() + GROUPS


@pytest.fixture(scope="module")
def installed() -> Iterator[OperatedCluster]:
    with running(WithApplication) as cluster:
        cluster.wait_healthy()
        yield cluster


@pytest.fixture
def nothing_left_stopped(cluster: OperatedCluster) -> Iterator[None]:
    """Keep a failed test from affecting the next one."""
    yield
    cluster.site.heal()
    node = cluster.site["n1"]
    if "group_stopped" in problem_codes(node):
        for command in ("operation cancel --force", "cluster start", "group start crm"):
            node.attempt(f"hamgr {command}")
        pytest.fail("a group was left stopped")


def follow(cluster: OperatedCluster, heading: str) -> None:
    cluster.follow(guide.section("stop-and-restart.md", heading))


def starts(cluster: OperatedCluster) -> Counter[str]:
    return Counter({node.name: len(node.read(STARTS)) for node in cluster.nodes})


def servers(cluster: OperatedCluster) -> set[int]:
    return {pid for node in cluster.nodes for pid in node.processes(cluster.server_pattern)}


def leader(cluster: OperatedCluster) -> Node:
    return cluster.site[status(cluster.site["n1"])["leader"]]


@contextmanager
def no_failover(cluster: OperatedCluster) -> Iterator[None]:
    """Fail if another node even begins to start the database's group."""
    holder = cluster.holder()

    def attempts(node: Node) -> int:
        return node.journal("-t", "hamgr").count("crm: starting (epoch")

    assert attempts(holder)
    before = [*map(attempts, cluster.others(holder))]
    yield
    assert holder.has_address(VIP) and [*map(attempts, cluster.others(holder))] == before


@contextmanager
def killed_afterwards(node: Node, command: str) -> Iterator[None]:
    script = f"echo $$ >/run/command.pid; exec {command}"
    with subprocess.Popen(node.command("sh", "-c", script)):
        try:
            yield
        finally:
            node.run("kill -KILL $(cat /run/command.pid)")


def api(cluster: OperatedCluster, node: str, path: str, token: str = TOKEN, /, **body: Any) -> Any:
    """Return the status code and the decoded response."""
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    with cluster.on(cluster.site[node]), closing(HTTPConnection("127.0.0.1", 7411, 90)) as web:
        content = json.dumps(body) if body else None
        web.request("POST" if body else "GET", f"/api/v1/{path}", content, headers)
        response = web.getresponse()
        return response.status, json.load(response)


def test_group_stops_and_starts_without_a_failover(cluster: OperatedCluster) -> None:
    with no_failover(cluster):
        follow(cluster, "Stop a group")
        assert not servers(cluster) and not any(node.has_address(VIP) for node in cluster.nodes)
        assert problem_codes(cluster.site["n3"]) == {"group_stopped"}
        follow(cluster, "Start a group")


def test_cluster_shuts_down_and_starts_without_a_failover(cluster: OperatedCluster) -> None:
    late = cluster.site["n3"]  # Placement by itself would choose another node.
    late.run(f"hamgr switchover crm --to {late} --yes")
    with no_failover(cluster):
        follow(cluster, "Shut the cluster down")
        wait_for(lambda: not any(node.is_on for node in cluster.nodes), "the shutdown")
        before = starts(cluster)
        cluster.site.each(Node.power_on, cluster.others(late))
        cluster.site.each(Node.wait_booted, cluster.others(late))
        first = cluster.site["n1"]
        first.run("hamgr cluster start --no-wait")
        wait_for(
            lambda: late.name in first.run("hamgr operation list").splitlines()[-1], "the wait"
        )
        first.run("hamgr operation cancel")
        assert not servers(cluster) and starts(cluster) == before
        late.power_on()
        follow(cluster, "Start the cluster")


def test_rolling_restart_survives_its_command_and_the_leader(cluster: OperatedCluster) -> None:
    old, before = leader(cluster), starts(cluster)
    held, other = cluster.others(old)
    held.run(f"touch {HOLD}")
    try:
        with killed_afterwards(other, "hamgr group restart app --yes"):
            wait_for(lambda: (starts(cluster) - before)[held.name], "the restart")
        assert other.attempt("hamgr cluster stop --yes").returncode == 1
        old.power_off()
    finally:
        held.run(f"rm {HOLD}")
    wait_for(lambda: (starts(cluster) - before)[other.name], "the next restart")
    old.power_on()
    other.run("hamgr operation wait")
    assert [(starts(cluster) - before)[node.name] for node in (held, other)] == [1, 1]


def test_api_runs_and_cancels_the_same_operations(cluster: OperatedCluster) -> None:
    first, before = cluster.site["n1"], starts(cluster)
    assert api(cluster, "n2", "actions/cluster", "wrong", action="stop")[0] == 401
    code, report = api(cluster, "n2", "actions/group", action="stop", group="typo")
    assert (code, report["state"]) == (409, "refused")
    first.run(f"touch {HOLD}")
    try:
        code, report = api(cluster, "n2", "actions/group", action="restart", group="app", wait_s=1)
        assert code == 202
        wait_for(lambda: starts(cluster) - before, "the restart")
        assert api(cluster, "n3", "operations")[1][-1]["log"]
        assert api(cluster, "n3", "actions/cancel", id=report["id"])[0] == 200
        result = first.attempt(f"hamgr operation wait {report['id']} --json")
    finally:
        first.run(f"rm {HOLD}")
    assert (result.returncode, json.loads(result.stdout)["state"]) == (1, "cancelled")
    code, report = api(cluster, "n2", "actions/group", action="start", group="app")
    assert (code, report["state"]) == (200, "done") and starts(cluster) - before == {"n1": 1}
    assert api(cluster, "n2", "groups/crm/placement?to=n2")[1]["warnings"] == []


def test_api_forces_a_standby(cluster: OperatedCluster) -> None:
    primary = cluster.holder()
    first, last = cluster.others(primary)
    edit = "EDITOR='sed -i /^replication/s/{}/{}/' hamgr config edit --yes --no-rollback --no-test"
    standby = partial(api, cluster, primary.name, "actions/standby", on=True)
    primary.run(edit.format("synchronous", "strict"))
    try:
        wait_for(lambda: cluster.summary(primary).get("is_strict"), "strict mode")
        assert standby(node=first.name)[0] == 200
        assert standby(node=last.name)[0] == 409
        assert standby(node=last.name, force=True)[0] == 200
    finally:
        primary.run(f"hamgr resume {first}; hamgr resume {last}")
        primary.run(edit.format("strict", "synchronous"))


def test_drill_is_cleaned_up_although_its_command_is_killed(cluster: OperatedCluster) -> None:
    target = cluster.holder()
    # A new backend briefly has its server's command line, so the end of one match is no fault.
    before = {*target.processes(cluster.server_pattern)}
    observer = cluster.others(target)[0]
    with killed_afterwards(observer, "hamgr drill kill-service crm --port 5432 --yes"):
        wait_for(lambda: before.isdisjoint(servers(cluster)), "the fault")
    result = json.loads(observer.run("hamgr operation wait --json"))
    assert result["title"] == f"drill cleanup crm {target}"
    rows = [row for group in status(observer)["groups"] for row in group["services"]]
    assert not any(
        row["failures"] or row["last_error"] for row in rows if row["node"] == target.name
    )


def test_drill_waits_for_its_cleanup(cluster: OperatedCluster) -> None:
    observer = cluster.others(cluster.holder())[0]

    def has_run() -> bool:
        result = observer.attempt("hamgr drill kill-service crm --port 5432 --yes 2>&1")
        assert not result.returncode or "another drill" in result.stdout, result.stdout
        return not result.returncode

    wait_for(has_run, "the end of a killed drill's reservation", 300)
    last = json.loads(observer.run("hamgr operation list --json"))["operations"][-1]
    assert last["title"].startswith("drill cleanup") and last["state"] == "done"


def test_standby_returns_when_the_node_is_drained(cluster: OperatedCluster) -> None:
    node = cluster.others(cluster.holder())[0]
    node.run(f"hamgr standby {node} --yes")
    remaining = node.processes(f"sleep infinity|{cluster.server_pattern}")
    node.run(f"hamgr resume {node}")
    assert not remaining


def test_restarts_node_by_node(cluster: OperatedCluster) -> None:
    before, old = starts(cluster), servers(cluster)
    with no_failover(cluster):
        follow(cluster, "Restart node by node")
        follow(cluster, "Follow an operation")
    assert starts(cluster) - before == {"n1": 2, "n2": 2, "n3": 2} and not old & servers(cluster)


def test_group_restarts_in_place(cluster: OperatedCluster) -> None:
    old = servers(cluster)
    with no_failover(cluster):
        follow(cluster, "Restart a group")
    assert not old & servers(cluster)


def test_stopped_group_returns_if_the_leader_dies_during_a_restart(
    cluster: OperatedCluster,
) -> None:
    old = leader(cluster)
    other = cluster.others(old)[0]
    with killed_afterwards(other, "hamgr group restart crm --yes"):
        wait_for(lambda: not any(node.has_address(VIP) for node in cluster.nodes), "the stop")
        old.signal(old.processes(r"hamgr\.admin\.operations\.worker"), signal.SIGSTOP)
    wait_for(lambda: not servers(cluster), "the stop of the replicas")
    old.power_off()
    cluster.holder(other_than=old)
    old.power_on()
    other.run("hamgr operation wait")
