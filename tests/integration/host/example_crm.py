"""The hand-written CRM with backups, and the clients that judge it."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar

from tests.integration.install.nodes import wait_for
from tests.integration.postgresql.users import Users, working_users
from tests.soak import health
from tests.soak.backups import WithRepositoryHost
from tests.soak.crm import WEB_VIP, Crm
from tests.soak.database import example
from tests.soak.postgresql import Postgresql

_USERS = 3


class ExampleCrm(WithRepositoryHost, Crm):
    """handwritten/crm.toml with a repository host."""

    packages: ClassVar[tuple[str, ...]] = Postgresql.packages

    def configuration(self) -> str:
        text, next_group = example("crm"), "\n[group.tryton]\n"
        return text.replace(next_group, f"\n{self.backup_table()}{next_group}")

    def wait_healthy(self, *tolerated: str) -> None:
        """Like `Cluster.wait_healthy`, but poll the API first, which needs less CPU time."""
        if not tolerated:
            try:
                wait_for(lambda: {*map(health.api_health, self.nodes)} == {"healthy"}, "health")
            except TimeoutError as error:
                error.add_note(self.nodes[0].attempt("hamgr status").stdout)
                raise
        super().wait_healthy(*tolerated)

    @contextmanager
    def users(self) -> Iterator[Users]:
        """Let users work in Tryton until each has been served after the block."""
        with working_users(self.site.switch, WEB_VIP, count=_USERS) as users:
            users.wait_served()
            yield users
            users.wait_served()

    @contextmanager
    def judged(self) -> Iterator[Users]:
        """Run users and an SQL client, and end the block's faults.

        Fail unless the cluster becomes healthy and has every acknowledged record.
        """
        client = self.write()
        try:
            with self.single_holder(), self.users() as users:
                self.wait_written(client)
                yield users
                self.site.heal()
                self.wait_healthy()
            self.assert_nothing_lost(client)
            assert users.lost(self.api()) == set()
        finally:
            client.stop()
