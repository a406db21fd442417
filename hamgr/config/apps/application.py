"""One application of a revision: its names, ports, paths and template variables. No I/O."""

import math
import re
import shlex
import tomllib
from base64 import urlsafe_b64encode
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache
from ipaddress import ip_interface
from pathlib import Path

from msgspec import structs

from hamgr.config.apps.profile import (
    MAIN_FILE,
    MAIN_SERVER,
    MODULES_ID,
    VARIABLE,
    WORKERS,
    AppProfile,
    ProfileDirectory,
    ProfileProcess,
    ProfileServer,
    ProfileStep,
    ProfileWorkers,
    is_inline,
)
from hamgr.config.apps.table import (
    ACME,
    ADOPTING,
    MARIADB,
    PORTS,
    POSTGRESQL,
    RUNNING,
    SESSION_POOLING,
    App,
    AppBackup,
    StoredAdoption,
    StoredApp,
    StoredRelease,
    release_order,
)
from hamgr.drivers.balancer.peer_tls import tls_port
from hamgr.model.types import SECOND, GroupName, NodeName
from hamgr.options.backup import BackupSettings
from hamgr.options.convert import convert
from hamgr.options.issues import Issues
from hamgr.options.values import Address, Scalar, TimeSpan

ROOT = "/etc/hamgr/apps"
KEY_FILE = f"{ROOT}/secrets.key"
"""A node's copy of `StoredTables.key` in clear text. It outlasts a rotation of the cluster key."""
UNIT = "hamgr-apps.service"
NEXT_REVISION = Path("/run/hamgr-apps.toml")
"""UNIT's input while the agent prepares for a revision. /run is in memory."""
REPORT = Path("/run/hamgr-apps.json")
"""UNIT's output."""
SCHEDULER_VARIABLE = "HAMGR_SCHEDULER"
"""Tells the launcher to take the lock of `app.node.scheduler_lock`."""
RUN_ROOT = Path("/run/hamgr-apps")
"""Has a directory for each unit of an application while that unit runs."""
COPIES = Path("/var/lib/hamgr-copies")
"""Has a directory for each restored copy of an application, named like its unit."""
CERTIFICATE_JOB = "certificate"
MODULE_ARCHIVES = "module_archives"
"""The shared directory that hamgr adds to a profile with modules; see `app.node.modules`."""
MODULES_ID_CHARS = 32
_COPY_MODULES = """cd "$2"; [ "$(cat .hamgr-modules 2>/dev/null)" != "$1" ] || exit 0
for each in "$1"/*; do [ -e "$each" ] || continue; rm -rf "./${each##*/}"; cp -R "$each" .; done
echo "$1" >.hamgr-modules"""
"""Copies a set of modules only once, or each later upgrade would undo updates from the browser."""
TASK_JOB = "task"
"""The job of the group "db" in which the primary's node works for an operation."""

# The names of the generated services.
DATABASE = "db"
POOLER = "pooler"
FILES = "files"

GROUP_SUFFIXES = (
    "db",
    "data",
    "services",
    "app",
    "jobs",
    "proxy",
    "address",
    "backup",
    "reporting",
)
FILES_JOB = "files"
"""The job of the group "backup", which saves the directories and the configuration."""
REPOSITORY_CHECK_JOB = "repository-check"
POINT_JOB = "weekly-point"
PROTECTION_JOB = "protection"
SECOND_REPOSITORY_JOB = "second-repository"
ALLOW_EMPTY = "allow-empty"
"""With this argument, that job saves a directory that has become empty, as after a restore."""
DATABASE_PASSWORD = "database.password"
ADMIN_PASSWORD = "admin.password"
OPTION_PREFIX = "option."
"""With the name of a secret option, this gives the name of its variable."""
REPORTING_PASSWORD = "reporting.password"

# Positions within an application's ports. Galera needs three.
POOLER_OFFSET = 1
GALERA_OFFSET = 2
FILES_OFFSET = 5
PROCESS_OFFSET = 6

QUEUE_OFFSET = PORTS - 1
REPORTING_OFFSET = PORTS - 2
ADOPTED_SUFFIX = ".before-hamgr"
SHIPPED_SUFFIX = ".shipped"
"""With these, a node keeps what an old installation or the software had in the place of a link."""
_APACHE_WORKERS = ProfileWorkers(per_core=25, memory_mib=64)
"""Apache's manual, "Performance Tuning", divides the memory by the size of a process. This one has
half of PHP's default limit. Many share a core, because they also wait for clients and files."""
_ASSUMED_CORES = 2
"""Applies until an installation has measured the nodes."""
APACHE_SPARE_WORKERS = 4
"""Apache's processes beyond its concurrency. They answer the checks while the others are busy."""


