"""The life of an operator's own profile, from a refused installation to its removal.

The tests share one cluster and run in order. Each installs what it needs, which is repeatable.
"""

import json
import signal
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import nullcontext, suppress
from datetime import timedelta
from typing import Any

import psycopg
import pytest

from hamgr.adapters import certificates
from tests.integration.app.harness import (
    INSTALL_S,
    App,
    AppCluster,
    await_operation,
    formed_cluster,
    operations,
)
from tests.integration.app.products import Notes
from tests.integration.app.users import ERRORS, Browser
from tests.integration.install.cluster import problem_codes, status
from tests.integration.install.nodes import CLIENT_ADDRESS, STORAGE, Node, wait_for
from tests.lab import netns
from tests.soak.database import WEBHOOK_PORT
from tests.unit.web.monitoring.receivers import titles, webhook

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

PROGRAM, SETTINGS = "/usr/local/bin/notes", "/etc/hamgr/apps/crm/notes.json"


class NotesWithAlerts(Notes):
    options = "--alerts receivers"


@pytest.fixture(scope="module")
def formed() -> Iterator[AppCluster]:
    with formed_cluster(NotesWithAlerts()) as cluster:
        yield cluster


@pytest.fixture(scope="module", autouse=True)
def notices(formed: AppCluster) -> list[Any]:
    """Return what the receiver of alerts has got."""
    formed.site["n1"].write("receivers", f"json://{CLIENT_ADDRESS}:{WEBHOOK_PORT}/\n", 0o600)
    with netns.entered(formed.site.switch):
        return formed.cleanup.enter_context(webhook((CLIENT_ADDRESS, WEBHOOK_PORT))).received


@pytest.fixture
def cluster(formed: AppCluster) -> Iterator[AppCluster]:
    formed.site.heal()
    yield formed
    print(formed.journals())  # noqa: T201 - pytest shows this only for a failed test


@pytest.fixture
def app(cluster: AppCluster) -> App:
    if not cluster.app.password:
        cluster.app.install()
    cluster.wait_healthy()
    return cluster.app


def revision(node: Node) -> int:
    return int(json.loads(node.run("hamgr config show --applied --json"))["revision"])


def test_all_that_is_missing_is_named_and_nothing_changes(cluster: AppCluster) -> None:
    n1, n2, n3 = cluster.site.nodes
    before = revision(n1)
    n2.run(f"mv {PROGRAM} /usr/sbin/haproxy /var/tmp")
    n3.run("systemd-run --unit blocker python3 -m http.server 443")
    try:
        wait_for(lambda: n3.run("ss -Hltn sport = :443"), "the other program")
        result = n1.attempt(cluster.app.install_command(), INSTALL_S)
    finally:
        n2.run(f"mv /var/tmp/notes {PROGRAM}; mv /var/tmp/haproxy /usr/sbin; sync -f /usr")
        n3.run("systemctl stop blocker")
    assert result.returncode == 1
    for part in ("n2", "apt-get install haproxy", "make install", "n3", "blocker.service"):
        assert part in result.stderr
    assert revision(n1) == before
    assert not any(node.file("/etc/hamgr/apps").exists() for node in cluster.site.nodes)


@pytest.mark.affected("Applications")
def test_installation_finishes_by_itself_after_a_power_cut(cluster: AppCluster) -> None:
    site, app = cluster.site, cluster.app
    site.each(lambda node: node.write("/etc/notes-pause", ""))
    with ThreadPoolExecutor() as pool:
        command = pool.submit(site["n1"].attempt, app.install_command(), INSTALL_S)

        def is_halfway() -> bool:
            assert not command.done(), command.result().stderr
            return any("created the tables" in n.journal("-n", "100") for n in site.nodes)

        try:
            wait_for(is_halfway, "the initialization", INSTALL_S)
            assert "app_setup" in problem_codes(site["n2"])
            with pytest.raises(ERRORS):
                app.browser().request("/health")
            (running,) = operations(site["n1"], "app install")
            again = pool.submit(site["n1"].attempt, f"{app.install_command()} &>again", INSTALL_S)
            wait_for(
                lambda: running["log"][-1] in site["n1"].read("again") or again.done(),
                "a repeated command to follow the operation",
            )
            assert not again.done(), site["n1"].read("again")
        finally:
            site.power_off()
    site.heal()
    site.each(lambda node: node.run("rm /etc/notes-pause; sync -f /etc"))
    cluster.wait_healthy()
    await_operation(site["n2"], "app install")
    assert app.browser().request("/health") == b"hello"
    app.install()  # This shows the first login.
    app.log_in().write("first")


def test_switchover_fails_no_request(app: App) -> None:
    with app.judged() as staff:
        former = app.holder("db")
        former.run("hamgr switchover crm-db --yes")
        assert app.holder("db") != former
    staff.assert_no_failure()


@pytest.mark.affected
def test_node_reads_at_once_what_another_has_written(app: App) -> None:
    # Without a program that must start, each read comes before a cached size would expire.
    writer, reader, _ = (
        node.run_directory.parent / "srv/hamgr/crm/growing" for node in app.cluster.site.nodes
    )
    for size in range(5):
        writer.write_bytes(b"x" * size)
        assert reader.stat().st_size == size and reader.read_bytes() == b"x" * size


