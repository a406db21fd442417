"""Adopts servers that run under their vendor's unit on installed nodes, and judges from clients."""

import signal
import subprocess
import time
from abc import abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import ClassVar

import pytest

from tests.integration.install.cluster import NODES, VIP, install_package, problem_codes, status
from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql.writer import Commit, Writer
from tests.lab.spec import LabError
from tests.support.databases.shared_cluster import SharedCluster

FILE = "/etc/hamgr/hamgr.toml"
BALANCED = "10.0.0.101:5000"
BALANCER = """
[group.lb]
nodes = ["n1", "n2", "n3"]
vips = ["10.0.0.101/24"]
[[group.lb.service]]
name = "writes"
driver = "haproxy"
protocol = "tcp"
listen = "0.0.0.0:5000"
backends = {{ group = "crm", port = {port}, role = "primary" }}
"""
_OTHER_GROUP = '[group.other]\nnodes = ["n1", "n2", "n3"]\nvips = ["10.0.0.102/24"]\n'


class Adopted(SharedCluster):
    """A cluster without a database service, beside a running database."""

    vendor_unit: ClassVar[str]

    @abstractmethod
    def set_up_by_hand(self) -> None:
        """Start the database, with the writers' account and table."""

    def writes_blocked(self, node: Node) -> AbstractContextManager[None]:
        """Hold the global lock of a backup, if the database has one. Raises LabError."""
        raise NotImplementedError

    def client_addresses(self) -> list[str]:
        """Return the addresses that the original client knows."""
        return [node.address for node in self.nodes]

    def install(self) -> None:
        self.keep_journals()
        self.site.each(install_package)
        self.site.each(self.prepare)
        self.create(NODES + _OTHER_GROUP)
        self.set_up_by_hand()
        self.site.each(Node.flush)
        self.original = [self.write(address, 2) for address in self.client_addresses()]
        """Together they are a client that is older than the adoption."""
        self.clients = [self.original]
        self.wait_written()
        self.wait_online()

    def apply(self, groups: str) -> subprocess.CompletedProcess[str]:
        """Add groups to the configuration."""
        node = self.nodes[0]
        node.write("/etc/hamgr/new.toml", node.read(FILE) + groups, 0o600)
        return node.attempt("hamgr config apply /etc/hamgr/new.toml --yes 2>&1")

    def server_pids(self) -> list[list[int]]:
        return [node.processes(self.server_pattern) for node in self.nodes]

    def assert_refused(self, groups: str, *causes: str) -> None:
        """Check that the groups are refused for these causes, and that no server was touched."""
        before, result = self.server_pids(), self.apply(groups)
        assert result.returncode and all(c in result.stdout for c in causes), result.stdout
        assert self.server_pids() == before and not self.member(self.nodes[0])

    def wait_replicating(self) -> None:
        """Wait until all members work in hamgr's units."""

        def works(node: Node) -> bool:
            with suppress(OSError):
                pids = node.processes(self.server_pattern)
                if any("hamgr-server" in Path(f"/proc/{p}/cgroup").read_text() for p in pids):
                    return self.member(node).get("state") in ("primary", "streaming")
            return False

        wait_for(lambda: all(map(works, self.nodes)), "all members to work in their units", 300)

    def wait_written(self) -> None:
        """Wait for a new commit of each client."""
        now = time.monotonic_ns()

        def has_written(client: list[Writer]) -> bool:
            return any(writer.has_written_since(now) for writer in client)

        wait_for(lambda: all(map(has_written, self.clients)), "a commit of each client")

    def writers(self) -> list[Writer]:
        return [writer for client in self.clients for writer in client]

    def commits(self) -> list[Commit]:
        return [commit for writer in self.writers() for commit in writer.commits()]

    def erase_data(self, node: Node) -> None:
        """Empty the data volume of a node that is off."""
        data = node.file(self.data_volume)
        subprocess.run(["find", data, "-mindepth", "1", "-delete"], check=True)

    def assert_waits_for_operator(self, nodes: list[Node]) -> None:
        wait_for(lambda: all(self.summary(node).get("obstacle") for node in nodes), "the refusal")
        wait_for(lambda: "accept-loss" in str(status(nodes[0])["problems"]), "the remedy")
        deadline = time.monotonic() + 6  # Longer than an election or a proposal to bootstrap.
        while time.monotonic() < deadline:
            assert "primary" not in [self.member(node).get("state") for node in nodes]
            assert not any(node.has_address(VIP) for node in nodes)
            time.sleep(0.5)

    def assert_nothing_lost(self, primary: Node | None = None) -> None:
        self.wait_written()
        commits = self.commits()
        assert not self.missing(primary or self.holder(), commits)

    def assert_recovered(self) -> None:
        self.wait_replicating()
        self.assert_nothing_lost()

    def assert_survives_power_cut(self) -> None:
        """Cut the power of all nodes. The unchanged clients must then work, and miss nothing."""
        self.site.power_off()
        self.site.heal()
        self.assert_recovered()
        self.wait_healthy()


