"""The entry point of the driver's worker process."""

import logging
import pwd

from msgspec import convert

from hamgr.databases.postgresql.layout import LayoutError, find_layout, record_layout
from hamgr.databases.postgresql.settings import PostgresqlSettings
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import ServerError, change_user
from hamgr.databases.runtime.worker import ReplicatedHandler, Server

log = logging.getLogger(__name__)


class PostgresqlHandler(ReplicatedHandler):
    """Runs as root until it opens the server, and as the database's user from then on."""

    preload = ("hamgr.databases.postgresql.server",)

    def open_server(self, configure: Configure) -> Server:
        """Change to the database's user and return the server. Raises ServerError or OSError."""
        settings = convert(
            configure.settings, PostgresqlSettings, dec_hook=lambda kind, value: kind(value)
        )
        try:
            from hamgr.databases.postgresql.server import PostgresServer

            user = pwd.getpwnam(settings.user)
        except ImportError as error:
            raise ServerError(f"{error}", "install hamgr with the extra `postgresql`") from None
        except KeyError:
            raise ServerError(
                f"user {settings.user} does not exist", "install PostgreSQL"
            ) from None
        change_user(user)
        try:
            # Under hamgr.service, root cannot read files that are private to the database's user.
            server = PostgresServer(find_layout(settings, configure.name), configure, self.unit)
        except LayoutError as error:
            raise ServerError(str(error)) from None
        if configure.state_file:  # The test of an adoption changes nothing.
            try:
                record_layout(settings, configure.name)
            except (LayoutError, OSError) as error:
                log.warning("%s: cannot record the version; set it: %s", configure.name, error)
        self.backups = server.backups
        return server