@pytest.mark.affected
def test_deleted_settings_return_before_the_periodic_comparison(app: App) -> None:
    node = app.cluster.site["n2"]
    settings = node.read(SETTINGS)
    node.run(f"systemctl stop hamgr-apps.timer; systemctl start hamgr-apps; rm {SETTINGS}")
    try:
        wait_for(lambda: node.read(SETTINGS) == settings, "the settings")
    finally:
        node.run("systemctl start hamgr-apps.timer hamgr-apps")
    node.run("hamgr app restart --yes", 600)


def test_node_whose_pooler_cannot_reach_the_database_gets_no_requests(app: App) -> None:
    primary = app.holder("db")
    node = next(each for each in app.cluster.site.nodes if each != primary)

    def backends() -> dict[str, str]:
        groups = status(app.holder("proxy"))["groups"]
        [proxy] = (each["services"] for each in groups if each["name"] == "crm-proxy")
        return {each["name"]: each["state"] for row in proxy for each in row["backends"]}

    node.run(
        "nft 'add table inet cut; add chain inet cut out { type filter hook output priority 0; }; "
        "add rule inet cut out oifname != lo tcp dport { 7500, 17500 } drop'"
    )
    try:
        wait_for(lambda: backends().get(node.name, "up") != "up", "the removal of the backend")
        for _ in range(6):
            app.product.log_in(app.browser(), app.password)
    finally:
        node.run("nft delete table inet cut")
    wait_for(lambda: backends().get(node.name) == "up", "the return of the backend")


