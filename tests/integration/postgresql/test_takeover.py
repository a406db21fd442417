"""Adopts Debian's running server, and takes a Patroni cluster over by the guide."""

import json
from pathlib import Path

import pytest

from tests.bench.crm import patroni
from tests.integration.install import guide
from tests.integration.install.cluster import NODES, install_package, status
from tests.integration.install.nodes import Node, fresh_nodes, wait_for
from tests.soak.database import example, running
from tests.soak.postgresql import Postgresql
from tests.support.databases import adoption

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

PAGE = "migrate-from-patroni.md"
CLIENT_RULE = "host all,replication all 10.0.0.0/24 scram-sha-256"
PATRONI_UNIT = f"""\
[Service]
User=postgres
ExecStart={patroni.ENVIRONMENT}/bin/patroni /etc/patroni/config.yml
KillMode=process
[Install]
WantedBy=multi-user.target
"""
STORE_UNIT = """\
[Service]
ExecStart=java -Xmx64m -XX:TieredStopAtLevel=1 -Dzookeeper.admin.enableServer=false \
-cp /usr/share/java/zookeeper.jar org.apache.zookeeper.server.ZooKeeperServerMain 2182 /var/lib/dcs
[Install]
WantedBy=multi-user.target
"""


class DebianServer(adoption.Adopted, Postgresql):
    owner = "n1"

    def set_up_by_hand(self) -> None:
        self.site[self.owner].run(
            f"cd /etc/postgresql/*/main; echo {CLIENT_RULE} >>pg_hba.conf; "
            "echo \"listen_addresses = '*'\" >>postgresql.conf"
        )
        self.site.each(lambda node: node.run("pg_ctlcluster $(ls /etc/postgresql) main start"))
        self.create_schema(self.site[self.owner])


class ServerOnLastNode(DebianServer):
    owner = "n3"


class PatroniCluster(adoption.Adopted, Postgresql):
    @classmethod
    def shared(cls) -> list[Path]:
        patroni.install()
        return [patroni.ENVIRONMENT]

    def prepare(self, node: Node) -> None:
        self.version = node.run("ls /etc/postgresql").strip()
        api, login = f"{node.address}:8009", {"password": "only-for-tests"}
        settings = {
            "scope": "crm",
            "name": node.name,
            "restapi": {"listen": api, "connect_address": api},
            "zookeeper": {"hosts": ["10.0.0.11:2182"]},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 9, "synchronous_mode": True},
                "initdb": [{"encoding": "UTF8"}, {"wal-segsize": "1"}],
            },
            "postgresql": {
                "listen": f"{node.address}:5432",
                "connect_address": f"{node.address}:5432",
                "data_dir": "/var/lib/postgresql/patroni",
                "bin_dir": f"/usr/lib/postgresql/{self.version}/bin",
                "use_pg_rewind": True,
                "basebackup": {"checkpoint": "fast"},
                "authentication": {
                    "superuser": {"username": "postgres", **login},
                    "replication": {"username": "replicator", **login},
                },
                "parameters": {"shared_buffers": "16MB"},
                "pg_hba": ["local all all peer", CLIENT_RULE],
            },
        }
        node.run(
            f"pg_dropcluster --stop {self.version} main; mkdir /etc/patroni; "
            f"ln -s {patroni.ENVIRONMENT}/bin/patronictl /usr/bin/"
        )
        node.write("/etc/patroni/config.yml", json.dumps(settings))
        node.write("/usr/lib/systemd/system/patroni.service", PATRONI_UNIT)
        if node.name == "n1":
            node.write("/etc/systemd/system/dcs.service", STORE_UNIT)
            node.run("systemctl enable --now dcs patroni")

    def set_up_by_hand(self) -> None:
        self.wait_patroni("Leader.*running", 1)
        self.site.each(lambda node: node.run("systemctl enable --now patroni"))
        self.wait_patroni("streaming", 2)
        self.create_schema(self.nodes[0])

    def wait_patroni(self, pattern: str, count: int) -> None:
        members = "patronictl -c /etc/patroni/config.yml list"
        adoption.succeeds(self.nodes[0], f"test $({members} | grep -c '{pattern}') = {count}")

    def follow(self, *headings: str) -> None:
        for command in (each for heading in headings for each in guide.section(PAGE, heading)):
            for name in command.nodes:
                self.site[name].run(command.text.replace("/15/", f"/{self.version}/"))


def test_debians_server_is_adopted_once_no_client_would_be_locked_out():
    with running(DebianServer) as cluster:
        lines = cluster.configuration().splitlines(keepends=True)
        wrong = "".join(line for line in lines if not line.startswith("pg_hba")) + "port = 5433\n"
        cluster.assert_refused(wrong, "pg_hba", "5433")
        result = cluster.apply(cluster.configuration())
        assert not result.returncode and "wal_log_hints" in result.stdout, result.stdout
        cluster.wait_replicating()
        cluster.assert_survives_power_cut()


def test_database_of_another_node_than_the_holder_is_adopted_after_a_switchover():
    def successor() -> object:
        return next(each for each in status(first)["groups"] if each["name"] == "crm")["successor"]

    with running(ServerOnLastNode) as cluster:
        first, owner = cluster.nodes[0], cluster.site[cluster.owner]
        group, header, service = cluster.configuration().partition("[[group.")
        for part in (group, header + service):
            first.write(adoption.FILE, first.read(adoption.FILE) + part, 0o600)
            first.run("hamgr config apply --yes --no-rollback")
            assert part != group or cluster.holder() != owner
        # A new service never moves a working group, and the empty database must not be promoted.
        wait_for(lambda: successor() == owner.name, "the node with the data to be the successor")
        first.run(f"hamgr switchover crm --to {owner} --yes")
        cluster.assert_recovered()
        assert cluster.holder() == owner
        cluster.wait_healthy()
        cluster.assert_survives_power_cut()


def test_patroni_is_taken_over_and_gets_the_database_back():
    with running(PatroniCluster) as cluster:
        first = cluster.nodes[0]
        cluster.follow("1. Describe the database")
        cluster.assert_refused("", "patroni.service")
        cluster.follow("2. Stop Patroni")
        cluster.wait_written()
        cluster.follow("3. Apply the configuration")
        cluster.wait_replicating()
        cluster.follow("4. Clean up")
        cluster.assert_survives_power_cut()

        # The way back must also work after Patroni's leader has been a replica.
        if cluster.holder() == first:
            first.run("hamgr switchover crm --yes")
            cluster.wait_replicating()
            cluster.wait_healthy()
        cluster.follow("Return to Patroni")
        cluster.wait_patroni("streaming", 2)
        cluster.assert_nothing_lost(first)
        cluster.site.each(Node.flush)
        cluster.site.power_off()
        cluster.site.heal()
        cluster.wait_written()


def test_init_refuses_a_server_that_it_could_not_adopt() -> None:
    with fresh_nodes(1, Postgresql.packages) as site:
        [node] = site.nodes
        install_package(node)
        node.write("crm.toml", NODES + example("postgresql"))
        restart = "pg_ctlcluster $(ls /etc/postgresql) main restart"
        node.run(f"pg_conftool set unix_socket_directories /run/postgresql,/tmp && {restart}")
        refused = node.attempt("hamgr init --from-file crm.toml")
        assert refused.returncode == 1 and "socket" in refused.stderr
        assert not node.file("/etc/hamgr/cluster.key").exists()
        node.run(f"pg_conftool set unix_socket_directories /run/postgresql && {restart}")
        assert "wal_log_hints" in node.run("hamgr init --from-file crm.toml --no-start")