def succeeds(node: Node, script: str) -> None:
    """Repeat a script until it succeeds."""
    wait_for(lambda: not node.attempt(script).returncode, f"`{script}` on {node}")


def adopt_behind_balancer(cluster: Adopted, port: int) -> str:
    """Apply the configuration, add a client of its balancer, and return the preview."""
    unit = cluster.vendor_unit
    cluster.site.each(lambda node: node.run(f"systemctl disable {unit}; systemctl mask {unit}"))
    cluster.site.each(Node.flush)
    database = f'{cluster.configuration()}commit_timeout = "20s"\n'
    result = cluster.apply(database + BALANCER.format(port=port))
    assert not result.returncode, result.stdout
    cluster.clients.append([cluster.write(BALANCED, 5)])
    return result.stdout


@pytest.mark.timeout(1800)
class AdoptedMembers:
    """Subclasses provide the fixture `cluster`, an adopted database behind a balancer."""

    @pytest.fixture(autouse=True)
    def _recovers(self, cluster: Adopted) -> Iterator[None]:
        with cluster.recovering():
            yield

    def test_primary_with_a_hung_disk_is_replaced(self, cluster: Adopted) -> None:
        former = cluster.holder()
        former.disks[cluster.data_volume].hang()
        assert problem_codes(cluster.holder(other_than=former))
        cluster.assert_nothing_lost()

    def test_hung_primary_is_replaced_and_restarted(self, cluster: Adopted) -> None:
        former = cluster.holder()
        former.signal(former.processes(cluster.server_pattern), signal.SIGSTOP)
        cluster.holder(other_than=former)
        cluster.assert_nothing_lost()

    def test_locked_primary_is_replaced_unless_the_lock_is_short(self, cluster: Adopted) -> None:
        former, servers = cluster.holder(), cluster.server_pids()
        with cluster.writes_blocked(former):
            time.sleep(10)  # Longer than flush_timeout.
        cluster.wait_written()
        assert (cluster.holder(), cluster.server_pids()) == (former, servers)
        # The lock of the killed server cannot be released.
        with suppress(LabError), cluster.writes_blocked(former):
            wait_for(lambda: cluster.server_pids() != servers, "the end of the server", 60)
        assert cluster.server_pids() != servers
        cluster.wait_written()

    def test_emptied_primary_is_replaced_and_copied(self, cluster: Adopted) -> None:
        former = cluster.holder()
        former.power_off()
        cluster.erase_data(former)
        former.power_on()
        cluster.assert_nothing_lost()

    def test_restored_majority_accepts_no_write_on_any_address(self, cluster: Adopted) -> None:
        intact, [writer] = cluster.holder(), cluster.clients[-1]
        restored = cluster.others(intact)
        for node in restored:
            node.disks[cluster.data_volume].take_snapshot()
        enough = len(writer.commits()) + 25
        wait_for(lambda: len(writer.commits()) > enough, "five seconds of commits")
        cluster.site.power_off()
        since = time.monotonic_ns()
        for node in restored:
            node.restore_snapshot(cluster.data_volume)
            node.power_on()
        cluster.assert_waits_for_operator(restored)
        assert not any(each.has_written_since(since) for each in (*cluster.original, writer))

    def test_original_client_works_after_a_power_cut_of_all_nodes(self, cluster: Adopted) -> None:
        cluster.assert_survives_power_cut()
