"""hamgr with a shipped example and its default timings."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from hamgr.model.timing import Timing
from hamgr.model.types import MILLISECOND
from tests.bench.crm.system import System
from tests.integration.postgresql.cluster import GROUP, Cluster, example, running_cluster
from tests.integration.postgresql.crm import Crm, running_crm


class Hamgr(System):
    """The agents of a lab. `crm` is None if the lab runs only the database."""

    name = "hamgr"

    def __init__(self, cluster: Cluster, crm: Crm | None = None) -> None:
        super().__init__(cluster)
        self.crm = crm

    def primary(self) -> str:
        return self.cluster.primary()

    def successor(self) -> str:
        return self.cluster.successor()

    def switch_over(self) -> None:
        self.cluster.hamgr(self.primary(), "switchover", GROUP, "--yes")

    def restore(self) -> None:
        self.cluster.heal()
        self.cluster.wait_replicating()

    def write_targets(self) -> tuple[str, ...]:
        return ("",)


@contextmanager
def running_hamgr(with_tryton: bool, keys: str = "", **options: Any) -> Iterator[Hamgr]:
    """Run handwritten/crm.toml, or only its database group, which is postgresql.toml.

    `keys` is appended to the latter. `options` are those of `prepared_cluster`.
    """
    interval_ms = Timing().interval // MILLISECOND
    if with_tryton:
        with running_crm("bench", interval_ms=interval_ms, **options) as crm:
            yield Hamgr(crm.cluster, crm)
    else:
        with running_cluster("bench", example(keys), interval_ms=interval_ms, **options) as cluster:
            yield Hamgr(cluster)
