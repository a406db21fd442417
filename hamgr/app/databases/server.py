"""The interface to an application's database server on this node."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, ClassVar, Self

from hamgr import programs
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import StoredAdoption, StoredApp
from hamgr.waiting import wait_while

SQL_S = 600.0
"""The limit of a script. A profile's query may have to read a large table."""
REPEAT_S = 120.0


class LocalServer(ABC):
    """The superuser's access to the server on this node. The methods raise AppError."""

    system_user: ClassVar[str]
    """The user that Debian's package creates for the server."""
    conflicting_unit: ClassVar[str] = ""
    """A unit of Debian's package that would start a second server on the adopted data."""

    def __init__(self, app: Application, settings: Any) -> None:
        """`settings` are those of the database's service."""
        self._app = app
        self.settings = settings
        self._name = app.database_name
        self.marker = f"hamgr_initializing_{self._name}"
        """The name of a role that exists until the database is initialized, and allows a further
        attempt to drop it. The name includes the database's, so the role never allows another
        database to be dropped."""

    @staticmethod
    @abstractmethod
    def newest_version() -> int:
        """Return the newest of the major versions that are installed side by side, or 0."""

    @staticmethod
    @abstractmethod
    def client_command(app: Application) -> list[str]:
        """Return a client that reads statements, and needs `client_environment`."""

    @staticmethod
    @abstractmethod
    def client_environment(app: Application, password: str) -> dict[str, str]:
        """Return the variables with which the client library reaches the application's pooler."""

    @staticmethod
    @abstractmethod
    def with_packaged_server(app: Application) -> StoredApp:
        """Return the application's state with the running server of Debian's package."""

    @classmethod
    @abstractmethod
    def packaged(cls, app: Application) -> Self:
        """Return the access to the server that `with_packaged_server` has found."""

    @abstractmethod
    def of_copy(self, directory: Path, port: int) -> Self:
        """Return the access to the server of a restored copy, whose socket is in `directory`."""

    @abstractmethod
    def required_directories(self) -> list[str]:
        """Return the directories that root must create for the server's user before a start."""

    @abstractmethod
    def sql(self, script: str) -> str:
        """Run statements, and return their rows. Neither a command line nor a log gets them.

        They must not use the application's tables, which can run its code; see `query`.
        """

    @abstractmethod
    def query(self, statement: str, password: str) -> str:
        """Return the rows of a SELECT in an adopted database, with the application's privileges.

        `password` is that of the application's database user, or "" if that does not exist yet.
        """

    @abstractmethod
    def with_tuning(self, adoption: StoredAdoption) -> StoredAdoption:
        """Return `adoption` with the server's limit of connections and the size of its cache."""

    @abstractmethod
    def prepare_restart(self) -> None:
        """Do in advance the part of a shutdown for which users would otherwise wait."""

    @abstractmethod
    def undo_adoption(self) -> None:
        """Undo the driver's changes to the server's files. Run as `system_user`. Raises OSError."""

    @abstractmethod
    def packaged_unit(self) -> str:
        """Return the unit with which Debian's package runs the adopted server."""

    @abstractmethod
    def has_role(self, name: str) -> bool:
        """Return whether a role or an account exists."""

    @abstractmethod
    def has_database(self) -> bool:
        """Return whether the application's database exists."""

    @abstractmethod
    def set_owner(self, password: str) -> None:
        """Create the application's role or account if necessary, and set its password."""

    @abstractmethod
    def create_database(self) -> None:
        """Create the application's database. An existing one is dropped."""

    @abstractmethod
    def database_names(self) -> list[str]:
        """Return the databases that the server's users have created."""

    @abstractmethod
    def logins(self, database: str, given: str, new: str) -> list[str]:
        """Return `given` if this login exists. Without `given`, return the database's logins.

        The result never has the built-in superusers: the cutover locks the login, and hamgr needs
        the superusers itself. `new` is the login that an earlier attempt may have added for the new
        servers.
        """

    @abstractmethod
    def inherit_login(self, old: str) -> None:
        """Let the application's login use the objects of an old installation's login."""

    @abstractmethod
    def set_lock(self, login: str, *, is_locked: bool) -> None:
        """Refuse a login and end its sessions, or allow it again."""

    @abstractmethod
    def _local_client(self) -> list[str]:
        """Return the command of a client that connects to this server, not to the pooler."""

    def _run(
        self,
        script: str,
        *arguments: str,
        environment: Mapping[str, str] | None = None,
        timeout_s: float = SQL_S,
    ) -> str:
        user = self.settings.user
        identity = ("setpriv", "--reuid", user, "--regid", user, "--init-groups")
        result = programs.attempt(
            [*identity, *self._local_client(), *arguments],
            limit_s=timeout_s,
            input=script,
            environment={"PATH": programs.PATH, **(environment or {})},
            cwd="/",
        )
        if not result.ok:
            raise AppError(f"the database server refused a step: {' '.join(result.stderr.split())}")
        return result.stdout.strip()


def repeat_until_accepted(action: Callable[[], object]) -> None:
    """Repeat an action while it raises AppError. After REPEAT_S, the last error is raised."""

    def failure() -> AppError | None:
        try:
            action()
        except AppError as error:
            return error
        return None

    if error := wait_while(failure, REPEAT_S):
        raise error
