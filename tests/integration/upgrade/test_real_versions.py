"""Upgrades of real applications on one node, judged in Chromium.

Each broken variant fails only in production, after it has changed the schema. It recognizes the
rehearsal by the copy's network, which has only a loopback interface.
"""

import secrets
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.integration.app.harness import INSTALL_S, LOCAL_BACKUP, App, fresh_machines
from tests.integration.app.products import Creme, Odoo, OdooSession, Wordpress
from tests.integration.app.real_browser import logged_in
from tests.integration.install import images
from tests.integration.install.nodes import Node
from tests.integration.postgresql import application_cache as cache
from tests.integration.upgrade.versions import upgrade
from tests.integration.upgrade.wordpress_packages import VERSION

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

FAILURE = "halfway"
IS_PRODUCTION = "len(__import__('socket').if_nameindex()) > 1"


def fail_and_succeed(app: App, broken: str, working: str, version: Callable[[], str]) -> None:
    """Upgrade with both options. The logins, records and files must outlast both upgrades."""
    node = app.cluster.site.nodes[0]
    session = app.log_in()
    old = version()
    files = dict[str, str]()
    with logged_in(app) as user:
        for options, status in ((broken, 1), (working, 0)):
            app.cluster.wait_healthy()
            reference = secrets.token_hex(6)
            session.write(reference)
            files[reference] = session.upload(reference.encode())
            assert (FAILURE in upgrade(node, options, status)) == bool(status)
            assert (version() == old) == bool(status)
            for each, name in files.items():
                user.assert_sees(each)
                assert session.download(name) == each.encode()
        session.write("afterwards")
        user.assert_sees("afterwards")
    app.cluster.wait_healthy()


class OldCreme(Creme):
    """Version 2.7, beside the present one."""

    PREFIX = Path("/opt/creme-2.7")
    options = f"--set settings.prefix={PREFIX}"

    def shared(self) -> list[Path]:
        text = b"creme-crm[pgsql]==2.7.*\ngunicorn==27.*\n"
        cached = cache.locate("creme", text)
        requirements = cached.dump.with_name("requirements.txt")
        requirements.write_bytes(text)
        install = partial(cache.install, cached, requirements, self.PREFIX)
        cache.complete(cached, [(cached.environment, "installing", install)], lambda _: None)
        return [*super().shared(), Path(f"{cached.environment}:{self.PREFIX}")]


def test_creme() -> None:
    with fresh_machines(OldCreme()) as cluster:
        cluster.app.install(LOCAL_BACKUP)
        node = cluster.site.nodes[0]
        defect = f"'creme_populate' in sys.argv and {IS_PRODUCTION} and sys.exit('{FAILURE}')"
        node.write("/etc/creme/broken", f"import sys\n{defect}\n")
        own = "/etc/creme/creme_settings.py"
        working = "--set settings.prefix=/opt/creme"
        broken = f"{working} --install 'cp /etc/creme/broken {own}' --revert 'rm -f {own}'"
        version = partial(node.run, "hamgr app run -- sh {{directory}}/version.sh")
        fail_and_succeed(cluster.app, broken, working, version)
        assert version().startswith("2.8")


class TwoWordpresses(Wordpress):
    """Has the packages of Debian 12 and 13 in /opt/packages."""

    def shared(self) -> list[Path]:
        cached = cache.locate("wordpress", b"bookworm trixie")
        step = (cached.environment, "downloading", partial(self._download, cached.environment))
        cache.complete(cached, [step], lambda _: None)
        return [Path(f"{cached.environment}:/opt/packages")]

    @staticmethod
    def _download(target: Path) -> None:
        further = {"bookworm": ("libjs-lodash", "javascript-common"), "trixie": ()}
        with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
            for release, names in further.items():
                directory = Path(scratch, "all", release)
                images.private_apt(
                    directory, release, "download", "wordpress", "php-getid3", *names
                )
            Path(scratch, "all").rename(target)

    def install_software(self, node: Node) -> None:
        node.write("/etc/dpkg/dpkg.cfg.d/fast", "force-unsafe-io\n")
        node.run("dpkg --skip-same-version -i /opt/packages/bookworm/*.deb")
        super().install_software(node)


def test_wordpress() -> None:
    with fresh_machines(TwoWordpresses()) as cluster:
        cluster.app.install(LOCAL_BACKUP)
        node = cluster.site.nodes[0]
        defect = f"count(net_get_interfaces()) > 1 && die('{FAILURE}');"
        node.write("/opt/defect.sed", f"/^\\tupdate_option( 'db_version'/i {defect}\n")
        damage = "sed -i -f /opt/defect.sed /usr/share/wordpress/wp-admin/includes/upgrade.php"
        install = "dpkg -i /opt/packages/trixie/*.deb"
        revert = "--revert 'dpkg -i /opt/packages/bookworm/*.deb'"
        broken = f"--install '{install}; {damage}' {revert}"
        version = partial(node.run, VERSION)
        fail_and_succeed(cluster.app, broken, f"--install '{install}' {revert}", version)


def odoo_module(node: Node, version: int, column: str, defect: str = "") -> str:
    """Write a module that adds a column to leads, and return the option that selects it."""
    directory = f"/opt/modules-{version}"
    manifest = {"name": "Codes", "version": f"{version}.0", "depends": ["crm"], "author": "hamgr"}
    files = {
        "__manifest__.py": repr(manifest),
        "__init__.py": "from odoo import fields, models\n"
        f"class Lead(models.Model):\n    _inherit = 'crm.lead'\n    {column} = fields.Char()\n",
        f"migrations/{version}.0/pre-rename.py": "def migrate(cr, version):\n"
        f"    cr.execute('ALTER TABLE crm_lead RENAME old_code TO {column}')\n    {defect}\n",
    }
    for name, text in files.items():
        node.write(f"{directory}/codes/{name}", text)
    return f"--modules {directory}"


def test_odoo() -> None:
    with fresh_machines(Odoo()) as cluster:
        cluster.app.install(LOCAL_BACKUP)
        node = cluster.site.nodes[0]
        cluster.wait_healthy()
        upgrade(node, odoo_module(node, 1, "old_code"))
        activate = "hamgr app run -- odoo --no-http --stop-after-init --init codes"
        node.run(f"hamgr app stop --yes; {activate}; hamgr app start --yes", INSTALL_S)
        session = cluster.app.log_in()
        assert isinstance(session, OdooSession)
        lead = session.call("crm.lead", "create", {"name": "coded", "old_code": "A-17"})

        def column() -> str:
            (name,) = session.call("crm.lead", "fields_get", ["old_code", "new_code"])
            assert session.call("crm.lead", "read", [lead], [name])[0][name] == "A-17"
            return str(name)

        defect = f"cr.commit(); assert not {IS_PRODUCTION}, '{FAILURE}'"
        broken = odoo_module(node, 2, "new_code", defect)
        fail_and_succeed(cluster.app, broken, odoo_module(node, 3, "new_code"), column)
