"""One command makes a single machine a complete installation, which no fault leaves down."""

import json
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest

from hamgr.options.times import format_time
from tests.integration.app.adoption import Adoption
from tests.integration.app.backups import last_drill, lose_attachment, restore_command
from tests.integration.app.harness import INSTALL_S, LOCAL_BACKUP, App, fresh_machines
from tests.integration.app.single_servers import SINGLE_SERVERS
from tests.integration.install.cluster import problem_codes, status
from tests.integration.install.nodes import CLIENT_ADDRESS, Node, wait_for
from tests.integration.upgrade.versions import Versions, assert_only_maintenance, upgrade
from tests.lab import netns
from tests.soak.database import WEBHOOK_PORT
from tests.support.limitations import expect, known_limitation
from tests.unit.web.monitoring.receivers import titles, webhook

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

INSTALLED = "notes-install"
OTHERS = ("wordpress-adopt", "wordpress-install", "notes-adopt")
STALL_S = 15
"""Longer than a ZooKeeper session, any lease, and the agent's usual watchdog."""
AGENT, ZOOKEEPER = "hamgr agent --config", "QuorumPeerMain"
DATABASE_UNIT = "hamgr-server-crm-db:db.service"
PLAN_COPY = "/var/lib/hamgr/plan.json"
only_notes = pytest.mark.parametrize("installed", [INSTALLED], indirect=True)


@pytest.fixture(scope="module", params=[INSTALLED, *OTHERS])
def installed(request: pytest.FixtureRequest) -> Iterator[App]:
    name, command = request.param.split("-")
    old = SINGLE_SERVERS[name]
    with fresh_machines(old.product) as cluster:
        if command == "install":
            cluster.app.install(LOCAL_BACKUP)
        else:
            adoption = Adoption(cluster.app, old)
            adoption.start_single_server()
            with adoption.judged():
                cluster.site.nodes[0].run(adoption.command(LOCAL_BACKUP), INSTALL_S)
        yield cluster.app


@pytest.fixture
def app(installed: App) -> App:
    installed.cluster.site.heal()
    installed.cluster.wait_healthy()
    return installed


@pytest.fixture
def node(app: App) -> Node:
    return app.cluster.site.nodes[0]


def database_run(node: Node) -> str:
    """Return an ID that changes when the database restarts. Debian's own server runs beside it."""
    node.run(f"systemctl is-active {DATABASE_UNIT}")
    return node.run(f"systemctl show --value --property=InvocationID {DATABASE_UNIT}")


@pytest.mark.parametrize(
    "installed", [pytest.param(INSTALLED, marks=pytest.mark.affected), *OTHERS], indirect=True
)
def test_power_cut_loses_no_commit_and_needs_no_command(app: App, node: Node):
    assert any("backups" in note for note in status(node)["notes"])
    session = app.log_in()
    name = session.upload(b"flushed")
    # As on any single server, a file is safe once the application or the kernel has flushed it.
    node.run("hamgr app run find {{files}} -mmin -1 ! -type l -exec sync {} +")
    session.write("last-commit")
    node.power_off()
    app.cluster.site.heal()
    app.cluster.wait_healthy()
    session = app.log_in()
    assert "last-commit" in session.records()
    assert session.download(name) == b"flushed"


def test_stalled_agent_and_crashed_zookeeper_fail_no_request(app: App, node: Node):
    agent, zookeeper = map(node.processes, (AGENT, ZOOKEEPER))
    assert agent and zookeeper
    database = database_run(node)
    with app.judged() as staff:
        node.signal([*agent, *zookeeper], signal.SIGSTOP)
        time.sleep(STALL_S)
        node.signal(agent, signal.SIGCONT)
        wait_for(lambda: "zookeeper_unavailable" in problem_codes(node), "the report")
        node.signal(zookeeper, signal.SIGKILL)
    staff.assert_no_failure()
    assert database_run(node) == database


def test_application_returns_after_a_killed_agent(app: App, node: Node):
    with app.judged():
        old = node.processes(AGENT)
        node.signal(old, signal.SIGKILL)
        wait_for(lambda: {*node.processes(AGENT)} - {*old}, "the next agent")


@only_notes
@known_limitation("L370")
def test_database_outlives_a_killed_agent(app: App, node: Node):
    database = database_run(node)
    test_application_returns_after_a_killed_agent(app, node)
    expect(database_run(node) == database, "the database keeps running")


def test_reboot_loses_nothing(app: App, node: Node):
    with app.judged():
        node.reboot()


@pytest.mark.parametrize("command", ["app restart", "group restart crm-db --database"])
def test_restart_asks_and_loses_nothing(app: App, node: Node, command: str):
    refusal = node.attempt(f"hamgr {command}")
    assert refusal.returncode == 1 and "one node" in refusal.stdout
    with app.judged():
        node.run(f"hamgr {command} --yes")


