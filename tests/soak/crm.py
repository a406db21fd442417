"""The whole CRM example on installed nodes: PostgreSQL, PgBouncer, Tryton and HAProxy."""

import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import ClassVar

from hamgr.model.types import Instant
from tests.integration.drills import crm_site
from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql import tryton
from tests.integration.postgresql import writer as client
from tests.integration.postgresql.crm import WEB_GROUP, WEB_PORT
from tests.lab import netns
from tests.soak.background import repeating
from tests.soak.database import GROUP, example
from tests.soak.postgresql import Postgresql

WEB_VIP = "10.0.0.101"
_CACHE_TIMEOUT_S = 5
"""`clean_timeout` in the example's trytond.conf."""


class Crm(Postgresql):
    """handwritten/crm.toml. Tryton has a company, but no opportunities."""

    packages: ClassVar[tuple[str, ...]] = crm_site.PACKAGES
    groups, clone_groups = (GROUP, WEB_GROUP, "scheduler"), ("tryton", "lb")

    def prepare(self, node: Node) -> None:
        super().prepare(node)
        crm_site.install_tryton(node, client.PASSWORD)
        if node == self.nodes[0]:
            crm_site.create_database(self.site, node, client.PASSWORD)

    def configuration(self) -> str:
        return example("crm")

    def create_schema(self, primary: Node) -> None:
        self.create_table(primary)

    def install(self) -> None:
        super().install()
        self.api(self.nodes[0].address, tryton.PORT).create_company()
        # Until then, a worker that has cached the user without a company refuses its records.
        # A client can neither see the caches nor choose a worker.
        time.sleep(_CACHE_TIMEOUT_S + 1)

    def api(self, address: str = WEB_VIP, port: int = WEB_PORT) -> tryton.Api:
        """Log in from the client, as soon as the server answers. Raises TimeoutError."""
        switch = self.site.switch
        api = tryton.Api(
            address, port, lambda: netns.open_socket(switch, socket.AF_INET, socket.SOCK_STREAM)
        )

        def log_in() -> bool:
            with suppress(tryton.ApiError):
                api.log_in()
                return True
            return False

        wait_for(log_in, f"a login at {address}")
        return api

    def start_users(self) -> dict[str, Callable[[], list[Instant]]]:
        served: list[Instant] = []

        def request() -> None:
            user = netns.open_socket(self.site.switch, socket.AF_INET, socket.SOCK_STREAM)
            with suppress(OSError), user:
                user.settimeout(1)
                user.connect((WEB_VIP, WEB_PORT))
                user.settimeout(3)  # Each abandoned request would wait for a database connection.
                user.sendall(b"GET /avatar/Y3Jt/none HTTP/1.0\r\nHost: crm\r\n\r\n")
                if b" 404 " in user.recv(16):  # Tryton has searched its database.
                    served.append(time.monotonic_ns())

        self.create_opportunities(1)
        # One request that waits for a hung backend must not hide that the others answer.
        for _ in range(3):
            self.cleanup.enter_context(repeating(request, 0.4))
        return {WEB_GROUP: lambda: sorted(served)}

    def create_opportunities(self, per_second: float) -> client.Writer:
        """Start a client of the users' VIP."""
        return self.start_writer(lambda path: tryton.command(WEB_VIP, path, per_second, WEB_PORT))
