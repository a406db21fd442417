"""Waits for the replicas of a PostgreSQL cluster."""

from collections.abc import Sequence
from contextlib import suppress

from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql.writer import Commit
from tests.lab.spec import LabError
from tests.soak.postgresql import Postgresql


def wait_replicated(database: Postgresql, commits: Sequence[Commit]) -> None:
    def is_complete(node: Node) -> bool:
        member = database.member(node)
        with suppress(LabError):
            if member.get("in_sync_set") and not member["problem"]:
                return not database.missing(node, commits)
        return False

    wait_for(lambda: all(map(is_complete, database.nodes)), "all commits on all members")
