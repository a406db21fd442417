"""An installed Galera cluster with a writing client on the VIP and on each node's address."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql.writer import by_former_primaries
from tests.soak.mariadb import Mariadb


class Galera(Mariadb):
    """Three members."""

    @property
    def members(self) -> list[Node]:
        return self.nodes

    def install(self) -> None:
        super().install()
        self.start_writers()
        self.wait_replicating()
        founder = self.members[0].journal("-t", "mariadbd")
        assert "view_id(NON_PRIM" not in founder, "the joining members have split the cluster"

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

        wait_for(works, "all members to work", 400)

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

    @contextmanager
    def recovering(self) -> Iterator[None]:
        """End the block's faults afterwards. All members must then have all commits."""
        try:
            self.wait_replicating()
            self.wait_written()
            with self.single_holder():
                yield
                self.site.heal()
                self.wait_replicating()
                self.assert_nothing_lost(*self.members)
        finally:
            if target := os.environ.get("HAMGR_TEST_LOGS"):
                for node in self.nodes:
                    file = Path(target, f"{type(self).__name__}-{node}.log")
                    file.write_text(node.journal("--all"))


class Arbitrated(Galera):
    """Two members, and n3 as the witness."""

    @property
    def members(self) -> list[Node]:
        return self.nodes[:2]

    def configuration(self) -> str:
        return super().configuration().replace('"n2", "n3"]', '"n2"]')

    def wait_replicating(self) -> None:
        super().wait_replicating()
        wait_for(lambda: self.galera(self.holder(), "cluster_size") == "3", "the arbitrator")
