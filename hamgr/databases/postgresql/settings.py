"""The configuration keys of the `postgresql` driver, and their validation."""

import re
from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta, Struct

from hamgr.databases.postgresql.pgbackrest import settings as backup_keys
from hamgr.databases.postgresql.pgbackrest.settings import ARCHIVE_PARAMETERS
from hamgr.databases.promotion.model import CommitMode, Policy
from hamgr.drivers.settings import ServiceConfig
from hamgr.drivers.units.definition import validate_limits
from hamgr.model.types import SECOND, NodeName
from hamgr.options.backup import BackupSettings
from hamgr.options.constraints import (
    ABSOLUTE_PATH,
    UNPRIVILEGED_PORT,
    OneOf,
    Range,
)
from hamgr.options.issues import Issues
from hamgr.options.values import Scalar, TimeSpan

VOTERS_MIN = 3
MANAGED_PARAMETERS = frozenset(
    {
        "data_directory",
        "hba_file",
        "hot_standby",
        "ident_file",
        "port",
        "primary_conninfo",
        "primary_slot_name",
        "recovery_min_apply_delay",
        "recovery_target",
        "recovery_target_lsn",
        "recovery_target_name",
        "recovery_target_time",
        "recovery_target_timeline",
        "recovery_target_xid",
        "restart_after_crash",
        "restore_command",
        "synchronous_standby_names",
        "unix_socket_directories",
        "wal_log_hints",
        "wal_retrieve_retry_interval",
    }
)
"""The server parameters that hamgr sets, and that no other file may override."""
SAFE_COMMIT_LEVELS = ("on", "true", "yes", "1", "remote_apply")
"""The values of `synchronous_commit` with which a commit waits until a replica has flushed it."""
_UNITS = {"B": 1, "kB": 1 << 10, "MB": 1 << 20, "GB": 1 << 30}


class PostgresqlTls(Struct, frozen=True, kw_only=True):
    """A service's `tls` table. The server's user must be able to read its files."""

    ca_file: Annotated[str, Meta(examples=['"/etc/postgresql/ca.pem"'])]
    """Certificate of the authority that issued the certificates of all nodes."""
    cert_file: Annotated[str, Meta(examples=['"/etc/postgresql/server.pem"'])]
    """This node's server certificate."""
    key_file: Annotated[str, Meta(examples=['"/etc/postgresql/server.key"'])]
    """The private key of `cert_file`."""
    ssl_mode: Annotated[str, OneOf("verify-full", "verify-ca")] = "verify-full"
    """`"verify-full"` requires that a certificate names its node. `"verify-ca"` does not."""


