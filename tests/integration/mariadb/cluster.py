"""An installed Galera cluster with a writing client on the VIP and on each node's address."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql.writer import by_former_primaries
from tests.soak.mariadb import Mariadb
from tests.support.databases.shared_cluster import SharedCluster


class Galera(SharedCluster, Mariadb):
    """Three members."""

    @property
    def members(self) -> list[Node]:
        return self.nodes

    def install(self) -> None:
        self.keep_journals()
        super().install()
        self.start_writers()
        self.assert_recovered()

    def start_writers(self) -> None:
        self.writers = [self.write(), *(self.write(node.address, 2) for node in self.members)]

    def stop_writers(self) -> None:
        for writer in self.writers:
            writer.stop()

    def replicas(self) -> list[Node]:
        holder = self.holder()
        return [node for node in self.members if node != holder]

    def wait_written(self) -> None:
        now = time.monotonic_ns()
        wait_for(lambda: self.writers[0].has_written_since(now), "a commit through the VIP")

    def wait_replicating(self) -> None:
        def works() -> bool:
            states = [self.member(node).get("state") for node in self.members]
            return set(states) == {"primary", "streaming"}

        wait_for(works, "all members to work")

    def assert_nothing_lost(self, *nodes: Node) -> None:
        """Check that only one member wrote at a time, and that `nodes` get all commits."""
        self.wait_written()
        commits = [commit for writer in self.writers for commit in writer.commits()]
        assert not by_former_primaries(commits)
        assert not self.missing(self.holder(), commits)
        for node in nodes:
            wait_for(lambda: not self.missing(node, commits), f"all commits on {node}")  # noqa: B023

    def wait_for_operator(self, *nodes: Node) -> None:
        """Wait until these members have compared their data, and none may bootstrap."""
        wait_for(lambda: all(self.summary(node).get("obstacle") for node in nodes), "the refusal")

    def assert_recovered(self) -> None:
        self.wait_replicating()
        self.assert_nothing_lost(*self.members)
        for node in self.members:
            wait_for(lambda: self.galera(node, "cluster_weight") == "3", "all votes")  # noqa: B023

    def wait_evictions_forgotten(self) -> None:
        """Galera aborts in some failovers if only some members list an evicted server."""
        wait_for(
            lambda: not any(self.galera(node, "evs_evict_list") for node in self.members),
            "all members to forget the eviction",
        )

    @contextmanager
    def without_hamgr(self, node: Node) -> Iterator[None]:
        """Kill a node's agent and worker, so that nothing supervises its server."""
        file = "/run/systemd/system/hamgr.service.d/broken.conf"
        node.run(
            rf"printf '[Service]\nRestart=no\nExecStopPost=\n' | install -Dm644 /dev/stdin {file}; "
            "systemctl daemon-reload"
        )
        try:
            node.signal(node.processes("hamgr agent --config |MariadbHandler"), signal.SIGKILL)
            yield
        finally:
            node.run(f"rm {file}; systemctl daemon-reload; systemctl start hamgr")

    def change(self, old: str, new: str) -> str:
        """Apply a replacement in the configuration. Raises LabError if it is refused."""
        node, file = self.nodes[0], "/etc/hamgr/new.toml"
        text = node.read("/etc/hamgr/hamgr.toml")
        assert old in text, text
        node.write(file, text.replace(old, new), 0o600)
        return node.run(f"hamgr config apply {file} --overwrite --yes")


class Arbitrated(Galera):
    """Two members, and n3 as the witness."""

    @property
    def members(self) -> list[Node]:
        return self.nodes[:2]

    def configuration(self) -> str:
        return super().configuration().replace('"n2", "n3"]', '"n2"]')
