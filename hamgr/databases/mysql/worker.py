"""The entry point of the driver's worker process."""

from hamgr.databases.mysql.settings import MysqlSettings
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.self_electing.server import SelfElectingServer
from hamgr.databases.self_electing.worker import SelfElectingHandler


class MysqlHandler(SelfElectingHandler):
    """Serves the requests of one service."""

    preload = ("hamgr.databases.mysql.server", "hamgr.adapters.certificates")

    def load(self, configure: Configure) -> tuple[MysqlSettings, type[SelfElectingServer]]:
        """Return the settings and the class of the server. Raises ImportError."""
        from hamgr.databases.mysql.server import MysqlServer, read_settings

        return read_settings(configure), MysqlServer
