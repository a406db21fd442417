"""What a row can use. Each system is started only when a row asks for it."""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from tests.bench.app.systems import Cluster, Server, Setup, log


@dataclass(frozen=True, kw_only=True)
class Options:
    """See the options of the command."""

    prefix: str
    keeps_sites: bool
    has_plain: bool
    baseline: str
    period_s: float | None


class Bench:
    """The systems with one setup."""

    def __init__(self, setup: Setup, options: Options) -> None:
        self.setup = setup
        self.options = options
        self.application = setup.application
        self._plain = Server(options.prefix, replace(setup, commit=""))
        self._cluster = Cluster(options.prefix, setup)

    @property
    def commit(self) -> str:
        return str(self._cluster.facts.get("commit", ""))

    def largest_process_mib(self) -> float:
        """Return the highest resident size that any of hamgr's running processes has reached."""
        peaks_kib = [0]
        for node in self._cluster.site.nodes:
            for pid in node.processes("^/usr/lib/hamgr/"):
                with suppress(OSError):  # The process has ended meanwhile.
                    status = Path(f"/proc/{pid}/status").read_text()
                    peaks_kib += map(int, re.findall(r"VmHWM:\s+(\d+)", status))
        return max(peaks_kib) / 1024

    def period_s(self, default_s: float) -> float:
        return self.options.period_s or default_s

    def cluster(self) -> Cluster:
        """Return the cluster when it is healthy and runs no backup."""
        try:
            self._cluster.start()
        except TimeoutError:
            # A row has damaged the cluster. Otherwise each later row would wait for it and fail.
            if not self.options.keeps_sites:
                self._cluster.site.remove()
            raise
        self._cluster.release_space()
        self._cluster.wait_for_jobs()
        return self._cluster

    def plain(self) -> Server | None:
        """Return the running plain server, unless the options leave it out."""
        if not self.options.has_plain:
            return None
        self._plain.start()
        self._plain.release_space()
        return self._plain

    def systems(self) -> list[Server]:
        """Return the cluster, and the plain server if there is one."""
        plain = self.plain()
        return [self.cluster(), plain] if plain else [self.cluster()]

    @contextmanager
    def baseline(self) -> Iterator[Cluster]:
        """Yield a cluster of the baseline's version. The other cluster is off meanwhile."""
        self._cluster.site.power_off()
        cluster = Cluster(self.options.prefix, replace(self.setup, commit=self.options.baseline))
        try:
            cluster.start()
            yield cluster
        finally:
            self._release(cluster)

    def close(self) -> None:
        try:
            self._release(self._cluster)
        finally:
            self._release(self._plain)

    def _release(self, system: Server) -> None:
        system.cleanup.close()
        if not self.options.keeps_sites:
            system.site.remove()
        elif system.site.nodes:
            for node in system.site.nodes:
                node.flush()
            system.site.power_off()
            log(f"to remove: python -m tests.integration.install --site {system.site.name} down")