def test_private_ports_are_closed_again_after_a_flush(app: App) -> None:
    node = app.cluster.site["n3"]
    node.run("nft 'flush ruleset; add table inet own'")
    wait_for(lambda: "hamgr_services" in node.run("nft list tables"), "the filter")
    assert node.run("ss -Hltn sport = :7506")
    with netns.open_socket(node.site.switch, socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.settimeout(0.3)
        assert probe.connect_ex((node.address, 7506))


def test_power_cut_of_the_primary_is_reported(app: App, notices: list[Any]) -> None:
    primary = app.holder("db")
    with app.judged() as staff:
        earlier = len(notices)
        primary.power_off()
        staff.wait_served()
        wait_for(app.log_in().start_job(), "the scheduler")
        (row,) = status(app.cluster.others(primary)[0])["applications"]
        assert row["health"] != "healthy"
        wait_for(
            lambda: any(f"crm: node_offline/{primary}" in t for t in titles(*notices[earlier:])),
            "an alert",
        )


@pytest.mark.parametrize(
    "fault", [pytest.param("frozen", marks=pytest.mark.affected), "partitioned"]
)
def test_superseded_primary_acknowledges_no_write(app: App, fault: str) -> None:
    former, site = app.holder("db"), app.cluster.site
    agent, other = former.processes("hamgr agent --config "), app.cluster.others(former)[0]
    password = former.read("/etc/hamgr/apps/crm/database.password").strip()

    def connect() -> psycopg.Connection:
        with netns.entered(former.namespace):
            pooler = "host=127.0.0.1 port=7501 dbname=crm user=crm connect_timeout=30"
            return psycopg.connect(pooler, password=password, autocommit=True)

    def write(text: str, kept: psycopg.Connection | None = None) -> str:
        with nullcontext(kept) if kept else connect() as connection:
            connection.execute("INSERT INTO notes VALUES (%s)", (text,))
        return text

    def has_successor() -> bool:
        (row,) = (each for each in status(other)["groups"] if each["name"] == "crm-db")
        return bool({*row["active"]} - {former.name})

    threads = ThreadPoolExecutor()
    with connect() as earlier, app.judged() as staff:
        write(f"{fault}-before", earlier)
        try:
            if fault == "frozen":
                former.signal(agent, signal.SIGSTOP)
            else:
                site.partition(former.name)
            wait_for(has_successor, "a new primary")
            writes = [
                threads.submit(write, f"{fault}-kept", earlier),
                threads.submit(write, f"{fault}-new"),
            ]
            wait(writes, 5)
            staff.wait_served()
        finally:
            former.signal(agent, signal.SIGCONT)
            site.heal()
        wait(writes, 60)
    # A pooler may pass a write on to the new primary, but nothing else may acknowledge it.
    assert {each.result() for each in writes if not each.exception(0)} <= app.log_in().records()


def test_backups_are_added_to_an_installed_application(app: App) -> None:
    n1 = app.cluster.site["n1"]
    n1.run(f"mkdir -p {STORAGE}/crm")
    with app.judged() as staff:
        app.configure(f"--backup {STORAGE}/crm")
    staff.assert_no_failure()
    app.cluster.site["n2"].run("hamgr drill restore", 600)


def test_given_certificate_reaches_all_nodes(app: App) -> None:
    node, authority = app.cluster.site["n2"], certificates.authority(certificates.new_key())
    issued = certificates.issue(authority, app.hostname, [app.hostname], timedelta(days=90))
    node.write("own.pem", issued.combined, 0o600)
    browser = Browser(app.cluster.site.switch, app.vip, app.hostname, authority.certificate)

    def is_trusted() -> bool:
        with suppress(*ERRORS):
            return bool(browser.certificate())
        return False

    try:
        node.run("hamgr app configure --renew-certificate --yes --certificate own.pem", 600)
        wait_for(is_trusted, "the new certificate")
        copies = {each.read("/etc/hamgr/apps/crm/certificate.pem") for each in node.site.nodes}
        assert len(copies) == 1
    finally:
        node.run("sed -i '/^certificate = /d' /etc/hamgr/hamgr.toml; hamgr config apply --yes", 600)
        node.run("hamgr app configure --renew-certificate --yes", 600)
    app.log_in()


def test_differences_between_nodes_are_problems(app: App) -> None:
    n1, n2, _ = app.cluster.site.nodes
    for damage, repair in (
        (f"echo >>{SETTINGS}", f"truncate --size=-1 {SETTINGS}"),
        (f'sed -i \'s/"1.0"/"1.1"/\' {PROGRAM}', f'sed -i \'s/"1.1"/"1.0"/\' {PROGRAM}'),
    ):
        n2.run(f"{damage}; systemctl restart hamgr-apps")
        wait_for(lambda: "app_setup" in problem_codes(n1), "the problem")
        n2.run(f"{repair}; systemctl restart hamgr-apps")
        app.cluster.wait_healthy()


def test_changed_setting_reaches_all_nodes_after_a_key_rotation(app: App) -> None:
    n1 = app.cluster.site["n1"]
    app.cluster.rotate_key()
    app.cluster.wait_healthy()
    app.cluster.site["n2"].run(f"rm {SETTINGS}")
    n1.run("sed -i 's/hello/welcome/' notes.toml; hamgr config apply --yes", 600)
    assert all("welcome" in node.read(SETTINGS) for node in app.cluster.site.nodes)
    assert "app_setup" in problem_codes(n1), "the servers still have the former setting"
    n1.run("hamgr app restart --yes", 600)
    app.cluster.wait_healthy()
    assert app.browser().request("/health") == b"welcome"


def test_command_reaches_the_data_of_a_stopped_application(app: App) -> None:
    node, session = app.cluster.site["n2"], app.log_in()
    node.run("hamgr app stop --yes", 600)
    with pytest.raises(ERRORS):
        session.records()
    node.run("hamgr app run -- psql -c \"INSERT INTO notes VALUES ('\\$offline')\"")
    assert node.attempt("hamgr app run -- sh -c 'exit 7'").returncode == 7
    node.run("hamgr app start --yes", 600)
    assert "$offline" in app.log_in().records()
    assert "/health" in node.run("hamgr app logs; hamgr app logs --node n3")


def test_removal_keeps_the_data(app: App) -> None:
    session, site = app.log_in(), app.cluster.site
    session.write("kept")
    name, password = session.upload(b"kept"), app.password
    site["n3"].run("hamgr app remove --yes", 600)
    wait_for(lambda: not any(node.read(SETTINGS) for node in site.nodes), "the files to go")
    assert not any(node.processes(r"notes serve|postgres -D.*app-crm") for node in site.nodes)
    app.install()
    assert app.password == password
    assert "kept" in session.records() and session.download(name) == b"kept"


def test_second_application_has_its_own_data(app: App) -> None:
    shop = App(app.cluster, app.product, "shop", vip="")
    # Without an address, it would need the ports that the first application has.
    refused = app.cluster.site["n1"].attempt(shop.install_command(), INSTALL_S)
    assert refused.returncode == 1
    shop.vip = "10.0.0.101"
    app.cluster.site["n1"].run(f"mkdir -p {STORAGE}/shop")
    with app.judged() as staff:
        shop.install(f"--backup {STORAGE}/shop")
        shop.log_in().write("only-in-shop")
    staff.assert_no_failure()
    assert shop.log_in().records() == {"only-in-shop"} and shop.password != app.password
    assert "only-in-shop" not in app.log_in().records()
    app.cluster.site["n1"].run("hamgr app remove shop --yes", 600)


def test_added_node_gets_everything(app: App) -> None:
    cluster, n1 = app.cluster, app.cluster.site["n1"]
    session = app.log_in()
    name = session.upload(b"before")
    cluster.prepare(n4 := cluster.site.add(4, {}))
    n1.run(f"hamgr node add n4 {n4.address} --ssh --yes", INSTALL_S)
    cluster.wait_healthy()
    assert n4.read(SETTINGS) == n1.read(SETTINGS)
    assert n4.run(f"hamgr app run -- cat {{{{files}}}}/uploads/{name}") == "before"
    n1.run("hamgr switchover crm-db --to n4 --yes")
    session.write("on n4")


def test_without_an_address_every_node_serves(app: App) -> None:
    site = app.cluster.site
    app.log_in().write("everywhere")
    site["n1"].run("hamgr app remove --yes", 600)
    app.vip = ""
    app.install()
    app.cluster.wait_healthy()
    assert all("everywhere" in app.log_in(node).records() for node in site.nodes)
