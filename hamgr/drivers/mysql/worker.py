"""The entry point of the driver's worker process."""

from hamgr.drivers.mysql.settings import MysqlSettings
from hamgr.drivers.replicated.messages import Configure
from hamgr.drivers.self_electing.server import Server
from hamgr.drivers.self_electing.worker import SelfElectingHandler


class MysqlHandler(SelfElectingHandler):
    """Serves the requests of one service."""

    preload = ("hamgr.drivers.mysql.server",)

    def load(self, configure: Configure) -> tuple[MysqlSettings, type[Server]]:
        """Return the settings and the class of the server. Raises ImportError."""
        from hamgr.drivers.mysql.server import MysqlServer, read_settings

        return read_settings(configure), MysqlServer