class PostgresqlSettings(Struct, frozen=True, kw_only=True):
    """The keys of a service with `driver = "postgresql"`."""

    replication: Annotated[str, OneOf(*CommitMode)] = CommitMode.SYNCHRONOUS.value
    """`"synchronous"` acknowledges a commit once a replica has it, and commits alone while no
    replica works. `"strict"` makes commits wait instead. `"asynchronous"` never waits, so a
    failover can lose commits."""
    maximum_lag: str = "16MB"
    """In asynchronous mode, the amount of WAL that an automatic failover may lose."""
    replica_timeout: Annotated[TimeSpan, Range(TimeSpan(SECOND))] = TimeSpan(5 * SECOND)
    """Time after which a replica that does not replicate leaves the sync set."""
    flush_timeout: Annotated[TimeSpan, Range(TimeSpan(6 * SECOND))] = TimeSpan(8 * SECOND)
    """Time after which a primary that [cannot flush WAL](drivers/postgresql.md#disk-faults) is
    replaced. Raise it if your storage pauses for longer, as in a path failover."""
    prepare_timeout: TimeSpan = TimeSpan(20 * SECOND)
    """How long a [planned move](drivers/postgresql.md#planned-moves) waits for its target to catch
    up and for a checkpoint, while the primary serves. With `"0s"`, it moves without either."""
    never_promote: tuple[NodeName, ...] = ()
    """Nodes that replicate asynchronously and are promoted only by an operator."""
    pg_hba: tuple[str, ...] = ()
    """Lines that hamgr keeps at the top of `pg_hba.conf`, such as those for your clients."""
    parameters: dict[str, Scalar] = {}
    """Server parameters. They override `postgresql.conf`."""
    limits: dict[str, int] = {}
    """[Limits of the server's unit](systemd-units.md#limits), such as `open_files`. They apply when
    the server starts."""
    tls: PostgresqlTls | None = None
    """Your own certificates, for clients and replication. Members verify each other without
    them too."""
    issue_certificate: bool = False
    """Whether hamgr's certificate replaces that of `postgresql.conf`, so that the poolers can
    verify the server. It has no effect with `tls`."""
    backup: BackupSettings | None = None
    """[Backups](../how-to/backups.md) with pgBackRest."""
    archive_budget: str = "auto"
    """How much [unarchived WAL](drivers/postgresql.md#unarchived-wal) a node keeps before it drops
    that WAL: a size, `"auto"` for what fits the disk, or `"unlimited"`."""
    version: Annotated[int | None, Meta(examples=["15"]), Range(15)] = None
    """Major version in Debian's layout. The default is that of the only matching cluster, or else
    the newest that is installed. It applies to a new node. An
    [upgrade](../how-to/upgrade.md#upgrade-postgresql) changes the version of existing data."""
    cluster: str = "main"
    """Name of the cluster in Debian's layout."""
    port: Annotated[int, UNPRIVILEGED_PORT] = 5432
    """TCP port of the server. hamgr uses the UDP port with the same number."""
    user: str = "postgres"
    """System user that runs the server, and name of the database's superuser."""
    bin_directory: Annotated[str, ABSOLUTE_PATH] = ""
    """Directory of the server's programs. The default is Debian's."""
    data_directory: Annotated[str, ABSOLUTE_PATH] = ""
    """Data directory. The default is that of the Debian cluster."""
    config_directory: Annotated[str, ABSOLUTE_PATH] = ""
    """Directory of `postgresql.conf` and `pg_hba.conf`. The default is that of the Debian cluster,
    or else the data directory."""
    socket_directory: Annotated[str, ABSOLUTE_PATH] = "/run/postgresql"
    """Directory of the server's Unix socket. hamgr also keeps generated files there."""
    log_file: Annotated[str, ABSOLUTE_PATH] = ""
    """File for the server's output. By default, the output goes to the journal."""


def parse_size(text: str) -> int | None:
    """Return the bytes in a size such as "16MB", or None if it is invalid."""
    match = re.fullmatch(r"(\d{1,9}) ?(B|kB|MB|GB)", text)
    return int(match[1]) * _UNITS[match[2]] if match else None


def replica_name(node: NodeName) -> str:
    """Return the name of a node's replication slots, which is also its `application_name`."""
    return "hamgr_" + re.sub(r"[^a-z0-9]", "_", node.lower())[:57]


def policy(service: ServiceConfig[PostgresqlSettings]) -> Policy:
    """Return the settings of a valid service for the replication protocol."""
    settings = service.settings
    pinned = service.pinned_to
    others = tuple(node for node in service.nodes if node != pinned)
    return Policy(
        members=service.nodes,
        voters=(pinned,) if pinned else service.voters,
        mode=CommitMode(settings.replication),
        never_promote=others if pinned else settings.never_promote,
        maximum_lag=parse_size(settings.maximum_lag) or 0,
        replica_timeout=int(settings.replica_timeout),
        flush_timeout=int(settings.flush_timeout),
    )


def validate(services: Sequence[ServiceConfig[PostgresqlSettings]], issues: Issues) -> None:
    """Report the configuration errors of all PostgreSQL services."""
    ports: dict[int, str] = {}
    directories: dict[object, str] = {}
    for service in services:
        _validate_topology(service, issues)
        _validate_values(service, issues)
        _validate_parameters(service, issues)
        validate_limits(service, issues)
        name = "/".join(service.key)
        settings = service.settings
        if settings.backup is not None:
            backup_keys.validate(settings.backup, (*service.path, "backup"), issues)
        if (other := ports.setdefault(settings.port, name)) != name:
            issues.error((*service.path, "port"), f"is also used by {other}; choose another port")
        if (other := directories.setdefault(identity(settings), name)) != name:
            issues.error(
                (*service.path, "cluster"),
                f"{other} has the same data directory; set cluster or data_directory",
            )


