"""Two of three nodes are lost, or all. One command lets users work on one machine."""

import re
from collections.abc import Iterator

import pytest

from tests.integration.app import users
from tests.integration.app.harness import (
    INSTALL_S,
    LOCAL_BACKUP,
    TIMING,
    App,
    formed_cluster,
    nodes_for,
)
from tests.integration.app.products import PRODUCTS
from tests.integration.install import guide
from tests.integration.install.cluster import VIP, Cluster
from tests.integration.install.nodes import PACKAGE_S, STORAGE, Node, wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]


def recover_command() -> str:
    (command,) = guide.section("recover-last-node.md", "Recover")
    return f"{command.text} --yes"


@pytest.fixture(params=["notes", "wordpress"])
def app(request: pytest.FixtureRequest) -> Iterator[App]:
    with formed_cluster(PRODUCTS[request.param]) as cluster:
        cluster.app.install(LOCAL_BACKUP)
        cluster.wait_healthy()
        yield cluster.app


def await_retirement(node: Node) -> None:
    wait_for(lambda: node.read("/var/lib/hamgr/retired"), f"the notice on {node}")
    units = "hamgr.service hamgr-zookeeper.service 'hamgr-server-*' 'hamgr-app-*'"
    running = f"systemctl list-units --no-legend --state=running {units}"
    wait_for(lambda: not node.run(running).strip(), f"the stop of {node}")


def force_database(node: Node) -> None:
    """Follow the status's advice. Galera's members would otherwise wait for the survivor."""
    advice = r"`(hamgr database accept-loss \S+ n\d)`"
    [command] = wait_for(
        lambda: re.findall(advice, node.attempt("hamgr database status").stdout), "the advice"
    )
    node.run(f"{command} --yes")


def is_backup_excluded(node: Node) -> bool:
    """Try a backup, which must fail. Return False if its group does not run yet."""
    backup = node.attempt("hamgr job run crm-backup/files")
    assert backup.returncode, "a former node has added to the survivor's backups"
    return "another site" in backup.stdout + backup.stderr


def replace_machines(app: App, nodes: list[Node]) -> None:
    site = app.cluster.site
    for node in nodes:
        site.discard(node)
    site.each(app.cluster.prepare, [site.add(node.number, {}) for node in nodes])


def test_survivor_serves_excludes_the_former_nodes_and_grows_again(app: App):
    site = app.cluster.site
    survivor, *lost = site.nodes
    with users.working([app.log_in()]) as staff:
        assert survivor.attempt(recover_command()).returncode == 1, "the others still run"
    site.power_off(lost)

    print(survivor.run(recover_command(), INSTALL_S))  # noqa: T201
    session = app.log_in()
    session.write("alone")
    staff.assert_nothing_lost()
    survivor.run("hamgr status --wait 200", INSTALL_S)

    site.partition(*(node.name for node in lost))
    site.each(Node.power_on, lost)
    site.each(Node.wait_booted, lost)
    if app.product is PRODUCTS["wordpress"]:
        force_database(lost[0])
    wait_for(
        lambda: "another cluster" in lost[0].attempt("hamgr database status").stdout,
        "a refusal",
        400,
    )
    wait_for(lambda: is_backup_excluded(lost[0]), "the repository's refusal", 400)

    site.heal()
    site.each(await_retirement, lost)
    assert [node for node in site.nodes if node.has_address(app.vip)] == [survivor]
    lost[0].unplug()
    assert lost[0].attempt("systemctl start hamgr").returncode
    assert "alone" in app.log_in().records()
    survivor.run("hamgr status --wait 200", INSTALL_S)

    replace_machines(app, lost)
    with app.judged():
        added = " ".join(f"{node}={node.address}" for node in site.nodes[1:])
        survivor.run(f"hamgr node add {added} --yes", INSTALL_S)
        app.cluster.wait_healthy()
        survivor.power_off()
        assert "alone" in app.log_in().records()
    staff.assert_nothing_lost()


def test_backups_of_a_survivor_recover_the_site_on_one_machine(app: App):
    site = app.cluster.site
    site.power_off()
    survivor = site.nodes[0]
    survivor.power_on()
    survivor.wait_booted()
    survivor.run(recover_command(), INSTALL_S)
    session = app.log_in()
    session.write("alone")
    name = session.upload(b"alone")
    survivor.run("hamgr app backup; hamgr app backup --list", INSTALL_S)
    passphrase = survivor.read("/etc/hamgr/crm-backup.key")

    survivor.power_off()
    replace_machines(app, [survivor])
    fresh = site.nodes[0]
    fresh.write("passphrase", passphrase, 0o600)
    fresh.run(
        f"hamgr init --from-backup {STORAGE} --old-site-down "
        "--set backup.encryption_key_file=passphrase",
        INSTALL_S,
    )
    session = app.log_in()
    assert "alone" in session.records() and session.download(name) == b"alone"
    fresh.run("hamgr status --wait 200", INSTALL_S)


def test_plain_vip_after_a_power_cut_during_the_command():
    with nodes_for(PRODUCTS["notes"]) as site:
        survivor, *lost = site.nodes
        site.each(lambda node: node.run("apt-get update -qq; apt-get install -y hamgr", PACKAGE_S))
        nodes = " ".join(f"--node {node}={node.address}" for node in site.nodes)
        survivor.run(f"hamgr init {nodes} --vip {VIP}/24 --ssh --timing {TIMING}", INSTALL_S)
        survivor.run("hamgr status --wait 200", INSTALL_S)
        site.power_off(lost)
        survivor.run(f"systemd-run {recover_command()}")
        wait_for(lambda: survivor.read("/etc/hamgr/hamgr.toml.before-recovery"), "the conversion")
        survivor.power_off()
        survivor.power_on()
        survivor.wait_booted()
        survivor.run(recover_command(), INSTALL_S)
        with Cluster(site).single_holder():
            site.heal()
            site.each(await_retirement, lost)
        assert survivor.has_address(VIP)
