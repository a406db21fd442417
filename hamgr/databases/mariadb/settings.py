"""The configuration keys of the `mariadb` driver."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated

from msgspec import Struct, convert

from hamgr.model.timing import Timing
from hamgr.model.types import SECOND, NodeName
from hamgr.options.backup import BackupSettings
from hamgr.options.constraints import (
    ABSOLUTE_PATH,
    UNPRIVILEGED_PORT,
    UNPRIVILEGED_USER,
    Range,
)
from hamgr.options.values import Scalar, TimeSpan

ARBITRATOR_NAME = "_arbitrator"
"""The arbitrator's name in Galera. No node can have it, and the server passes it to a shell."""


class MariadbSettings(Struct, frozen=True, kw_only=True):
    """The keys of a service with `driver = "mariadb"`."""

    parameters: dict[str, Scalar] = {}
    """Server options. They override `config_file`, and apply when a server starts."""
    provider_options: dict[str, Scalar] = {}
    """Galera's options `gcache.size`, `gcache.page_size`, `gcache.keep_pages_size` and
    `gcs.fc_limit`, written as `"gcache.size" = "2G"`. They apply when a server starts."""
    suspect_timeout: (
        Annotated[TimeSpan, Range(TimeSpan(SECOND // 2), TimeSpan(10 * SECOND))] | None
    ) = None
    """The silence after which Galera evicts a member. Commits wait this long when any member
    fails. The default is `heartbeat.failure_timeout`, but from 1.2 to 10 seconds. With an
    arbitrator it is at least 5 seconds, because a shorter time does not tolerate packet loss. All
    members need the same value, so run `hamgr group restart --database` after a change."""
    flush_timeout: Annotated[TimeSpan, Range(TimeSpan(6 * SECOND))] = TimeSpan(8 * SECOND)
    """How long a member's disk may hang or fail before hamgr kills its server."""
    commit_timeout: Annotated[TimeSpan, Range(TimeSpan(10 * SECOND))] = TimeSpan(60 * SECOND)
    """Time after which a primary whose commits are [blocked](drivers/self-electing.md#hung-servers)
    is killed. Raise it if a backup holds a global lock on the primary for longer."""
    backup: BackupSettings | None = None
    """[Backups](drivers/mariadb.md#backups), with [PostgreSQL's keys](#driver-postgresql)."""
    limits: dict[str, int] = {}
    """[Limits of the server's unit](systemd-units.md#limits), such as `open_files`. They apply when
    the server starts."""
    port: Annotated[int, UNPRIVILEGED_PORT] = 3306
    """TCP port of the server. hamgr uses the UDP port with the same number."""
    group_port: Annotated[int, Range(1024, 65533)] = 4567
    """TCP port of the replication. State transfers use the next two ports."""
    user: Annotated[str, UNPRIVILEGED_USER] = "mysql"
    """System user that runs the server or the arbitrator. hamgr logs in under the same name."""
    program: Annotated[str, ABSOLUTE_PATH] = "/usr/sbin/mariadbd"
    """The server's program."""
    provider: Annotated[str, ABSOLUTE_PATH] = "/usr/lib/galera/libgalera_smm.so"
    """The Galera library. Members load a copy, in which hamgr corrects a defect of its TLS."""
    data_directory: Annotated[str, ABSOLUTE_PATH] = "/var/lib/mysql"
    """Data directory. It must exist and belong to `user`."""
    socket: Annotated[str, ABSOLUTE_PATH] = "/run/mysqld/mysqld.sock"
    """The server's Unix socket."""
    config_file: Annotated[str, ABSOLUTE_PATH] = "/etc/mysql/my.cnf"
    """The server's option file."""

    def suspect_timeout_s(self, timing: Timing, *, has_arbitrator: bool) -> float:
        """Return `suspect_timeout` or its default. Rule M23 cannot extend an arbitrator's."""
        if self.suspect_timeout is not None:
            return self.suspect_timeout / SECOND
        return min(max(timing.failure_timeout / SECOND, 5.0 if has_arbitrator else 1.2), 10.0)

    @property
    def files(self) -> dict[str, str]:
        """The files that the server must be able to read, by key."""
        return {"config_file": self.config_file, "provider": self.provider}

    @property
    def ports(self) -> tuple[int, ...]:
        """All TCP ports."""
        return self.port, *range(self.group_port, self.group_port + 3)

    @property
    def run_directory(self) -> Path:
        """The directory in memory for the member's private key and for generated options."""
        return Path(f"/run/hamgr-mariadb-{self.port}")


def parse(values: Mapping[str, object]) -> MariadbSettings:
    """Return the settings that a worker has received."""
    return convert(values, MariadbSettings, dec_hook=lambda kind, value: kind(value))


def arbitrator_node(members: Sequence[NodeName], voters: Sequence[NodeName]) -> NodeName:
    """Return the voter that breaks a tie between an even number of members, or ""."""
    return "" if len(members) % 2 else min(set(voters).difference(members), default="")
