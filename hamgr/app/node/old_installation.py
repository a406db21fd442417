"""Examines, stops and resumes the installation that `hamgr app adopt` takes over.

This *old installation* is the application as it ran on this machine before hamgr. The *old units*
are its systemd units. The functions raise HamgrError or OSError.
"""

import glob
import os
import pwd
import re
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from hamgr import systemctl
from hamgr.app import databases
from hamgr.app.databases import LocalServer
from hamgr.app.databases.server import repeat_until_accepted
from hamgr.app.node.generated import UNITS, replaced_unit_file
from hamgr.app.node.mirror import as_user
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import DATABASE, DATABASE_PASSWORD, Application
from hamgr.config.apps.table import COPYING, StoredApp
from hamgr.drivers.units.definition import unit_name
from hamgr.files import directory_of, make_directory, sync_directory, sync_tree, write_file
from hamgr.options.secrets import SecretFileError, read_secret

STOP_S = 10
"""The seconds that the adopted installation's units get to stop before they are killed."""
_NAME = r"\w[\w.-]*"
_LOGIN = r"\w[\w./-]*"
"""These match the names that need no escaping in SQL. Debian names a role of Redmine
"redmine/instances/default". The name of a database is also part of paths and URIs."""
_REPLACED = "# hamgr has taken over this application.\n[Unit]\nConditionPathExists=!/\n"


@dataclass(frozen=True, kw_only=True)
class OldFacts:
    """The options of `hamgr app adopt`, which complete or override the profile."""

    units: Sequence[str] = ()
    files: Sequence[str] = ()
    directories: Mapping[str, str]
    secret_files: Mapping[str, str]
    database_name: str = ""
    login: str = ""
    keep_superuser: bool = False


def database_server(app: Application) -> LocalServer:
    """Return a client of the old installation's database server, whether or not hamgr runs it."""
    return databases.product(app).packaged(app)


def with_server(app: Application) -> StoredApp:
    """Return `app.state` with the details of the database server to adopt filled in.

    hamgr adopts the database server that runs on this node from Debian's package.
    """
    return databases.product(app).with_packaged_server(app)


def with_facts(app: Application, given: OldFacts) -> StoredApp:
    """Return `app.state` with the details of the installation to adopt filled in.

    These are its database, login, units and directories. They come from the command's options
    (`given`), or are looked up on this node with the help of the profile.
    """
    adoption = app.adoption
    server = database_server(app)
    if not adoption.database or given.database_name not in ("", adoption.database):
        wanted = given.database_name or app.table.database.name
        names = [name for name in server.database_names() if wanted in ("", name)]
        database = _single(names, _NAME, "database", "--database-name")
        adoption = replace(adoption, database=database, login="")
    if not adoption.login or given.login not in ("", adoption.login):
        new = f"app_{app.name.replace('-', '_')}"
        named = given.login and _single([given.login], _LOGIN, "login", "--login")
        found = server.logins(adoption.database, named, new)
        login = _single(found, _LOGIN, "login to the database", "--login")
        adoption = replace(adoption, login=login, user=new)
    units = _units(app, given.units)
    directories = dict(_directories(app, {**adoption.directories, **given.directories}))
    return replace(app.state, adoption=replace(adoption, units=units, directories=directories))


def _single(names: Sequence[str], pattern: str, what: str, option: str) -> str:
    if len(names) != 1:
        found = ", ".join(names) or "none"
        raise AppError(
            f"cannot tell the old installation's {what} (found: {found})", f"give {option}"
        )
    if not re.fullmatch(pattern, names[0], re.ASCII):
        raise AppError(
            f"hamgr cannot use the name {names[0]!r} of the old installation's {what}",
            "rename it with letters, digits and _, also in the application's settings",
        )
    return names[0]


