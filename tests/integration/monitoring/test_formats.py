"""Datadog's own DogStatsD server judges the metrics, and Elastic's own definitions the log."""

import json
import logging
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from datetime import datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest

from hamgr.adapters.ecs_log import EcsHandler
from hamgr.config.monitoring import DatadogSettings
from hamgr.control import Timeline
from hamgr.web.monitoring.datadog import DatadogReporter
from hamgr.web.monitoring.metrics import Family, Value, current_values
from tests.integration.field.support import wait_until
from tests.integration.monitoring import servers
from tests.support.dashboard.scenes import SCENES
from tests.support.polled_node import Node

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

DOGSTATSD = "datadog-serverless-compat==0.19.0"
ECS = "@elastic/ecs@9.4.0"
SERIES = re.compile(r'Metric \{ metric: "(.*?)".*? value: (\S+) .*? kind: (\w+), tags: (\[.*?\])')
"""A series that the server is about to send to Datadog, in its log."""
TEXT_FIELDS = {"message": "match_only_text", "error.stack_trace": "wildcard"}
"""The fields that the index template maps as plain `text`, with their types in ECS."""


@pytest.fixture
def dogstatsd_log(tmp_path: Path) -> Iterator[Path]:
    """Run the server in a namespace that has only a loopback interface, and enter that."""
    install = ("install", "-qq", "--no-deps", f"--target={tmp_path}", DOGSTATSD)
    subprocess.run([sys.executable, "-m", "pip", *install], check=True)
    program = tmp_path / "datadog_serverless_compat/bin/linux-amd64/datadog-serverless-compat"
    program.chmod(0o755)
    # The server exits unless it has the variables of a cloud function.
    variables = ("FUNCTION_NAME=f", "GCP_PROJECT=p", "DD_API_KEY=none", "DD_LOG_LEVEL=trace")
    log = tmp_path / "dogstatsd.log"
    with servers.private_network(), servers.running(["env", "-i", *variables, program], log):
        wait_until(lambda: "listen on port 8125" in log.read_text(), "the server's start", 60)
        yield log


def test_dogstatsd_understands_each_metric(dogstatsd_log: Path, tmp_path: Path) -> None:
    """This server discards events and service checks, so it says nothing about those."""

    def marked_series() -> dict[str, tuple[str, float, set[str]]]:
        return {
            name: (kind, float(value), {*json.loads(tags)})
            for name, value, kind, tags in SERIES.findall(dogstatsd_log.read_text())
            if "env:marked" in tags and float(value)
        }

    def reporter(tag: str) -> DatadogReporter:
        settings = DatadogSettings(address="127.0.0.1:8125", tags=(tag,))
        return DatadogReporter(settings, "crm", node.collector)

    def send(sender: DatadogReporter, values: list[Value]) -> None:
        """Wait for the parser after a few datagrams, because a full socket would drop them."""
        for start in range(0, len(values), 50):
            batch = values[start : start + 50]
            total = parsed() + len(batch)
            sender.send(node.collector.latest, batch)
            wait_until(lambda: parsed() == total, "each metric is valid", 30)  # noqa: B023

    def parsed() -> int:
        return sum(map(int, re.findall(r"Parsed (\d+) valid", dogstatsd_log.read_text())))

    node = Node(tmp_path)
    node.poll(SCENES["app-saturated"].status(1.9e9, 30, Timeline()))
    send(reporter("env:scene"), list(current_values(node.collector)))
    marked = reporter("env:marked")
    for value in (0, 2.5):
        send(marked, [Value(family, value, ("x",) * len(family.labels)) for family in Family])
    wait_until(lambda: len(marked_series()) == len(Family), "a series for each metric", 60)
    series = marked_series()
    for family in Family:
        kind, value, tags = series[f"hamgr.{family.name.lower().removesuffix('_total')}"]
        assert (kind, value) == ("Count" if family.is_counter else "Gauge", 2.5), family
        assert {"hamgr_cluster:crm", f"hamgr_node:{node.collector.node}"} <= tags, family
        assert sum(tag.endswith(":x") for tag in tags) == len(family.labels), family


@pytest.fixture(scope="module")
def ecs_types(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The type of each field of ECS, by its dotted name."""
    directory = tmp_path_factory.mktemp("ecs")
    subprocess.run(["npm", "pack", "--silent", ECS], cwd=directory, check=True)
    module = "package/generated/ecs_flat.js"
    subprocess.run(["tar", "xf", *directory.glob("*.tgz"), module], cwd=directory, check=True)
    script = f"JSON.stringify(require('./{module}').EcsFlat)"
    fields = json.loads(subprocess.check_output(["node", "-p", script], cwd=directory))
    return {name: field["type"] for name, field in fields.items()}


def standard_fields(document: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted name and the value of each field that is not hamgr's own."""
    for key, value in document.items():
        if isinstance(value, dict):
            yield from standard_fields(value, f"{prefix}{key}.")
        elif not (prefix + key).startswith("hamgr."):
            yield prefix + key, value


def test_log_and_index_template_have_the_fields_of_ecs(ecs_types: dict[str, str]) -> None:
    record = {"name": "hamgr", "msg": "failed", "levelname": "ERROR", "exc_text": "Traceback"}
    extras = {"reason": "ACTIVE", "group": "crm", "node": "n1", "facts": {"epoch": 8}}
    with socket.socket(type=socket.SOCK_DGRAM) as shipper:
        shipper.bind(("127.0.0.1", 0))
        shipper.settimeout(30)
        target = (ip_address("127.0.0.1"), shipper.getsockname()[1])
        handler = EcsHandler(target, "crm", "n2", "hamgr.agent")
        handler.emit(logging.makeLogRecord(record | extras))
        handler.close()
        fields = dict(standard_fields(json.loads(shipper.recv(9000))))
    template = json.loads((servers.SAMPLES / "index-template.json").read_text())
    mapped = template["template"]["mappings"]["properties"]
    assert fields.keys() == {name for name in mapped if not name.startswith("hamgr.")}
    assert datetime.fromisoformat(fields["@timestamp"]).tzinfo
    for name, value in fields.items():
        kind = mapped[name]["type"]
        assert ecs_types[name] == (TEXT_FIELDS[name] if kind == "text" else kind), name
        assert type(value) is (int if kind == "long" else str), name
