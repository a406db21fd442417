"""How each application is installed and operated on one server, without hamgr."""

import hashlib
import json
import shlex
import shutil
from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar

from tests.bench.app import data
from tests.bench.app.load import Request
from tests.integration.app import products
from tests.integration.app.single_servers import HOST, PASSWORD, PSQL, SingleWordpress
from tests.integration.app.users import Browser
from tests.integration.install.nodes import Node

COMMAND_S = 6 * 3600
"""The limit for a command whose duration depends on the amount of data."""
PAGE_RECORDS = 20
_FILES = Path(__file__).with_name("files")


class Application(ABC):
    """An application. Its commands are shell scripts for root on the plain server."""

    product: ClassVar[products.Product]
    units: ClassVar[str]
    user: ClassVar[str]
    files: ClassVar[str]
    """The directory of the uploads on the plain server."""
    shared_files: ClassVar[str]
    """The same directory under hamgr."""
    adoption_options: ClassVar[str] = ""
    cache_cookie: ClassVar[str] = ""
    """The cookie with which each request reads 150 cache files, if the application has them."""
    slow_request_s: ClassVar[float]
    """With requests of this length, the workers are exhausted long before the processors are."""
    dump: ClassVar[str]
    """Writes the database to standard output."""
    load_dump: ClassVar[str]
    """Replaces the database with standard input."""
    migrate: ClassVar[str]
    commit: ClassVar[str]
    """Commits a change through a node's pooler, with the variables of a profile and $password."""

    @property
    def name(self) -> str:
        return self.product.profile

    def install_software(self, node: Node) -> None:
        """Add the code that every node needs."""
        self.product.install_software(node)

    @abstractmethod
    def install(self, node: Node) -> None:
        """Create the database, settings and units, as `SingleServer.install` does."""

    @abstractmethod
    def layout(self, number: int, digest: str) -> str:
        """See `data.Layout`."""

    @abstractmethod
    def import_rows(self, node: Node, generated: Path) -> None:
        """Add a row for each file and text. `generated` is their directory on the node."""

    @abstractmethod
    def page(self, browser: Browser) -> Request:
        """Return the request with which a user who has logged in lists PAGE_RECORDS records.

        The answer is a JSON array. An error must have another status than 200.
        """


class Odoo(Application):
    """Worker processes behind NGINX, as Odoo's guide to deployment advises."""

    product = products.Odoo()
    units = "odoo.service nginx.service"
    user = "odoo"
    files = "/var/lib/odoo/filestore/crm"
    shared_files = "/srv/hamgr/crm/filestore/crm"
    adoption_options = "--unit nginx.service"
    slow_request_s = 1
    _AS_USER = "runuser -u odoo -- env -C / ODOO_RC=/etc/odoo/odoo.conf"
    dump = f"{_AS_USER} pg_dump --format=custom --compress=0 crm"
    load_dump = (
        f"{_AS_USER} sh -ec 'dropdb crm; createdb -E UTF8 -T template0 crm; pg_restore -1 -d crm'"
    )
    migrate = f"{_AS_USER} odoo --no-http --stop-after-init --workers 0 --update all"
    commit = (
        "env PGPASSWORD=$password /usr/lib/postgresql/*/bin/psql -X -h {{database.host}} "
        "-p {{database.port}} -U {{database.user}} {{database.name}} "
        "-c 'UPDATE res_country SET write_date = now() WHERE id = 1'"
    )

    def install(self, node: Node) -> None:
        node.write("/etc/odoo/odoo.conf", (_FILES / "odoo.conf").read_text())
        node.write("/lib/systemd/system/odoo.service", (_FILES / "odoo.service").read_text())
        node.write("/etc/nginx/conf.d/odoo.conf", (_FILES / "nginx.conf").read_text())
        node.run(
            "useradd --system --create-home --home-dir /var/lib/odoo odoo; "
            f"{PSQL} \"CREATE ROLE odoo LOGIN CREATEDB PASSWORD '{PASSWORD}'\" "
            "-c \"CREATE DATABASE crm OWNER odoo ENCODING 'UTF8' TEMPLATE template0\""
        )
        # Odoo needs minutes to initialize a database, so that is done once for each version.
        release = node.run("cat /usr/lib/python3/dist-packages/odoo/release.py; pg_dump --version")
        cached = data.CACHE / f"odoo-{hashlib.sha256(release.encode()).hexdigest()[:16]}.tar"
        if cached.exists():
            node.run(f"tar -C /var/lib/odoo -xf {data.MOUNT / cached.name}")
            node.run(f"{self.load_dump} </var/lib/odoo/dump", COMMAND_S)
        else:
            self._initialize(node, cached)

    def _initialize(self, node: Node, cached: Path) -> None:
        script = f'env.ref("base.user_admin").password = "{PASSWORD}"; env.cr.commit()'
        node.run(
            f"{self._AS_USER} odoo --no-http --stop-after-init --workers 0 --init crm; "
            f"echo '{script}' | {self._AS_USER} odoo shell --no-http --workers 0; "
            f"{self.dump} >/var/lib/odoo/dump; tar -C /var/lib/odoo -cf new.tar dump filestore",
            COMMAND_S,
        )
        unfinished = cached.with_suffix(".unfinished")
        shutil.move(node.file("new.tar"), unfinished)
        unfinished.rename(cached)

    def layout(self, number: int, digest: str) -> str:
        return f"{digest[:2]}/{digest}"

    def import_rows(self, node: Node, generated: Path) -> None:
        script = f"""
            CREATE TEMPORARY TABLE files (path text, size integer);
            CREATE TEMPORARY TABLE texts (body text);
            \\copy files FROM {generated / data.NAMES}
            \\copy texts FROM {generated / data.TEXTS}
            INSERT INTO ir_attachment (name, type, store_fname, checksum, file_size)
                SELECT path, 'binary', path, right(path, 40), size FROM files;
            INSERT INTO mail_message (message_type, body) SELECT 'comment', body FROM texts;
            ANALYZE;
        """
        psql = f"{self._AS_USER} psql -X --set=ON_ERROR_STOP=1 crm"
        node.run(f"{psql} <<<{shlex.quote(script)}", COMMAND_S)

    def page(self, browser: Browser) -> Request:
        fields = ["name", "contact_name", "email_from", "user_id", "stage_id", "expected_revenue"]
        keywords = {"fields": fields, "limit": PAGE_RECORDS}
        # /web/dataset reports errors with status 200, which h2load would count as successes.
        # /json/2 does not, but it accepts a session's cookie only with these headers.
        headers = {
            "Content-Type": "application/json",
            "Sec-Fetch-Dest": "document",
            "Sec-Fetch-Mode": "navigate",
            "Sec-Fetch-Site": "same-origin",
            "Sec-Fetch-User": "?1",
        }
        return Request("/json/2/crm.lead/search_read", json.dumps(keywords).encode(), headers)


