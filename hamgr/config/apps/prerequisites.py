"""What an application needs from this machine. Each message has a remedy. The functions block."""

import glob
import os
import pwd
import re
import shutil
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamgr import programs, systemctl
from hamgr.config.apps.application import ADOPTED_SUFFIX, SHIPPED_SUFFIX, Application, tls_unit
from hamgr.config.apps.table import INITIALIZING, POSTGRESQL
from hamgr.drivers.replicated_directory.volume import unit_name
from hamgr.model.errors import Finding

TIMEOUT_S = 30
MARIADB_UNIT = "mariadb.service"
_NGINX_UNIT = "nginx.service"
_NGINX_PORT = 80
_DBCONFIG = Path("/etc/dbconfig-common")
_ASSIGNMENT = re.compile(r"""^(\w+)=['"]?([^'"\s]*)""", re.MULTILINE)
_USER_OBJECTS = """
SELECT count(*) FROM (SELECT oid FROM pg_database UNION ALL SELECT oid FROM pg_authid
    UNION ALL SELECT oid FROM pg_class UNION ALL SELECT oid FROM pg_proc
    UNION ALL SELECT oid FROM pg_largeobject_metadata
    UNION ALL SELECT substring(name FROM '^[0-9]+')::oid FROM pg_ls_dir('base/1') AS name
) AS each WHERE oid >= 16384
"""
"""The objects by which the PostgreSQL driver tells that a database has been used."""
_PRIVILEGED = re.compile(r"""^\s*(PermissionsStartOnly|Exec\w+\s*=[\s\\"'@:|-]*[+!])""", re.M)
"""The settings by which a unit's command ignores User= (systemd.service(5), "Command lines")."""
_SHARED_GROUPS = (100, 65534)
"""Debian's users and nogroup, which `adduser` assigns by default."""


def _query(*argv: str, user: str | None = None) -> programs.ProgramResult:
    """Run a short command. If it is missing or hangs, the status is `programs.NO_RESULT`."""
    return programs.attempt(
        argv, limit_s=TIMEOUT_S, user=user, environment=programs.CLEAN_ENVIRONMENT, cwd="/"
    )


def package_version(name: str) -> str:
    """Return the version of an installed Debian package, or ""."""
    shown = _query("dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", name)
    state, _, version = shown.stdout.partition(" ")
    return version if state == "installed" else ""


def package_versions(names: list[str]) -> dict[str, str]:
    """Like `package_version` for several packages, whose database is then read only once."""
    line = "--showformat=${db:Status-Status} ${Package} ${Version}\n"
    shown = _query("dpkg-query", "--show", line, *names).stdout
    installed = dict(re.findall(r"(?m)^installed (\S+) (\S+)$", shown))
    return {name: installed.get(name, "") for name in names}


def postgresql_versions() -> list[int]:
    """Return the major versions of the servers in Debian's layout, in ascending order."""
    names = (path.split("/")[-3] for path in glob.glob("/usr/lib/postgresql/*/bin/postgres"))
    return sorted(int(name) for name in names if name.isdigit())


class DebianCluster(NamedTuple):
    """A row of pg_lsclusters(1)."""

    version: str
    name: str
    port: str
    status: str


def postgresql_clusters() -> list[DebianCluster]:
    """Return the clusters in Debian's layout."""
    lines = _query("pg_lsclusters", "--no-header", user="postgres").stdout.splitlines()
    return [DebianCluster(*line.split()[:4]) for line in lines]


def used_database(app: Application) -> Iterator[str]:
    """Yield why this node's own server must not become a replica of the adopted one.

    Its data would keep the driver from promoting any server.
    """
    if app.product != POSTGRESQL:
        listed = _query("find", "/var/lib/mysql", "-name", "db.opt", user="mysql").stdout.split()
        names = {path.split("/")[-2] for path in listed} - {"mysql", "sys", "performance_schema"}
        yield from (f"MariaDB has the database {name}; move or drop it" for name in sorted(names))
        return
    version = app.state.database_version
    name = app.adoption.cluster
    client = ("psql", "--cluster", f"{version}/{name}", "-XAtc", _USER_OBJECTS)
    if _query(*client, user="postgres").stdout.strip() != "0":
        yield (
            f"PostgreSQL's cluster {name} does not run or has been used; unless you need its data, "
            f"run `pg_dropcluster --stop {version} {name}; "
            f"pg_createcluster --start {version} {name}`"
        )


