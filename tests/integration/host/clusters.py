"""The installed clusters that the tests of this suite share."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TypeVar

from tests.soak.database import Database, running

D = TypeVar("D", bound=Database)


class Clusters(ExitStack):
    """Keeps one cluster at a time, because a second one would take its CPU time."""

    _current: Database | None = None
    is_interrupted = False
    """Nobody waits for a recovery after Ctrl-C."""

    @contextmanager
    def healthy(self, kind: type[D]) -> Iterator[D]:
        """Yield a healthy cluster, end the block's faults, and wait until it is healthy again.

        A cluster that does not recover is removed, so that the next test gets a new one.
        """
        if type(self._current) is not kind:
            self._remove()
            self._current = self.enter_context(running(kind))
        cluster = self._current
        assert isinstance(cluster, kind)
        try:
            cluster.wait_healthy()
            yield cluster
            if not self.is_interrupted:
                cluster.site.heal()
                cluster.wait_healthy()
        except BaseException:
            _report(cluster)
            self._remove()
            raise
        _report(cluster)

    def _remove(self) -> None:
        self._current = None
        self.close()


def _report(cluster: Database) -> None:
    print(cluster.journals())  # noqa: T201 - pytest shows this only for a failed test
    if target := os.environ.get("HAMGR_TEST_LOGS"):
        Path(target).mkdir(parents=True, exist_ok=True)
        for node in cluster.nodes:
            Path(target, f"{type(cluster).__name__}-{node}.log").write_text(node.journal("--all"))
