"""Runs the shipped example on installed Debian nodes, under the shipped hamgr.service."""

import json
from pathlib import Path

import pytest

from tests.integration.install.cluster import NODES, Cluster, install_package
from tests.integration.install.nodes import Node, fresh_nodes, wait_for
from tests.integration.postgresql import writer as client
from tests.integration.postgresql.cluster import EXAMPLE
from tests.integration.postgresql.writer import Writer

pytestmark = pytest.mark.timeout(1200)


def sql(node: Node, script: str, database: str = "postgres") -> list[str]:
    command = f"cd /; runuser -u postgres -- psql -XAtq -v ON_ERROR_STOP=1 {database}"
    return node.run(f"{command} <<'END'\n{script}\nEND").splitlines()


def test_example_needs_no_manual_step_and_survives_a_power_cut(tmp_path: Path) -> None:
    with fresh_nodes(packages=["postgresql"]) as site:
        cluster, first, last = Cluster(site), site["n1"], site["n3"]
        site.each(install_package)
        cluster.create(NODES)
        sql(last, f"CREATE ROLE crm LOGIN PASSWORD '{client.PASSWORD}'; CREATE DATABASE crm;")
        sql(last, f"GRANT ALL ON SCHEMA public TO crm; SET ROLE crm; {client.SCHEMA};", "crm")
        cluster.wait_healthy()

        record = tmp_path / "writer"
        writer = Writer(site.client_command(*Writer.command("10.0.0.100", record)), record)
        try:
            first.write("/example.toml", EXAMPLE)
            first.run("cat /example.toml >>/etc/hamgr/hamgr.toml; hamgr config apply --yes")
            assert cluster.holder() == last
            cluster.wait_healthy()
            wait_for(writer.commits, "a commit")

            last.power_off()
            primary = cluster.holder(other_than=last)
            before = len(writer.commits())
            wait_for(lambda: len(writer.commits()) > before + 1, "commits after the failover")
            site.heal()
            cluster.wait_healthy()
        except BaseException:
            print(cluster.journals())  # noqa: T201 - pytest shows this only for a failed test
            raise
        finally:
            writer.stop()

        found = set(map(int, sql(cluster.holder(), "SELECT number FROM ledger", "crm")))
        assert {commit.number for commit in writer.commits()} <= found
        assert sql(last, "SELECT status FROM pg_stat_wal_receiver") == ["streaming"]
        findings = json.loads(primary.attempt("hamgr doctor --json").stdout)["findings"]
        print(primary.attempt("hamgr status; hamgr database status").stdout)  # noqa: T201
        assert [each["severity"] for each in findings if each["where"] == "crm: db"] == ["ok"]