def task_report_file(app: str) -> Path:
    """Return the file in memory with the `TaskReport` of an application's last task here."""
    return Path(f"/run/hamgr-task-{app}.json")


def tls_unit(app: str) -> str:
    """Return the unit that accepts TLS for an application's `tls_targets`."""
    return f"hamgr-tls.{app}.service"


@lru_cache(maxsize=16)
def parse_profile(text: str) -> AppProfile:
    """Return a profile that has been validated."""
    profile = convert(AppProfile, tomllib.loads(text), Issues({}))
    assert profile is not None, "the configuration is valid"
    uses_apache = any(each.document_root for each in profile.server.values())
    if uses_apache and not profile.workers and WORKERS not in profile.settings:
        profile = structs.replace(profile, workers=_APACHE_WORKERS)
    if profile.workers:
        default = {WORKERS: _ASSUMED_CORES * profile.workers.per_core}
        profile = structs.replace(profile, settings={**profile.settings, **default})
    if profile.modules:
        profile = structs.replace(profile, settings={**profile.settings, MODULES_ID: ""})
    return profile


@dataclass(frozen=True, kw_only=True)
class Application:
    """A valid `[app]` table with its profile."""

    name: str
    table: App
    state: StoredApp
    texts: Mapping[str, str]
    """The files of the profile."""
    nodes: Mapping[NodeName, tuple[Address, ...]]
    """The nodes that run the application, with their addresses."""
    copy_only: tuple[NodeName, ...] = ()
    """See `StoredTables.copy_only`. A witness can be among them."""
    witness: NodeName = ""
    """The voter that decides between two `nodes`, or ""."""

    @cached_property
    def profile(self) -> AppProfile:
        """The parsed profile, without the optional directories that the application lacks."""
        declared = self.declared_directories.items()
        found = self.adoption.directories
        used = {name: each for name, each in declared if name in found or not each.optional}
        parsed = parse_profile(self.texts[MAIN_FILE])
        if parsed.modules:
            used[MODULE_ARCHIVES] = ProfileDirectory()
        return structs.replace(parsed, directory=used)

    @property
    def declared_directories(self) -> dict[str, ProfileDirectory]:
        """All directories in the profile's text."""
        return parse_profile(self.texts[MAIN_FILE]).directory

    @property
    def adoption(self) -> StoredAdoption:
        """The facts about the installation that the application comes from, if any."""
        return self.state.adoption

    @property
    def is_adopting(self) -> bool:
        """Whether `hamgr app adopt` has begun, and the old installation has the users."""
        return self.state.stage in ADOPTING

    @property
    def old_server(self) -> NodeName:
        """The node of the single-server installation that the application comes from, or ""."""
        return self.adoption.node

    @property
    def is_tried_in_place(self) -> bool:
        """Whether an adoption has no other node, and tries the new servers beside the old ones."""
        return self.is_adopting and len(self.nodes) == 1

    @property
    def server_nodes(self) -> dict[NodeName, tuple[Address, ...]]:
        """The nodes that run the servers. The old installation needs its ports and files."""
        busy = self.old_server if self.is_adopting and not self.is_tried_in_place else ""
        return {name: addresses for name, addresses in self.nodes.items() if name != busy}

    @property
    def is_installed(self) -> bool:
        """Whether `hamgr app install` has initialized the data, so that all groups exist."""
        return self.state.stage == RUNNING

    @property
    def is_recovering(self) -> bool:
        """Whether `hamgr init --from-backup` has begun, and has not restored the data yet."""
        return bool(self.state.site) and not self.state.profile

    @cached_property
    def backup(self) -> AppBackup | None:
        """The parsed `backup` table, if there is one."""
        return convert(AppBackup, self.table.backup, Issues({})) if self.table.backup else None

    @property
    def database_backup(self) -> dict[str, Scalar]:
        """The `backup` table of the generated database; empty without backups."""
        if self.backup is None:
            return {}
        known = BackupSettings.__struct_fields__
        shared = {key: value for key, value in self.table.backup.items() if key in known}
        if place := self.backup.drill_directory:  # That belongs to root, for the copies.
            shared["drill_directory"] = f"{place.rstrip('/')}/hamgr-{self.name}-database"
        if self.state.site > self.backup.site:
            shared["site"] = self.state.site
        return {
            "stanza": self.name,
            "point_retention": f"{self.backup.point_days}d",
            **shared,
            "repository": f"{self.backup.repository.rstrip('/')}/database",
            "encryption_key_file": self.database_key_file,
        }

    @property
    def database_key_file(self) -> str:
        """The file with the key of the database's backups.

        An exposed key has a path of its own. The agent caches a secret by its path, and could
        otherwise create the next repository with that key.
        """
        is_exposed = bool(self.state.next_repository)
        return backup_file(self.name, "former_database_key" if is_exposed else "database_key")

    @property
    def saved_directories(self) -> list[str]:
        """The names of the directories that the backups contain."""
        directories = self.profile.directory.items() if self.backup else ()
        return [name for name, each in directories if each.backup]

    @property
    def cache_paths(self) -> dict[str, Path]:
        """The place of each cache's link. It is below `files` if it is in a shared directory."""
        paths = {}
        for name, cache in self.profile.cache.items():
            path = paths[name] = Path(self.files, cache.path)
            for parent, directory in self.profile.directory.items():
                if directory.path and path.is_relative_to(directory.path):
                    paths[name] = Path(self.files, parent, path.relative_to(directory.path))
        return paths

    @property
    def shared_caches(self) -> list[str]:
        """The caches in shared directories, relative to `files`, such as "data/cache"."""
        paths = (path for path in self.cache_paths.values() if path.is_relative_to(self.files))
        return [str(path.relative_to(self.files)) for path in paths]

    def group(self, suffix: str) -> GroupName:
        """Return the name of the group with one of GROUP_SUFFIXES, or of a check."""
        return f"{self.name}-{suffix}"

    @property
    def parts(self) -> dict[str, tuple[str, ...]]:
        """The groups and services ("GROUP/SERVICE") of each part.

        The parts are address, proxy, servers, scheduler, files and database. One that the
        application does not have is omitted.
        """
        profile = self.profile
        data = self.group("data")
        services = [self.group("services")] if profile.service else []
        parts = {
            "address": (self.group("address"),) if self.table.address else (),
            "proxy": (self.group("proxy"),),
            "servers": (self.group("app"), *services, *(f"{data}/{n}" for n in profile.service)),
            "scheduler": (self.group("jobs"),) if profile.scheduler else (),
            "files": (f"{data}/{FILES}",) if profile.directory else (),
            "database": (self.group("db"), f"{data}/{POOLER}"),
        }
        return {part: subjects for part, subjects in parts.items() if subjects}

    @property
    def process_groups(self) -> list[GroupName]:
        """The groups that run the application's own software."""
        has = {"app": True, "services": self.profile.service, "jobs": self.profile.scheduler}
        return [self.group(suffix) for suffix in has if has[suffix]]

    @property
    def releases(self) -> list[str]:
        """The numbers of the releases, oldest first."""
        return sorted(self.state.releases, key=release_order)

    @property
    def stored_releases(self) -> dict[str, StoredRelease]:
        """A copy of the releases, oldest first."""
        return {number: self.state.releases[number] for number in self.releases}

    # ---- Addresses and ports

    @property
    def vip(self) -> str:
        """The users' IP address, or ""."""
        return str(ip_interface(self.table.address).ip) if self.table.address else ""

    @property
    def only_address(self) -> str:
        """The VIP, unless users are also served at the nodes' own addresses."""
        return "" if self.table.all_addresses else self.vip

    @property
    def hostname(self) -> str:
        """The host in the users' URL. An IPv6 address has brackets."""
        return self.table.hostname or bracketed(self.vip)

    @property
    def url(self) -> str:
        """The users' URL, without a final slash."""
        port = self.table.https_port
        return f"https://{self.hostname}" + ("" if port == 443 else f":{port}")

    @property
    def wildcard(self) -> str:
        """The address on which a server must listen so that all nodes reach it."""
        is_ipv6 = any(each and each[0].version == 6 for each in self.nodes.values())
        return "[::]" if is_ipv6 else "0.0.0.0"

    def port(self, offset: int) -> int:
        """Return one of the application's own ports."""
        return self.table.first_port + offset

    @property
    def ports(self) -> dict[str, int]:
        """The port on which each server and each service listens."""
        listeners = {**self.profile.server, **self.profile.service}
        numbered = enumerate(listeners.items(), PROCESS_OFFSET)
        return {name: each.port or self.port(offset) for offset, (name, each) in numbered}

    @property
    def local_ports(self) -> dict[str, int]:
        """The port of each service's proxy on the loopback address."""
        numbered = enumerate(self.profile.service, PROCESS_OFFSET + len(self.ports))
        return {name: self.port(offset) for offset, name in numbered}

    @property
    def tls_targets(self) -> list[int]:
        """The ports that other nodes reach only through `tls_unit`."""
        ports: list[int] = []
        # Requests
        ports += (self.ports[name] for name in self.profile.server)

        # Queues and other services
        ports += (self.ports[name] for name in self.profile.service)

        # Database sessions
        if self.product == MARIADB:  # PgBouncer uses PostgreSQL's own TLS.
            ports.append(self.database_port)

        return ports

    def port_for_peers(self, port: int) -> int:
        """Return the port at which the application's nodes reach one of `tls_targets`."""
        return tls_port(port) if len(self.nodes) > 1 else port

    @property
    def internal_ports(self) -> list[int]:
        """All ports that the application opens, except those for users."""
        galera = range(GALERA_OFFSET, FILES_OFFSET) if self.product == MARIADB else ()
        files = [FILES_OFFSET] if self.has_own_files else []
        queue = [] if self.only_address else [QUEUE_OFFSET]
        own = map(self.port, (POOLER_OFFSET, *galera, *files, *queue))
        tls = map(tls_port, self.tls_targets)
        return [self.database_port, *own, *tls, *self.ports.values(), *self.local_ports.values()]

    @property
    def public_ports(self) -> list[int]:
        """The ports for users."""
        return [port for port in (self.table.https_port, self.table.http_port) if port]

    # ---- The database

    @property
    def product(self) -> str:
        """The driver of the database."""
        chosen = self.adoption.product or self.table.database.product
        return chosen or (*self.profile.database.products, POSTGRESQL)[0]

    @property
    def database_name(self) -> str:
        """The name of the database."""
        return self.adoption.database or self.table.database.name or self.name.replace("-", "_")

    @property
    def database_user(self) -> str:
        """The role or account that owns the database."""
        return self.adoption.user or self.table.database.user or self.name.replace("-", "_")

    @property
    def database_port(self) -> int:
        """The port of the database's server."""
        return self.adoption.port or self.table.database.port or self.port(0)

    @property
    def session_databases(self) -> list[str]:
        """The PostgreSQL databases in which a client keeps its connection to the server."""
        needs = self.profile.database
        default = SESSION_POOLING if self.adoption.uses_sessions else needs.pooling
        names = [*map(self.render, needs.session_databases)]
        if (self.table.database.pooling or default) == SESSION_POOLING:
            names.append(self.database_name)
        return [*dict.fromkeys(names)]

    @property
    def reporting_user(self) -> str:
        """The read-only login. Its prefix keeps it apart from the logins of an adopted server."""
        return f"hamgr_report_{self.name.replace('-', '_')}"

    # ---- The machine

    @property
    def user(self) -> str:
        """The system user."""
        return self.profile.user or f"app-{self.name}"

    @property
    def directory(self) -> str:
        """The directory of the generated files."""
        return f"{ROOT}/{self.name}"

    @property
    def home(self) -> str:
        """A directory on each node's own disk, to which the application can write."""
        return f"/var/lib/hamgr-apps/{self.name}"

    @property
    def built(self) -> str:
        """A directory for generated code, to which only the `before` commands can write."""
        return f"{self.home}/.hamgr-built"

    @property
    def files(self) -> str:
        """The mount point of the shared directories."""
        return self.table.files.mount or f"/srv/hamgr/{self.name}"

    @property
    def module_store(self) -> str:
        """The directory on each node's own disk with all sets of modules."""
        return f"/var/lib/hamgr-modules/{self.name}"

    @property
    def modules_id(self) -> str:
        """The hash of the present set of modules, or ""."""
        return str(self.settings[MODULES_ID]) if self.profile.modules else ""

    @property
    def modules(self) -> str:
        """The directory of the present set of modules, or ""."""
        return self.modules_id and f"{self.module_store}/{self.modules_id}"

    @property
    def migration_steps(self) -> tuple[ProfileStep, ...]:
        """The commands that adapt the data to new software and modules."""
        declared = self.profile.modules
        if not (self.modules and declared and declared.directory):
            return self.profile.commands.migrate
        target = f"{self.files}/{declared.directory}"
        copy = shlex.join(("/bin/sh", "-ec", _COPY_MODULES, "sh", self.modules, target))
        return (ProfileStep(run=copy), *self.profile.commands.migrate)

    @property
    def has_scheduler_lock(self) -> bool:
        """Whether a starting server waits for the schedulers of its former node."""
        profile = self.profile
        return bool(profile.single_server and profile.scheduler and profile.directory)

    @property
    def has_replicated_files(self) -> bool:
        """Whether hamgr keeps copies of the shared directories on several nodes."""
        return self.has_own_files and len(self.nodes) > 1

    @property
    def has_own_files(self) -> bool:
        """Whether hamgr provides the file system of the shared directories."""
        return bool(self.profile.directory) and not self.table.files.mount

    @property
    def uses_acme(self) -> bool:
        """Whether an ACME server issues the users' certificate."""
        return self.table.certificate == ACME

    @property
    def thumbprint_file(self) -> str:
        """The thumbprint of the ACME account, with which the proxy answers challenges."""
        return f"{self.directory}/acme.thumbprint"

    @property
    def certificate_file(self) -> str:
        """The users' certificate with its key."""
        return f"{self.directory}/certificate.pem"

    @property
    def authority_file(self) -> str:
        """The certificate of the CA, if hamgr has issued `certificate_file`."""
        return f"{self.directory}/ca.pem"

    @property
    def peer_cert_file(self) -> str:
        """The key and the certificate with which this node proves itself to the others."""
        return f"{self.directory}/peer.pem"

    @property
    def peer_ca_file(self) -> str:
        """The certificate of the CA that has issued each node's `peer_cert_file`."""
        return f"{self.directory}/peer-ca.pem"

    @property
    def job_secrets(self) -> dict[str, str]:
        """The `secrets` of a job, by which hamgr masks the values in its output."""
        own = (name for name in self.secret_names if name != ADMIN_PASSWORD)
        return {re.sub(r"\W", "_", name): self.secret_file(name) for name in own}

    def secret_file(self, name: str) -> str:
        """Return the file that has the value of a secret variable."""
        return f"{self.directory}/{name}"

    @property
    def processes(self) -> dict[str, ProfileProcess]:
        """The servers, services and schedulers, except the further ports of the server `web`."""
        servers = {
            name: each
            for name, each in self.profile.server.items()
            if name == MAIN_SERVER
            or each
            != ProfileServer(routes=each.routes, port=each.port, concurrency=each.concurrency)
        }
        return {**servers, **self.profile.service, **self.profile.scheduler}

    @property
    def response_timeout(self) -> TimeSpan:
        """The longest time that a server may need to respond."""
        return self.table.response_timeout or self.profile.proxy.response_timeout

    def concurrency(self, server: str) -> int:
        """Return how many requests a server works on at once on one node, or 0 if that is unknown.

        Raises ValueError only for a profile or settings that the validation rejects.
        """
        declared = self.profile.server[server]
        default = "{{settings.workers}}" if declared.document_root else 0
        product = self.render(str(declared.concurrency or default))
        return math.prod(int(factor) for factor in product.split("*"))

    @property
    def units(self) -> dict[str, str]:
        """The unit of each process, except the commands with a schedule."""
        scheduled = [name for name, each in self.profile.scheduler.items() if each.schedule]
        return {
            name: each.unit or f"hamgr-app-{self.name}.{name}.service"
            for name, each in self.processes.items()
            if name not in scheduled
        }

    @property
    def restart_markers(self) -> list[Path]:
        """For each unit, a file that exists if its settings have changed since its start."""
        return [RUN_ROOT / unit / "outdated" for unit in self.units.values()]

    def copy_unit(self, kind: str = "copy") -> str:
        """Return the unit of a restored copy. Its directory in RUN_ROOT has the file `url`."""
        return f"hamgr-{kind}.{self.name}.service"

    @property
    def software_unit(self) -> str:
        """The unit that changes a node's software."""
        return f"hamgr-software.{self.name}.service"

    @property
    def replaced_units(self) -> list[str]:
        """The existing units that must not run by themselves."""
        own = (each.unit for each in self.processes.values() if each.unit)
        return [*self.profile.replaces, *own]

    def image(self, process: str = "") -> str:
        """Return the container image of a process or of the profile, or ""."""
        own = self.processes[process].image if process else ""
        return self.render(own or self.profile.image)

    @property
    def images(self) -> list[str]:
        """All container images."""
        return sorted({self.image(name) for name in ("", *self.processes)} - {""})

    def image_file(self, process: str = "") -> str:
        """Return the file that has the ID of a process's image, and so changes with it."""
        return f"{self.launcher(process)}.image"

    def container(self, process: str) -> str:
        """Return the name by which a start replaces the remains of a killed container."""
        return f"hamgr-app-{self.name}.{process}"

    def launcher(self, process: str = "") -> str:
        """Return the script that runs its arguments with the application's user and environment."""
        has_own = process and self.processes[process].image
        return f"{self.directory}/run" + (f"-{process}" if has_own else "")

    def argv(self, command: str, process: str = "") -> list[str]:
        """Return the command line by which root runs a command of the profile."""
        return ["/bin/sh", self.launcher(process), *shlex.split(self.render(command, process))]

    # ---- Templates

    @property
    def secret_names(self) -> list[str]:
        """The variables whose values are secret."""
        own = (f"secret.{name}" for name in self.profile.secrets)
        options = (OPTION_PREFIX + name for name in self.table.secret_options)
        return [DATABASE_PASSWORD, ADMIN_PASSWORD, *own, *options]

    @property
    def settings(self) -> dict[str, Scalar]:
        """The value of each setting: the table's, or else the derived one, or else the default."""
        workers = self.state.size.workers
        derived = {WORKERS: workers} if workers and self.profile.workers else {}
        return {**self.profile.settings, **derived, **self.table.settings}

    def variables(self, process: str = "") -> dict[str, object]:
        """Return the variables that are not secret. `port` is that of `process`, or of `web`."""
        ports = self.ports
        port = ports.get(process) or ports.get(MAIN_SERVER, 0)
        return {
            "name": self.name,
            "url": self.url,
            "hostname": self.hostname,
            "directory": self.directory,
            "home": self.home,
            "built": self.built,
            "files": self.files,
            "modules": self.modules,
            "response_timeout": math.ceil(self.response_timeout / SECOND),
            "port": port,
            "listen": f"{self.wildcard}:{port}",
            "admin.login": self.profile.login,
            "database.product": self.product,
            "database.host": "127.0.0.1",
            "database.port": self.port(POOLER_OFFSET),
            "database.name": self.database_name,
            "database.name_base64": urlsafe_b64encode(self.database_name.encode()).decode(),
            "database.user": self.database_user,
            **{
                f"uses.{name}": str(name in self.profile.directory).lower()
                for name in self.declared_directories
            },
            **{f"port.{name}": value for name, value in (ports | self.local_ports).items()},
            **{
                f"settings.{name}": str(value).lower() if isinstance(value, bool) else value
                for name, value in self.settings.items()
            },
        }

    def render(self, text: str, process: str = "", secrets: Mapping[str, str] | None = None) -> str:
        """Replace the variables in a text of the profile. Unknown ones are left as they are."""
        values = {**self.variables(process), **(secrets or {})}
        return VARIABLE.sub(lambda match: str(values.get(match[1], match[0])), text)

    @property
    def templates(self) -> dict[str, str]:
        """The text of each template, by the path at which the application expects its file."""
        return {
            self.template_path(name): (source if is_inline(source) else self.texts[source])
            for name, source in self.profile.templates.items()
        }

    def template_path(self, name: str) -> str:
        """Return the path of the file for a key of the profile's `templates`."""
        return name if name.startswith("/") else f"{self.directory}/{name}"

    @property
    def shipped_paths(self) -> dict[str, str]:
        """For each directory with a `path`, where a node keeps the files that it had there."""
        directories = () if self.image() else self.profile.directory.items()
        return {name: each.path + SHIPPED_SUFFIX for name, each in directories if each.path}

    @property
    def foreign_paths(self) -> set[str]:
        """The files and links that hamgr creates on a node outside `directory`."""
        links = (each.path for each in self.profile.directory.values() if each.path)
        files = (path for path in self.profile.templates if path.startswith("/"))
        caches = (path for path in self.cache_paths.values() if not path.is_relative_to(self.files))
        return set() if self.image() else {*links, *files, *map(str, caches)}


def backup_file(app: str, key: str) -> str:
    """Return where hamgr keeps a file for which the operator has not chosen a place."""
    names = {
        "encryption_key_file": "backup.key",
        "database_key": "database-backup.key",
        "former_passphrase": "former-backup.key",
        "former_database_key": "former-database-backup.key",
        "s3_key_file": "s3.key",
        "s3_secret_file": "s3.secret",
        "ca_file": "s3-ca.pem",
    }
    return f"/etc/hamgr/{app}-{names[key]}"


def bracketed(address: str) -> str:
    """Return an IP address in the form that a port can follow."""
    return f"[{address}]" if ":" in address else address
