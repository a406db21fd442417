"""One power failure of the holder, as every integration reports it.

Prometheus, Alertmanager, Consul, rsyslog and OpenSearch are real. A UDP socket stands in for the
Datadog agent. The tests run in the network namespace of the lab's client.
"""

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from hamgr.model.reasons import Code
from tests.integration.field.support import wait_until
from tests.integration.monitoring import servers
from tests.integration.monitoring.web_lab import GROUPS, NODES, PROBE_PORT, WebLab, web_lab
from tests.lab import netns
from tests.lab.spec import CLIENT, GROUP, address, namespace
from tests.unit.web.monitoring.receivers import datagrams, titles, webhook

pytestmark = pytest.mark.nightly


HOST = address(CLIENT, 1)
PRIMARY, REPLICA = (f"{role}.{GROUP}.service.consul" for role in ("primary", "replica"))


class Failover(NamedTuple):
    web: WebLab
    directory: Path
    former: str
    holder: str
    notices: list[Any]
    statsd: list[bytes]
    logs: list[bytes]


def start_consul(web: WebLab, directory: Path, name: str) -> None:
    node, argv = (
        web.lab.nodes[name],
        servers.consul_command(directory, name, address(name, 1), HOST),
    )
    node.cgroup.below("consul").start(node.namespace, argv, directory / f"consul-{name}.log")


@pytest.fixture(scope="module")
def failover(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Failover]:
    directory = tmp_path_factory.mktemp("integrations")
    # Nothing listens on the second port, and that must not delay the first receiver.
    (directory / "urls").write_text(f"json://{HOST}:8080/hook\njson://{HOST}:1/hook\n")
    tables = f"""{GROUPS}
        [alerts]
        urls_file = "{directory}/urls"
        command = ["/usr/bin/tee", "-a", "{directory}/notices"]
        delay = "5s"
        [consul]
        url = "http://127.0.0.1:{servers.CONSUL}"
        ttl = "10s"
        [datadog]
        address = "{HOST}:8125"
        [log]
        ecs_address = "{HOST}:{servers.SHIPPER}"
    """
    # The tests run in namespaces without access to the packages, and this one is large.
    if any("opensearch" in item.name for item in request.session.items):
        servers.installed("opensearch")
    consul = servers.consul_command(directory, CLIENT, HOST, HOST)
    with ExitStack() as stack:
        web = stack.enter_context(web_lab(directory, tables))
        stack.enter_context(netns.entered(namespace(web.lab.spec.name, CLIENT)))
        notices = stack.enter_context(webhook((HOST, 8080), refusals=1))
        statsd = stack.enter_context(datagrams((HOST, 8125)))
        logs = stack.enter_context(datagrams((HOST, servers.SHIPPER)))
        targets = (f"{address(node, 1)}:{PROBE_PORT}" for node in NODES)
        stack.enter_context(servers.prometheus(directory, targets))
        stack.enter_context(servers.running(consul, directory / "consul.log"))
        for node in NODES:
            start_consul(web, directory, node)
        web.heal()
        # The hardest case: the node that fails is also the one that sends the alerts.
        former = wait_until(web.alert_sender, "a node sends the alerts")
        if web.holder() != former:
            assert web.act(former, "switchover", group=GROUP, to=former).status == 200
            wait_until(lambda: notices.received, "the switchover is reported")
        wait_until(lambda: servers.resolve(PRIMARY) == {address(former, 1)}, "the first DNS name")
        wait_until(lambda: len(servers.query("hamgr_in_contact == 1")) == 3, "all are scraped")
        web.lab.crash(former)
        holder = web.holder()
        yield Failover(
            web, directory, former, holder, notices.received, statsd.received, logs.received
        )


