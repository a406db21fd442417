"""Generates the server's configuration, and maintains hamgr's part of the operator's files.

The server runs with a generated main configuration file that includes the operator's. It is kept in
the socket directory, normally a tmpfs, so a full data disk cannot prevent a change of role.
"""

import hmac
import logging
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from msgspec import DecodeError, Struct, convert, json
from msgspec.structs import replace

from hamgr.databases.postgresql import tls as default_tls
from hamgr.databases.postgresql import tls_files
from hamgr.databases.postgresql.layout import (
    HBA_BLOCK,
    MANUAL_START,
    Layout,
    find_layout,
    parameter_name,
    parameter_value,
    starts_at_boot,
)
from hamgr.databases.postgresql.pgbackrest import settings as backup_keys
from hamgr.databases.postgresql.pgbackrest.repository import Repository
from hamgr.databases.postgresql.session import SUPERUSER_OPTIONS
from hamgr.databases.postgresql.settings import (
    MANAGED_PARAMETERS,
    SAFE_COMMIT_LEVELS,
    PostgresqlSettings,
    replica_name,
)
from hamgr.databases.postgresql.volumes import MB, RETENTION_MAX
from hamgr.databases.promotion.model import CommitMode, SyncReplicas
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import ServerError, run
from hamgr.databases.runtime.unit_client import log_command
from hamgr.files import reserve_space, write_file
from hamgr.model.types import NodeName

log = logging.getLogger(__name__)

REPLICATION_USER = "hamgr_replication"
NOBODY = "hamgr-no-replica"
"""A replica name that never connects. While it is the only one listed, commits wait."""
EVERY_DATABASE = ""
"""Stands for all names in `RoleSettings.closed`."""
DEFAULTS = {
    "wal_keep_size": "128MB",
    "wal_receiver_timeout": "10s",
    "wal_sender_timeout": "10s",
}
"""Values that `postgresql.conf` may override."""
_BEGIN = "# BEGIN hamgr: this block is generated; use the service's pg_hba key to add lines"
_END = "# END hamgr"
_LAST_RULE = f"host replication,all {REPLICATION_USER} all reject"
"""The last of hamgr's own rules. The lines of the key `pg_hba` follow it."""
_PASSFILE = "passfile-worker"
_RECEIVER_PASSFILE = "passfile"
"""Empty unless the server has a source. A startup process that has yet to reload can still start a
WAL receiver for the former source, which must not be able to log in (rule R2)."""
_RESERVE_BYTES = 512 << 10
"""Lets the role change while the socket directory is full."""
_SERVICE_FILE = "service.json"
_RECOVERY_TARGETS = ("", "_lsn", "_name", "_time", "_xid")


class RoleSettings(Struct, frozen=True):
    """The part of the configuration that changes with the server's role."""

    source: NodeName = ""
    """The member from which a replica streams."""
    sync_replicas: SyncReplicas | None = None
    """The setting of a server that is a primary or is being promoted."""
    closed: tuple[str, ...] = ()
    """The databases that admit only the server's own user, on the Unix socket."""


def password(key: bytes) -> str:
    """Return the replication password that belongs to one of the service's keys."""
    return hmac.digest(key, b"password", "sha256").hex()


def sync_replica_names(sync_replicas: SyncReplicas | None) -> str:
    """Return the value of `synchronous_standby_names`. A replica's value admits no commit."""
    if sync_replicas is not None and not sync_replicas.required:
        return ""
    names = [replica_name(node) for node in sync_replicas.names] if sync_replicas else []
    return "ANY 1 (" + ", ".join(f'"{name}"' for name in names or [NOBODY]) + ")"


