"""Import all of Debian's Keepalived samples and all inputs of Pacemaker's scheduler tests."""

import re
import xml.etree.ElementTree as ET
from collections import Counter
from pathlib import Path

import pytest
from click.testing import CliRunner

from hamgr.admin.importer.draft import Options
from hamgr.admin.importer.notes import InputError
from hamgr.admin.importer.pacemaker.translate import translate
from hamgr.admin.provision.config_text import NodeEntry
from hamgr.cli.main import main
from hamgr.config.load import parse
from tests.integration.install.images import ROOT

from . import placement
from .corpus import scheduler_inputs

pytestmark = pytest.mark.nightly


SAMPLES = Path("/usr/share/doc/keepalived/samples")
SERVERS = ["zk1", "zk2", "zk3"]


def published(section):
    """Return the figures of a table in the manual, by the text of their row."""
    text = (ROOT / "docs/developer/import-coverage.md").read_text().partition(f"### {section}")[2]
    rows = re.findall(r"^\| (.+?) \| (\d+) \|$", text.partition("\n#")[0], re.M)
    return {name: int(count) for name, count in rows}


@pytest.mark.affected
def test_keepalived_samples_yield_valid_configurations():
    counts = Counter()
    for sample in sorted(SAMPLES.glob("keepalived.conf.*")):
        nodes = ["--node", "high=10.250.0.1", "--node", "low=10.250.0.2"]
        arguments = ["import", "keepalived", str(sample), *nodes, "--zookeeper", ",".join(SERVERS)]
        result = CliRunner().invoke(main, arguments)
        config = parse(result.stdout).config
        assert result.exit_code == 0 and config is not None, result.output
        has_instance = "vrrp_instance" in sample.read_text()
        assert any(group.vips for group in config.group.values()) or not has_instance
        counts["Samples"] += 1
        counts["Valid"] += 1
        counts["Valid, with a `vrrp_instance`"] += has_instance
        counts["Complete"] += ": dropped: " not in result.stderr
    assert dict(counts) == published("Keepalived")


def options_for(cib):
    nodes = ET.parse(cib).iterfind("configuration/nodes/node")
    names = [node.get("uname") for node in nodes if node.get("type") != "remote"]
    entries = [NodeEntry(name, (f"10.250.0.{number}",)) for number, name in enumerate(names, 1)]
    return Options(nodes=entries, zookeeper=SERVERS)


@pytest.mark.timeout(3600)
def test_scheduler_inputs_yield_the_published_figures():
    counts = Counter()
    for cib in scheduler_inputs():
        counts["Inputs"] += 1
        try:
            result = translate(cib, None, options_for(cib))
        except InputError as error:
            assert error.location.line
            continue
        config = parse(result.text).config
        assert config is not None or not result.is_valid, cib.name
        counts["Valid"] += result.is_valid
        if not result.is_valid or not config.group:
            continue
        counts["Valid, with at least one group"] += 1
        if result.is_complete:
            relation = placement.compare(cib, result.text)
            print(f"{cib.name}: {relation}")  # noqa: T201 - shown if the figures differ
            counts["Complete"] += 1
            counts[f"Complete, placement: {relation}"] += 1
    assert counts["Valid, with at least one group"] >= 150
    assert dict(counts) == published("Pacemaker"), str(counts)