def identity(settings: PostgresqlSettings) -> tuple[object, ...]:
    """Return a value that identifies the data directory."""
    directory = settings.data_directory
    return ("postgresql", directory or (settings.version, settings.cluster))


def _validate_topology(service: ServiceConfig[PostgresqlSettings], issues: Issues) -> None:
    settings = service.settings
    path = service.path
    if not service.promotable or service.clone:
        issues.error(
            (*path, "promotable"),
            "a PostgreSQL service has a primary and replicas; set promotable = true, in a group "
            "that is not a clone",
        )
    is_single_machine = len({*service.nodes, *service.voters}) == 1
    if len(service.voters) < VOTERS_MIN and not is_single_machine:
        issues.error(
            (*path, "driver"),
            f"PostgreSQL needs at least {VOTERS_MIN} voters to fail over safely; add a node with "
            "witness = true",
        )
    if unknown := [node for node in settings.never_promote if node not in service.nodes]:
        issues.error((*path, "never_promote"), f"{unknown[0]} is not a node of this group")
    elif len(set(service.nodes) - set(settings.never_promote)) < (
        needed := 2 if settings.replication == CommitMode.STRICT else 1
    ):
        issues.error(
            (*path, "never_promote" if settings.never_promote else "replication"),
            f"the group needs at least {needed} nodes that may be promoted; add a node",
        )
    if len({replica_name(node) for node in service.nodes}) < len(set(service.nodes)):
        issues.error(
            (*path, "driver"),
            "PostgreSQL cannot distinguish node names that differ only in case or punctuation; "
            "rename a node",
        )


def _validate_values(service: ServiceConfig[PostgresqlSettings], issues: Issues) -> None:
    settings = service.settings
    checks = {
        "maximum_lag": (
            parse_size(settings.maximum_lag) is not None,
            'write a size such as "16MB"',
        ),
        "archive_budget": (
            settings.archive_budget in ("auto", "unlimited")
            or bool(parse_size(settings.archive_budget)),
            'write "auto", "unlimited" or a size such as "20GB"',
        ),
        "cluster": (bool(re.fullmatch(r"\w[\w.-]*", settings.cluster)), 'write a name like "main"'),
        "user": (
            bool(re.fullmatch(r"[a-z_][\w-]*", settings.user)) and settings.user != "root",
            "write the name of a user other than root",
        ),
        "pg_hba": (
            all(line.isprintable() and not line.endswith("\\") for line in settings.pg_hba),
            "write each line as a separate string",
        ),
    }
    for key, (is_valid, remedy) in checks.items():
        if not is_valid:
            issues.error((*service.path, key), f"is not valid; {remedy}")


def _validate_parameters(service: ServiceConfig[PostgresqlSettings], issues: Issues) -> None:
    settings = service.settings
    for name, value in settings.parameters.items():
        path = (*service.path, "parameters", name)
        if not re.fullmatch(r"[a-z_][\w.]*", name, re.ASCII) or name.startswith("include"):
            issues.error(path, "is not the name of a server parameter; write it in lower case")
        elif name.lower() in MANAGED_PARAMETERS:
            issues.error(path, "is set by hamgr; remove it")
        elif settings.backup is not None and name.lower() in ARCHIVE_PARAMETERS:
            issues.error(path, "is set by the `backup` table; remove one of the two")
        elif name.lower() == "update_process_title":
            issues.refuse(path, f"hamgr keeps {name} on, because a failover needs it; remove it")
        elif not str(value).isprintable():
            issues.error(path, "contains a line break; write the value on one line")
        elif (
            name.lower() == "synchronous_commit"
            and str(value).lower() not in SAFE_COMMIT_LEVELS
            and settings.replication != CommitMode.ASYNCHRONOUS
        ):
            issues.error(
                path,
                'would let a failover lose commits; write "on" or "remote_apply", or set '
                'replication = "asynchronous"',
            )
