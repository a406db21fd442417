"""Changes of the nodes by their guide, while a client writes."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from hamgr.adapters.zookeeper_commands import Membership, membership, query
from hamgr.admin.provision import files, zookeeper
from hamgr.admin.provision.zookeeper import ELECTION_PORT
from hamgr.options.secrets import client_context
from hamgr.options.values import ZooKeeperAddress
from tests.integration.install import guide
from tests.integration.install.cluster import problem_codes, status
from tests.integration.install.nodes import Node, wait_for
from tests.integration.operations.cluster import OperatedCluster
from tests.integration.postgresql.writer import Writer
from tests.integration.security.local_users import NOBODY, connects
from tests.lab import netns

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200), pytest.mark.usefixtures("writer")]

GUIDE = "change-nodes.md"
ADD, REMOVE, REPLACE = "Add a node", "Remove a node", "Replace a node"
READDRESS = "Change a node's addresses"


def task(heading: str) -> list[guide.Command]:
    commands = guide.section(GUIDE, heading)
    assert len(commands) <= 3
    return commands


def members(node: Node) -> set[str]:
    """Return the voting members of the ensemble according to a node's server."""
    identity = str(node.file(files.NODE_IDENTITY))
    tls = client_context(str(node.file(files.CA_CERTIFICATE)), identity, identity)
    with netns.entered(node.site.switch):
        answer, _ = query(tls, ZooKeeperAddress(node.address, zookeeper.CLIENT_PORT), "conf", 30)
    return {*(membership(answer) or Membership()).hosts.values()}


def assert_complete(cluster: OperatedCluster, writer: Writer) -> None:
    """Check that exactly the existing machines vote, run ZooKeeper, and have the data."""
    cluster.wait_healthy()
    nodes, commits = cluster.site.nodes, writer.commits()
    report = status(nodes[0])
    assert report["voters"] == len(nodes)
    assert [(row["name"], row["standby"]) for row in report["nodes"]] == [
        (node.name, False) for node in nodes
    ]
    for node in nodes:
        assert members(node) == {each.address for each in nodes}
    wait_for(lambda: not any(cluster.missing(node, commits) for node in nodes), "all copies")


def move_to(cluster: OperatedCluster, node: Node) -> None:
    if cluster.holder() != node:
        node.run(f"hamgr switchover crm --to {node} --yes")
        cluster.wait_healthy()


@contextmanager
def promotions(cluster: OperatedCluster, writer: Writer, count: int) -> Iterator[None]:
    """Require that the client sees exactly `count` new primaries."""
    cluster.wait_written(writer)
    before = writer.commits()[-1].timeline
    with cluster.single_holder():
        yield
    cluster.wait_written(writer)
    assert writer.commits()[-1].timeline == before + count


def assert_refused(node: Node, command: str, exit_status: int = 1) -> None:
    result = node.attempt(command)
    output = result.stdout + result.stderr
    assert result.returncode == exit_status and "--force" in output, output


def edit(node: Node, old: str, new: str) -> str:
    """Return the command that applies the configuration with one replacement."""
    text = json.loads(node.read(files.APPLIED))["document"]
    assert old in text
    node.write("edited.toml", text.replace(old, new))
    return "hamgr config apply edited.toml --yes --overwrite --no-test --no-rollback"


def test_node_is_added_and_removed_as_the_primary(cluster: OperatedCluster, writer: Writer) -> None:
    add, join = task(ADD)
    n1, n4 = cluster.site["n1"], cluster.add_machine(4)
    with promotions(cluster, writer, 0):
        cluster.follow([add])
        assert status(n1)["voters"] == len(members(n1)) == 3
        assert n1.attempt("hamgr node add n5 10.0.0.15 --yes").returncode == 1
        cluster.follow([join])
        assert_complete(cluster, writer)
    move_to(cluster, n4)
    with promotions(cluster, writer, 1):
        assert n1.attempt("hamgr node remove n4 --yes").returncode == 1
        cluster.follow(task(REMOVE))
        assert not n4.processes("QuorumPeer|bin/hamgr|bin/postgres")
        cluster.site.discard(n4)
        assert_complete(cluster, writer)
    slots = "SELECT slot_name FROM pg_replication_slots WHERE slot_name LIKE '%n4%'"
    wait_for(lambda: not cluster.sql(cluster.holder(), slots), "the removal of the slot")


