"""The differences between the database products that an application can use.

`server` has the interface, which `postgresql` and `mariadb` implement.
"""

from hamgr.app.databases.server import LocalServer
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import POSTGRESQL
from hamgr.config.schema import Config

__all__ = ["LocalServer", "managed_server", "newest_version", "product"]


def product(app: Application) -> type[LocalServer]:
    """Return the class for the application's database product, importing only that module."""
    if app.product == POSTGRESQL:
        from hamgr.app.databases.postgresql import LocalPostgresql

        return LocalPostgresql
    from hamgr.app.databases.mariadb import LocalMariadb

    return LocalMariadb


def managed_server(config: Config, app: Application) -> LocalServer:
    """Return a `LocalServer` for the application's database that hamgr runs on this node."""
    return product(app)(app, config.group[app.group("db")].service[0].settings)


def newest_version(app: Application) -> int:
    """Return the newest major version of the application's database product on this node.

    The result is 0 if none is installed, and for MariaDB, which offers no choice of versions.
    """
    return product(app).newest_version()