@only_notes
def test_new_package_restarts_the_agent_only_on_request(app: App, node: Node):
    agent = node.processes(AGENT)
    with app.judged() as staff:
        node.run("apt-get install -y --reinstall hamgr")
        wait_for(lambda: "pending_restart" in problem_codes(node), "the pending restart")
        staff.assert_no_failure()
        assert node.processes(AGENT) == agent
        node.run("hamgr cluster restart --yes", INSTALL_S)
    assert node.processes(AGENT) != agent


@only_notes
@pytest.mark.parametrize("option", ["", "--no-migration"], ids=["migration", "plain"])
def test_upgrade_shows_only_the_maintenance_page(app: App, node: Node, option: str):
    versions = Versions(app, migrates=not option)
    with app.judged() as staff:
        upgrade(node, f"{option} {versions.by_commands}")
    assert_only_maintenance(staff)
    versions.assert_serving(versions.new)


def test_restore_returns_records_and_files(app: App, node: Node):
    wait_for(lambda: last_drill(app), "the first drill", INSTALL_S)
    ledger, at = lose_attachment(app)
    node.run(restore_command(at), INSTALL_S)
    ledger.assert_state(app.log_in(), at)
    app.cluster.wait_healthy()


@only_notes
def test_maintenance_keeps_the_database_through_a_restart_of_the_agent(app: App, node: Node):
    database = database_run(node)
    with app.judged() as staff:
        node.run("hamgr maintenance on --yes")
        node.run("systemctl restart hamgr")
        wait_for(lambda: not node.attempt("hamgr maintenance off").returncode, "the new agent")
    staff.assert_no_failure()
    assert database_run(node) == database


def reboot_with_damaged_zookeeper(node: Node, program: str) -> None:
    node.run("systemctl stop hamgr-zookeeper")
    node.run(f"find /var/lib/hamgr-zookeeper/version-2 -maxdepth 1 -type f -exec {program} {{}} +")
    node.reboot()


@only_notes
@pytest.mark.parametrize("program", ["shred", "rm"])
def test_damaged_zookeeper_data_needs_no_command(app: App, node: Node, program: str):
    app.log_in().write(f"before-{program}")
    wait_for(lambda: node.read(PLAN_COPY), "the copy of the plan")
    reboot_with_damaged_zookeeper(node, program)
    app.cluster.wait_healthy()
    assert f"before-{program}" in app.log_in().records()


@only_notes
def test_late_address_needs_no_command(app: App, node: Node):
    unit = "/etc/systemd/system/late-address.service"
    address = f"{node.address}/24 dev eth0"
    node.write(
        unit,
        "[Unit]\nBefore=network-online.target\n[Install]\nWantedBy=network-online.target\n"
        f"[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=ip address del {address}\n",
    )
    node.run("systemctl enable late-address")
    wait_for(lambda: node.read(PLAN_COPY), "the copy of the plan")
    set_aside = "find /var/lib/hamgr-zookeeper/ -name 'damaged-*'"
    before = node.run(set_aside)
    try:
        node.reboot()
        wait_for(lambda: node.address in node.journal("-t", "hamgr-repair"), "a refused repair")
    finally:
        node.run(f"systemctl disable late-address; rm {unit}; ip address replace {address}")
    app.cluster.wait_healthy()
    app.log_in().write("late-address")
    assert node.run(set_aside) == before


@only_notes
def test_one_command_repairs_damaged_zookeeper_data_in_maintenance(app: App, node: Node):
    app.log_in().write("before-damage")
    node.run("hamgr maintenance on --yes")
    assert not node.read(PLAN_COPY)
    reboot_with_damaged_zookeeper(node, "shred")
    node.run("hamgr recover --yes", INSTALL_S)
    app.cluster.wait_healthy()
    assert "before-damage" in app.log_in().records()


@only_notes
def test_crashed_database_causes_a_notice_and_counts_as_downtime(app: App, node: Node):
    with netns.entered(app.cluster.site.switch):
        inbox = app.cluster.cleanup.enter_context(webhook((CLIENT_ADDRESS, WEBHOOK_PORT)))
    node.write("receivers", f"json://{CLIENT_ADDRESS}:{WEBHOOK_PORT}/\n", 0o600)
    app.configure("--alerts receivers")
    app.cluster.wait_healthy()
    report = f"hamgr report --json --since {format_time(time.time())}"

    def summary() -> Any:
        return json.loads(node.run(report))["summary"]

    wait_for(lambda: summary()["uptime_percent"], "the first uptime")
    node.run(f"systemctl kill --signal=KILL {DATABASE_UNIT}")
    wait_for(
        lambda: any("restart/crm-db" in each for each in titles(*inbox.received)), "the notice"
    )
    app.cluster.wait_healthy()
    assert summary()["down_s"] > 0
