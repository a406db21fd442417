"""`hamgr app upgrade` with a shipped profile, on MariaDB, with Debian packages."""

import time
from collections.abc import Iterator

import pytest

from tests.integration.app.harness import App, formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.integration.app.users import Staff
from tests.integration.install.nodes import STORAGE

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

UPGRADE_S = 1500
VERSION = "dpkg-query --show --showformat='${Version}' wordpress"
CONFFILE, EDIT = "/etc/wordpress/htaccess", "# The administrator's line"
REPACK = f"""
cd $(mktemp -d -p /var/tmp); trap 'rm -rf $PWD' EXIT; chmod 755 .; mkdir DEBIAN
dpkg -L wordpress | grep -v -e '^/var/lib/wordpress/wp-content/' -e '^/.$' |
    tar -c --no-recursion --ignore-failed-read -T - 2>/dev/null | tar -x
install -d -o www-data -g www-data var/lib/wordpress/wp-content/uploads
sed -i "/{EDIT}/d" .{CONFFILE}
for name in postinst triggers; do cp /var/lib/dpkg/info/wordpress.$name DEBIAN/$name; done
echo {CONFFILE} >DEBIAN/conffiles
dpkg -s wordpress | grep -E '^(Package|Architecture|Maintainer|Version|Description):' |
    tee DEBIAN/control
build() {{ dpkg-deb -Zzstd -z1 --build . {STORAGE}/wordpress_$1.deb; }}
code=usr/share/wordpress
"""
"""Puts the installed package's files into the present directory."""
MIGRATION = r"""
old=$(grep -om1 'post_content_filtered\w*' $code/wp-admin/includes/schema.php)
grep -rl --include='*.php' $old $code | xargs sed -i "s/$old/${old}_/g"
sed -i -E 's/^(\$wp_db_version = [0-9]+)/\1 + 1/' $code/wp-includes/version.php
sed -i -e '/ADDED$/d' -e "/^\tupdate_option( 'db_version'/i \
    \$GLOBALS['wpdb']->query('CREATE TABLE $old (id int PRIMARY KEY)') or die('table'); // ADDED\n\
    \$GLOBALS['wpdb']->query('ALTER TABLE wp_posts DROP $old') or die('column'); // ADDED" \
    $code/wp-admin/includes/upgrade.php
"""
"""Replaces a column, so that neither version can save a post with the other's schema."""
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


class Packages:
    """The installed package and a next one, on storage that all nodes have."""

    def __init__(self, app: App, change: str) -> None:
        app.cluster.wait_healthy()
        self._nodes = app.cluster.site.nodes
        self.old = self._nodes[0].run(VERSION)
        self.new = f"{self.old.partition('+test')[0]}+test{int(time.time())}"
        self._nodes[0].run(
            f"{REPACK}\ntest -e {self.file(self.old)} || build {self.old}\n{change}\n"
            f"sed -i 's/^Version:.*/Version: {self.new}/' DEBIAN/control; build {self.new}"
        )

    @staticmethod
    def file(version: str) -> str:
        return f"{STORAGE}/wordpress_{version}.deb"

    def upgrade(self, options: str = "", status: int = 0) -> str:
        install, revert = (f"dpkg -i {self.file(each)}" for each in (self.new, self.old))
        command = f"hamgr app upgrade --yes --install '{install}' --revert '{revert}' {options}"
        result = self._nodes[-1].attempt(command, UPGRADE_S)
        print(output := result.stdout + result.stderr)  # noqa: T201 - shown only for a failed test
        assert result.returncode == status
        return output

    def installed(self) -> set[str]:
        return {node.run(VERSION) for node in self._nodes}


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