def missing_software(app: Application) -> Iterator[Finding]:
    """Yield what is not installed, with the command that installs it."""
    missing = [package for package, pattern in _programs(app) if not _is_installed(pattern)]
    if shutil.which("dpkg-query", path=programs.PATH):
        wanted = map(app.render, app.profile.packages)
        missing += (name for name in wanted if not package_version(name))
    if names := " ".join(dict.fromkeys(missing)):
        yield Finding("packages are missing", f"run `apt-get install {names}`")
    elif _serves_php(app) and not _is_installed("/etc/apache2/mods-enabled/php*.load"):
        yield Finding(
            "Apache's PHP module is disabled", "run `a2dismod mpm_event && a2enmod 'php*'`"
        )
    yield from migrating_packages(app)
    for path, command in app.profile.requires.items():
        if not os.path.exists(app.render(path)):
            yield Finding(f"{app.render(path)} is missing", f"run `{app.render(command)}`")
    for image in app.images:
        # With only the agent's capabilities, Podman would not see root's images.
        exists = systemctl.in_unit(("podman", "image", "exists", image), "--wait", "--pipe")
        if _query(*exists).status == 1:
            yield Finding(f"the image {image} is missing", f"run `podman pull {image}`")
    for unit in (each.unit for each in app.processes.values() if each.unit):
        if systemctl.attempt("cat", unit, limit_s=TIMEOUT_S).status == 1:
            yield Finding(f"{unit} is missing or masked", "install the package that has it")
    try:
        if pwd.getpwnam(app.profile.user or "root").pw_gid in _SHARED_GROUPS:
            yield Finding(
                f"user {app.user} shares its group with others, who could read its passwords",
                f"run `groupadd --system --force {app.user} && usermod --gid {app.user} "
                f"{app.user}`",
            )
    except KeyError:
        yield Finding(f"user {app.user} does not exist", "install the package that creates it")


def migrating_packages(app: Application, directory: Path = _DBCONFIG) -> Iterator[Finding]:
    """Yield each setting with which a Debian package would change the application's database.

    Such a package migrates the database whenever a node installs it, even for a rehearsal, while
    the other nodes serve the old version. Source: dbconfig-common's README.Debian.
    """
    own = {*map(app.render, app.profile.packages)}
    for file in sorted(directory.glob("**/*.conf")):
        with suppress(OSError):
            keys = dict(_ASSIGNMENT.findall(file.read_text(errors="replace")))
            package = file.relative_to(directory).parts[0].removesuffix(".conf")
            is_related = package in own or keys.get("dbc_dbname") == app.database_name
            if is_related and keys.get("dbc_install") == "true":
                yield Finding(
                    f"each upgrade of the package {package} would migrate the database in use",
                    f"set dbc_install='false' in {file}, and give the profile `commands.migrate`",
                )


def packages(app: Application) -> list[str]:
    """Return the Debian packages that each node needs."""
    return [*map(app.render, app.profile.packages), *(name for name, _ in _programs(app))]


def witness_packages(app: Application) -> list[str]:
    """Return the Debian packages that the witness of an application with two servers needs."""
    return [name for name, _ in _witness_programs(app)]


def missing_on_witness(app: Application) -> Iterator[Finding]:
    """Like `missing_software`, for that witness."""
    missing = [name for name, program in _witness_programs(app) if not _is_installed(program)]
    if missing:
        yield Finding("packages are missing", f"run `apt-get install {' '.join(missing)}`")


def _witness_programs(app: Application) -> Iterator[tuple[str, str]]:
    if app.has_own_files:
        yield "glusterfs-client", "glusterfs"
    if app.product != POSTGRESQL:
        yield "galera-arbitrator-4", "garbd"


def _programs(app: Application) -> Iterator[tuple[str, str]]:
    """Yield the package and a program of each server that hamgr runs for the application."""
    yield from (("haproxy", "haproxy"), ("nginx", "nginx"))
    if app.product == POSTGRESQL:
        version = app.state.database_version
        package = f"postgresql-{version}" if version else "postgresql"
        yield package, f"/usr/lib/postgresql/{version or '*'}/bin/postgres"
        yield "pgbouncer", "pgbouncer"
    else:
        yield from (("mariadb-server", "mariadbd"), ("mariadb-backup", "mariadb-backup"))
    if app.uses_acme:
        yield "lego", "lego"
    if app.backup:
        yield "restic", "restic"
    if app.backup and app.backup.second:
        yield "rclone", "rclone"
    if app.backup and app.product == POSTGRESQL:
        yield from (("pgbackrest", "pgbackrest"), ("zstd", "zstd"))
    if app.has_replicated_files:
        yield "glusterfs-client", "glusterfs"
    if any(each.code for each in app.profile.directory.values()):
        yield "e2fsprogs", "chattr"
    if app.images:
        yield "podman", "podman"
    if _serves_php(app):
        yield "apache2", "apache2"
        yield "libapache2-mod-php", "/etc/apache2/mods-available/php*.load"


def _serves_php(app: Application) -> bool:
    return any(server.document_root for server in app.profile.server.values())


def _is_installed(pattern: str) -> bool:
    return bool(glob.glob(pattern) if "/" in pattern else shutil.which(pattern, path=programs.PATH))


