"""An installed cluster that several tests use in turn."""

import os
from abc import abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.soak.database import Database


class SharedCluster(Database):
    """Saves its journals in $HAMGR_TEST_LOGS if that is set."""

    is_broken = False

    @abstractmethod
    def assert_recovered(self) -> None:
        """Wait until all members work, and check that no commit is lost."""

    def keep_journals(self) -> None:
        """Save the journals before the nodes are removed, even if the installation fails."""

        def save(target: str) -> None:
            for node in self.nodes:
                Path(target, f"{type(self).__name__}-{node}.log").write_text(node.journal("--all"))

        if target := os.environ.get("HAMGR_TEST_LOGS"):
            self.cleanup.callback(save, target)

    @contextmanager
    def recovering(self) -> Iterator[None]:
        """End the block's faults afterwards. If that fails, later blocks fail without waiting."""
        assert not self.is_broken, "the cluster has not recovered from an earlier test"
        self.is_broken = True
        with self.single_holder():
            yield
            self.site.heal()
            self.assert_recovered()
        self.is_broken = False
