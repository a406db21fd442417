"""A second instance of an application, restored from the backups onto this node.

`hamgr app restore --copy`, the restore drill and the rehearsal of an upgrade each use such a copy.
Its processes are transient units in a network namespace that has only a loopback interface. They
use the same ports and paths as production, but see the copy's files mounted at those paths. One
unit owns the namespace: when it stops, so do the others, and the copy's directory is removed.
"""

import os
import pwd
import re
import shutil
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from msgspec import structs

from hamgr import programs, systemctl
from hamgr.adapters.process.syscalls import setns
from hamgr.admin import backups
from hamgr.app import databases
from hamgr.app.health import check_health
from hamgr.app.node import caches, confinement, generated, modules
from hamgr.app.node import staged_files as restore
from hamgr.app.node.applied import RUN_DIR
from hamgr.app.node.database_client import await_pooler
from hamgr.app.node.mirror import as_user
from hamgr.app.node.profile_commands import run_step
from hamgr.app.node.progress import ProgressSink
from hamgr.app.node.setup import NodeFiles
from hamgr.app.secrets import AppError, AppSecrets
from hamgr.client import agent
from hamgr.client.agent import Progress
from hamgr.client.database import DatabaseClient
from hamgr.config.apps.application import (
    COPIES,
    DATABASE_PASSWORD,
    POOLER_OFFSET,
    RUN_ROOT,
    Application,
    bracketed,
)
from hamgr.config.apps.profile import MAIN_SERVER, ProfileStep
from hamgr.config.apps.restrictions import restriction_rules
from hamgr.config.schema import Config
from hamgr.databases.backup.scratch import copy_reserve
from hamgr.databases.postgresql.settings import PostgresqlSettings
from hamgr.files import make_directory, remove_tree, write_file
from hamgr.model.database.backups import TaskKind
from hamgr.model.errors import Finding
from hamgr.model.types import SECOND
from hamgr.options.permissions import unsafe_path
from hamgr.waiting import wait_while

DATABASE_START_S = 180.0
_PROBE_S = 30.0
_GUARD = """
while [ $(($(stat --file-system --format='%a * %S' "$1"))) -gt "$2" ]; do sleep 2; done
echo "removing the copy, because the disk of $1 is almost full"
systemctl stop --no-block "$3"; sleep infinity
"""
_READ_ONLY = (
    *("ProtectSystem=strict", "ProtectHome=read-only", "NoNewPrivileges=yes", "PrivateIPC=yes"),
    *("TemporaryFileSystem=/dev/shm:mode=1777", "KillSignal=SIGKILL"),
)
_NO_UNIX_SOCKETS = (
    # Forbid Unix sockets: a read-only mount would still let the copy connect to the socket of
    # production's database or mail server.
    "RestrictAddressFamilies=AF_INET AF_INET6 AF_NETLINK",
    "SystemCallArchitectures=native",
)
_OWN_PROCESSES = ("/usr/bin/unshare", "--pid", "--fork", "--mount-proc", "--")
"""A command prefix that hides all other processes from the test instance. The instance runs as the
same user as production. It could otherwise signal production's processes, and reach their files
through /proc."""


def obstacle(app: Application) -> Finding | None:
    """Return why an isolated second instance (`AppCopy`) cannot run, or None if it can."""
    for name, process in (app.profile.server | app.profile.service).items():
        if process.unit:
            return Finding(
                f"a copy cannot run {process.unit}", f"give {name} a `command` in the profile"
            )
    return None


def remove(app: Application, kind: str = "copy") -> bool:
    """Stop and delete this node's `AppCopy` of the given kind. Return whether there was one."""
    return systemctl.attempt("stop", app.copy_unit(kind)).ok


