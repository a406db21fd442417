"""The small application goes through each procedure once, from its adoption to a new site.

The tests share one cluster, and each needs those before it. The suites `backup` and `upgrade` have
the further cases.
"""

from collections.abc import Iterator

import pytest

from tests.integration.app.adoption import Adoption
from tests.integration.app.backups import (
    Ledger,
    last_drill,
    lose_attachment,
    moment,
    restore_command,
)
from tests.integration.app.harness import INSTALL_S, SITE_AUTHORITY, TIMING, App, formed_cluster
from tests.integration.app.products import Notes
from tests.integration.app.single_servers import PASSWORD, PEM, SingleNotes
from tests.integration.install.nodes import STORAGE, wait_for
from tests.integration.upgrade.versions import (
    UPGRADE_S,
    Versions,
    assert_only_maintenance,
    confirmed_downgrade,
    upgrade,
)

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

REPOSITORY = STORAGE / "backups"
RESTORE_S = 900
RETURN_S = 500


@pytest.fixture(scope="module")
def formed() -> Iterator[App]:
    with formed_cluster(Notes()) as cluster:
        cluster.app.password = PASSWORD
        yield cluster.app


@pytest.fixture
def app(formed: App) -> Iterator[App]:
    formed.cluster.site.heal()
    yield formed
    print(formed.cluster.journals())  # noqa: T201 - pytest shows this only for a failed test


def test_database_that_does_not_start_under_hamgr_returns_to_debian(app: App) -> None:
    adoption = Adoption(app, SingleNotes())
    adoption.start_single_server()
    node = app.cluster.site.nodes[0]
    session = adoption.log_in()
    session.write("before-return")
    fault = "/run/systemd/system/hamgr-server-crm-db:db.service.d"
    node.run(
        f"mkdir -p {REPOSITORY} {fault}; "
        f"printf '[Service]\\nExecStartPre=/bin/false\\n' >{fault}/fault.conf; "
        "systemctl daemon-reload"
    )
    try:
        result = node.attempt(
            adoption.command(f"--backup {REPOSITORY} --timeout 200 2>&1"), RETURN_S
        )
    finally:
        node.run(f"rm -r {fault}; systemctl daemon-reload")
    print(result.stdout)  # noqa: T201 - pytest shows this only for a failed test
    assert result.returncode == 1
    # Debian's own file has comments, so this text shows that hamgr had taken the server.
    assert node.run("cat /etc/postgresql/*/main/start.conf").strip() == "auto"
    node.run("systemctl is-active postgresql@$(ls /etc/postgresql)-main")
    adoption.log_in().write("after-return")
    assert {"before-return", "after-return"} <= session.records()


def test_adoption_finishes_by_itself_after_a_power_cut_at_its_cutover(app: App) -> None:
    adoption = Adoption(app, SingleNotes())
    adoption.start_single_server()
    app.cluster.site.nodes[0].run(f"mkdir -p {REPOSITORY}")
    with adoption.judged():
        adoption.cut_power_at_cutover(f"--backup {REPOSITORY}")


def test_restore_returns_records_and_files(app: App) -> None:
    wait_for(lambda: last_drill(app), "the first drill", RESTORE_S)
    ledger, at = lose_attachment(app)
    app.cluster.site.nodes[1].run(restore_command(at), RESTORE_S)
    ledger.assert_state(app.log_in(), at)
    app.cluster.wait_healthy()


def test_upgrade_with_a_migration_loses_nothing(app: App) -> None:
    versions = Versions(app)
    app.log_in().write("before-upgrade")
    with app.judged() as staff:
        upgrade(app.cluster.site.nodes[0], versions.by_setting)
    assert_only_maintenance(staff)
    versions.assert_serving(versions.new)


def test_broken_migration_returns_to_the_former_version_and_data(app: App) -> None:
    versions = Versions(app, defect="half")
    nodes = app.cluster.site.nodes
    with app.judged() as staff:
        upgrade(nodes[2], versions.by_commands, status=1)
    assert any("removed the old data" in node.journal() for node in nodes)
    assert_only_maintenance(staff)
    versions.assert_serving(versions.old)


def test_downgrade_discards_only_later_work(app: App) -> None:
    node = app.cluster.site.nodes[0]
    session = app.log_in()
    session.write("after-upgrade")
    node.run(confirmed_downgrade(node), UPGRADE_S)
    app.cluster.wait_healthy()
    assert {"before-upgrade", "after-upgrade"} & session.records() == {"before-upgrade"}
    Versions(app).assert_serving("1.0")


def test_new_site_has_the_data_of_the_backups(app: App) -> None:
    site = app.cluster.site
    first = site.nodes[0]
    ledger = Ledger()
    session = app.log_in()
    ledger.write(session)
    ledger.upload(session)
    at = moment()
    first.run("hamgr app backup; hamgr app backup --list", RESTORE_S)
    kept = {path: first.read(path) for path in (SITE_AUTHORITY, PEM)}
    kept["passphrase"] = first.read("/etc/hamgr/crm-backup.key")

    site.power_off()
    for node in site.nodes:
        site.discard(node)
        site.add(node.number, {})
    site.each(app.cluster.prepare)
    for path, text in kept.items():
        first.write(path, text, 0o600)
    nodes = " ".join(f"--node {node}={node.address}" for node in site.nodes)
    first.run(
        f"hamgr init --from-backup {REPOSITORY} {nodes} --ssh --timing {TIMING} --old-site-down "
        "--set backup.encryption_key_file=passphrase",
        INSTALL_S,
    )
    ledger.assert_state(app.log_in(), at)
    app.cluster.wait_healthy()
