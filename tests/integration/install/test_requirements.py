"""Faults that leave every group running must end `healthy` on every installed node."""

import logging
import time
from contextlib import contextmanager

import pytest

from tests.integration.drills.crm_site import PACKAGES
from tests.integration.install.cluster import NODES, Cluster, install_package, problem_codes
from tests.integration.install.nodes import fresh_nodes, wait_for

log = logging.getLogger(__name__)
pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

CONFIGURATION = f"""{NODES}
[group.crm]
nodes = ["n1", "n2", "n3"]
vips = ["10.0.0.100/24"]
service = [{{ name = "db", driver = "postgresql", promotable = true }}]

[group.app]
nodes = ["n1", "n2", "n3"]
service = [{{ name = "server", driver = "systemd", unit = "site.service", max_restarts = 9 }}]

[group.web]
nodes = ["n1", "n2", "n3"]
vips = ["10.0.0.101/24"]
end_to_end_check = "users"

[[group.web.service]]
name = "proxy"
driver = "haproxy"
listen = "0.0.0.0:80"
backends = {{ group = "app", port = 8000 }}

[check.users]
http = "http://10.0.0.101/"
"""
UNIT_FILE = "/etc/systemd/system/site.service"
UNIT = "[Service]\nExecStart=/usr/bin/python3 -IS -m http.server -d /srv 8000\n"


@pytest.fixture(scope="module")
def installed():
    with fresh_nodes(3, PACKAGES) as site:
        for node in site.nodes:
            node.write(UNIT_FILE, UNIT)
        site.each(install_package)
        cluster = Cluster(site)
        cluster.create(CONFIGURATION)
        cluster.wait_healthy()
        yield cluster


def wait_reported(cluster, *codes):
    began = time.monotonic()
    try:
        for node in cluster.site.nodes:
            wait_for(lambda node=node: problem_codes(node) >= {*codes}, f"{codes} on {node}")
            log.info("%s reports %s after %.1f s", node, codes, time.monotonic() - began)
    finally:
        log.info("%s", node.attempt("hamgr status").stdout)


@contextmanager
def firewall(nodes, *rules):
    chain = f"chain c {{ type filter hook input priority 0; {'; '.join(rules)}; }}"
    for node in nodes:
        node.run(f"nft 'table inet fault {{ {chain}; }}'")
    try:
        yield
    finally:
        for node in nodes:
            node.run("nft delete table inet fault")


def runs_application(node):
    return not node.attempt("systemctl is-active site").returncode


def test_pool_without_backend(cluster):
    with firewall(cluster.site.nodes, "tcp dport 8000 reject with tcp reset"):
        wait_reported(cluster, "no_backend", "end_to_end_failing")


def test_zookeeper_server_outside_its_quorum(cluster):
    rules = (f"tcp {end} {{ 2888, 3888 }} drop" for end in ("sport", "dport"))
    with firewall(cluster.site.nodes[:1], *rules):
        wait_reported(cluster, "zookeeper_server_stopped")


def test_closed_ports_at_a_vip(cluster):
    with firewall(cluster.site.nodes, "ip daddr 10.0.0.100 tcp dport 5432 drop"):
        wait_reported(cluster, "port_unreachable")


def test_service_that_keeps_crashing(cluster):
    node = next(filter(runs_application, cluster.site.nodes))
    for _ in range(3):
        wait_for(lambda: runs_application(node) and not problem_codes(node), "the restart")
        node.run("systemctl kill -s KILL site")
    wait_reported(cluster, "service_crashing")
    node.run("hamgr clear app")


def test_unit_removed_from_an_idle_node(cluster):
    node = next(node for node in cluster.site.nodes if not runs_application(node))
    node.run(f"rm {UNIT_FILE}; systemctl daemon-reload")
    try:
        wait_reported(cluster, "rehearsal_failed")
    finally:
        node.write(UNIT_FILE, UNIT)
        node.run("systemctl daemon-reload")
