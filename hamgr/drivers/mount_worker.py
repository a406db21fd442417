"""The worker that tests a mounted file system as the application's user. Its accesses can hang."""

import errno
import os
import pwd
from functools import partial

from msgspec import Struct

from hamgr.adapters.process.worker_server import Handler, run_blocking
from hamgr.drivers.disk_usage import disk_shortage
from hamgr.model.errors import Finding

HANDLER = f"{__name__}:MountHandler"
_SECTOR_BYTES = 512
_SERVERS_LOST = (errno.ENOTCONN, errno.ESTALE, errno.EIO)


class WriteProbe(Struct, frozen=True, kw_only=True):
    """Write and flush the file `name` in `path`. All requests to one worker have the same user."""

    path: str
    name: str
    user: str


class MountResult(Struct, frozen=True):
    """The state of a file system. `error` is "" if the user can write to it."""

    error: str = ""
    needs_mount: bool = False
    is_mounted: bool = True
    is_readable: bool = True
    shortage: Finding | None = None


class MountHandler(Handler):
    """Gives up root for good at its first request."""

    request_type = WriteProbe
    _has_changed_user = False

    async def handle(self, request: WriteProbe) -> MountResult:
        """Test the file system. Raises OSError or KeyError if the user cannot be assumed."""
        if not self._has_changed_user:
            await run_blocking(partial(_change_user, request.user))
            self._has_changed_user = True
        return await run_blocking(partial(_probe, request))


def _change_user(name: str) -> None:
    user = pwd.getpwnam(name)
    if os.getuid() != user.pw_uid:
        os.initgroups(name, user.pw_gid)
        os.setgid(user.pw_gid)
        os.setuid(user.pw_uid)


def _probe(request: WriteProbe) -> MountResult:
    failure = f"user {request.user} cannot write to {request.path}"
    file = f"{request.path}/{request.name}"
    try:
        shortage = disk_shortage(request.path, os.statvfs(request.path))
    except OSError as error:
        return MountResult(f"{failure}: {error.strerror}", needs_mount=True)
    try:
        with open(file, "wb", buffering=0, opener=_without_links) as stream:
            stream.write(bytes(_SECTOR_BYTES))
            os.fsync(stream)
    except OSError as error:
        return MountResult(
            f"{failure}: {error.strerror}", is_readable=_is_readable(file), shortage=shortage
        )
    return MountResult(shortage=shortage)


def _is_readable(file: str) -> bool:
    """A file system without its servers can still answer statvfs. A full one can be read."""
    try:
        with open(file, "rb", buffering=0, opener=_without_links) as stream:
            stream.read(_SECTOR_BYTES)
    except OSError as error:
        return error.errno not in _SERVERS_LOST
    return True


def _without_links(file: str, flags: int) -> int:
    return os.open(file, flags | os.O_NOFOLLOW, 0o644)
