"""The interface to an application's database server on this node."""

import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, ClassVar, Self

from hamgr import programs
from hamgr.app.inventory import InventoryItem
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import StoredAdoption, StoredApp
from hamgr.waiting import wait_while

SQL_S = 600.0
"""The time limit of an SQL script. It is long, because a profile's query may read a large table."""
REPEAT_S = 120.0
_REPLICATION_S = 5.0
REPORTING_CONNECTIONS = 10
"""The connection limit of the read-only login for reporting tools. It is half of the connections
that `config.sizing` reserves for hamgr, backups and administrators."""
REPORTING_IDLE_S = 600
"""The seconds after which a reporting tool's idle transaction is ended. Its locks would otherwise
block migrations."""


class LocalServer(ABC):
    """Administers the database server on this node as its superuser. The methods raise AppError."""

    system_user: ClassVar[str]
    """The Unix user that Debian's package creates for the database server."""
    default_port: ClassVar[int]
    review_queries: ClassVar[dict[str, str]]
    """Like a profile's `database.review`, for what the database itself executes or applies."""
    script_client: ClassVar[str]
    """The command line that runs an SQL script and stops at the first error. It appears in the
    instructions that `hamgr app export` writes."""
    conflicting_unit: ClassVar[str] = ""
    """Debian's systemd unit for the database, if it must stay stopped under hamgr; otherwise "".
    The unit would start a second database process on the same data."""

    def __init__(self, app: Application, settings: Any) -> None:
        """Keep the application and its database driver's `settings`, such as port and user."""
        self._app = app
        self.settings = settings
        self._name = app.database_name
        self.marker = f"hamgr_initializing_{self._name}"
        """The name of a role that exists only while this database is being initialized. If a later
        installation finds the role, the database is incomplete, and can safely be dropped and
        created again."""

    @staticmethod
    @abstractmethod
    def newest_version() -> int:
        """Return the newest installed major version, or 0 if there is none to choose."""

    @staticmethod
    @abstractmethod
    def client_command(app: Application) -> list[str]:
        """Return the command of an SQL client that reads statements from its standard input.

        The command must run with the variables from `client_environment`.
        """

    @staticmethod
    @abstractmethod
    def dump_command(app: Application, host: str) -> list[str]:
        """Return the command that prints a consistent SQL dump of the application's database.

        `host` is the address of the primary. The command must run with the variables from
        `client_environment`.
        """

    @staticmethod
    @abstractmethod
    def creation_script(app: Application, password: str, query: Callable[[str], str]) -> str:
        """Return SQL that creates the application's login and an empty database for a dump.

        A superuser runs this SQL on the target machine before loading the dump. The function
        `query` runs a statement in the source database and returns the rows.
        """

    @staticmethod
    @abstractmethod
    def client_environment(app: Application, password: str) -> dict[str, str]:
        """Return the environment variables that connect a client to the application's database.

        The connection goes through the pooler or proxy on this node.
        """

    @staticmethod
    @abstractmethod
    def with_packaged_server(app: Application) -> StoredApp:
        """Find the database server to adopt, which Debian's package runs on this node.

        Return the application's state with the facts about that server, such as its port.
        """

    @classmethod
    @abstractmethod
    def packaged(cls, app: Application) -> Self:
        """Return a `LocalServer` for the database server that `with_packaged_server` has found."""

    @abstractmethod
    def of_copy(self, directory: Path, port: int) -> Self:
        """Return a `LocalServer` for a temporary database server that runs on a restored backup.

        That server uses `port`, and has its socket in `directory`.
        """

    @abstractmethod
    def required_directories(self) -> list[str]:
        """Return the directories that root must create for the database's Unix user."""

    def changing_schema(self) -> AbstractContextManager[None]:
        """Return a context manager in which to change the schema. Raises OSError.

        If a backup's locks could make the change fail, the context manager holds backups off.
        """
        return nullcontext()

    def unexported_changes(self, query: Callable[[str], str]) -> dict[str, str]:
        """Return the definition of each object that would differ after loading an export, by name.

        `query` is as for `creation_script`. Raises HamgrError and OSError.
        """
        return {}

    @abstractmethod
    def sql(self, script: str) -> str:
        """Run SQL statements as the superuser, and return their rows.

        The statements appear in no command line or log, so they can safely contain passwords. Read
        the application's tables with `query` instead: here, a view or trigger could run the
        application's code as the superuser.
        """

    @abstractmethod
    def query(self, statement: str, password: str) -> str:
        """Run a SELECT with only the adopted application's privileges, and return the rows.

        `password` is for the login that hamgr creates for the application, or "" before it exists.
        """

    @abstractmethod
    def with_tuning(self, adoption: StoredAdoption) -> StoredAdoption:
        """Return a copy of `adoption` that records the server's connection limit and cache size."""

    @abstractmethod
    def inventory(self, adoption: StoredAdoption) -> tuple[StoredAdoption, list[InventoryItem]]:
        """Examine the server that is to be adopted, without changing it.

        Return (adoption, items). `adoption` gains the database's settings and the privileges of the
        application's existing login. `items` are the entries about settings, logins and clients in
        the plan that the operator reviews.
        """

    @abstractmethod
    def set_privileges(self, *, are_withdrawn: bool) -> None:
        """Revoke the server-wide privileges, such as SUPERUSER, of an adopted application.

        If `are_withdrawn` is False, grant them again.
        """

    @abstractmethod
    def open_reporting(self, password: str) -> None:
        """Create or update the login that can read the application's present and future tables."""

    def update_reporting(self, password: str, *, is_open: bool) -> None:
        """Enable the read-only login if `is_open`. Otherwise lock it and end its sessions."""
        user = self._app.reporting_user
        if is_open:
            self.open_reporting(password)
        elif self.has_role(user):
            self.set_lock(user, is_locked=True)

    @abstractmethod
    def prepare_restart(self) -> None:
        """Write cached changes to disk now, so that the coming restart interrupts users less."""

    @abstractmethod
    def undo_adoption(self) -> None:
        """Undo the changes that hamgr has made to the files of an adopted server.

        The calling process must run as `system_user`. Raises OSError.
        """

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
        """Create the application's login if necessary, unlock it, and set its password."""

    @abstractmethod
    def create_database(self) -> None:
        """Create the application's database. An existing one is dropped."""

    @abstractmethod
    def database_names(self) -> list[str]:
        """Return the names of all databases except the system's own."""

    @abstractmethod
    def logins(self, database: str, given: str, new: str) -> list[str]:
        """Return the logins that the installation being adopted may be using for `database`.

        `given` is that login if it is known, or "". It is returned only if it exists. `new` is the
        login that hamgr creates for the application; an earlier attempt may have left it behind.

        Built-in superusers are never returned. The adoption locks the returned login, and hamgr
        needs the superusers itself.
        """

    @abstractmethod
    def inherit_login(self, old: str) -> None:
        """Give the login that hamgr has created for the application access to the data of `old`.

        `old` is the login that the application used before the adoption.
        """

    @abstractmethod
    def set_lock(self, login: str, *, is_locked: bool) -> None:
        """Lock a login and end its sessions, or unlock it if `is_locked` is False."""

    def lock_own_logins(self) -> None:
        """Lock the logins whose passwords hamgr sets, until it sets them. End their sessions."""
        for login in filter(self.has_role, self._own_logins):
            self.set_lock(login, is_locked=True)

    def end_former_sessions(self, password: str) -> bool:
        """End the sessions of the application's and the reporting login on this member.

        First wait until replication has brought the application's new `password`, because a client
        could otherwise log in again with the former one. Return False if the server does not run.
        """
        with socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(_REPLICATION_S)
            try:
                probe.connect(self._socket_file())
            except (FileNotFoundError, ConnectionRefusedError):
                return False
        if wait_while(lambda: not self._has_password(password), _REPLICATION_S):
            raise AppError(
                "this member of the database lacks the new password",
                "see `hamgr database status`, and repair its replication",
            )
        self.sql("\n".join(map(self._termination, self._own_logins)))
        return True

    @property
    def _own_logins(self) -> tuple[str, str]:
        return self._app.database_user, self._app.reporting_user

    @abstractmethod
    def _socket_file(self) -> str:
        """Return the path of the server's Unix socket."""

    @abstractmethod
    def _has_password(self, password: str) -> bool:
        """Return whether the application's login has this ASCII password on this member."""

    @abstractmethod
    def _termination(self, login: str) -> str:
        """Return the statement that ends a login's sessions on this member."""

    @abstractmethod
    def lock_other_logins(self) -> None:
        """Lock each login whose password hamgr does not set.

        The local superusers stay unlocked, but their passwords are removed. They can still log in
        through the Unix socket, which identifies them by their system user.
        """

    def stored_settings(self) -> list[str]:
        """Return "NAME = VALUE" for each setting of the server that a restore brings along."""
        return []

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
