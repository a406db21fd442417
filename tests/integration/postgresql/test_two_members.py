"""Tests a database on two of the three nodes. test_witness.py has a node that is only a witness."""

import json
from collections.abc import Iterable

import pytest

from tests.integration.install.nodes import Node, wait_for
from tests.soak.database import GROUP

pytestmark = [pytest.mark.affected("PostgreSQL", "driver:postgresql"), pytest.mark.timeout(1500)]


def set_members(node: Node, members: Iterable[Node]) -> None:
    names = json.dumps(sorted(member.name for member in members))
    edit = rf"/^\[group.{GROUP}\]/,/^nodes/ s/^nodes.*/nodes = {names}/"
    node.run(f"sed '{edit}' /etc/hamgr/hamgr.toml > members.toml")
    node.run("hamgr config apply members.toml --yes --no-rollback")


def test_replica_takes_over_and_commits_alone(run):
    database = run.database
    old = database.holder()
    replica, _ = database.others(old)

    def sync_set(node: Node) -> set[str]:
        return {each["node"] for each in database.summary(node)["members"] if each["in_sync_set"]}

    set_members(old, (old, replica))
    try:
        wait_for(lambda: sync_set(old) == {old.name, replica.name}, "a sync set of two")
        database.wait_healthy()
        old.power_off()
        database.wait_written(writer := database.write())
        writer.stop()
        assert sync_set(replica) == {replica.name}
    finally:
        database.site.heal()
        database.wait_healthy()
        set_members(replica, database.nodes)
