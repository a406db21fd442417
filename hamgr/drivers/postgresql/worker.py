"""The entry point of the driver's worker process."""

import pwd

from msgspec import convert

from hamgr.drivers.postgresql.layout import LayoutError, find_layout
from hamgr.drivers.postgresql.settings import PostgresqlSettings
from hamgr.drivers.replicated.messages import Configure
from hamgr.drivers.replicated.system import ServerError, change_user
from hamgr.drivers.replicated.worker import ReplicatedHandler, Server


class PostgresqlHandler(ReplicatedHandler):
    """Runs as root until it opens the server, and as the database's user from then on."""

    preload = ("hamgr.drivers.postgresql.server",)

    def open_server(self, configure: Configure) -> Server:
        """Change to the database's user and return the server. Raises ServerError or OSError."""
        settings = convert(
            configure.settings, PostgresqlSettings, dec_hook=lambda kind, value: kind(value)
        )
        try:
            from hamgr.drivers.postgresql.server import PostgresServer

            user = pwd.getpwnam(settings.user)
        except ImportError as error:
            raise ServerError(f"{error}; install hamgr with the extra `postgresql`") from None
        except KeyError:
            raise ServerError(f"user {settings.user} does not exist; install PostgreSQL") from None
        change_user(user)
        try:
            # Under hamgr.service, root cannot read files that are private to the database's user.
            server = PostgresServer(find_layout(settings), configure, self.unit)
        except LayoutError as error:
            raise ServerError(str(error)) from None
        self.backups = server.backups
        return server
