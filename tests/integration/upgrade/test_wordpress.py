"""`hamgr app upgrade` with a shipped profile, on MariaDB, with Debian packages."""

from collections.abc import Iterator

import pytest

from tests.integration.app.harness import App, formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.integration.app.users import Staff
from tests.integration.install.nodes import STORAGE
from tests.integration.upgrade.wordpress_packages import CONFFILE, EDIT, MIGRATION, Packages

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

DEFECTS = {
    # The copy has only a loopback interface, so the rehearsal succeeds.
    "half": r"""sed -i "/^\tupdate_option( 'db_version'/i count(net_get_interfaces()) > 1 && \
        die('halfway');" $code/wp-admin/includes/upgrade.php""",
    # WordPress continues after a statement that the database has refused.
    "refused": r"""sed -i -E "s/(post_content_filtered\w*) longtext/\1 int default 'x'/" \
        $code/wp-admin/includes/schema.php""",
}
three_nodes = pytest.mark.parametrize("app", [3], indirect=True)


@pytest.fixture(scope="module", params=[1])
def app(request: pytest.FixtureRequest) -> Iterator[App]:
    with formed_cluster(PRODUCTS["wordpress"], request.param) as cluster:
        for node in cluster.site.nodes:  # Flushing each of the package's files takes a minute.
            node.write("/etc/dpkg/dpkg.cfg.d/fast", "force-unsafe-io\n")
        cluster.site.nodes[0].run(f"mkdir -p {STORAGE}/backups")
        cluster.app.install(f"--backup {STORAGE}/backups")
        yield cluster.app


def assert_only_maintenance(staff: Staff) -> None:
    """A server with the wrong schema would answer with status 500."""
    errors = [each.error for each in staff.requests if each.error]
    assert errors and [each for each in errors if "status 503" not in each] == []


@three_nodes
def test_upgrade_without_a_migration_fails_no_request_and_keeps_edits(app: App) -> None:
    packages, site = Packages(app, f"echo '# A new line' >>.{CONFFILE}"), app.cluster.site
    site.each(lambda node: node.run(f'echo "{EDIT}" >>{CONFFILE}'))
    with app.judged() as staff:
        packages.upgrade("--no-migration")
    staff.assert_no_failure()
    assert packages.installed() == {packages.new}
    assert all(EDIT in node.read(CONFFILE) for node in site.nodes)


@three_nodes
def test_refused_statement_ends_the_upgrade_in_the_rehearsal(app: App) -> None:
    packages = Packages(app, MIGRATION + DEFECTS["refused"])
    with app.judged() as staff:
        assert "post_content_filtered" in packages.upgrade("--rehearse", status=1)
    staff.assert_no_failure()
    assert packages.installed() == {packages.old}


def test_failed_migration_returns_to_the_old_version(app: App) -> None:
    packages = Packages(app, MIGRATION + DEFECTS["half"])
    with app.judged() as staff:
        assert "halfway" in packages.upgrade(status=1)
    assert_only_maintenance(staff)
    assert packages.installed() == {packages.old}


def test_migration_succeeds_after_a_failed_one(app: App) -> None:
    """It would fail if the former test had left its table."""
    packages = Packages(app, MIGRATION)
    with app.judged() as staff:
        packages.upgrade()
    assert_only_maintenance(staff)
    assert packages.installed() == {packages.new}
