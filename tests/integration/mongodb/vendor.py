"""MongoDB on installed nodes. Its unit and files have the settings of MongoDB's package."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, ClassVar

from tests.integration.drills.crm_site import PACKAGES
from tests.integration.install.nodes import Node, wait_for
from tests.soak.database import example
from tests.soak.self_electing import TLS, Mongodb
from tests.support.databases import adoption, mongodb
from tests.support.databases.product import PASSWORD
from tests.support.databases.three_members import Standalone

KEY = "OnlyForTests"
KEY_SECRET = 'key = "/etc/hamgr/mongodb.key", '
CONFIG_FILE = 'config_file = "/etc/mongod.conf"\n'
UNIT = """\
[Service]
User=mongodb
ExecStart=/usr/bin/mongod --config /etc/mongod.conf
RuntimeDirectory=mongodb
LimitNOFILE=64000
[Install]
WantedBy=multi-user.target
"""
OPTIONS = """\
storage:
  dbPath: /var/lib/mongodb
  directoryPerDB: true
  wiredTiger: {engineConfig: {cacheSizeGB: 0.25}}
systemLog: {destination: file, logAppend: true, path: /var/log/mongodb/mongod.log, quiet: true}
"""
STANDALONE_OPTIONS = f"""\
security:
  authorization: enabled
net:
  bindIp: 0.0.0.0
  tls:
    mode: requireTLS
    CAFile: {TLS}/ca.pem
    certificateKeyFile: {TLS}/server.both
    allowConnectionsWithoutCertificates: true
"""
SET_OPTIONS = """\
net: {port: 27017, bindIp: 0.0.0.0}
security: {keyFile: /etc/mongod.key}
replication: {replSetName: crm, oplogSizeMB: 64}
"""


class VendorMongodb(adoption.Adopted, Mongodb):
    data_volume, vendor_unit = "/var/lib/mongodb", "mongod.service"
    packages: ClassVar[tuple[str, ...]] = PACKAGES  # This image has HAProxy.

    def prepare(self, node: Node) -> None:
        self.install_files(node, OPTIONS + SET_OPTIONS)
        node.run("systemctl enable --now mongod")

    def install_files(self, node: Node, options: str) -> None:
        node.run("systemctl disable --now postgresql")
        node.write("/etc/mongod.conf", options)
        node.write("/usr/lib/systemd/system/mongod.service", UNIT)
        node.write("/etc/hamgr/mongodb.password", f"{PASSWORD}\n", 0o600)
        for file in ("/etc/mongod.key", "/etc/hamgr/mongodb.key"):
            node.write(file, f"{KEY}\n", 0o600)
        node.run(
            "useradd -r mongodb; mkdir /var/log/mongodb; "
            "chown -R mongodb: /var/lib/mongodb /var/log/mongodb /etc/mongod.key; "
            f"ln -s {self.product.program} /usr/bin/mongod"
        )

    @contextmanager
    def client(self, node: Node, **options: Any) -> Iterator[mongodb.Client]:
        with self.on(node), self.product.connect("127.0.0.1", self.product.port, **options) as c:
            yield c

    def set_up_by_hand(self) -> None:
        for node in self.nodes:
            adoption.succeeds(node, "ss -ltn | grep -q :27017")
        first, port = self.nodes[0], self.product.port
        members = [{"_id": n, "host": f"{node}:{port}"} for n, node in enumerate(self.nodes)]
        with self.client(first, username=None, password=None) as c:
            c.admin.command("replSetInitiate", {"_id": "crm", "members": members})

        def is_elected(node: Node) -> bool:
            with self.client(node, username=None, password=None) as client:
                return bool(client.admin.command("hello")["isWritablePrimary"])

        self.create_accounts(
            wait_for(lambda: next(filter(is_elected, self.nodes), None), "a primary")
        )

    @contextmanager
    def writes_blocked(self, node: Node) -> Iterator[None]:
        data = node.file(self.data_volume)
        with self.on(node), self.product.writes_blocked(data, self.product.port):
            yield

    def create_accounts(self, primary: Node) -> None:
        with self.client(primary, username=None, password=None) as c:
            c.admin.command("createUser", "hamgr", pwd=PASSWORD, roles=["root"])
        self.create_schema(primary)

    def configuration(self) -> str:
        group = example(self.driver).replace("secrets = { ", "secrets = { " + KEY_SECRET)
        return f'{group}replica_set = "crm"\n{CONFIG_FILE}'

    def wait_healthy(self, *tolerated: str) -> None:
        # Unacknowledged writes of a failed primary are reported until an operator removes them.
        self.site.each(lambda node: node.run("rm -rf /var/lib/mongodb/rollback"))
        super().wait_healthy(*tolerated)


class StandaloneMongodb(Standalone, VendorMongodb):
    """The server requires TLS."""

    product: ClassVar[mongodb.Mongodb] = mongodb.Mongodb()

    def prepare(self, node: Node) -> None:
        self.install_files(node, OPTIONS + STANDALONE_OPTIONS)

    def set_up_by_hand(self) -> None:
        self.product.ca_file, first = self.issue_certificates(), self.nodes[0]
        first.run("systemctl enable --now mongod")
        adoption.succeeds(first, "ss -ltn | grep -q :27017")
        self.create_accounts(first)

    def configuration(self) -> str:
        return example(self.driver, {"oplogSize": 64}) + CONFIG_FILE + self.tls_keys()
