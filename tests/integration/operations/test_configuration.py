"""Configuration changes on installed nodes, while a client writes to the database."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from hamgr.config.revisions import split_header
from tests.integration.app.products import Product
from tests.integration.install import guide
from tests.integration.install.cluster import problem_codes, status
from tests.integration.install.nodes import Node, wait_for
from tests.integration.operations.cluster import OperatedCluster
from tests.integration.operations.configuration_changes import (
    FILE,
    GUIDE,
    apply,
    edited,
    history,
    outcome,
    texts,
)
from tests.soak.database import running

pytestmark = [pytest.mark.nightly, pytest.mark.usefixtures("writer")]

VIPS, BUFFERS = 'vips = ["10.0.0.101/24"]', 'parameters.shared_buffers = "16MB"'
LISTEN, BACKEND, MONITOR = (
    'listen = "0.0.0.0:6000"',
    "port = 5432 }",
    'command = "/bin/test ! -e /run/broken"',
)
WEB = f"""
[group.web]
nodes = ["n1", "n2", "n3"]
{VIPS}
stop_within = "2s"
end_to_end_check = "login"

[[group.web.service]]
name = "proxy"
driver = "haproxy"
protocol = "tcp"
{LISTEN}
backends = {{ group = "crm", {BACKEND}

[[group.web.service]]
name = "app"
start = "/bin/true"
stop = "/bin/true"
monitor = {{ {MONITOR} }}

[[group.web.service]]
name = "unit"
driver = "systemd"
unit = "idle.service"

[check.login]
command = "/usr/local/bin/login-check"
timeout = "3s"
fall = 2
"""
LOGIN = """#!/bin/sh
/usr/lib/postgresql/*/bin/psql -w -h 10.0.0.101 -p 6000 2>&1 | grep -q 'no password supplied'
"""
"""Succeeds if the proxy reaches the database, and pg_hba.conf lets the client try a password."""
SERVICE = '[[group.web.service]]\nname = "new"\n{}\n[check.login]'


class WithProxy(OperatedCluster):
    packages = Product.packages  # That image exists, and has curl and python3-venv.

    def prepare(self, node: Node) -> None:
        super().prepare(node)
        node.write("/usr/local/bin/login-check", LOGIN, 0o755)
        node.write("/etc/systemd/system/idle.service", "[Service]\nExecStart=sleep infinity\n")

    def configuration(self) -> str:
        return super().configuration() + WEB


@pytest.fixture(scope="module")
def installed() -> Iterator[OperatedCluster]:
    with running(WithProxy) as cluster:
        cluster.wait_healthy()
        yield cluster


def test_guide_changes_and_restores_the_files_of_all_nodes(cluster: OperatedCluster) -> None:
    before = texts(cluster)
    cluster.follow(guide.section(GUIDE, "Apply an edited file"))
    [changed] = texts(cluster)
    assert {changed} != before
    assert {node.file(FILE).stat().st_mode & 0o777 for node in cluster.nodes} == {0o644}
    cluster.follow(guide.section(GUIDE, "Undo a change"))
    assert texts(cluster) == before
    cluster.site["n3"].write("crm.toml", changed)
    for _ in range(2):
        cluster.follow(guide.section(GUIDE, "Use configuration management"))
    assert {node.read(FILE) for node in cluster.nodes} == {changed}
    cluster.site["n2"].run("EDITOR='sed -i 1i#edited' hamgr config edit --yes")
    assert texts(cluster) == {f"#edited\n{changed}"}


def test_outdated_file_is_refused_and_keeps_its_edit(cluster: OperatedCluster) -> None:
    first, second, _ = cluster.nodes
    second.write(FILE, edit := second.read(FILE) + "# unfinished\n")
    result = apply(first, edited(first, BUFFERS, f'{BUFFERS}\nparameters.temp_buffers = "9MB"'))
    assert result.returncode == 0 and "n2" in outcome(result)
    assert second.read(FILE) == edit
    assert second.attempt("hamgr config apply --yes").returncode == 2
    assert cluster.sql(cluster.holder(), "SHOW temp_buffers") == ["9MB"]
    cluster.follow(guide.section(GUIDE, "Discard an edit"))
    assert len(texts(cluster)) == 1


def test_one_of_two_simultaneous_applies_wins(cluster: OperatedCluster) -> None:
    nodes, count = cluster.nodes[:2], len(history(cluster.nodes[0]))
    files = {n: edited(n, BUFFERS, f'{BUFFERS}\nparameters."crm.by" = "{n}"') for n in nodes}
    results = cluster.site.each(lambda node: apply(node, files[node]), nodes)
    [winner] = [node for node, each in zip(nodes, results, strict=True) if not each.returncode]
    assert {each.returncode for each in results} <= {0, 1, 2}
    assert texts(cluster) == {split_header(files[winner]).document}
    assert len(history(winner)) == count + 1
    assert cluster.sql(cluster.holder(), "SHOW crm.by") == [winner.name]


def test_wrong_configurations_are_refused(cluster: OperatedCluster) -> None:
    node, before = cluster.nodes[0], (history(cluster.nodes[0]), texts(cluster))
    for each in cluster.nodes[:2]:
        each.run("cp /bin/true /usr/local/bin/not-everywhere")
    route = 'routes = [{ destination = "10.9.0.0/16", gateway = "10.8.0.1" }]'
    cases = (
        (BUFFERS, f'{BUFFERS}\nparameters.work_mem = "much"', "work_mem"),
        (BUFFERS, f'{BUFFERS}\nparameters.shared_preload_libraries = "absent"', "absent"),
        ("scram-sha-256", "scram-sha-265", "scram-sha-265"),
        (LISTEN, f'{LISTEN}\ndirectives = ["nonsense on"]', "nonsense"),
        (LISTEN, 'listen = "0.0.0.0:22"', "22"),
        (VIPS, f"{VIPS}\n{route}", "10.8.0.1"),
        (VIPS, f'{VIPS}\ntrack_interfaces = ["eth7"]', "eth7"),
        (MONITOR, 'command = "/usr/local/bin/not-everywhere"', "n3"),
        ("[check.login]", SERVICE.format('driver = "systemd"\nunit = "typo.service"'), "typo"),
        ("[check.login]", '[alerts]\nurls_file = "/etc/typo"\n[check.login]', "urls_file"),
        ("10.0.0.100/24", "10.0.0.200/24", "--allow-removal"),
    )
    results = {cause: apply(node, edited(node, old, new)) for old, new, cause in cases}
    assert not [c for c, each in results.items() if each.returncode != 1 or c not in outcome(each)]
    assert (history(node), texts(cluster)) == before
    assert not node.run("find /tmp -name 'hamgr-test-*'")


@pytest.mark.parametrize(
    ("old", "new", "place"),
    [
        (MONITOR, 'command = "/bin/false"', "app"),
        ("10.0.0.0/24 scram", "10.7.0.0/24 scram", "login"),
        ("[check.login]", SERVICE.format('start = "/bin/false"\nstop = "/bin/true"'), "new"),
    ],
    ids=["monitor", "clients-locked-out", "new-service"],
)
def test_harmful_configuration_is_rolled_back_once(
    cluster: OperatedCluster, old: str, new: str, place: str
) -> None:
    node, before, count = cluster.nodes[1], texts(cluster), len(history(cluster.nodes[1]))
    result = apply(node, edited(node, old, new))
    assert result.returncode == 1 and place in outcome(result)
    assert [each["state"] for each in history(node)[count:]] == ["failed", "current"]
    assert texts(cluster) == before


def test_power_cut_of_the_applying_leader_does_not_prevent_the_rollback(
    cluster: OperatedCluster,
) -> None:
    node, before = cluster.site[status(cluster.nodes[0])["leader"]], texts(cluster)
    other, count = cluster.others(node)[0], len(history(node))
    with ThreadPoolExecutor() as pool:
        pool.submit(apply, node, edited(node, BACKEND, "port = 5439 }"))
        wait_for(lambda: history(other)[count:], "the commit")
        node.power_off()
    wait_for(
        lambda: [each["state"] for each in history(other)[count:]] == ["failed", "current"],
        "the rollback",
        300,
    )
    assert not any(each["is_outage"] for each in status(other)["problems"])
    cluster.site.heal()
    wait_for(lambda: node.read(FILE) == other.read(FILE), "the returning node's file")
    assert texts(cluster) == before


def test_node_that_was_down_is_ineligible_until_it_passes_the_test(
    cluster: OperatedCluster,
) -> None:
    node = cluster.holder()
    down, install = cluster.others(node)[-1], "cp /bin/true /usr/local/bin/late"
    down.run("systemctl stop hamgr")
    cluster.site.each(lambda each: each.run(install), cluster.others(down))
    result = apply(node, edited(node, 'stop = "/bin/true"', 'stop = "/usr/local/bin/late"'))
    down.run("systemctl start hamgr")
    try:
        assert result.returncode == 0 and down.name in outcome(result)
        wait_for(lambda: "config_rejected" in problem_codes(node), "the rejection")
        subjects = {
            p["subject"] for p in status(down)["problems"] if p["code"] == "node_ineligible"
        }
        assert f"web/{down}" in subjects
        assert apply(node, node.read(FILE) + "# not blocked\n").returncode == 0
    finally:
        down.run(install)
    wait_for(lambda: len(texts(cluster)) == 1, "the returning node's file")
    wait_for(lambda: not node.attempt("hamgr switchover web --yes").returncode, "a run of `stop`")


def test_role_endpoints_follow_manual_changes_in_maintenance(cluster: OperatedCluster) -> None:
    primary = cluster.holder()
    [proxy] = (node for node in cluster.nodes if node.has_address("10.0.0.101"))
    [data] = cluster.sql(primary, "SHOW data_directory")
    primary.run("hamgr maintenance on --yes")
    try:
        for command, code in (
            ("touch /run/broken", 503),
            ("rm /run/broken", 200),
            ("systemctl stop idle", 503),
            ("systemctl start idle", 200),
            ("systemctl stop hamgr-server-web:proxy", 503),
        ):
            proxy.run(command)
            cluster.wait_role(proxy, "primary", code, "web")
        cluster.wait_role(primary, "primary")
        replica = next(node for node in cluster.others(primary) if node != proxy)
        replica.run("systemctl restart hamgr")
        cluster.wait_role(replica, "replica")
        primary.run(
            "systemd-run --wait --uid=postgres -p KillMode=process "
            f"/usr/lib/postgresql/*/bin/pg_ctl -D {data} -l /dev/null restart"
        )
        assert cluster.sql(primary, "SELECT pg_is_in_recovery()") == ["t"]
        wait_for(lambda: observed(cluster, primary) == "started", "the new role")
        cluster.wait_role(primary, "primary", 503)
    finally:
        primary.run("hamgr maintenance off")
    cluster.wait_healthy("service_problem", "node_ineligible")
    primary.run("hamgr clear crm; hamgr clear web")


def observed(cluster: OperatedCluster, node: Node) -> Any:
    return (cluster.agent_status(node) or {})["service_details"]["crm"]["db"]["observed"]