def _units(app: Application, named: Sequence[str]) -> tuple[str, ...]:
    units = [*app.adoption.units, *(systemctl.run("show", "-PId", "--", u).strip() for u in named)]
    if named:
        # Verify the names: `systemctl cat` fails for a unit that does not exist.
        systemctl.run("cat", *units)
    if patterns := [*app.profile.adopt.units, *app.replaced_units]:
        listed = systemctl.run("list-units", "--state=active", "--plain", "--no-legend", *patterns)
        units += (line.split()[0] for line in listed.splitlines())
    if not units:
        raise AppError("no unit of this profile runs here", "correct the profile, or give --unit")
    return tuple(sorted({*units}))


def _directories(app: Application, known: Mapping[str, str]) -> Iterable[tuple[str, str]]:
    for name in known.keys() - app.declared_directories.keys():
        raise AppError(f"the profile has no directory {name}", "correct --directory")
    for name, each in app.declared_directories.items():
        paths = [known[name]] if name in known else [*each.old_paths, each.path]
        path = next(filter(os.path.isdir, map(app.render, paths)), "")
        if each.path and os.path.ismount(each.path):
            raise AppError(f"{each.path} must become a link", "mount it elsewhere, and link it")
        # `directory_of` refuses a path with an untrusted link. Otherwise the application could
        # plant a link to /etc/hamgr, and root would copy hamgr's keys into the shared files.
        if path:
            with directory_of(Path(path, "*")):
                path = os.path.realpath(path)
        # If the directory is absent now, keep the path that an earlier run of `adopt` has found.
        # Otherwise its files would silently be left out of the adoption.
        if path := path or app.adoption.directories.get(name, ""):
            yield name, path
        elif name in known or not (each.optional or each.code):
            raise AppError(
                f"the old directory {name} was not found", f"give --directory {name}=PATH"
            )


def settings_files(app: Application, given: OldFacts, generated: Set[str]) -> list[str]:
    """Return the old installation's configuration files. hamgr has written those in `generated`."""
    files = [*given.files]
    for pattern in () if files else app.profile.adopt.files:
        found = {*map(os.path.realpath, glob.glob(pattern))}
        if len(found) > 1:
            # An earlier attempt to adopt may have written a file beside the old installation's.
            found -= generated
        if len(found) > 1:
            names = ", ".join(sorted(found))
            raise AppError(
                f"{pattern} matches several files, which may belong to several sites ({names})",
                "give --config for each file of the site to adopt",
            )
        files += found
    return files


def old_secrets(app: Application, given: OldFacts, paths: Sequence[str]) -> dict[str, str]:
    """Return the old installation's secrets, by variable name.

    A file given with --secret takes precedence. Other secrets are found with the profile's regular
    expressions: first in the settings files `paths`, then in the output of the SQL statement
    `adopt.query`.
    """
    text = "\n".join(Path(path).read_text(errors="replace") for path in paths)
    files = {f"secret.{name}": file for name, file in given.secret_files.items()}
    for name in files.keys() - app.secret_names:
        raise AppError(f"the profile has no {name}", "correct --secret")
    try:
        values = {name: read_secret(file) for name, file in files.items()}
    except SecretFileError as error:
        # Do not advise changing the file's mode or owner: the old installation may need them.
        remedy = "copy the secret to a file that only root can read, and name that"
        raise AppError(error.cause, remedy) from None
    query = "" if app.is_adopting else app.render(app.profile.adopt.query)
    rows = query and database_server(app).query(query, values.get(DATABASE_PASSWORD, ""))
    for name, pattern in app.profile.adopt.secrets.items():
        search = re.compile(pattern, re.MULTILINE).findall
        found = {*(search(text) or search(rows))}
        if len(found) == 1:
            values.setdefault(f"secret.{name}", found.pop())
    return values


def verify_directories(app: Application, server: LocalServer, password: str) -> None:
    """Check that the directories to adopt are the ones that belong to the database.

    Each directory's `sample` query returns a file name. Raises AppError if the directory lacks that
    file. `password` is passed on to `LocalServer.query`.
    """
    for name, each in app.declared_directories.items():
        file = each.sample and server.query(app.render(each.sample), password)
        path = app.adoption.directories.get(name)
        if file and not (path and os.path.exists(f"{path}/{file}")):
            raise AppError(
                f"the database names the file {file}, which is not in {path or 'a known place'}",
                f"give its directory with --directory {name}=PATH",
            )


