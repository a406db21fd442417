"""The entry point of the driver's worker process."""

from hamgr.databases.mongodb.settings import MongodbSettings
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.self_electing.server import SelfElectingServer
from hamgr.databases.self_electing.worker import SelfElectingHandler


class MongodbHandler(SelfElectingHandler):
    """Serves the requests of one service."""

    preload = ("hamgr.databases.mongodb.server", "hamgr.adapters.certificates")

    def load(self, configure: Configure) -> tuple[MongodbSettings, type[SelfElectingServer]]:
        """Return the settings and the class of the server. Raises ImportError."""
        from hamgr.databases.mongodb.server import MongodbServer, read_settings

        return read_settings(configure), MongodbServer
