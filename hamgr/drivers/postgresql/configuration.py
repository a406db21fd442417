"""Generates the server's configuration, and maintains hamgr's part of the operator's files.

The server runs with a generated main configuration file that includes the operator's. It is kept in
the socket directory, normally a tmpfs, so a full data disk cannot prevent a change of role.
"""

import hmac
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from msgspec import DecodeError, Struct, convert, json

from hamgr.drivers.postgresql.layout import Layout, parameter_name, starts_at_boot
from hamgr.drivers.postgresql.settings import MANAGED_PARAMETERS, PostgresqlSettings, standby_name
from hamgr.drivers.replicated.messages import Configure
from hamgr.model.types import NodeName
from hamgr.replication.model import Standbys

REPLICATION_USER = "hamgr_replication"
NOBODY = "hamgr-no-standby"
"""A standby name that never connects. While it is the only one listed, commits wait."""
DEFAULTS = {
    "max_slot_wal_keep_size": "10GB",
    "wal_keep_size": "128MB",
    "wal_receiver_timeout": "10s",
    "wal_sender_timeout": "10s",
}
"""Values that `postgresql.conf` may override."""
_BEGIN = "# BEGIN hamgr: this block is generated; use the service's pg_hba key to add lines"
_END = "# END hamgr"


class Role(Struct, frozen=True):
    """The part of the configuration that changes with the server's role."""

    source: NodeName = ""
    """The member from which a replica streams."""
    standbys: Standbys | None = None
    """The setting of a server that is a primary or is being promoted."""


def password(key: bytes) -> str:
    """Return the replication password that belongs to one of the service's keys."""
    return hmac.digest(key, b"password", "sha256").hex()


def standby_names(standbys: Standbys | None) -> str:
    """Return the value of `synchronous_standby_names`. A replica's value admits no commit."""
    if standbys is not None and not standbys.required:
        return ""
    names = [standby_name(node) for node in standbys.names] if standbys else []
    return "ANY 1 (" + ", ".join(f'"{name}"' for name in names or [NOBODY]) + ")"


class Configuration:
    """The configuration files of one server."""

    def __init__(self, layout: Layout, configure: Configure) -> None:
        self.layout = layout
        self.directory = layout.sockets / f"hamgr-{configure.name}"
        self.file = self.directory / "postgresql.conf"
        self.update(configure)
        self.primary_key = configure.keys[0]
        """The key from which the last known primary derived the replication password."""
        try:
            self.role = json.decode((self.directory / "role").read_bytes(), type=Role)
        except (OSError, DecodeError):
            self.role = Role(standbys=Standbys(()))  # A running server may be a primary.

    def update(self, configure: Configure) -> None:
        """Use new settings from the next `write`."""
        self.service = configure
        self.settings = convert(
            configure.settings, PostgresqlSettings, dec_hook=lambda kind, value: kind(value)
        )

    def conninfo(self, node: NodeName, application: str) -> str:
        """Return the connection string for replication from another member."""
        tls = self.settings.tls
        values = {
            "host": node,
            "hostaddr": self.service.addresses[node][0],
            "port": self.settings.port,
            "user": REPLICATION_USER,
            "dbname": "postgres",
            "passfile": self.directory / "passfile",
            "application_name": application,
            "connect_timeout": 5,
            "tcp_user_timeout": 5000,
            "keepalives_idle": 5,
            "keepalives_interval": 1,
            "gssencmode": "disable",
            **({"sslmode": tls.ssl_mode, "sslrootcert": tls.ca_file} if tls else {}),
        }
        return " ".join(f"{name}='{_escape(str(value))}'" for name, value in values.items())

    def role_parameters(self) -> dict[str, str]:
        """Return the parameters that follow from `role`."""
        source, name = self.role.source, standby_name(self.service.node)
        is_following = source in self.service.addresses
        return {
            "synchronous_standby_names": standby_names(self.role.standbys),
            "primary_conninfo": self.conninfo(source, name) if is_following else "",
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
        line = f"*:*:*:{REPLICATION_USER}:{password(self.primary_key)}\n"
        _update(self.directory / "passfile", line)

    def disable_autostart(self) -> bool:
        """Keep Debian from starting the server at boot. Return whether it would have."""
        if not starts_at_boot(self.layout):
            return False
        text = "# hamgr starts this cluster. See pg_createcluster(1).\nmanual\n"
        return _update(self.layout.config / "start.conf", text, durable=True)

    def _main_file(self) -> str:
        layout, settings, tls = self.layout, self.settings, self.settings.tls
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
            # After a crash, another node is up sooner than this one has recovered.
            "restart_after_crash": "off",
            # WAL from an archive would bypass the detach, and a slow command delays a promotion.
            "restore_command": "",
            "recovery_min_apply_delay": 0,
            "recovery_target_timeline": "latest",
            **self.role_parameters(),
        }
        return (
            "# Generated by hamgr. Edit the included file, or the service's parameters.\n"
            + _lines(DEFAULTS)
            + _lines({"include": layout.config / "postgresql.conf"})
            + _lines({**preferred, **settings.parameters, **managed})
        )

    def _remove_overrides(self) -> bool:
        """Remove hamgr's parameters from postgresql.auto.conf, which takes precedence."""
        file = self.layout.data / "postgresql.auto.conf"
        lines = _read(file).splitlines(keepends=True)
        kept = [line for line in lines if parameter_name(line) not in MANAGED_PARAMETERS]
        return kept != lines and _update(file, "".join(kept), durable=True)

    def _update_hba(self) -> bool:
        settings, service = self.settings, self.service
        kind = "hostssl" if settings.tls else "host"
        lines = [_BEGIN, f"local postgres {settings.user} peer"]
        for node in service.policy.members:
            for address in service.addresses.get(node, ()):
                network = f"{address}/{ip_address(address).max_prefixlen}"
                lines.append(
                    f"{kind} replication,postgres {REPLICATION_USER} {network} scram-sha-256"
                )
        lines += [f"host replication,all {REPLICATION_USER} all reject", *settings.pg_hba, _END]
        file = self.layout.config / "pg_hba.conf"
        rest = re.sub(f"(?ms)^# BEGIN hamgr.*?^{_END}\n", "", file.read_text(errors=_RAW))
        return _update(file, "\n".join((*lines, rest)), durable=True)


_RAW = "surrogateescape"


def _escape(value: str) -> str:
    return value.replace("\\", "\\\\").replace("'", "\\'")


def _lines(parameters: Mapping[str, object]) -> str:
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
    temporary = file.with_name(f"{file.name}.hamgr-new")
    with open(temporary, "w", errors=_RAW) as output:
        os.fchmod(output.fileno(), file.stat().st_mode & 0o777 if file.exists() else 0o600)
        output.write(text)
        output.flush()
        if durable:
            os.fsync(output.fileno())
    temporary.replace(file)
    return True