def add_login(app: Application, server: LocalServer, password: str) -> None:
    """Create the database login that the application uses under hamgr.

    With a separate login, `stop` can lock out the old installation alone.
    """
    if app.database_user != app.adoption.login:
        server.set_owner(password)
        server.inherit_login(app.adoption.login)


def stop(app: Application, server: LocalServer) -> None:
    """Stop the old installation's units, and keep them from starting even after a reboot.

    Also locks its database login, so that its cron jobs cannot write either.
    """
    units = app.adoption.units
    for file in map(replaced_unit_file, units):
        make_directory(file.parent, 0o755)
        write_file(file, _REPLACED.encode(), 0o644)
    systemctl.run("daemon-reload")
    if not systemctl.attempt("stop", *units, limit_s=STOP_S).ok:
        systemctl.attempt("kill", "--signal=KILL", *units)
        systemctl.run("stop", *units, limit_s=3 * STOP_S)
    server.set_lock(app.adoption.login, is_locked=True)
    server.set_privileges(are_withdrawn=True)


def stop_files(app: Application) -> list[Path]:
    """Return the existing systemd drop-ins that keep the old units from starting.

    `stop` creates these files, and `resume` removes them.
    """
    return [*filter(Path.exists, map(replaced_unit_file, app.adoption.units))]


def resume(app: Application, server: LocalServer) -> None:
    """Undo `stop`: unlock the old installation's database login, and start its units.

    The units are started even if `stop` was never called, because they may have exited when the
    database was restarted.
    """
    if files := stop_files(app):
        # Retry, because the database may not accept writes yet right after a reboot.
        repeat_until_accepted(lambda: server.set_lock(app.adoption.login, is_locked=False))
        server.set_privileges(are_withdrawn=False)
        for file in files:
            file.unlink(missing_ok=True)
            sync_directory(file.parent)
    # Always reload. An interrupted call may have deleted the blocking drop-ins without a reload.
    # systemd would then still apply them, and silently skip the start.
    systemctl.run("daemon-reload")
    # Ignore an error: `reset-failed` fails for a stopped unit that systemd has unloaded.
    systemctl.attempt("reset-failed", *app.adoption.units)
    systemctl.run("start", "--no-block", *app.adoption.units)


def keep_serving(app: Application) -> None:
    """Keep the installation that is being adopted running, unless it is stopped for the cutover.

    `setup` calls this periodically during an adoption.
    """
    if not stop_files(app):
        # Restart the units that have failed. After a reboot, an old unit can fail because it starts
        # before hamgr has started the database.
        for unit in app.adoption.units:
            if systemctl.attempt("is-failed", unit).ok:
                systemctl.attempt("reset-failed", unit)
                systemctl.attempt("start", "--no-block", "--job-mode=fail", unit)
    elif app.state.stage == COPYING:
        # The units were stopped to switch users over to hamgr, but the adoption has since gone back
        # to the stage COPYING. The switch was abandoned, so start the units again.
        server = database_server(app)
        # Fail at once if the database is down. `resume` would wait for it, and delay the agent.
        server.has_database()
        resume(app, server)


def return_database(app: Application) -> bool:
    """Undo an adoption: start the database with Debian's unit, then the application's own units.

    Returns False, and changes nothing, while hamgr's database unit is still active. The agent must
    have stopped managing the database, or it would restart that unit.
    """
    own = systemctl.show(unit_name((app.group("db"), DATABASE)), "ActiveState")
    if own["ActiveState"] not in ("inactive", "failed"):
        return False
    server = database_server(app)
    # Drop root's privileges, because the database's user can replace its files with links.
    with as_user(pwd.getpwnam(server.system_user)):
        server.undo_adoption()
    if server.conflicting_unit:
        systemctl.run("unmask", server.conflicting_unit)
        systemctl.run("enable", server.conflicting_unit)
        sync_tree(Path(UNITS))
    systemctl.attempt("reset-failed", server.packaged_unit())
    systemctl.run("start", "--no-block", server.packaged_unit())
    repeat_until_accepted(server.has_database)
    resume(app, server)
    return True
