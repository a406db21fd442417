"""Tests the sample "etc/examples/mongodb.toml" on three nodes, with TLS."""

import json
import shutil
import signal
import time
from contextlib import suppress

import pytest

from hamgr.databases.mongodb.server import NODE_TAG, is_local
from tests.integration.install.nodes import Node, wait_for
from tests.integration.mongodb.vendor import StandaloneMongodb
from tests.lab.spec import LabError
from tests.support.databases.three_members import ThreeMembers, adopted

pytestmark = pytest.mark.nightly


def run(cluster: StandaloneMongodb, node: Node, *command):
    with cluster.client(node) as client:
        return client.admin.command(*command)


def configuration(cluster: StandaloneMongodb):
    return run(cluster, cluster.holder(), "replSetGetConfig")["config"]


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
    yield from adopted(StandaloneMongodb)


class TestThreeMembers(ThreeMembers):
    def test_rollback_is_reported_until_its_files_are_removed(self, cluster: StandaloneMongodb):
        def has_rollback():
            return "rollback_files" in cluster.member(former)["details"]

        former = cluster.primary()
        rollback = former.file(cluster.data_volume) / "rollback"
        shutil.rmtree(rollback, ignore_errors=True)
        with cluster.client(former, w=1) as client:
            client.admin.command("ping")  # The primary steps down 2 s after its isolation.
            cluster.site.partition(former.name)
            client.crm.ledger.insert_one({"_id": "unreplicated"})
        cluster.primary(other_than=former)
        cluster.site.partition()
        wait_for(has_rollback, "the rollback")
        cluster.wait_replicating()
        assert any(b"unreplicated" in file.read_bytes() for file in rollback.glob("*/*.bson"))
        shutil.rmtree(rollback)
        wait_for(lambda: not has_rollback(), "the report to end")

    def test_member_gets_no_votes_until_its_worker_has_compared_its_data(
        self, cluster: StandaloneMongodb
    ):
        def is_secondary():
            with suppress(LabError):
                return run(cluster, replica, "hello")["secondary"]

        replica = cluster.replicas()[0]
        old = replica.processes(cluster.server_pattern)
        replica.run(
            "nft 'add table inet test; add chain inet test out { type filter hook output priority "
            f"0; }}; add rule inet test out ip daddr 127.0.0.1 tcp dport {cluster.product.port} "
            "meta skuid != 0 tcp flags syn reject'"  # The worker, but not this test.
        )
        try:
            replica.signal(old, signal.SIGKILL)
            wait_for(lambda: set(replica.processes(cluster.server_pattern)) - set(old), "the start")
            wait_for(is_secondary, "the server")
            for _ in range(10):
                with pytest.raises(LabError, match="CommandFailed"):
                    run(cluster, replica, "replSetStepUp")
                time.sleep(0.5)
        finally:
            replica.run("nft delete table inet test")

    def test_empty_members_elect_and_copy_the_intact_one(self, cluster: StandaloneMongodb):
        empty = cluster.replicas()
        cluster.site.power_off(empty)
        for node in empty:
            cluster.erase_data(node)
        cluster.site.heal()

    def test_member_with_a_wrong_password_reports_it_and_rejoins_once_it_is_corrected(
        self, cluster: StandaloneMongodb
    ):
        replica, file = cluster.replicas()[0], "/etc/hamgr/mongodb.password"
        correct = replica.read(file)
        replica.power_off()
        replica.write(file, "wrong", 0o600)
        try:
            replica.power_on()
            wait_for(lambda: "`password`" in str(cluster.member(replica)), "the report")
            wait_for(lambda: cluster.member(replica)["state"] == "waiting", "the refusal")
        finally:
            replica.write(file, correct, 0o600)

    def test_setting_that_a_failover_would_change_is_reported(self, cluster: StandaloneMongodb):
        def restart_with(options: str):
            replica.write(file, options)
            replica.signal(replica.processes(cluster.server_pattern), signal.SIGKILL)

        def is_reported():
            return "notablescan" in replica.attempt("hamgr status -v").stdout

        replica, file = cluster.replicas()[0], "/etc/mongod.conf"
        original = replica.read(file)
        restart_with(original + "setParameter: {notablescan: true}\n")
        try:
            wait_for(is_reported, "the report")
        finally:
            restart_with(original)
        wait_for(lambda: not is_reported(), "the report to end")

    def test_member_that_the_oplogs_do_not_reach_names_the_remedy(self, cluster: StandaloneMongodb):
        def oldest(node: Node):
            with cluster.client(node) as client:
                client.admin.command("fsync")  # Only a checkpoint lets the oplog be truncated.
                return client.local["oplog.rs"].find_one()["ts"]

        def has_overflowed():
            cluster.bulk_load(cluster.holder())
            return min(map(oldest, cluster.others(stale))) > end

        stale = cluster.replicas()[0]
        stale.flush()
        stale.power_off()
        end = run(cluster, cluster.holder(), "hello")["lastWrite"]["opTime"]["ts"]
        wait_for(has_overflowed, "the truncation of the oplogs")
        stale.power_on()
        wait_for(lambda: "reinit" in str(cluster.member(stale)), "the remedy")
        cluster.holder().run(f"hamgr database reinit crm {stale} --yes")

    def test_node_that_leaves_the_group_is_removed_and_can_return(self, cluster: StandaloneMongodb):
        before, after = (
            f"[group.crm]\nnodes = {json.dumps([node.name for node in nodes])}"
            for nodes in (cluster.nodes, cluster.others(cluster.replicas()[0]))
        )
        cluster.change(before, after)
        wait_for(lambda: len(configuration(cluster)["members"]) == 2, "the removal")
        cluster.wait_written()
        cluster.change(after, before)
        wait_for(lambda: len(configuration(cluster)["members"]) == 3, "the return")

    def test_primary_fails_while_a_new_member_copies(self, cluster: StandaloneMongodb):
        def status():
            return run(cluster, primary, "replSetGetStatus")

        primary, new = cluster.primary(), cluster.replicas()[0]
        before, after = (
            f"[group.crm]\nnodes = {json.dumps([node.name for node in nodes])}"
            for nodes in (cluster.nodes, cluster.others(new))
        )
        cluster.change(before, after)
        wait_for(lambda: len(configuration(cluster)["members"]) == 2, "the removal")
        new.flush()
        new.power_off()
        cluster.erase_data(new)
        new.power_on()
        new.wait_booted()
        cluster.wait_online()
        cluster.bulk_load(primary)
        new.run(
            "nft 'add table inet test; add chain inet test in { type filter hook input priority "
            f"0; }}; add rule inet test in iif != lo tcp sport {cluster.product.port} "
            "ct bytes > 1000000 drop'"  # Only the copy transfers that much.
        )
        try:
            cluster.change(after, before)
            wait_for(lambda: status()["votingMembersCount"] == 3, "the new member's vote")
            states = [member["stateStr"] for member in status()["members"]]
            assert states.count("SECONDARY") == 1, "the copy must still be running"
            primary.power_off()
        finally:
            new.run("nft delete table inet test")
        cluster.wait_written()

    def test_switchover_to_a_member_with_priority_0_leaves_the_primary_alone(
        self, cluster: StandaloneMongodb
    ):
        def set_priority(priority):
            changed = configuration(cluster)
            for member in changed["members"]:
                if member["tags"][NODE_TAG] == target.name:
                    member["priority"] = priority
            changed["version"] += 1
            run(cluster, primary, "replSetReconfig", changed)

        primary, target = cluster.primary(), cluster.replicas()[0]
        term = cluster.member(primary)["timeline"]
        set_priority(0)
        wait_for(lambda: run(cluster, target, "hello").get("passive"), "the change")
        assert target.attempt(f"hamgr switchover crm --to {target} --yes").returncode
        assert (cluster.primary(), cluster.member(primary)["timeline"]) == (primary, term)
        set_priority(1)