@dataclass(kw_only=True)
class AppCopy:
    """A *copy*: a second instance of an application, restored from backups and isolated.

    Within `with copy.created():`, call `restore_files`, `restore_database` and then `start`. The
    copy is removed at the end of the block, unless it has a `listener` and the block has ended
    without an exception.

    The methods need root, and raise HamgrError or OSError.
    """

    config: Config
    app: Application
    """The application's configuration for the copy. Settings and images can differ from
    production's."""
    secrets: AppSecrets
    progress: Progress
    kind: str = "copy"
    """The copy's purpose: "copy", "drill" or "upgrade". A node can have one copy of each kind."""
    listener: tuple[str, int] | None = None
    """The address and port of this node at which people can use the copy."""
    hostname: str = ""
    """The host name under which people reach `listener`."""
    properties: Sequence[str] = ()
    """Extra systemd settings for the copy's units, such as a BindPaths= that mounts another version
    of the software."""
    file_progress: ProgressSink | None = None
    _namespace: str = field(init=False, default="")
    _mounts: list[str] = field(init=False, default_factory=list)

    def __post_init__(self) -> None:
        self._production = self.app
        if self.listener:
            host = self.hostname or bracketed(self.listener[0])
            if host == self.app.hostname:
                raise AppError(
                    f"a browser would mix the cookies of {host}", "give another --hostname"
                )
            table = structs.replace(self.app.table, hostname=host, https_port=self.listener[1])
            self.app = replace(self.app, table=table)
        self._values = {name: self.secrets.value(name) for name in self.app.secret_names}
        self._unit = self.app.copy_unit(self.kind)
        self._server = databases.managed_server(self.config, self.app)
        parent = self.app.backup and self.app.backup.drill_directory
        self.directory = Path(parent or COPIES, self._unit.removesuffix(".service"))
        self.files = self.directory / "files"

    @contextmanager
    def created(self, bound_to: str = "") -> Iterator[None]:
        """Create the copy's directory and network namespace, without any data, for a `with` block.

        If `bound_to` names a systemd unit, the copy is removed as soon as that unit stops.
        """
        if systemctl.is_active(self._unit):
            raise AppError(
                "this node already has a copy", "run `hamgr app restore --remove-copy` first"
            )
        if self.listener:
            family = socket.AF_INET6 if ":" in self.listener[0] else socket.AF_INET
            try:
                socket.create_server(self.listener, family=family).close()
            except OSError as error:
                raise AppError(f"{error.strerror}", "give another --port") from None
        make_directory(self.directory.parent, 0o711)
        if problem := unsafe_path(str(self.directory.parent)):
            raise AppError(f"another user controls the place of the copy: {problem}")
        limit = copy_reserve(self.directory.parent, avoids_alert=True)
        if shutil.disk_usage(self.directory.parent).free <= limit:
            raise AppError(
                f"the disk of {self.directory.parent} is too full for a copy",
                "free some space, or set `backup.drill_directory`",
            )
        self._start_unit(
            self._unit,
            ("/bin/sh", "-c", _GUARD, "sh", str(self.directory.parent), str(limit), self._unit),
            f"ExecStopPost=/bin/rm -rf --one-file-system {self.directory}",
            f"RuntimeDirectory={RUN_ROOT.name}/{self._unit}",
            *("PrivateNetwork=yes", "TimeoutStopSec=1h", f"BindsTo={bound_to}"),
        )
        is_kept = False
        try:
            pid = systemctl.show(self._unit, "MainPID")["MainPID"]
            self._namespace = f"/proc/{pid}/ns/net"
            if os.path.samefile(self._namespace, "/proc/self/ns/net"):
                raise AppError("this node cannot create a network namespace, which a copy needs")
            write_file(RUN_ROOT / self._unit / "url", self.app.url.encode(), durable=False)
            remove_tree(self.directory, ignore_errors=True)
            self._write_files()
            yield
            is_kept = self.listener is not None
        finally:
            if not is_kept:
                remove(self.app, self.kind)

    def restore_files(self, target: float | None, *, accepts_version: bool = False) -> str:
        """Restore the files as of the Unix time `target`, or from the latest backup for None.

        Returns a warning about files that may be missing, or "".
        """
        app = self._production
        if not app.backup:
            self._make_directory("files", app.user)
            return "hamgr has no backups of the files" if app.profile.directory else ""
        if app.profile.directory:
            self.progress("restoring the files")
        repository, point = restore.choose_point(
            self.config, app, target, accepts_version=accepts_version
        )
        restore.restore_files(repository, point, self.files, self.file_progress)
        return restore.caveat(point)

    def restore_database(self, target: float | None, backup: str = "") -> None:
        """Restore the database, and start it on the port at which the application expects it."""
        self.progress("restoring the database")
        app = self.app
        directory = self._make_directory("db", self._server.settings.user)
        database = DatabaseClient.find(RUN_DIR, app.group("db"))
        port = app.port(POOLER_OFFSET)
        # List the backups only for the side effect: production's primary then archives its latest
        # commits, which a restore to `target` may need.
        latest = backups.new_task(TaskKind.LIST, target=target)
        backups.complete(database, backups.acting_member(database), latest)
        place = {"directory": str(directory), "port": port, "serves_app": True}
        task = backups.new_task(TaskKind.COPY, target=target, backup=backup, **place)
        copy, _ = backups.complete(database, agent.status(RUN_DIR).node, task)
        own = [f"User={copy.user}", f"ReadWritePaths={directory}", "PrivateTmp=yes"]
        settings = self._server.settings
        if isinstance(settings, PostgresqlSettings):
            # Only PostgreSQL needs more isolation here. MariaDB's start command sets up its own.
            own += confinement.postgresql_copy_settings(
                directory.resolve(), settings.socket_directory
            )
        self._start_part("database", copy.start_command, *_READ_ONLY, *own)

        def database_obstacle() -> str:
            probe = programs.attempt(
                copy.ready_command,
                limit_s=_PROBE_S,
                user=copy.user,
                environment=programs.CLEAN_ENVIRONMENT,
                cwd="/",
            )
            return "" if probe.ok else "it is starting"

        self._await(database_obstacle, ["database"], DATABASE_START_S)
        password = self._values[DATABASE_PASSWORD]
        self._server.of_copy(directory, port).set_owner(password)
        with self.network():
            await_pooler(app, password)

    def start(self, steps: Sequence[ProfileStep] = ()) -> None:
        """Start the application in the copy, and wait until it passes its health check.

        The profile's services start first. Then its `neutralize` commands and `steps` run, and the
        servers start last.
        """
        app = self.app
        profile = self.app.profile
        if refusal := obstacle(app):
            raise AppError(refusal.cause, refusal.remedy)
        self.progress("starting the application")
        if app.modules and not os.path.isdir(app.modules):
            modules.provide(app, app.modules_id)
        if profile.cache:
            emptying = self._step_command(["/bin/sh", caches.script_file(app)])
            programs.run(emptying, limit_s=programs.Unlimited.GROWS_WITH_DATA).check()
        self._start_proxy()
        for name in profile.service:
            self._start_process(name)
        for name, service in profile.service.items():
            self._await(self._closed_port(name), [name], service.start_timeout / SECOND)
        for step in (*profile.commands.neutralize, *steps):
            run_step(app, step.run, step.stdin, self._values, self._step_command, self.progress)
        servers = [name for name in profile.server if name in app.units]
        for name in servers:
            self._start_process(name)
        origin = f"https://127.0.0.1:{app.table.https_port}"
        limit_s = max(profile.server[name].start_timeout for name in servers) / SECOND
        self._await(lambda: check_health(app, origin), ["proxy", *servers], limit_s)

    @contextmanager
    def network(self) -> Iterator[None]:
        """Move this thread, and the programs that it starts, to the copy's network."""
        with open("/proc/thread-self/ns/net") as outside, open(self._namespace) as inside:
            setns(inside.fileno())
            try:
                yield
            finally:
                setns(outside.fileno())

    # ---- Files

    def _write_files(self) -> None:
        """Write the copy's settings files, with its own URL, and create its private directories.

        Also fills `_mounts`, which makes them appear at production's paths in the copy's units.
        """
        app = self.app
        root = self.directory / "root"
        # Let mkdir fail if the directory exists. In a parent to which everybody can write, such as
        # /var/tmp, another user may have created it and would control its contents.
        self.directory.mkdir(0o700)
        self.directory.chmod(0o711)
        root.mkdir(0o700)
        wanted = {
            path: file
            for path, file in generated.generated_files(app, self.secrets).items()
            if not file.is_copy and not path.startswith(generated.UNITS)
        }
        list(NodeFiles(app.name, root).write(wanted, pwd.getpwnam(app.user).pw_gid))
        paths = (app.directory, *(p for p in wanted if not p.startswith(f"{app.directory}/")))
        self._mounts = [f"BindReadOnlyPaths={root}{path}:{path}" for path in paths]
        home = self._make_directory("home", app.user)
        # Copy the application's home directory from production, because the profile's `before`
        # commands would take long to fill an empty home. Ignore the errors for sockets and for
        # files that vanish meanwhile.
        with as_user(pwd.getpwnam(app.user)), suppress(shutil.Error):
            skipped = shutil.ignore_patterns(f"{caches.local_directory(app).name}*")
            shutil.copytree(app.home, home, symlinks=True, ignore=skipped, dirs_exist_ok=True)
        self._mounts.append(f"BindPaths={home}:{app.home}")
        self._mounts += [f"BindPaths={self.files}:{app.files}"] if app.profile.directory else []
        # Hide production's caches from the copy. Most need no action: they are links into the home
        # directory, and the copy has its own home. If a cache is a real directory, mount an empty
        # directory over it.
        for index, path in enumerate(caches.outer_links(app)):
            if os.path.isdir(path) and not os.path.islink(path):
                empty = self._make_directory(f"cache{index}", app.user)
                self._mounts.append(f"BindPaths={empty}:{path}")
        self._make_directory("tmp", app.user).chmod(0o1777)

    def _make_directory(self, name: str, owner: str) -> Path:
        (path := self.directory / name).mkdir(0o700)
        shutil.chown(path, *pwd.getpwnam(owner)[2:4])
        return path

    # ---- Processes

    def _start_process(self, name: str) -> None:
        app = self.app
        if before := app.processes[name].before:
            command = self._step_command(app.argv(before, name), name)
            run_step(app, before, "", self._values, lambda _: command, lambda _: None)
        argv, properties = self._confined(app.argv(generated.command(app, name), name), name)
        self._start_part(name, argv, *properties)

    def _step_command(self, argv: list[str], process: str = "") -> list[str]:
        argv, properties = self._confined(argv, process)
        options = ("--wait", "--pipe", f"--unit={self._part('step')}")
        return _systemd_run(options, (*self._membership, *properties), argv)

    def _confined(self, argv: list[str], process: str) -> tuple[list[str], list[str]]:
        """Return the command line and unit properties that run `argv` isolated from production."""
        common = [*self._mounts, *self.properties]
        # A container needs no further isolation, as it sees only the volumes that it is given.
        if self.app.image(process):
            name = self._part(process or "step")
            # Let Podman end the container. After a kill by systemd, Podman would list it as running
            # for good, keep its data, and refuse to remove its image.
            stop = f"ExecStop=-/usr/bin/podman rm --force --ignore --time=0 {name}"
            own = (f"Environment=HAMGR_CONTAINER={name}", "KillMode=mixed", "TimeoutStopSec=30")
            return argv, [*common, *own, stop]
        temporary = (f"BindPaths={self.directory}/tmp:{path}" for path in ("/tmp", "/var/tmp"))
        return [*_OWN_PROCESSES, *argv], [*common, *temporary, *_READ_ONLY, *_NO_UNIX_SOCKETS]

    def _start_proxy(self) -> None:
        file = self.directory / "haproxy.cfg"
        options = list[str]()
        write_file(file, "\n".join((*self._proxy_lines(), "")).encode(), durable=False)
        # Let systemd open the listening socket: it does so outside the copy's network namespace,
        # where users can reach it.
        if self.listener:
            listen = f"ListenStream={bracketed(self.listener[0])}:{self.listener[1]}"
            options = [f"--socket-property={each}" for each in (listen, f"BindsTo={self._unit}")]
        argv = ("/usr/sbin/haproxy", "-db", "-f", str(file))
        unit = self._part("proxy")
        _run(_systemd_run((f"--unit={unit}", *options), (*self._membership, *_READ_ONLY), argv))
        systemctl.run("start", unit)

    def _proxy_lines(self) -> Iterator[str]:
        app = self.app
        proxy = self.app.profile.proxy
        yield from ("global", "user haproxy", "group haproxy", "maxconn 200", "nbthread 1")
        yield from ("defaults", "timeout connect 5s", "timeout client 1h", "timeout server 1h")
        for name, port in app.local_ports.items():
            yield from (f"listen {name}", "mode tcp", f"bind 127.0.0.1:{port}")
            yield f"server only 127.0.0.1:{app.ports[name]}"
        yield from (f"listen {MAIN_SERVER}", "mode http", "option forwardfor")
        tls = f"ssl crt {self.directory}/root{app.certificate_file} ssl-min-ver TLSv1.2"
        yield f"bind 127.0.0.1:{app.table.https_port} {tls}"
        yield from [f"bind fd@3 {tls}"] if self.listener else ()
        # Redirect every request to the copy's own host name. Browsers share cookies between the
        # ports of a host, so a visit under production's host name would overwrite production's
        # cookies.
        host = app.url.removeprefix("https://")
        yield f"http-request redirect prefix {app.url} unless {{ req.fhdr(host) -i {host} }}"
        yield r"http-response replace-header Set-Cookie '(?i)(.*);\s*domain=[^;]*(.*)' '\1\2'"
        yield "http-request set-header X-Forwarded-Proto https"
        yield f"http-request set-header X-Forwarded-Host {host}"
        # The restored database can contain production's URL. Point redirects to that URL back at
        # the copy, so that its users do not end up in production.
        production = rf"^https?://{re.escape(self._production.hostname)}(:\d+)?([/?].*)?$"
        yield rf"http-response replace-header Location '{production}' '{app.url}\2'"
        policy = "form-action 'self'; connect-src 'self' data: blob:"
        yield f'http-response add-header Content-Security-Policy "{policy}"'
        yield from map(app.render, proxy.directives)
        yield from restriction_rules(app)
        yield from generated.local_server_lines(app)

    def _closed_port(self, name: str) -> Callable[[], str]:
        def error() -> str:
            with socket.socket() as probe:
                return "its port is closed" if probe.connect_ex(("127.0.0.1", port)) else ""

        port = self.app.ports[name]
        return error

    def _await(self, error: Callable[[], str], parts: Sequence[str], within_s: float) -> None:
        """Call `error` in the copy's network namespace until it returns "", which means ready.

        Raises AppError after `within_s` seconds, or as soon as the unit of one of `parts` has
        exited.
        """
        ended = list[str]()

        def remaining() -> str:
            with self.network():
                cause = error()
            if cause:
                ended.extend(part for part in parts if not systemctl.is_active(self._part(part)))
            return "" if ended else cause

        cause = wait_while(remaining, within_s, interval_s=0.5)
        if ended or cause:
            part = ended[0] if ended else parts[-1]
            state = "has exited" if ended else f"does not work: {cause}"
            raise AppError(f"the copy's {part} {state}", f"see `journalctl -u {self._part(part)}`")

    def _part(self, name: str) -> str:
        return self._unit.replace(".service", f".{name}.service")

    @property
    def _membership(self) -> tuple[str, ...]:
        return (
            *(f"BindsTo={self._unit}", f"After={self._unit}"),
            *(f"NetworkNamespacePath={self._namespace}", "Nice=10", "OOMScoreAdjust=500"),
        )

    def _start_part(self, name: str, argv: Sequence[str], *properties: str) -> None:
        self._start_unit(self._part(name), argv, *self._membership, *properties)

    def _start_unit(self, unit: str, argv: Sequence[str], *properties: str) -> None:
        _run(_systemd_run((f"--unit={unit}", "--service-type=exec"), properties, argv))


def _systemd_run(
    options: Sequence[str], properties: Sequence[str], argv: Sequence[str]
) -> list[str]:
    settings = (each for each in properties if not each.endswith("="))
    description = "--description=Copy of an application"
    return systemctl.in_unit(argv, description, *options, properties=settings)


def _run(argv: Sequence[str]) -> None:
    result = programs.attempt(argv, limit_s=systemctl.REQUEST_S)
    if not result.ok:
        raise AppError(f"the copy cannot start: {result.reason}")
