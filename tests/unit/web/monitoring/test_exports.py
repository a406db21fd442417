"""What Prometheus, Datadog and a log shipper receive."""

import asyncio
import json
import logging
import re
import runpy
import socket
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.adapters.ecs_log import EcsHandler
from hamgr.config.monitoring import DatadogSettings
from hamgr.control import Outage, OutageCause, Timeline
from hamgr.model.reasons import Code
from hamgr.ports import AnnouncedWork
from hamgr.web.monitoring.datadog import DatadogReporter
from hamgr.web.monitoring.metrics import Family, current_values
from tests.support.dashboard.scenes import SCENES, Scene
from tests.support.polled_node import Node
from tests.unit.status.cluster import on_holder, peer, snapshot, status

pytestmark = pytest.mark.quick


ROOT = Path(__file__).parents[4]
OUTAGE = Outage(
    group="crm",
    cause=OutageCause.NODE_FAILURE,
    origin="n1",
    target="n2",
    epoch=8,
    began=20,
    ended=30,
)


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


@pytest.fixture
def receiver() -> Iterator[socket.socket]:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.settimeout(30)
        yield sock


def test_failover_counts_once_and_a_dead_agent_leaves_no_stale_value(node: Node) -> None:
    before = node.poll(status(), 10)
    assert (before["hamgr_group_active"], before["hamgr_group_failovers"]) == (0, 0)
    node.poll(on_holder(), 40, OUTAGE)
    after = node.poll(on_holder(), 50, OUTAGE)
    assert (after["hamgr_group_active"], after["hamgr_group_failovers"]) == (1, 1)
    down = node.poll(None)
    assert down["hamgr_agent_up"] == 0
    assert "hamgr_group_active" not in down


def test_outage_seen_from_isolation_is_no_failover(node: Node) -> None:
    peers = tuple(peer(name, last_seen_ago=None, suspected=True) for name in ("n1", "n3"))
    node.poll(status(), 10)
    assert node.poll(status(snapshot(lease_left=0, peers=peers)), 25)["hamgr_in_contact"] == 0
    assert node.poll(on_holder(), 40, OUTAGE)["hamgr_group_failovers"] == 0


def test_datadog_receives_gauges_increases_events_and_checks(
    node: Node, receiver: socket.socket
) -> None:
    settings = DatadogSettings(address=f"127.0.0.1:{receiver.getsockname()[1]}", tags=("env:test",))
    reporter = DatadogReporter(settings, "crm", node.collector)
    node.collector.subscribers.append(reporter.observe)

    def report() -> list[str]:
        reporter.send(node.collector.latest, list(current_values(node.collector)))
        lines = [""]
        while not lines[-1].startswith("_sc|hamgr.group.running"):
            lines += receiver.recv(9000).decode().splitlines()
        return lines[1:]

    node.poll(status(), 10)
    node.poll(on_holder(), 40, OUTAGE)
    first, second = report(), report()
    assert all("env:test" in line for line in first)
    for prefix, counts in (
        ("_e{", (1, 0)),
        ("hamgr.group_failovers:1|c", (1, 0)),
        ("hamgr.group_active:1.0|g", (1, 1)),
        ("_sc|hamgr.cluster.health|1", (1, 1)),
    ):
        assert (
            tuple(sum(line.startswith(prefix) for line in lines) for lines in (first, second))
            == counts
        ), prefix


def test_log_record_becomes_an_ecs_document_after_the_current_step(receiver: socket.socket) -> None:
    handler = EcsHandler(
        (ip_address("127.0.0.1"), receiver.getsockname()[1]), "crm", "n2", "hamgr.agent"
    )
    extras = {"reason": "ACTIVE", "group": "crm", "node": "", "facts": {"epoch": 8}}
    record = logging.makeLogRecord(
        {"msg": "100%s", "levelname": "INFO", "created": 1.5, "msecs": 500, **extras}
    )

    async def log() -> bytes:
        handler.emit(record)
        receiver.setblocking(False)
        with pytest.raises(BlockingIOError):
            receiver.recv(9000)
        return await asyncio.get_running_loop().sock_recv(receiver, 9000)

    document = json.loads(asyncio.run(log()))
    handler.close()
    assert (document["@timestamp"], document["message"]) == ("1970-01-01T00:00:01.500Z", "100%s")
    assert (document["log.level"], document["event"]["code"]) == ("info", "ACTIVE")
    assert document["hamgr"] == {"cluster": "crm", "group": "crm", "facts": {"epoch": "8"}}


def test_generated_files_are_current() -> None:
    generator = runpy.run_path(str(ROOT / "docs/generate_monitoring.py"))
    assert generator["DASHBOARD"].read_text() == generator["render_dashboard"]()
    assert generator["PAGE"].read_text() == generator["render_page"]()


def test_grafana_panels_use_existing_metrics_and_show_the_backends() -> None:
    text = (ROOT / "etc/monitoring/grafana-dashboard.json").read_text()
    used = {Family[name.upper()] for name in re.findall(r"hamgr_(\w+)", text)}
    assert used >= {family for family in Family if "backend" in family.labels}


def test_planned_problems_are_counted_apart(node: Node) -> None:
    scene = Scene(document=SCENES["app"].document, waiting={"crm-app": Code.PLAN_MISSED()})
    agent = scene.status(1.9e9, 30, Timeline())
    count = node.poll(agent)["hamgr_problems"]
    installing = replace(agent, announcements=(AnnouncedWork(app="crm", stopped=("crm-app",)),))
    values = node.poll(installing)
    assert not values.get("hamgr_problems")
    assert values["hamgr_planned_problems"] == count
    assert values["hamgr_group_planned_down"]
