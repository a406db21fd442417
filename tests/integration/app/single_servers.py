"""Applications as an administrator has installed them without hamgr, for `hamgr app adopt`."""

import json
from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar

from tests.integration.app.products import Notes, Product, Wordpress
from tests.integration.install.nodes import Node

HOST, PEM, PASSWORD = "crm.example.com", "/etc/site.pem", "old-password"
COOKIE = "5f0c9e71b3a8d246c17e90ab4d63f825"
"""hamgr masks a secret wherever it occurs in a command's output, so it must not be a word."""
PSQL = "runuser -u postgres -- env -C / psql -XAtc"


class SingleServer(ABC):
    """An application with its database on one node. It serves HOST on port 443, with PEM."""

    product: ClassVar[Product]
    unit: ClassVar[str]
    files: ClassVar[str]
    """The directory of the uploads."""
    database_process: ClassVar[str]
    """A pattern for the command line of its database server."""
    client: ClassVar[str]
    """A command that runs its further argument as SQL, with the application's login."""
    setting: ClassVar[tuple[str, str, str]]
    """A setting of the profile, a value with which the server does not start, and a good one."""

    @abstractmethod
    def install(self, node: Node) -> None:
        """Create the database, settings and unit. The administrator's password is PASSWORD."""


class SingleNotes(SingleServer):
    """The suite's own application, on PostgreSQL."""

    product, unit, files = Notes(), "notes.service", "/var/lib/notes"
    database_process = "bin/postgres -D"
    client = f"psql postgresql://crm:{PASSWORD}@127.0.0.1/crm -c"
    setting = ("greeting", "a\\q", "hello")

    def install(self, node: Node) -> None:
        self.create_database(node)
        node.run(f"install -o www-data -m 600 {PEM} /etc/notes.pem")
        node.run(f"install -d -o www-data {self.files}")
        self.write_settings(node, uploads=self.files, certificate="/etc/notes.pem")
        unit = self.unit_text("serve 443", 5432) + "[Install]\nWantedBy=multi-user.target\n"
        node.write(f"/etc/systemd/system/{self.unit}", unit)

    @staticmethod
    def create_database(node: Node) -> None:
        node.run(
            f"{PSQL} \"CREATE ROLE crm LOGIN PASSWORD '{PASSWORD}'\" "
            "-c 'CREATE DATABASE crm OWNER crm'; "
            f"export PGHOST=127.0.0.1 PGUSER=crm PGPASSWORD={PASSWORD}; "
            f"printf {PASSWORD} | notes initialize"
        )

    @staticmethod
    def write_settings(node: Node, **settings: str) -> None:
        node.write("/etc/notes.json", json.dumps({"cookie": COOKIE, "greeting": "hi", **settings}))

    @staticmethod
    def unit_text(arguments: str, database_port: int) -> str:
        return (
            f"[Service]\nExecStart=/usr/local/bin/notes {arguments}\nUser=www-data\n"
            "AmbientCapabilities=CAP_NET_BIND_SERVICE\nEnvironment=NOTES_CONFIG=/etc/notes.json "
            f"PGHOST=127.0.0.1 PGPORT={database_port} PGUSER=crm PGPASSWORD={PASSWORD}\n"
        )


class SingleWordpress(SingleServer):
    """WordPress on MariaDB, with the files that Debian's example and setup-mysql create."""

    product, unit, files = Wordpress(), "apache2.service", f"{Wordpress.CONTENT}/uploads"
    database_process = "^/usr/sbin/mariadbd"
    client = f"mariadb --user=blog --password={PASSWORD} blog -e"
    setting = ("upload_limit", "two words", "64M")
    _FILES = Path(__file__).with_name("wordpress")

    def install(self, node: Node) -> None:
        constants = {"DB_NAME": "blog", "DB_USER": "blog", "DB_PASSWORD": PASSWORD}
        constants |= {"DB_HOST": "localhost", "SECRET_KEY": "old-key", "DISABLE_WP_CRON": "1"}
        lines = (f"define('{name}', '{value}');\n" for name, value in constants.items())
        node.write(f"/etc/wordpress/config-{HOST}.php", "<?php\n" + "".join(lines))
        node.write("/etc/apache2/sites-enabled/blog.conf", (self._FILES / "site.conf").read_text())
        # Unlike a disk, the node's overlay file system cannot rename a directory of its image.
        node.run(f"rmdir {self.files}; install -d -o www-data -g www-data {self.files}")
        node.write("/srv/install.php", (self._FILES / "install.php").read_text())
        node.run(
            'mariadb -e "CREATE DATABASE blog; GRANT ALL ON blog.* TO blog@localhost '
            f"IDENTIFIED BY '{PASSWORD}'\"; a2enmod ssl; "
            f"runuser -u www-data -- env HTTP_HOST={HOST} php /srv/install.php {PASSWORD}"
        )


SINGLE_SERVERS: dict[str, SingleServer] = {"notes": SingleNotes(), "wordpress": SingleWordpress()}
