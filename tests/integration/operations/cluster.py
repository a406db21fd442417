"""Runs the guides on an installed PostgreSQL cluster, and judges the result from a client."""

import time
from collections.abc import Iterable
from pathlib import Path

from tests.integration.install import guide
from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql.writer import Writer, by_former_primaries
from tests.soak.postgresql import Postgresql


class OperatedCluster(Postgresql):
    """The cluster of this suite."""

    def follow(self, commands: Iterable[guide.Command]) -> None:
        """Run the commands of a guide on the nodes that it names. Raises LabError."""
        for command in commands:
            if command.text == "hamgr status":  # The reader repeats it until it is healthy.
                self.wait_healthy()
            else:
                for name in command.nodes:
                    self.site[name].run(command.text)

    def wait_written(self, writer: Writer) -> None:
        """Wait until a commit that the client sends from now on is acknowledged."""
        now = time.monotonic_ns()
        wait_for(lambda: writer.has_written_since(now), "a commit of the client")

    def wait_role(self, node: Node, role: str, code: int = 200, group: str = "crm") -> None:
        """Wait until a role endpoint answers with an HTTP status. The node needs curl."""
        command = f"curl -s -w ' %{{http_code}}' http://127.0.0.1:7411/groups/{group}/{role}"
        wait_for(lambda: node.attempt(command).stdout.endswith(f" {code}"), f"{code} for {role}")

    def assert_nothing_lost(self, writer: Writer) -> None:
        """Check that the client can write, and that the primary has every acknowledged commit."""
        self.wait_written(writer)
        commits = writer.commits()
        missing, late = self.missing(self.holder(), commits), by_former_primaries(commits)
        assert not missing, f"{len(missing)} acknowledged commits are lost, first {missing[0]}"
        assert not late, f"a former primary acknowledged {late[0]}"

    def save_journals(self, directory: Path) -> None:
        """Write each node's whole journal to a file in `directory`."""
        directory.mkdir(parents=True, exist_ok=True)
        for node in self.site.nodes:
            (directory / f"{node}.log").write_text(node.journal())
