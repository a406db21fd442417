"""The entry point of the driver's worker process."""

import os
import pwd
from contextlib import suppress
from pathlib import Path

from msgspec import convert

from hamgr.drivers.postgresql.layout import LayoutError, find_layout
from hamgr.drivers.postgresql.settings import PostgresqlSettings
from hamgr.drivers.replicated.messages import Configure
from hamgr.drivers.replicated.worker import ReplicatedHandler, Server, ServerError


class PostgresqlHandler(ReplicatedHandler):
    """Runs as root until it opens the server, and as the database's user from then on."""

    _cgroup: int | None = None
    """Kept between attempts to open the server, because only root can open it."""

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
        if self._cgroup is None:
            self._cgroup = _open_cgroup(configure.cgroup)
        try:
            _become(user)
        except PermissionError:
            raise ServerError(
                f"cannot run as {settings.user}; hamgr.service needs CAP_SETUID and CAP_SETGID"
            ) from None
        try:
            # Under hamgr.service, root cannot read files that are private to the database's user.
            return PostgresServer(find_layout(settings), configure, self._cgroup)
        except LayoutError as error:
            raise ServerError(str(error)) from None


def _open_cgroup(directory: str) -> int | None:
    """Open a control group's member list. Linux 5.16 checks the opener's rights on each write."""
    with suppress(OSError):
        if directory:
            Path(directory).mkdir(exist_ok=True)
            return os.open(f"{directory}/cgroup.procs", os.O_WRONLY | os.O_CLOEXEC)
    return None


def _become(user: pwd.struct_passwd) -> None:
    """Give up root for good, and take on an environment without the agent's variables."""
    if os.getuid() != user.pw_uid:
        os.initgroups(user.pw_name, user.pw_gid)
        os.setgid(user.pw_gid)
        os.setuid(user.pw_uid)
    path = os.environ.get("PATH", os.defpath)
    os.environ.clear()
    os.environ.update(PATH=path, HOME=user.pw_dir, USER=user.pw_name, LANG="C.UTF-8")
    os.umask(0o077)
