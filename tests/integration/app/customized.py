"""Single servers with their own options, modules, proxy rules, cron entry and reporting client."""

import json
from abc import abstractmethod
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from tests.integration.app import mail_server
from tests.integration.app.harness import INSTALL_S
from tests.integration.app.products import Odoo, Wordpress
from tests.integration.app.single_servers import HOST, PASSWORD, PSQL, SingleServer, SingleWordpress
from tests.integration.app.users import Browser
from tests.integration.install.nodes import CLIENT_ADDRESS, Node

REGION = "north"
MAIL_PASSWORD = "7c1e-mail-90ab"
OFFICE = "192.0.2.0/24"
"""The only network that may use the restricted path."""
CRON_COMMAND = "/usr/local/bin/export-leads"
_FILES = Path(__file__).with_name("customized_files")
_PLAIN_ODOO = Path(__file__).parents[2] / "bench/app/files"


class ReportingLogin(NamedTuple):
    port: str
    user: str
    password: str


class CustomizedServer(SingleServer):
    """Adds the tasks that need the customizations. `session` comes from the product's `log_in`."""

    restricted_path: ClassVar[str]
    adoption_options: ClassVar[str]
    module: ClassVar[str]
    """The directory of a module that the database needs."""
    own_option: ClassVar[str]
    tuning: ClassVar[tuple[str, str]]
    """A query for a setting of the database server, and its result."""
    region_query: ClassVar[str]
    """Selects the custom field of the record whose ID follows."""
    deletion: ClassVar[str]
    own_login: ClassVar[ReportingLogin]

    @staticmethod
    def add_cron_entry(node: Node) -> None:
        node.write("/etc/cron.d/leads", f"0 3 1 1 * root {CRON_COMMAND}\n")

    @abstractmethod
    def admit_reporting(self, node: Node) -> None:
        """Create `own_login` on a server without hamgr."""

    @abstractmethod
    def reporting_client(self, address: str, login: ReportingLogin) -> list[str]:
        """Return a command that runs its further argument as SQL."""

    @abstractmethod
    def create_record(self, session: Any) -> tuple[int, str]:
        """Return the ID of a new record, and the value of its custom field."""

    @abstractmethod
    def print_record(self, browser: Browser, record: int) -> bytes:
        """Return the module's report."""

    @abstractmethod
    def send_mail(self, session: Any, browser: Browser, subject: str) -> None:
        """Have the application send a message at once."""


class CustomizedOdoo(CustomizedServer):
    """Odoo behind NGINX. Its role is a superuser, as many guides advise."""

    product, unit, files = Odoo(), "odoo.service", "/var/lib/odoo/filestore"
    restricted_path = "/xmlrpc/2/common"
    adoption_options = f"--unit nginx.service --restrict /xmlrpc={OFFICE}"
    module = "/opt/addons/regions"
    own_option = "default_region"
    tuning = ("SHOW work_mem", "24MB")
    region_query = "SELECT region FROM crm_lead WHERE id ="
    deletion = "BEGIN READ WRITE; DELETE FROM crm_lead WHERE id = 0"
    own_login = ReportingLogin("5432", "reports", PASSWORD)

    def install(self, node: Node) -> None:
        for file in (_FILES / "odoo_module").glob("*.*"):
            node.write(f"{self.module}/{file.name}", file.read_text())
        options = {
            "addons_path": "/usr/lib/python3/dist-packages/odoo/addons,/opt/addons",
            "smtp_server": CLIENT_ADDRESS,
            "smtp_port": mail_server.PORT,
            "smtp_user": "crm",
            "smtp_password": MAIL_PASSWORD,
            "email_from": "crm@example.com",
            "limit_time_real": 900,
            "unaccent": True,
            self.own_option: REGION,
        }
        plain = (_PLAIN_ODOO / "odoo.conf").read_text().replace("workers = 6", "workers = 2")
        lines = (f"{name} = {value}\n" for name, value in options.items())
        node.write("/etc/odoo/odoo.conf", plain + "".join(lines))
        node.write(f"/lib/systemd/system/{self.unit}", (_PLAIN_ODOO / self.unit).read_text())
        rules = (
            "proxy_cookie_flags ~ secure;\n"
            f"    location /xmlrpc {{ allow {OFFICE}; deny all; "
            "proxy_pass http://127.0.0.1:8069; }\n"
        )
        site = (_PLAIN_ODOO / "nginx.conf").read_text()
        node.write("/etc/nginx/conf.d/odoo.conf", site.replace("location", f"{rules}    location"))
        node.run(
            "useradd --system --create-home --home-dir /var/lib/odoo odoo; "
            f"{PSQL} \"CREATE ROLE odoo LOGIN SUPERUSER PASSWORD '{PASSWORD}'\" "
            "-c \"CREATE DATABASE crm OWNER odoo ENCODING 'UTF8' TEMPLATE template0\"; "
            "pg_conftool set work_mem 24MB; pg_conftool set max_connections 300; "
            "pg_conftool set shared_preload_libraries pg_stat_statements"
        )
        self.initialize(node)
        self.admit_reporting(node)
        self.add_cron_entry(node)
        node.run("systemctl enable --now nginx.service")

    @staticmethod
    def initialize(node: Node) -> None:
        odoo = "runuser -u odoo -- env -C / ODOO_RC=/etc/odoo/odoo.conf odoo"
        script = f'env.ref("base.user_admin").password = "{PASSWORD}"; env.cr.commit()'
        node.run(
            f"{odoo} --no-http --stop-after-init --workers 0 --init regions; "
            f"echo '{script}' | {odoo} shell --no-http --workers 0",
            INSTALL_S,
        )

    def admit_reporting(self, node: Node) -> None:
        rule = f"hostssl crm reports {CLIENT_ADDRESS}/32 scram-sha-256"
        node.run(
            f"{PSQL} 'CREATE ROLE reports' || true; "
            f"{PSQL} \"ALTER ROLE reports LOGIN PASSWORD '{PASSWORD}'\" "
            "-c 'GRANT SELECT ON crm_lead TO reports' crm; "
            f"echo '{rule}' >>$({PSQL} 'SHOW hba_file'); "
            f"{PSQL} \"ALTER SYSTEM SET listen_addresses = '*'\"; "
            f"systemctl restart postgresql@$({PSQL} 'SHOW cluster_name' | tr / -)"
        )

    def reporting_client(self, address: str, login: ReportingLogin) -> list[str]:
        server = f"{login.user}:{login.password}@{address}:{login.port}"
        return ["psql", f"postgresql://{server}/crm?sslmode=require&connect_timeout=10", "-XAtc"]

    def create_record(self, session: Any) -> tuple[int, str]:
        record = session.call("crm.lead", "create", {"name": "Custom"})
        return record, session.call("crm.lead", "read", [record], ["region"])[0]["region"]

    def print_record(self, browser: Browser, record: int) -> bytes:
        return browser.request(f"/report/text/regions.sheet/{record}")

    def send_mail(self, session: Any, browser: Browser, subject: str) -> None:
        values = {"subject": subject, "email_to": "to@example.com", "email_from": "crm@example.com"}
        mail = session.call("mail.mail", "create", values)
        session.call("mail.mail", "send", [mail], raise_exception=True)