class ServerFiles:
    """The configuration files of one server."""

    def __init__(self, layout: Layout, configure: Configure) -> None:
        self.layout = layout
        self.directory = layout.sockets / f"hamgr-{configure.name}"
        self.file = self.directory / "postgresql.conf"
        self.log = str(layout.log or log_command(configure))
        """Where an operator finds the server's log."""
        self.update(configure)
        self.local_conninfo = (
            f"host='{layout.sockets}' port={self.settings.port} user={self.settings.user} "
            f"dbname=postgres application_name=hamgr options='{SUPERUSER_OPTIONS}'"
        )
        self._is_loaded = False
        self.parameter_error = ""
        """Why a part of the key `parameters` is not in effect."""
        self._parameters: dict[str, object] = {}
        """The values of `parameters` that the server's program has accepted."""
        self._checked: Mapping[str, object] = {}
        self.unreachable_addresses: frozenset[str] = frozenset()
        """The peers' addresses on rings that have failed."""
        self._failed_at: dict[str, float] = {}
        self.wal_retention = RETENTION_MAX
        """The default of `max_slot_wal_keep_size`, in bytes."""
        self.has_linked_wal = True
        """The archive's spool may have hard links to WAL files, which must not be overwritten."""
        self.is_taken_over = False
        """Whether hamgr has stopped a server that it did not start, and not promoted it since."""
        self.refuses_clients = False
        """Whether only the server's own user and the members can connect."""
        self.primary_key = configure.keys[0]
        """The key from which the last known primary derived the replication password."""
        try:
            self.role = json.decode((self.directory / "role").read_bytes(), type=RoleSettings)
        except (OSError, DecodeError):
            self.role = RoleSettings(
                sync_replicas=SyncReplicas(())
            )  # A running server may be a primary.

    @classmethod
    def load(cls, directory: Path) -> "ServerFiles":
        """Return a worker's configuration for a job to read. Raises OSError, LayoutError."""
        configure = json.decode((directory / _SERVICE_FILE).read_bytes(), type=Configure)
        loaded = cls(find_layout(_settings(configure), configure.name), configure)
        loaded._is_loaded = True
        return loaded

    def repository(self) -> Repository:
        """Write pgBackRest's configuration, and return its stanza. Raises ServerError, OSError."""
        backup = self.settings.backup
        service = self.service
        layout = self.layout
        if backup is None:
            raise ServerError("the service has no `backup` table", "add one to the configuration")
        stanza = backup.stanza_name(service.cluster, service.name)
        if self._is_loaded:
            return Repository(backup, self.directory, stanza)
        for key, path in backup.secret_files.items():
            if key not in service.secrets:
                raise ServerError(f"cannot read {path} (backup.{key})", "see `hamgr doctor`")
        sections = {
            "global": backup_keys.repository_options(backup, self.directory, service.secrets),
            stanza: {
                "pg1-path": layout.data,
                "pg1-port": self.settings.port,
                "pg1-socket-path": layout.sockets,
            },
        }
        self.directory.mkdir(mode=0o700, exist_ok=True)
        _update(self.directory / backup_keys.CONFIG_FILE, backup_keys.render(sections))
        public = replace(service, keys=(b"",), secrets={})
        _update(self.directory / _SERVICE_FILE, json.encode(public).decode())
        return Repository(backup, self.directory, stanza)

    def update(self, configure: Configure) -> None:
        """Use new settings from the next `write`."""
        self.service = configure
        self.settings = _settings(configure)

    async def check_parameters(self) -> None:
        """Accept the valid values of `parameters`. Raises ServerError or OSError.

        The node test does not cover the first revision, or one applied with `--no-test`.
        An invalid value is left out, because the server would ignore every reload, including the
        one that detaches a replica (rule R2), and a rollback comes too late for that.
        """
        wanted = self.settings.parameters
        if wanted == self._checked:
            return
        accepted: dict[str, object] = dict(wanted)
        errors = []
        try:
            await self._try(wanted)
        except ServerError:
            await self._try({})  # If this fails too, the parameters are not the cause.
            for name, value in wanted.items():
                try:
                    await self._try({name: value})
                except ServerError as refusal:
                    errors.append(str(refusal))
                    del accepted[name]
        names = ", ".join(f"parameters.{name}" for name in wanted if name not in accepted)
        self._parameters = accepted
        self._checked = wanted
        self.parameter_error = names and f"correct {names}, which hamgr has left out: {errors[0]}"

    async def _try(self, parameters: Mapping[str, object]) -> None:
        options = [f"--{name}={value}" for name, value in parameters.items()]
        program = self.layout.bin / "postgres"
        await run(program, "-C", "port", "-D", "/", "--config-file=/dev/null", *options)

    async def read(self, name: str, *options: str) -> str:
        """Return a parameter's value in the written files. Raises ServerError if they are wrong."""
        program = self.layout.bin / "postgres"
        data = self.layout.data
        output = await run(program, "-C", name, "-D", data, f"--config-file={self.file}", *options)
        return "".join(output.splitlines()[-1:])

    def avoid(self, addresses: frozenset[str]) -> None:
        """Put these addresses last in `conninfo`. They stay there, because a change reconnects."""
        self.unreachable_addresses = addresses
        self._failed_at = self._failed_at | dict.fromkeys(addresses, time.monotonic())

    def conninfo(self, node: NodeName, application: str, passfile: str = _PASSFILE) -> str:
        """Return the connection string for replication from another member."""
        tls = self.settings.tls
        addresses = sorted(self.service.addresses[node], key=lambda a: self._failed_at.get(a, 0))
        values = {
            "host": ",".join(node for _ in addresses),
            "hostaddr": ",".join(addresses),
            "port": self.settings.port,
            "user": REPLICATION_USER,
            "dbname": "postgres",
            "passfile": self.directory / passfile,
            "application_name": application,
            "connect_timeout": 5,
            "tcp_user_timeout": 5000,
            "keepalives_idle": 5,
            "keepalives_interval": 1,
            "gssencmode": "disable",
            **(
                {"sslmode": tls.ssl_mode, "sslrootcert": tls.ca_file}
                if tls
                else default_tls.CONNECTION_OPTIONS
            ),
        }
        return " ".join(f"{name}='{_escape(str(value))}'" for name, value in values.items())

    def role_parameters(self) -> dict[str, str]:
        """Return the parameters that follow from `role`."""
        source = self.role.source
        name = replica_name(self.service.node)
        is_following = source in self.service.addresses
        return {
            "synchronous_standby_names": sync_replica_names(self.role.sync_replicas),
            "primary_conninfo": self.conninfo(source, name, _RECEIVER_PASSFILE)
            if is_following
            else "",
            "primary_slot_name": name if is_following else "",
            "wal_retrieve_retry_interval": "100ms" if is_following else "5s",
        }

    def write(self) -> bool:
        """Bring all files up to date. Return whether the server must reload. Raises OSError."""
        self.write_passfile()
        _update(self.directory / "role", json.encode(self.role).decode())
        changes = [
            _update(self.file, self._main_file()),
            self._remove_overrides(),
            self._update_hba(),
        ]
        return any(changes)

    def write_passfile(self) -> None:
        """Store the replication password for libpq. Raises OSError."""
        self.directory.mkdir(mode=0o700, exist_ok=True)
        reserve_space(self.directory, _RESERVE_BYTES)
        line = f"*:*:*:{REPLICATION_USER}:{password(self.primary_key)}\n"
        _update(self.directory / _PASSFILE, line)
        _update(self.directory / _RECEIVER_PASSFILE, line if self.role.source else "")

    def disable_autostart(self) -> bool:
        """Keep Debian from starting the server at boot. Return whether it would have."""
        if not starts_at_boot(self.layout):
            return False
        return _update(self.layout.config / "start.conf", MANUAL_START, durable=True)

    def tls_files(self) -> list[Path]:
        """Return the operator's certificates and keys, which need not exist."""
        tls = self.settings.tls
        if tls is None:
            return tls_files.find(self.layout, self._parameters)
        named = {"ssl_cert_file": tls.cert_file, "ssl_key_file": tls.key_file}
        return [Path(tls.ca_file), *tls_files.find(self.layout, {**named, **self._parameters})]

    async def preview(self, directory: Path) -> None:
        """Change to `directory`, and write only the main file. Raises ServerError, OSError."""
        self.directory = directory
        self.file = directory / self.file.name
        self.has_linked_wal = False
        await self.check_parameters()
        _update(self.file, self._main_file())

    def _main_file(self) -> str:
        layout = self.layout
        settings = self.settings
        tls = self.settings.tls
        preferred: dict[str, object] = {"listen_addresses": "*", "synchronous_commit": "on"}
        if tls is not None:
            preferred |= {"ssl": "on", "ssl_cert_file": tls.cert_file, "ssl_key_file": tls.key_file}
        managed = {
            "data_directory": layout.data,
            "hba_file": layout.config / "pg_hba.conf",
            "ident_file": layout.config / "pg_ident.conf",
            "port": settings.port,
            "unix_socket_directories": layout.sockets,
            "hot_standby": "on",
            "wal_log_hints": "on",
            # The title is the only sign of the position of a replica that cannot open.
            "update_process_title": "on",
            # After a crash, another node is up sooner than this one has recovered.
            "restart_after_crash": "off",
            # WAL from an archive would bypass the detach, and a slow command delays a promotion.
            "restore_command": "",
            "recovery_min_apply_delay": 0,
            "recovery_target_timeline": "latest",
            # A target from an earlier restore is harmless on a primary, but stops a replica.
            **{f"recovery_target{kind}": "" for kind in _RECOVERY_TARGETS},
            **self.role_parameters(),
        }
        if (backup := settings.backup) is not None:
            stanza = backup.stanza_name(self.service.cluster, self.service.name)
            managed |= backup_keys.archive_parameters(backup, self.directory, stanza)
        if self.has_linked_wal:
            managed["wal_recycle"] = "off"
        if tls is None and (
            settings.issue_certificate or not default_tls.is_enabled(layout, self._parameters)
        ):
            managed |= default_tls.issue(self.directory, self.service)
        else:
            # A renewal changes this file, and so reloads the server.
            managed["hamgr.certificate"] = tls_files.version(self.tls_files())
        return (
            "# Generated by hamgr. Edit the included file, or the service's parameters.\n"
            + parameter_lines(
                {**DEFAULTS, "max_slot_wal_keep_size": f"{self.wal_retention // MB}MB"}
            )
            + parameter_lines({"include": layout.config / "postgresql.conf"})
            + parameter_lines({**preferred, **self._parameters, **managed})
        )

    def _remove_overrides(self) -> bool:
        """Remove hamgr's parameters from postgresql.auto.conf, which takes precedence."""
        file = self.layout.data / "postgresql.auto.conf"
        lines = _read(file).splitlines(keepends=True)
        kept = [line for line in lines if not self._is_override(line)]
        if kept == lines:
            return False
        _update(file, "".join(kept), durable=True)
        names = sorted(parameter_name(line) for line in lines if line not in kept)
        log.warning("removed %s from %s, because failover depends on it", ", ".join(names), file)
        return True

    def _is_override(self, line: str) -> bool:
        name = parameter_name(line)
        if name == "synchronous_commit" and self.service.policy.mode is not CommitMode.ASYNCHRONOUS:
            return parameter_value(line).lower() not in SAFE_COMMIT_LEVELS
        if name in ("ssl", "update_process_title"):
            return not default_tls.is_true(parameter_value(line))
        if name in ("ssl_cert_file", "ssl_key_file") and self.settings.issue_certificate:
            return True
        if name in backup_keys.ARCHIVE_PARAMETERS:
            return self.settings.backup is not None
        return name in MANAGED_PARAMETERS

    def _update_hba(self) -> bool:
        settings = self.settings
        service = self.service
        file = self.layout.config / "pg_hba.conf"
        text = file.read_text(errors=_RAW)
        lines = [_BEGIN, f"local all {settings.user} peer"]
        for node in service.policy.members:
            for address in service.addresses.get(node, ()):
                network = f"{address}/{ip_address(address).max_prefixlen}"
                lines.append(
                    f"hostssl replication,postgres {REPLICATION_USER} {network} scram-sha-256"
                )
        for name in (EVERY_DATABASE,) if self.refuses_clients else self.role.closed:
            # Whoever may create a database chooses its name, which must not become a rule.
            quoted = f'"{name}"' if re.fullmatch(r"[\w .-]+", name, re.ASCII) else "all"
            lines += [f"local {quoted} all reject", f"host {quoted} all all reject"]
        lines += [_LAST_RULE, *settings.pg_hba, _END, HBA_BLOCK.sub("", text)]
        return _update(file, "\n".join(lines), durable=True)


_RAW = "surrogateescape"


def _settings(configure: Configure) -> PostgresqlSettings:
    return convert(configure.settings, PostgresqlSettings, dec_hook=lambda kind, value: kind(value))


def _escape(value: str) -> str:
    return value.replace("\\", "\\\\").replace("'", "\\'")


def parameter_lines(parameters: Mapping[str, object]) -> str:
    """Return the lines of a configuration file that set these parameters."""
    return "".join(f"{name} = '{_escape(str(value))}'\n" for name, value in parameters.items())


def _read(file: Path) -> str:
    with suppress(FileNotFoundError):
        return file.read_text(errors=_RAW)
    return ""


def _update(file: Path, text: str, durable: bool = False) -> bool:
    """Replace a file atomically if its content differs, keeping its mode. Return whether it did."""
    if _read(file) == text:
        return False
    file = file.resolve()
    mode = file.stat().st_mode & 0o777 if file.exists() else 0o600
    write_file(file, text.encode(errors=_RAW), mode, durable=durable)
    return True
