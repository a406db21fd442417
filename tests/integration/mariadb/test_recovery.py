"""Total outages, state transfers and the restore of a backup."""

import re

import pytest

from tests.integration.install.cluster import VIP
from tests.integration.install.images import ROOT
from tests.integration.install.nodes import Node, wait_for
from tests.integration.mariadb.cluster import Galera
from tests.soak.mariadb import BACKUPS

pytestmark = pytest.mark.timeout(1500)


def wait_errant(cluster: Galera, node: Node) -> None:
    wait_for(lambda: "database reinit" in cluster.member(node).get("problem", ""), "the refusal")


def test_restart_waits_for_the_last_component_and_for_no_other_member(cluster: Galera):
    writer, (replica, early) = cluster.holder(), cluster.replicas()
    early.power_off()
    cluster.wait_written()
    cluster.site.power_off()
    cluster.site.each(Node.power_on, [early, replica])
    cluster.wait_for_operator(early, replica)
    assert not any(node.has_address(VIP) for node in cluster.nodes)
    early.power_off()
    writer.power_on()
    cluster.assert_nothing_lost()


def test_member_with_given_up_commits_keeps_them_and_stays_outside(cluster: Galera):
    writer, replicas = cluster.holder(), cluster.replicas()
    cluster.stop_writers()
    for node in replicas:
        node.run("systemctl stop hamgr")
    wait_for(lambda: cluster.galera(writer, "cluster_size") == "1", "the replicas to leave")
    cluster.sql(writer, "INSERT INTO crm.ledger VALUES ('given up', 1)")
    end = int(cluster.galera(writer, "last_committed"))
    writer.power_off()
    cluster.site.each(lambda node: node.run("systemctl start hamgr"), replicas)
    cluster.wait_for_operator(*replicas)
    newest = cluster.summary(replicas[0])["newest"]
    replicas[0].run(f"hamgr database accept-loss crm {newest} --yes")
    cluster.start_writers()
    # Galera alone would admit the former writer once the cluster has passed its position.
    cluster.sql(cluster.holder(), *["UPDATE hamgr.heartbeat SET beats = beats + 1"] * end)
    writer.power_on()
    wait_errant(cluster, writer)
    assert cluster.rows(writer, "given up", 0) == {1}
    writer.run("mariadb-dump --databases crm hamgr")
    writer.run(f"hamgr database reinit crm {writer} --yes")
    assert not cluster.rows(writer, "given up", 0)
    assert any(writer.file(cluster.data_volume).glob(".hamgr-kept-*/crm/ledger.ibd"))


def test_changes_of_a_standalone_server_are_noticed_and_a_copy_survives_power_cuts(cluster: Galera):
    node = cluster.replicas()[0]
    node.run("systemctl stop hamgr; systemctl unmask mariadb; systemctl start mariadb")
    cluster.sql(node, "INSERT INTO crm.ledger VALUES ('standalone', 1)")
    node.run("systemctl mask --now mariadb; sync -f /etc; systemctl start hamgr")
    wait_errant(cluster, node)
    node.attempt(f"hamgr database reinit crm {node} --yes --timeout 1")
    wait_for(lambda: " MB" in cluster.member(node)["problem"], "the progress of the copy")
    node.flush()
    node.power_off()
    node.power_on()
    cluster.wait_replicating()
    clones = cluster.clones(node)
    node.power_off()
    node.power_on()
    cluster.wait_replicating()
    assert cluster.clones(node) == clones


def test_backup_of_the_example_is_restored_as_the_manual_says(cluster: Galera):
    holder, commits = cluster.holder(), cluster.writers[0].commits()
    holder.run("hamgr job run crm/backup")
    cluster.stop_writers()
    cluster.sql(holder, "DROP TABLE crm.ledger")
    page = (ROOT / "docs/reference/drivers/mariadb.md").read_text()
    section = page.partition("### Restore a backup")[2].partition("\n## ")[0]
    clear, restore, start, accept = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    backup = max(holder.file(BACKUPS).iterdir()).name
    cluster.site.each(lambda node: node.run(clear))
    holder.run(restore.replace("backup-TIME", backup))
    cluster.site.each(lambda node: node.run(start))
    wait_for(lambda: cluster.summary(holder).get("all_compared"), "the request for a decision")
    assert cluster.summary(holder)["newest"] == holder.name
    holder.run(f"{accept.strip().replace('n1', holder.name)} --yes")
    cluster.start_writers()
    cluster.wait_replicating()
    assert not any(cluster.missing(node, commits) for node in cluster.nodes)