class Wordpress(Application):
    """Apache with mod_php and MariaDB, as Debian's package sets them up."""

    product = products.Wordpress()
    units = "apache2.service"
    user = "www-data"
    files = SingleWordpress.files
    shared_files = "/srv/hamgr/crm/uploads"
    cache_cookie = "cache"
    slow_request_s = 5
    dump = "mariadb-dump --single-transaction blog"
    load_dump = "mariadb blog"
    migrate = f"runuser -u www-data -- env HTTP_HOST={HOST} php /srv/migrate.php"
    commit = (
        "env MYSQL_PWD=$password mariadb -h {{database.host}} -P {{database.port}} "
        "-u {{database.user}} {{database.name}} "
        "-e 'UPDATE wp_terms SET term_group = term_group + 1'"
    )

    def install_software(self, node: Node) -> None:
        super().install_software(node)
        plugins = f"{products.Wordpress.CONTENT}/mu-plugins"
        node.write(f"{plugins}/cache.php", (_FILES / "cache.php").read_text())

    def install(self, node: Node) -> None:
        SingleWordpress().install(node)
        node.run(f"install -d -o {self.user} {products.Wordpress.CONTENT}/cache")
        node.write("/srv/migrate.php", (_FILES / "migrate.php").read_text())
        permalinks = "<Directory /usr/share/wordpress>\nFallbackResource /index.php\n</Directory>\n"
        node.write("/etc/apache2/conf-enabled/permalinks.conf", permalinks)

    def layout(self, number: int, digest: str) -> str:
        year, month = divmod(number % 120, 12)
        return f"{2015 + year}/{month + 1:02}/document-{number}.pdf"

    def import_rows(self, node: Node, generated: Path) -> None:
        script = f"""
            LOAD DATA LOCAL INFILE '{generated / data.NAMES}' INTO TABLE wp_posts (guid, @size)
                SET post_type = 'attachment', post_status = 'inherit', post_name = MD5(guid),
                    post_mime_type = 'application/pdf';
            INSERT INTO wp_postmeta (post_id, meta_key, meta_value)
                SELECT ID, '_wp_attached_file', guid FROM wp_posts WHERE post_type = 'attachment';
            LOAD DATA LOCAL INFILE '{generated / data.TEXTS}' INTO TABLE wp_comments
                (comment_content);
            ANALYZE TABLE wp_posts, wp_postmeta, wp_comments;
        """
        node.run(f"mariadb --local-infile blog -e {shlex.quote(script)}", COMMAND_S)

    def page(self, browser: Browser) -> Request:
        nonce = browser.request("/wp-admin/admin-ajax.php?action=rest-nonce").decode()
        path = f"/?rest_route=/wp/v2/posts&status=draft&per_page={PAGE_RECORDS}"
        return Request(path, headers={"X-WP-Nonce": nonce})


APPLICATIONS: dict[str, Application] = {"odoo": Odoo(), "wordpress": Wordpress()}
