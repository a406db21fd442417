"""What the two compared systems have in common: the data, the writers and the measurement."""

import itertools
import math
import time
from abc import ABC, abstractmethod
from contextlib import suppress

from hamgr.model.types import SECOND, Instant
from tests.integration.postgresql import writer as client
from tests.integration.postgresql.cluster import AS_POSTGRES, Cluster
from tests.integration.postgresql.writer import Commit
from tests.lab.spec import VIP, LabError, address

OUTAGE_MAX_S = 120
WRITES_PER_SECOND = 50
ACCOUNTS_PER_SCALE = 100_000
"""The rows of pgbench_accounts for each unit of pgbench's scale factor."""


class System(ABC):
    """Three PostgreSQL servers and their manager. Waits raise AssertionError on timeout."""

    name: str

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.lab = cluster, cluster.lab

    @abstractmethod
    def primary(self) -> str:
        """Return the primary's node."""

    @abstractmethod
    def successor(self) -> str:
        """Return a node that could take over."""

    @abstractmethod
    def switch_over(self) -> None:
        """Move the primary to the successor."""

    @abstractmethod
    def restore(self) -> None:
        """Undo all faults, and wait until both replicas stream and a successor exists."""

    @abstractmethod
    def write_targets(self) -> tuple[str, ...]:
        """Return the nodes to which clients connect, or ("",) for the VIP."""

    def primary_address(self) -> str:
        """Return the address at which a client reaches the current primary."""
        return address(self.primary(), 1) if any(self.write_targets()) else VIP

    def load(self, scale: int) -> None:
        """Create pgbench's tables, and start the writers, which update them."""
        cluster, primary = self.cluster, self.primary()
        pgbench = (str(cluster.programs / "pgbench"), "-iq", "-I", "dtGvp", "-s", str(scale))
        role = f"PGOPTIONS=-c role={client.USER}"
        self.lab.output(primary, [*AS_POSTGRES, "env", "-C", "/", role, *pgbench, client.DATABASE])
        cluster.sql(primary, "CHECKPOINT")
        for node in self.write_targets():
            cluster.write(node, per_second=WRITES_PER_SECOND, row_count=scale * ACCOUNTS_PER_SCALE)
        self.wait_writing()
        self.wait_replayed()
        for node in cluster.nodes:
            cluster.sql(node, "CHECKPOINT")

    def wait_writing(self) -> None:
        """Wait until a write that is sent from now on has been acknowledged."""
        since, writers = time.monotonic_ns(), self.cluster.writers
        self.cluster.wait(lambda: any(each.has_written_since(since) for each in writers), "a write")

    def wait_replayed(self) -> None:
        """Wait until every node has the newest acknowledged row."""
        newest = max(self.cluster.commits(), key=lambda commit: commit.acknowledged)

        def is_replayed() -> bool:
            with suppress(LabError):  # A former primary may still be restarting.
                return not any(self.cluster.missing(node, [newest]) for node in self.cluster.nodes)
            return False

        self.cluster.wait(is_replayed, "the replicas to replay")

    def outage_s(self, since: Instant) -> float:
        """Return the longest time without a write after `since`, or infinity at `OUTAGE_MAX_S`."""
        now = time.monotonic_ns()
        while not any(writer.has_written_since(now) for writer in self.cluster.writers):
            if time.monotonic_ns() - since > OUTAGE_MAX_S * SECOND:
                return math.inf
            time.sleep(0.1)
        times = sorted(commit.acknowledged for commit in self.cluster.commits())
        return max(end - start for start, end in itertools.pairwise(times) if end > since) / SECOND

    def lost(self) -> list[Commit]:
        """Return the acknowledged commits that the primary lacks."""
        commits = self.cluster.commits()
        return self.cluster.missing(self.primary(), commits)