class CustomizedWordpress(SingleWordpress, CustomizedServer):
    """WordPress with two plugins, whose Apache restricts one path and redirects another."""

    _REDIRECT = "Redirect gone /old-shop"
    restricted_path = "/xmlrpc.php"
    adoption_options = (
        f"--restrict {restricted_path}={OFFICE} --set 'apache_directives=[\"{_REDIRECT}\"]'"
    )
    module = f"{Wordpress.CONTENT}/plugins/regions"
    own_option = "DEFAULT_REGION"
    tuning = ("SELECT @@innodb_lock_wait_timeout", "77")
    region_query = "SELECT meta_value FROM wp_postmeta WHERE meta_key = 'region' AND post_id ="
    deletion = "DELETE FROM wp_posts WHERE ID = 0"
    own_login = ReportingLogin("3306", "reports", PASSWORD)

    def install(self, node: Node) -> None:
        super().install(node)
        for name in ("regions", "relay"):
            text = (_FILES / f"{name}.php").read_text()
            node.write(f"{Wordpress.CONTENT}/plugins/{name}/{name}.php", text)
        constants = {
            "SMTP_HOST": CLIENT_ADDRESS,
            "SMTP_PORT": mail_server.PORT,
            "SMTP_PASS": MAIL_PASSWORD,
            "SMTP_FROM": "crm@example.com",
            self.own_option: REGION,
        }
        file = f"/etc/wordpress/config-{HOST}.php"
        lines = (f"define('{name}', {value!r});\n" for name, value in constants.items())
        node.write(file, node.read(file) + "".join(lines))
        node.write(
            "/etc/apache2/conf-enabled/rules.conf",
            f"<Files xmlrpc.php>\n    Require ip {OFFICE}\n</Files>\n{self._REDIRECT}\n",
        )
        node.write(
            "/srv/activate.php",
            "<?php require '/usr/share/wordpress/wp-load.php';\n"
            "update_option('active_plugins', ['regions/regions.php', 'relay/relay.php']);\n",
        )
        php = f"env HTTP_HOST={HOST} php"
        node.run(f"runuser -u www-data -- {php} /srv/activate.php")
        entry = f"* * * * * www-data {php} /usr/share/wordpress/wp-cron.php\n"
        node.write("/etc/cron.d/blog", entry)
        node.write("/etc/mysql/conf.d/tuning.cnf", "[mysqld]\ninnodb_lock_wait_timeout = 77\n")
        self.admit_reporting(node)
        self.add_cron_entry(node)
        node.run("systemctl unmask cron; systemctl start cron")

    def admit_reporting(self, node: Node) -> None:
        node.write("/etc/mysql/mariadb.conf.d/90-remote.cnf", "[mysqld]\nbind_address = *\n")
        account = f"reports@'{CLIENT_ADDRESS}' IDENTIFIED BY '{PASSWORD}'"
        node.run(f'mariadb -e "GRANT SELECT ON blog.* TO {account}"; systemctl restart mariadb')

    def reporting_client(self, address: str, login: ReportingLogin) -> list[str]:
        server = (f"--host={address}", f"--port={login.port}", "--ssl", "--connect-timeout=20")
        account = (f"--user={login.user}", f"--password={login.password}")
        return ["mariadb", "--no-defaults", *server, *account, "blog", "-sNe"]

    def create_record(self, session: Any) -> tuple[int, str]:
        body = json.dumps({"title": "Custom"}).encode()
        post = session._call("posts", body, Content_Type="application/json")
        return post["id"], post["meta"]["region"]

    def print_record(self, browser: Browser, record: int) -> bytes:
        return browser.request(f"/wp-admin/admin-ajax.php?action=sheet&id={record}")

    def send_mail(self, session: Any, browser: Browser, subject: str) -> None:
        assert browser.request(f"/wp-admin/admin-ajax.php?action=mail&subject={subject}") == b"true"


CUSTOMIZED: dict[str, CustomizedServer] = {
    "odoo": CustomizedOdoo(),
    "wordpress": CustomizedWordpress(),
}
