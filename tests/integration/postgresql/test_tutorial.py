"""The CRM tutorial works as printed, on installed nodes and under the shipped hamgr.service."""

import json
import logging
import shutil
import tomllib
from pathlib import Path

import pytest

from tests.integration.install import guide
from tests.integration.install.cluster import VIP, Cluster
from tests.integration.install.nodes import REPOSITORY, Node, Site, fresh_nodes, wait_for
from tests.integration.postgresql import tryton_cache
from tests.integration.postgresql import writer as client
from tests.integration.postgresql.application_cache import Installation
from tests.integration.postgresql.crm import SAMPLE
from tests.integration.postgresql.writer import Writer

log = logging.getLogger(__name__)
pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

PAGE = "../tutorial/crm.md"
PACKAGES = ("postgresql", "pgbouncer", "haproxy", "python3-venv", "curl")
"""The nodes reach no mirror, so they have the tutorial's packages already."""
AS_POSTGRES = "runuser -u postgres -- env -C /"


def sql(node: Node, script: str, database: str = "postgres") -> list[str]:
    command = f"{AS_POSTGRES} psql -XAtq -v ON_ERROR_STOP=1 {database}"
    return node.run(f"{command} <<'END'\n{script}\nEND").splitlines()


class Reader:
    """Runs the commands, and does what the text between them asks for."""

    def __init__(self, site: Site, record: Path) -> None:
        self.site, self.cluster, self._record = site, Cluster(site), record
        self.writer: Writer | None = None
        """An SQL client that writes from before the power cut until the end."""
        self.outputs: dict[str, str] = {}

    def follow(self, command: guide.Command) -> None:
        text, nodes = command.text, [self.site[name] for name in command.nodes]
        log.info("%s: %s", nodes, text.partition("\n")[0])
        if text == "hamgr status":
            self.site.heal()
            self.cluster.wait_healthy()
        elif text == "hamgr doctor":
            self._check_doctor(nodes[0])
        elif "poweroff" in text:
            self._cut_power(nodes[0])
        elif "npm" not in text:  # The nodes reach no registry. The suite crm has the web client.
            if "trytond-admin" in text:  # The command then only updates, which saves minutes.
                restore = f"pg_restore -1 --no-owner --role=crm -d crm <{REPOSITORY}/crm.dump"
                nodes[0].run(f"{AS_POSTGRES} {restore}")
            self.outputs[text] = self.site.each(lambda node: node.run(text), nodes)[0]

    def _check_doctor(self, node: Node) -> None:
        findings = json.loads(node.attempt("hamgr doctor --json").stdout)["findings"]
        levels = {each["severity"] for each in findings if each["check"] == "services"}
        assert levels == {"ok"}, findings

    def _cut_power(self, node: Node) -> None:
        """In a container, the printed command would still close connections in order."""
        assert self.cluster.holder() == node
        sql(node, f"SET ROLE crm; {client.SCHEMA};", "crm")
        password = node.read("/etc/tryton/password").strip()
        command = ("env", password, *Writer.command(VIP, self._record))
        self.writer = Writer(self.site.client_command(*command), self._record)
        wait_for(self.writer.commits, "a commit")
        node.power_off()


def install_cluster(site: Site, cached: Installation) -> None:
    """Follow the installation guide, and offer Tryton's packages in place of a package index."""
    shutil.copytree(cached.wheels, site.repository / "wheels")
    shutil.copy(cached.dump, site.repository)
    for node in site.nodes:
        node.write("/etc/pip.conf", f"[global]\nno-index = yes\nfind-links = {REPOSITORY}/wheels\n")
    site.each(lambda node: node.run("apt-get update -qq; apt-get download hamgr"))
    for command in guide.commands():
        if command.step <= 3:
            timing = " --timing virtual-machine" if command.text.startswith("hamgr init") else ""
            nodes = [site[name] for name in command.nodes]
            site.each(lambda node: node.run(command.text + timing), nodes)  # noqa: B023


def test_tutorial_leads_to_the_shipped_example_and_survives_a_power_cut(tmp_path: Path) -> None:
    cached = tryton_cache.installation()
    with fresh_nodes(packages=PACKAGES) as site:
        reader, first = Reader(site, tmp_path / "writer"), site["n1"]
        try:
            install_cluster(site, cached)
            reader.cluster.wait_healthy()
            for command in guide.commands(PAGE):
                reader.follow(command)
        except Exception as error:
            error.add_note(reader.cluster.journals())
            raise
        finally:
            if reader.writer:
                reader.writer.stop()

        (found,) = (output for text, output in reader.outputs.items() if "search_read" in text)
        assert [party["name"] for party in json.loads(found)["result"]] == ["Acme"]
        assert reader.writer
        commits = reader.writer.commits()
        assert len({commit.timeline for commit in commits}) > 1
        rows = sql(reader.cluster.holder(other_than=first), "SELECT number FROM ledger", "crm")
        assert {commit.number for commit in commits} <= set(map(int, rows))
        assert sql(first, "SELECT status FROM pg_stat_wal_receiver") == ["streaming"]

        written, shipped = tomllib.loads(first.read("/etc/hamgr/hamgr.toml")), tomllib.loads(SAMPLE)
        assert (written["group"], written["check"]) == (shipped["group"], shipped["check"])