def test_readdressed_node_keeps_its_data(cluster: OperatedCluster, writer: Writer) -> None:
    leave, *others = task(READDRESS)
    n3 = cluster.site["n3"]
    copies = cluster.copies(n3)
    with promotions(cluster, writer, int(cluster.holder() == n3)):
        cluster.follow([leave])
        cluster.site.readdress(n3, "10.0.0.23")
        cluster.follow(others)
        assert_complete(cluster, writer)
    assert cluster.copies(n3) == copies


def test_dead_primary_is_replaced(cluster: OperatedCluster, writer: Writer) -> None:
    move_to(cluster, cluster.site["n1"])
    with promotions(cluster, writer, 1):
        cluster.site["n1"].power_off()
        cluster.site.discard(cluster.site["n1"])
        cluster.add_machine(1)
        cluster.wait_written(writer)
        assert_refused(cluster.site["n2"], "hamgr node remove n1 --yes")
        cluster.follow(task(REPLACE)[1:])
        assert_complete(cluster, writer)
    with promotions(cluster, writer, 1):  # This failover needs the new machine's votes.
        cluster.holder().power_off()
    wait_for(lambda: not cluster.site["n1"].attempt("hamgr clear").returncode, "a request")


def test_change_is_finished_after_power_cuts(cluster: OperatedCluster, writer: Writer) -> None:
    """All nodes lose power just after ZooKeeper has dropped a member, and has admitted one."""
    site = cluster.site
    n1, n2, _ = site.nodes
    n2.run("hamgr node leave --yes")
    site.readdress(n2, "10.0.0.22")
    steps = ("hamgr node readdress n2 10.0.0.22 --yes", 2), ("ssh n2 hamgr join - <hamgr.bundle", 3)
    for command, count in steps:
        site.each(Node.flush)
        process = subprocess.Popen(n1.command("sh", "-c", f"exec {command}"))
        try:
            while len(members(n1)) != count:
                assert not process.poll(), f"`{command}` has failed"
            site.power_off()
        finally:
            process.kill()
            process.wait()
        site.heal()
        cluster.assert_nothing_lost(writer)
        assert count == 3 or problem_codes(n1)
        n1.run(command)
    assert_complete(cluster, writer)


def test_node_that_a_quorum_needs_cannot_go(cluster: OperatedCluster, writer: Writer) -> None:
    first, second = cluster.others(cluster.holder())
    with promotions(cluster, writer, 0):
        first.run(f"systemctl stop {zookeeper.UNIT}")
        try:
            wait_for(lambda: members(second), "an election")
            assert_refused(second, "hamgr node leave --yes")
            assert_refused(second, "apt-get remove -y hamgr", 100)
        finally:
            first.run(f"systemctl start {zookeeper.UNIT}")


def test_last_replica_and_last_copy_are_kept(cluster: OperatedCluster, writer: Writer) -> None:
    primary = cluster.holder()
    first, last = cluster.others(primary)
    primary.run(edit(primary, '"synchronous"', '"strict"'))
    try:
        wait_for(lambda: cluster.summary(primary).get("is_strict"), "strict mode")
        primary.run(f"hamgr standby {first} --yes")
        assert_refused(primary, f"hamgr standby {last} --yes")
        assert_refused(last, "hamgr node leave --check")
        cluster.wait_written(writer)
        primary.run(f"hamgr standby {last} --yes --force")
        wait_for(lambda: cluster.member(last).get("state") == "stopped", "the replica's stop")
        assert_refused(primary, edit(primary, '["n1", "n2", "n3"]', f'["{first}", "{last}"]'), 2)
    finally:
        primary.run(f"hamgr resume {first}; hamgr resume {last}")
        primary.run(edit(primary, '"strict"', '"synchronous"'))


def test_users_of_a_node_without_a_server_cannot_reach_the_quorum_ports(
    cluster: OperatedCluster,
) -> None:
    first, stopped = cluster.nodes[:2]
    added = cluster.add_machine(4)
    add, join = task(ADD)
    first.run(add.text.replace("node add", "node add --no-vote"))
    cluster.follow([join])
    try:
        assert not added.processes("QuorumPeer")
        wait_for(lambda: connects(added.command(), first, ELECTION_PORT), "the admission")
        wait_for(lambda: not connects(added.command(*NOBODY), first, ELECTION_PORT), "the filter")
        stopped.run("systemctl stop hamgr-zookeeper")
        assert not connects(stopped.command(*NOBODY), first, ELECTION_PORT)
    finally:
        stopped.run("systemctl start hamgr-zookeeper")
        cluster.wait_healthy()
        cluster.follow(task(REMOVE))
        cluster.site.discard(added)
