"""The entry point of the driver's worker process."""

from hamgr.drivers.mongodb.settings import MongodbSettings
from hamgr.drivers.replicated.messages import Configure
from hamgr.drivers.self_electing.server import Server
from hamgr.drivers.self_electing.worker import SelfElectingHandler


class MongodbHandler(SelfElectingHandler):
    """Serves the requests of one service."""

    preload = ("hamgr.drivers.mongodb.server",)

    def load(self, configure: Configure) -> tuple[MongodbSettings, type[Server]]:
        """Return the settings and the class of the server. Raises ImportError."""
        from hamgr.drivers.mongodb.server import MongodbServer, read_settings

        return read_settings(configure), MongodbServer