def unprivileged_units(app: Application) -> Iterator[str]:
    """Yield the profile's existing units that run all their commands as the application's user."""
    for unit in (each.unit for each in app.processes.values() if each.unit):
        user = systemctl.attempt("show", "-PUser", unit, limit_s=TIMEOUT_S).stdout.strip() or "root"
        text = systemctl.attempt("cat", unit, limit_s=TIMEOUT_S).stdout
        if text and user == app.user and not _PRIVILEGED.search(text):
            yield unit


def is_set_up(app: Application) -> bool:
    """Return whether this machine has the application's generated files."""
    return os.path.exists(app.launcher())


def replaceable_files(app: Application) -> set[str]:
    """Return the paths of the templates at which a new node may set another file aside.

    There are none for a new installation, which would end the site that such a file belongs to.
    """
    has_data = app.is_installed or app.is_adopting
    outer = {path for path in app.templates if not path.startswith(f"{app.directory}/")}
    return outer if has_data else set()


def occupied_paths(app: Application) -> Iterator[str]:
    """Yield what stands in the way of the files and links of an application that is not set up."""
    if app.image():
        return  # These paths are in the container.
    replaceable = replaceable_files(app)
    for path in filter(os.path.lexists, app.templates):
        can_be_kept = path in replaceable and not os.path.lexists(path + ADOPTED_SUFFIX)
        if not (can_be_kept or path.startswith(f"{app.directory}/")):
            yield f"{path} exists, but hamgr must generate it; move it away"
    for path in (each.path for each in app.profile.directory.values() if each.path):
        with suppress(FileNotFoundError, PermissionError):
            if cause := _why_occupied(app, path):
                yield f"{path} must become a link to {app.files}, but {cause}"


def _why_occupied(app: Application, path: str) -> str:
    if os.path.islink(path) or not os.path.exists(path):
        return ""
    if not os.path.isdir(path):
        return "is not a directory; move it away"
    if os.path.ismount(path):
        return "is a mount point; mount that file system elsewhere"
    # A new installation would stop that site, and publish its users' files as the software's.
    found = {file for pattern in app.profile.adopt.files for file in glob.glob(pattern)}
    settings = found - app.templates.keys()
    if settings and app.state.stage == INITIALIZING and os.listdir(path):
        return f"has files of the site in {min(settings)}; use `hamgr app adopt`, or move them away"
    if os.path.lexists(path + SHIPPED_SUFFIX) and os.listdir(path):
        return f"{path}{SHIPPED_SUFFIX} exists too; move one of them away"
    return ""


def unused_units(app: Application) -> list[str]:
    """Return Debian's unit of NGINX if it would take the proxy's port only for its welcome page.

    The package, which the proxy's buffer needs, enables that unit. Any change to its configuration
    means that the administrator uses it.
    """
    is_enabled = os.path.lexists(f"/etc/systemd/system/multi-user.target.wants/{_NGINX_UNIT}")
    if not is_enabled or _NGINX_PORT not in app.public_ports:
        return []
    sites = glob.glob("/etc/nginx/sites-enabled/*") + glob.glob("/etc/nginx/conf.d/*.conf")
    if [*map(os.path.realpath, sites)] != ["/etc/nginx/sites-available/default"]:
        return []
    changes = _query("dpkg", "--verify", "nginx-common")
    return [] if changes.status or "/etc/" in changes.stdout else [_NGINX_UNIT]


def occupied_ports(app: Application, own: Collection[int], node: str = "") -> Iterator[str]:
    """Yield the application's ports on which another program listens, except the `own` ones."""
    wanted = {*app.internal_ports, *app.public_ports} - {*own}
    found = {}
    for line in _query("ss", "-Hltn", "--cgroup").stdout.splitlines():
        fields = line.split()
        host, _, port = fields[3].rpartition(":")
        unit = fields[5].rpartition("/")[2] if fields[5:] else ""
        is_apart = app.only_address and host.strip("[]") not in ("*", "0.0.0.0", "::", app.vip)
        if int(port) in wanted and not (is_apart and int(port) in app.public_ports):
            found[int(port)] = unit if unit.endswith(".service") else ""
    replaced = [*app.replaced_units, *(app.adoption.units if node == app.old_server else ())]
    replaced.append(unit_name(app.files, "brick"))  # It outlasts `hamgr app remove` by seconds.
    replaced.append(tls_unit(app.name))
    replaced += unused_units(app)
    if app.old_server:
        database = f"postgresql@{app.state.database_version}-{app.adoption.cluster}.service"
        replaced.append(database if app.product == POSTGRESQL else MARIADB_UNIT)
    for number, unit in sorted(found.items()):
        if unit not in replaced:
            key = "https_port or http_port" if number in app.public_ports else "first_port"
            stop = f"run `systemctl disable --now {unit}`" if unit else "stop it"
            if unit and node and node == app.old_server:
                stop = f"give `--unit {unit}` if it belongs to the old installation"
            yield f"{unit or 'another program'} uses port {number}; {stop}, or set {key}"
