"""Tests the sample "etc/examples/mongodb.toml" on three nodes, with TLS."""

import json
import shutil

import pytest

from hamgr.drivers.mongodb.server import NODE_TAG, is_local
from tests.integration.postgresql.cluster import GROUP
from tests.support.databases.cluster import ROOT, Cluster
from tests.support.databases.three_members import ThreeMembers, replicating_cluster, wait_following


def run(cluster: Cluster, node: str, database: str, *command, **fields):
    with cluster.on(node), cluster.database.connect("127.0.0.1", cluster.database.port) as client:
        return client[database].command(*command, **fields)


def configuration(cluster: Cluster):
    return run(cluster, cluster.primary(), "admin", "replSetGetConfig")["config"]


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("localhost:27017", True),
        ("[2001:db8:0::1]:27017", True),
        ("192.0.2.1:27017", True),
        ("192.0.2.1:27018", False),
        ("192.0.2.2:27017", False),
    ],
)
def test_member_is_recognized_by_any_name_or_address(host, expected):
    assert is_local(host, ("192.0.2.1", "2001:db8::1"), 27017) == expected


@pytest.fixture(scope="module")
def cluster():
    yield from replicating_cluster("mongodb", tls=True)


class TestThreeMembers(ThreeMembers):
    def test_rollback_is_reported_until_its_files_are_removed(self, cluster: Cluster):
        def has_rollback():
            return "rollback_files" in cluster.member(former)["details"]

        with cluster.checked():
            former, port = cluster.primary(), cluster.database.port
            shutil.rmtree(cluster.path(former) / "rollback", ignore_errors=True)
            with cluster.on(former):
                client = cluster.database.connect("127.0.0.1", port, w=1)
                client.admin.command("ping")  # The primary steps down 2 s after its isolation.
            cluster.lab.isolate(former)
            with cluster.on(former), client:
                client.crm.ledger.insert_one({"_id": "unreplicated"})
            cluster.wait(lambda: cluster.member(former).get("state") != "primary", "the step-down")
            wait_following(cluster, other_than=former)
            cluster.heal()
            cluster.wait(has_rollback, "the rollback")
            files = (cluster.path(former) / "rollback").glob("*/*.bson")
            assert any(b"unreplicated" in file.read_bytes() for file in files)
            shutil.rmtree(cluster.path(former) / "rollback")
            cluster.wait(lambda: not has_rollback(), "the report to end")

    def test_member_with_a_wrong_password_reports_it_and_rejoins_once_it_is_corrected(
        self, cluster: Cluster
    ):
        with cluster.checked():
            replica = cluster.replicas()[0]
            file = cluster.path(replica, f"{ROOT}/password")
            correct = file.read_text()
            cluster.lab.crash(replica)
            file.write_text("wrong")
            try:
                cluster.boot(replica)
                cluster.wait(
                    lambda: "`password`" in cluster.member(replica)["details"].get("error", ""),
                    "the report",
                )
                cluster.wait(lambda: cluster.member(replica)["state"] == "waiting", "the refusal")
            finally:
                file.write_text(correct)

    def test_node_that_leaves_the_group_is_removed_and_can_return(self, cluster: Cluster):
        with cluster.checked():
            leaving = cluster.replicas()[0]
            before, after = (
                f"nodes = {json.dumps(nodes)}\nvips"
                for nodes in (cluster.nodes, [n for n in cluster.nodes if n != leaving])
            )
            cluster.apply(before, after)
            cluster.wait(lambda: len(configuration(cluster)["members"]) == 2, "the removal")
            cluster.wait_writing(cluster.writers[0])
            cluster.apply(after, before)
        assert len(configuration(cluster)["members"]) == 3

    def test_switchover_to_a_member_with_priority_0_leaves_the_primary_alone(
        self, cluster: Cluster
    ):
        def set_priority(priority):
            changed = configuration(cluster)
            for member in changed["members"]:
                if member["tags"][NODE_TAG] == target:
                    member["priority"] = priority
            changed["version"] += 1
            run(cluster, primary, "admin", "replSetReconfig", changed)

        with cluster.checked():
            primary, target = cluster.primary(), cluster.replicas()[0]
            term = cluster.member(primary)["timeline"]
            set_priority(0)
            cluster.wait(
                lambda: run(cluster, target, "admin", "hello").get("passive"), "the change"
            )
            result = cluster.lab.hamgr(target, "switchover", GROUP, "--to", target, "--yes")
            assert result.returncode != 0
            assert (wait_following(cluster), cluster.member(primary)["timeline"]) == (primary, term)
            set_priority(1)