@pytest.mark.affected("Monitoring")
def test_alertmanager_receives_one_alert_for_the_failover(failover: Failover) -> None:
    path = "/api/v2/alerts?filter=alertname%3DHamgrFailover"
    (alert,) = wait_until(lambda: servers.call(servers.ALERTMANAGER, path), "the alert fires")
    assert (alert["labels"]["group"], alert["labels"]["cause"]) == (GROUP, "node_failure")
    text = failover.web.request(failover.holder, "/metrics").text
    subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True)


@pytest.mark.affected("Monitoring")
def test_grafana_queries_return_data(failover: Failover) -> None:
    queries = servers.grafana_queries(failover.web.lab.spec.name)
    del queries["Replication lag"], queries["Transactions"]  # See test_postgresql.py.
    for title, expression in queries.items():
        # This cluster has no load balancer and no backups.
        if any(part in expression for part in ("_backend_", "_request", "_timestamp_seconds")):
            assert servers.query(f"absent({expression})")
        else:
            wait_until(lambda: servers.query(expression), title, 20)  # noqa: B023
    # A round trip that still contained the difference of two clocks would fail this.
    assert servers.query("max(hamgr_heartbeat_round_trip_seconds) < 5")


@pytest.mark.affected("Monitoring")
def test_dns_name_of_the_primary_follows_the_failover(failover: Failover) -> None:
    replica = failover.web.other(failover.former, failover.holder)
    expected = ({address(failover.holder, 1)}, {address(replica, 1)})
    wait_until(lambda: (servers.resolve(PRIMARY), servers.resolve(REPLICA)) == expected, "DNS")


@pytest.mark.affected("Monitoring")
def test_datadog_receives_one_event_and_the_new_state(failover: Failover) -> None:
    def lines(prefix: str, *parts: str) -> list[str]:
        received = b"".join(failover.statsd).decode().splitlines()
        return [
            line for line in received if line.startswith(prefix) and all(p in line for p in parts)
        ]

    for node in set(NODES) - {failover.former}:
        wait_until(lambda: lines("hamgr.group_failovers:1|c", "node_failure", node), node)  # noqa: B023
    assert lines("hamgr.group_active:1.0|g", f"hamgr_node:{failover.holder}")
    wait_until(lambda: lines("_sc|hamgr.cluster.health|1"), "the health is a warning")
    assert len(lines("_e{", "cause:node_failure")) == 1


@pytest.mark.affected("Monitoring")
def test_each_notice_arrives_once_although_the_sender_failed(failover: Failover) -> None:
    def commands() -> list[tuple[str, str]]:
        file = failover.directory / "notices"
        notices = map(json.loads, file.read_text().splitlines() if file.exists() else ())
        return [(notice["state"], notice["key"]) for notice in notices]

    offline = f"node_offline/{failover.former}"
    wait_until(lambda: ("firing", offline) in commands(), "the alert")
    failover.web.heal()
    wait_until(lambda: ("resolved", offline) in commands(), "the recovery notice")
    wait_until(
        lambda: len(titles(*failover.notices)) == len(commands()), "the webhook has all notices"
    )
    assert sum(key.startswith("failover/") for _, key in commands()) == 1
    assert commands().count(("firing", offline)) == commands().count(("resolved", offline)) == 1
    assert sum(offline in title for title in titles(*failover.notices)) == 2


def test_failover_can_be_traced_in_opensearch(failover: Failover, tmp_path: Path) -> None:
    with servers.private_network(), servers.opensearch(tmp_path):
        servers.index_logs(list(failover.logs), tmp_path)
        suspicions = servers.search(
            f"event.code:{Code.SUSPECTED.name} AND hamgr.facts.peer:{failover.former}"
        )
        started = servers.search(
            f"event.code:{Code.ACTIVE.name} AND hamgr.group:{GROUP} "
            f"AND service.node.name:{failover.holder}"
        )
    assert {record["service"]["node"]["name"] for record in suspicions} == set(NODES) - {
        failover.former
    }
    assert suspicions[0]["@timestamp"] <= started[-1]["@timestamp"]
