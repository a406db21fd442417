"""Upgrading and removing the package in a running cluster."""

import pytest

from tests.integration.install import images
from tests.integration.install.cluster import VIP, install_package, status
from tests.integration.install.nodes import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


def main_processes(node):
    return node.run("systemctl show -P MainPID hamgr hamgr-zookeeper app").split()


def release_in_use(node):
    interpreter = node.run("ps -o args= -p $(systemctl show -P MainPID hamgr)").split()[0]
    return interpreter.removesuffix("/bin/python3")


def resume(cluster, node):
    """End the standby of a removal. ZooKeeper may be electing a leader."""
    holder = cluster.holder()
    wait_for(lambda: not holder.attempt(f"hamgr resume {node}").returncode, "the resume")


def test_rolling_upgrade_under_load_stops_no_service(cluster):
    site, holder = cluster.site, cluster.holder()
    site.publish(images.build_package("+upgrade"))
    with cluster.uninterrupted_load():
        holder.run("hamgr maintenance on --yes")  # Otherwise the agents restart by themselves.
        for node in site.nodes:
            processes, release = main_processes(node), release_in_use(node)
            identify_files = f"find {release} -type f -printf '%p %i\\n' | sort"
            files = node.run(identify_files)
            node.run("apt-get update -qq; apt-get install -y hamgr")
            assert node.run("dpkg-query -W hamgr").strip().endswith("+upgrade")
            # A release that is in use also survives further upgrades.
            node.run("apt-get install -y --reinstall hamgr")
            assert (main_processes(node), node.run(identify_files)) == (processes, files)
        cluster.wait_healthy("maintenance", "pending_restart")

        for node in site.nodes:
            node.run("systemctl restart hamgr")
            assert release_in_use(node) == node.run("readlink /usr/lib/hamgr/current").strip()
            cluster.wait_healthy("maintenance", "pending_restart")
        holder.run("hamgr maintenance off --yes")
        cluster.wait_healthy()
    assert cluster.holder() == holder


def test_removal_is_refused_in_maintenance_mode(cluster):
    holder = cluster.holder()
    with cluster.uninterrupted_load():
        holder.run("hamgr maintenance on --yes")
        try:
            assert holder.attempt("apt-get remove -y hamgr").returncode
        finally:
            holder.run("hamgr maintenance off --yes")


def test_removal_hands_over_and_reinstallation_rejoins(cluster):
    with cluster.failover() as old:
        old.run("apt-get remove -y hamgr")
        assert not old.has_address(VIP)
        assert old.attempt("pgrep -fa '[/]usr/lib/hamgr|[Q]uorumPeer|[a]pplication'").stdout == ""
    assert old.read("/var/log/hooks").count("demote") and not (old.root / "usr/lib/hamgr").exists()
    install_package(old)
    resume(cluster, old)


def test_simultaneous_removals_keep_the_majority(cluster):
    nodes = cluster.others(cluster.holder())
    with cluster.uninterrupted_load():
        results = cluster.site.each(lambda node: node.attempt("dpkg --remove hamgr"), nodes)
        removed = [node for node, each in zip(nodes, results, strict=True) if not each.returncode]
        for node in removed:
            install_package(node)
            resume(cluster, node)
    cluster.site.each(lambda node: node.run("echo hamgr install | dpkg --set-selections"), nodes)
    assert len(removed) < 2
    assert not any(row["standby"] for row in status(cluster.holder())["nodes"])


def test_purge_keeps_keys_and_data(cluster):
    node = cluster.others(cluster.holder())[0]
    with cluster.uninterrupted_load():
        node.run("apt-get purge -y hamgr")
        assert node.run("find /etc/systemd/system -name 'hamgr*' -type l") == ""
        node.run("test -s /etc/hamgr/cluster.key; test -s /var/lib/hamgr/incarnation.json")
        node.run("test -s /var/lib/hamgr-zookeeper/version-2/currentEpoch")
        install_package(node)
        node.run("hamgr join hamgr.bundle")
        resume(cluster, node)
        cluster.wait_healthy()
