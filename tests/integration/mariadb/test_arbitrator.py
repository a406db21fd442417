"""Two members, and an arbitrator on the witness."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.install.cluster import problem_codes
from tests.integration.install.nodes import Node, wait_for
from tests.integration.mariadb.cluster import Arbitrated
from tests.soak.database import running

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def installed() -> Iterator[Arbitrated]:
    with running(Arbitrated) as cluster:
        yield cluster


@pytest.mark.affected("MariaDB", "driver:mariadb")
def test_writer_loses_power(cluster: Arbitrated):
    cluster.holder().power_off()
    cluster.assert_nothing_lost()


def test_unsupervised_former_writer_does_not_rejoin_writable(cluster: Arbitrated):
    cluster.wait_healthy()
    former = cluster.holder()
    with cluster.without_hamgr(former):
        cluster.site.partition(former.name)
        cluster.holder(other_than=former)
        cluster.wait_written()
        assert former.processes(cluster.server_pattern)
        cluster.site.heal()
        wait_for(lambda: not former.processes(cluster.server_pattern), "the server to end", 60)
        cluster.assert_nothing_lost()


@pytest.mark.affected
def test_eviction_is_forgotten_before_the_next_failover(cluster: Arbitrated):
    cluster.wait_healthy()
    former, witness = cluster.holder(), cluster.nodes[2]
    before = witness.processes("^garbd ")
    with cluster.without_hamgr(former):
        writer = cluster.holder(other_than=former)
        cluster.wait_written()
    # The arbitrator cannot be asked for its list, but passes it on at each change of the members.
    wait_for(lambda: witness.processes("^garbd ") not in ([], before), "a new arbitrator")
    cluster.assert_recovered()
    cluster.wait_healthy()
    cluster.wait_evictions_forgotten()
    writer.power_off()
    cluster.assert_nothing_lost()
    assert not cluster.galera(former, "evs_evict_list")


def test_writer_in_maintenance_continues_after_a_partition(cluster: Arbitrated):
    cluster.wait_healthy()
    writer, [replica] = cluster.holder(), cluster.replicas()
    writer.run("hamgr maintenance on --yes")
    try:
        cluster.site.partition(writer.name)
        wait_for(lambda: cluster.galera(replica, "cluster_size") == "2", "the writer to leave")
        cluster.site.heal()
        cluster.wait_written()
    finally:
        wait_for(lambda: not replica.attempt("hamgr maintenance off --yes").returncode, "hamgr")


def test_founder_keeps_its_cache_when_only_its_server_crashes(cluster: Arbitrated):
    writer, [replica] = cluster.holder(), cluster.replicas()
    copies = cluster.copies(replica)
    writer.run(f"hamgr standby {replica} --yes")
    try:
        cluster.wait_written()
        writer.signal(writer.processes(cluster.server_pattern), signal.SIGKILL)
        cluster.wait_written()
    finally:
        writer.run(f"hamgr resume {replica} --yes")
    cluster.wait_replicating()
    assert cluster.copies(replica) == copies


def test_standby_counts_the_vote_of_the_arbitrator(cluster: Arbitrated):
    cluster.wait_healthy()  # The leader refuses until it has learnt that both members work.
    former, [other] = cluster.holder(), cluster.replicas()
    other.run(f"hamgr standby {former} --yes")
    try:
        cluster.assert_nothing_lost()
        assert other.attempt(f"hamgr standby {other} --yes").returncode
        assert "crm/db" in cluster.nodes[2].attempt("hamgr node leave --check 2>&1").stdout
    finally:
        other.run(f"hamgr resume {former} --yes")


def test_one_member_continues_and_is_the_only_one_that_may_restart(cluster: Arbitrated):
    former, [survivor], witness = cluster.holder(), cluster.replicas(), cluster.nodes[2]
    former.power_off()
    cluster.assert_nothing_lost()
    cluster.site.power_off()
    cluster.site.each(Node.power_on, [former, witness])
    cluster.wait_for_operator(former)
    former.power_off()
    survivor.power_on()
    cluster.assert_nothing_lost()


def test_missing_arbitrator_is_reported(cluster: Arbitrated):
    witness = cluster.nodes[2]
    cluster.wait_healthy()
    [pid] = witness.processes("^garbd ")
    assert Path(f"/proc/{pid}").stat().st_uid != 0
    witness.run("systemctl stop hamgr")
    wait_for(lambda: not witness.processes("^garbd "), "the arbitrator to end")
    witness.run("chmod -x /usr/bin/garbd; systemctl start hamgr")
    try:
        wait_for(
            lambda: "galera-arbitrator-4" in witness.attempt("hamgr status -v").stdout, "status"
        )
        assert "service_problem" in problem_codes(witness)
        assert "galera-arbitrator-4" in witness.attempt("hamgr doctor").stdout
        cluster.wait_written()
    finally:
        witness.run("chmod +x /usr/bin/garbd; sync -f /usr")


def test_writer_with_a_hung_disk_is_replaced(cluster: Arbitrated):
    former = cluster.holder()
    former.disks[cluster.data_volume].hang()
    cluster.holder(other_than=former)
    cluster.assert_nothing_lost()


def test_member_and_arbitrator_rejoin_after_a_rotation_of_the_cluster_key(cluster: Arbitrated):
    first = cluster.nodes[0]
    cluster.rotate_key()
    cluster.wait_healthy()
    first.run(f"hamgr group restart crm --database --node {cluster.replicas()[0]} --yes")


def test_witness_becomes_a_member_and_the_arbitrator_again(cluster: Arbitrated):
    witness, two, three = cluster.nodes[2], '["n1", "n2"]', '["n1", "n2", "n3"]'
    cluster.change(two, three)
    wait_for(lambda: cluster.member(witness).get("state") == "streaming", "the third member")
    assert not witness.processes("^garbd ")
    cluster.change(three, two)
    wait_for(lambda: not witness.processes(cluster.server_pattern), "its server to stop")
