"""Builds further versions of Debian's WordPress package on a node."""

import time

from tests.integration.app.harness import App
from tests.integration.install.nodes import STORAGE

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
