"""Writes an application's database, files and settings in forms that need no hamgr.

The functions raise HamgrError or OSError.
"""

import io
import os
import shlex
import tarfile
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from hamgr import programs
from hamgr.app import databases
from hamgr.app.node import generated, modules
from hamgr.app.node.database_client import query_as_owner
from hamgr.app.node.standalone import StandaloneApp, standalone_files
from hamgr.app.secrets import AppError, AppSecrets
from hamgr.config.apps.application import DATABASE_PASSWORD, MODULE_ARCHIVES, Application
from hamgr.databases.backup.scratch import copy_reserve
from hamgr.drivers.replicated_directory.local_copy import current_files
from hamgr.files import write_file
from hamgr.model.errors import HamgrError
from hamgr.options.permissions import unsafe_path
from hamgr.programs import Unlimited

_CATCH_UP_S = 30
_TAR_FILES_CHANGED = 1


def create_directory(directory: Path) -> None:
    """Create the directory of an export, which only root can read."""
    if os.path.lexists(directory):
        raise AppError(f"{directory} exists", "remove it, or name another directory")
    directory.mkdir(0o700)
    if problem := unsafe_path(str(directory)):
        directory.rmdir()
        raise AppError(f"another user could replace the export: {problem.cause}", problem.remedy)


def omissions(app: Application, server: databases.LocalServer) -> Iterator[str]:
    """Yield a warning for each part of this node's database server that an export lacks."""
    remedy = "dump what you need before you switch the nodes off"
    try:
        if names := ", ".join(sorted({*server.database_names()} - {app.database_name})):
            yield f"these databases are not exported: {names}; {remedy}"
    except HamgrError as error:
        # Only warn. This node's database may be a failed replica, which does not affect the export:
        # the dump reads from the primary.
        yield f"other databases are not exported, and cannot be listed ({error.cause}); {remedy}"
    if app.table.database.reporting_from or app.adoption.node:
        yield f"only the login {app.database_user} is exported; create others on the new server"


def write_database(app: Application, secrets: AppSecrets, primary: str, directory: Path) -> None:
    """Dump the database at the address `primary` to `database.sql`, and write `create.sql`.

    The dump is one consistent snapshot. It bypasses the connection pooler. Otherwise the
    application could later get a pooled connection that still has the dump's session settings.
    """
    product = databases.product(app)
    password = secrets.value(DATABASE_PASSWORD)
    environment = product.client_environment(app, password)
    _write_output(
        app, product.dump_command(app, primary), directory / "database.sql", environment
    ).check()
    script = product.creation_script(app, password, partial(query_as_owner, app, password))
    write_file(directory / "create.sql", script.encode())


def write_unexported(
    app: Application, secrets: AppSecrets, server: databases.LocalServer, directory: Path
) -> list[str]:
    """Write the changes that the dump lacks to `extensions.txt`, and return a warning for each.

    They are not added to `create.sql`, because the superuser would then own and run code that the
    application may have written.
    """
    query = partial(query_as_owner, app, secrets.value(DATABASE_PASSWORD))
    try:
        changes = server.unexported_changes(query)
    except (HamgrError, OSError) as error:
        # Only warn, so that a failed replica on this node does not prevent the export.
        return [f"changes to extensions are not exported, and cannot be listed: {error}"]
    file = directory / "extensions.txt"
    if changes:
        write_file(file, "".join(f"-- {n}\n{text}\n\n" for n, text in changes.items()).encode())
    remedy = f"review it in {file.name}, and repeat it at the end of create.sql"
    return [
        f"an extension's {name!r} has a change that is not exported; {remedy}" for name in changes
    ]


def write_files(app: Application, directory: Path, *, is_live: bool) -> None:
    """Write the shared directories, without caches, to `files.tar`."""
    argv = ["tar", "--create", "--hard-dereference", "--files-from=/dev/null", "--anchored"]
    file = directory / "files.tar"
    if not app.profile.directory:
        _write_output(app, argv, file, {}).check()
        return
    source = current_files(app.files, _CATCH_UP_S)
    argv += (f"--exclude={path}" for path in app.shared_caches)
    argv += (name for name in app.profile.directory if name != MODULE_ARCHIVES)
    result = _write_output(app, argv, file, {}, source.directory)
    if not (is_live and result.status == _TAR_FILES_CHANGED):
        result.check()
    source.verify()


def write_settings(app: Application, secrets: AppSecrets, directory: Path) -> None:
    """Write `settings.tar` and `variables`, which set up the application without hamgr.

    The operator unpacks the archive in / on the destination machine. `variables` has shell
    assignments with the names of the application's user, directories and units.
    """
    alone = StandaloneApp.of(app)
    links = {
        each.path: f"{alone.files}/{n}" for n, each in app.profile.directory.items() if each.path
    }
    files = standalone_files(alone, secrets)
    modules.provide(app, app.modules_id)
    (directory / "settings.tar").touch(0o600)
    with tarfile.open(directory / "settings.tar", "w") as archive:
        for path, file in files.items():
            content = file.text.encode()
            member = _member(path, file.mode, app.user if file.mode in (0o640, 0o750) else "root")
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
        for path, target in () if app.image() else links.items():
            member = _member(path, 0o777, "root")
            member.type = tarfile.SYMTYPE
            member.linkname = target
            archive.addfile(member)
        if app.modules:
            archive.add(app.modules, alone.modules.lstrip("/"))
    variables = {
        "NAME": app.name,
        "APP_USER": app.user,
        "LINKS": "" if app.image() else " ".join(generated.links(alone)),
        "DIRECTORIES": " ".join((alone.home, alone.files, *map(str, alone.cache_paths.values()))),
        "REPLACED": " ".join(app.profile.replaces),
        "UNITS": " ".join((*alone.units.values(), alone.proxy_unit)),
        "SERVER": databases.product(app).system_user,
        "CLIENT": databases.product(app).script_client,
    }
    lines = (f"{name}={shlex.quote(value)}\n" for name, value in variables.items())
    write_file(directory / "variables", "".join(lines).encode())


def _member(path: str, mode: int, group: str) -> tarfile.TarInfo:
    member = tarfile.TarInfo(path.lstrip("/"))
    member.mode = mode
    member.gname = group
    member.mtime = int(time.time())
    return member


def _write_output(
    app: Application,
    argv: Sequence[str],
    file: Path,
    environment: Mapping[str, str],
    cwd: Path = Path("/"),
) -> programs.ProgramResult:
    """Run a program with its output going to `file`. Raise AppError if the output does not fit.

    The program runs as the application's user, so that a link planted by the application cannot
    make it read files that only root may read.
    """
    # Limit the file's size so that some space stays free, because the database may use the same
    # disk.
    space = os.statvfs(file.parent)
    room = max(0, space.f_bavail * space.f_frsize - copy_reserve(file.parent, avoids_alert=False))
    file.touch(0o600)
    with file.open("wb") as output:
        result = programs.run(
            ("prlimit", f"--fsize={room}", "--core=0", "--", *argv),
            limit_s=Unlimited.GROWS_WITH_DATA,
            stdout=output,
            environment={"PATH": programs.PATH, **environment},
            user=app.user,
            new_session=True,
            cwd=cwd,
        )
    if file.stat().st_size >= room:
        raise AppError(f"{file.name} does not fit on this disk", "name a directory on another one")
    return result
