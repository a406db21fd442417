"""The drivers work within the restrictions of the shipped hamgr.service, on a single node."""

import json
import sys

import pytest

from tests.integration.agent.machine import zookeeper
from tests.integration.balancers import backend
from tests.integration.balancers.cluster import balancer
from tests.integration.field.support import wait_until
from tests.integration.systemd.systemd_node import SystemdNode

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]

HAMGR = "/opt/hamgr/bin/hamgr"
ACCESS_LOG = "/var/log/hamgr/lb@haproxy.log"
BACKENDS = 'group = "app", port = 8000'
CONFIG = f"""
[cluster]
name = "solo"
zookeeper = ["127.0.0.1:2181"]
key_file = "/etc/hamgr/cluster.key"

[heartbeat]
interval = "1s"

[web]
probe_listen = "0.0.0.0:7412"

[node.node]
addresses = ["10.0.0.1"]

[group.app]
nodes = ["node"]
mode = "clone"

[[group.app.service]]
name = "server"
start = {json.dumps(backend.command("start", "/run"))}
stop = {json.dumps(backend.command("stop", "/run"))}

[group.cloud]
nodes = ["node"]

[[group.cloud.service]]
name = "amazon"
driver = "aws-elb"
target_group = "arn:aws:elasticloadbalancing:eu-west-1:123456789012:targetgroup/app/0123"
backends = {{ {BACKENDS} }}

[group.lb]
nodes = ["node"]
mode = "clone"
{balancer("haproxy", "haproxy", 80, BACKENDS)}
access_log = true
{balancer("nginx", "nginx", 81, BACKENDS)}
"""
GET = "import sys, urllib.request as u; print(u.urlopen(sys.argv[1]).read().decode())"


def test_proxies_serve_privileged_ports_and_outlive_a_killed_agent(tmp_path):
    def answers():
        urls = (f"http://10.0.0.1:{port}/" for port in (80, 81))
        return [node.do(sys.executable, "-c", GET, url, check=False) for url in urls]

    def services():
        groups = json.loads(node.do(HAMGR, "status", "--json", check=False))["groups"]
        return {row["name"]: row for group in groups for row in group["services"]}

    def is_up():
        rows = services()
        states = [each["state"] for row in rows.values() for each in row["backends"]]
        return states == ["up", "up"] and "credentials" in rows["amazon"]["problem"]

    def logged():
        return node.do("cat", ACCESS_LOG, check=False).count("GET /")

    def pids():
        return node.do("cat", "/run/hamgr/haproxy/lb@haproxy/pid", "/run/hamgr/nginx/lb@nginx/pid")

    with SystemdNode(tmp_path) as node, zookeeper(node, "node", tmp_path / "zookeeper"):
        node.install("-m hamgr", "[Service]\nWatchdogSec=30\n")
        settings = node.root / "etc/hamgr"
        settings.mkdir(exist_ok=True)
        (settings / "hamgr.toml").write_text(CONFIG)
        (settings / "cluster.key").write_text("00" * 32 + "\n")
        (settings / "cluster.key").chmod(0o600)
        node.boot()
        try:
            node.do("systemctl", "start", "hamgr.service")
            wait_until(is_up, "the proxies use the backend, and boto3 has run", 120)
            assert answers() == ["node", "node"]
            wait_until(logged, "the request is logged")
            assert node.do("stat", "--format=%a %U", ACCESS_LOG) == "600 root"
            before = pids()
            node.do("systemctl", "kill", "--kill-whom=main", "--signal=KILL", "hamgr.service")
            assert answers() == ["node", "node"]
            wait_until(is_up, "the new agent has taken over", 120)
            assert pids() == before
            count = logged()
            wait_until(lambda: answers() and logged() > count, "the new worker logs requests")
            node.do("systemctl", "stop", "hamgr.service")
            assert answers() == ["", ""]
        finally:
            print(node.do("journalctl", "--quiet", "-o", "cat", "-n", "80"))  # noqa: T201
