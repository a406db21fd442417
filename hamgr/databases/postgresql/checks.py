"""Checks of the local machine for `hamgr doctor` and `hamgr config apply`."""

import pwd
import shutil
import stat
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from hamgr.databases.backup.driver import diagnose_secrets
from hamgr.databases.postgresql.layout import (
    DEBIAN_DATA,
    MINIMAL_WAL,
    Layout,
    LayoutError,
    find_layout,
    is_adopted,
    parameter_name,
    parameter_value,
    read_parameter,
    starts_at_boot,
    unlogged_problem,
)
from hamgr.databases.postgresql.pgbackrest.repository import DECOMPRESSORS
from hamgr.databases.postgresql.pgbackrest.settings import PROGRAM
from hamgr.databases.postgresql.settings import SAFE_COMMIT_LEVELS, PostgresqlSettings
from hamgr.databases.promotion.model import CommitMode
from hamgr.databases.runtime.system import permits
from hamgr.drivers.settings import Diagnosis, ServiceConfig
from hamgr.drivers.units.definition import missing_systemd
from hamgr.options.backup import BackupSettings

Service = ServiceConfig[PostgresqlSettings]
PROGRAMS = ("initdb", "pg_basebackup", "pg_controldata", "pg_rewind", "pg_waldump")
_OFF = ("off", "false", "no", "0")


def missing_prerequisites(service: Service) -> Iterator[Diagnosis]:
    """Yield what keeps the service from running on this machine."""
    key = service.key
    settings = service.settings
    yield from missing_systemd([service])
    if find_spec("psycopg") is None:
        yield Diagnosis(
            key, "driver", "psycopg is not installed", "install hamgr with the extra `postgresql`"
        )
    try:
        layout = find_layout(settings, ".".join(key))
        user = pwd.getpwnam(settings.user)
    except LayoutError as error:
        yield Diagnosis(key, error.key, error.cause, error.remedy)
        return
    except KeyError:
        yield Diagnosis(key, "user", f"user {settings.user} does not exist", "install PostgreSQL")
        return
    for program in PROGRAMS:
        if not (layout.bin / program).exists():
            message = f"{layout.bin / program} does not exist"
            yield Diagnosis(key, "bin_directory", message, "install all programs of the server")
    parent = next(path for path in layout.data.parents if path.exists())
    for name, directory in (("data_directory", parent), ("socket_directory", layout.sockets)):
        if not permits(directory, user, stat.S_IWOTH):
            yield Diagnosis(
                key,
                name,
                f"{settings.user} cannot create files in {directory}",
                f"run `install -d -o {settings.user} {directory}`, or set {name}",
            )
    for name in ("ca_file", "cert_file", "key_file") if settings.tls else ():
        file = Path(getattr(settings.tls, name))
        if not permits(file, user, stat.S_IROTH):
            message = f"{settings.user} cannot read {file}"
            yield Diagnosis(key, f"tls.{name}", message, f"install it with owner {settings.user}")
    if settings.backup is not None:
        yield from _missing_for_backups(service, settings.backup, layout, user)


def _missing_for_backups(
    service: Service, backup: BackupSettings, layout: Layout, user: pwd.struct_passwd
) -> Iterator[Diagnosis]:
    """The repository itself is not examined, because an outage must not prevent changes."""
    key = service.key
    decompressor = DECOMPRESSORS.get(f".{backup.options.get('compress-type', 'zst')}", "cat")
    for program in (PROGRAM, decompressor.split()[0]):
        if shutil.which(program) is None:
            remedy = f"run `apt-get install {program}`"
            yield Diagnosis(key, "backup", f"{program} is not installed", remedy)
    for name in ("ca_file", "cert_file", "key_file"):
        if (path := getattr(backup, name)) and not permits(Path(path), user, stat.S_IROTH):
            message = f"{user.pw_name} cannot read {path}"
            yield Diagnosis(key, f"backup.{name}", message, f"install it with owner {user.pw_name}")
    with suppress(PermissionError):
        if _parameter(service, layout, "archive_command"):
            message = "the `backup` table would replace the server's own archive_command"
            yield Diagnosis(key, "backup", message, "remove one of the two")


def diagnose(service: Service) -> Iterator[Diagnosis]:
    """Yield the missing prerequisites, and what endangers a failover or a rejoin."""
    yield from missing_prerequisites(service)
    try:
        layout = find_layout(service.settings, ".".join(service.key))
    except LayoutError:
        return
    key = service.key
    if starts_at_boot(layout):
        yield Diagnosis(
            key,
            "cluster",
            "Debian starts this database at boot, outside the control of hamgr",
            f"write `manual` into {layout.config}/start.conf; hamgr does so at its first start",
        )
    if layout.data.is_mount():
        message = f"{layout.data} is a mount point, so a new copy cannot replace it"
        yield Diagnosis(key, "data_directory", message, "keep the data in a subdirectory of it")
    for name, bad, consequence in (
        ("full_page_writes", _OFF, "pg_rewind does not work"),
        ("fsync", _OFF, "a power failure loses acknowledged commits"),
        ("wal_level", ("minimal",), "replication does not work"),
        ("max_wal_senders", ("0", "1", "2"), "replicas cannot copy the data"),
        ("max_replication_slots", ("0", "1", "2"), "replicas cannot copy the data"),
    ):
        if (value := _parameter(service, layout, name)) in bad:
            message = f"{name} is {value}, so {consequence}"
            yield Diagnosis(key, "parameters", message, f"restore the default of {name}")
    if service.settings.backup is None and _parameter(service, layout, "archive_command"):
        message = "hamgr cannot read the archive of your archive_command, so it can miss a gap"
        remedy = "use a `backup` table, or test your restores regularly"
        yield Diagnosis(key, "parameters", message, remedy, is_error=False)
    if is_adopted(layout) and service.settings.replication != CommitMode.ASYNCHRONOUS:
        yield from _diagnose_overrides(service, layout)
    if not is_adopted(layout):
        if problem := unlogged_problem(layout):
            yield Diagnosis(key, "data_directory", *problem)
        if _parameter(service, layout, "wal_level", in_effect=True) == "minimal":
            yield Diagnosis(key, "data_directory", *MINIMAL_WAL)
    yield from _diagnose_data(service, layout)
    yield from diagnose_secrets(service)


def _diagnose_overrides(service: Service, layout: Layout) -> Iterator[Diagnosis]:
    """The worker removes these settings at once, except in maintenance."""
    with suppress(OSError):
        for line in (layout.data / "postgresql.auto.conf").read_text(errors="replace").split("\n"):
            name = parameter_name(line)
            is_safe = parameter_value(line).lower() in SAFE_COMMIT_LEVELS
            if name in ("synchronous_commit", "synchronous_standby_names") and not is_safe:
                message = f"ALTER SYSTEM has set {name}, so a failover can lose commits"
                remedy = f"run ALTER SYSTEM RESET {name}, and reload the server"
                yield Diagnosis(service.key, "parameters", message, remedy, is_error=False)


def _diagnose_data(service: Service, layout: Layout) -> Iterator[Diagnosis]:
    data = layout.data
    pattern = f"{layout.data.name}.kept-*"

    def warning(message: str, remedy: str) -> Diagnosis:
        return Diagnosis(service.key, "data_directory", message, remedy, is_error=False)

    for kept in sorted({*data.parent.glob(pattern), *DEBIAN_DATA.glob(f"*/{pattern}")}):
        yield warning(
            f"{kept} contains data that the primary may lack",
            "recover what you need from it, and then remove it",
        )


def _parameter(service: Service, layout: Layout, name: str, in_effect: bool = False) -> str:
    """Return a parameter's value under hamgr or, with `in_effect`, before the adoption."""
    files = [layout.config / "postgresql.conf", *sorted(layout.config.glob("conf.d/*.conf"))]
    values = [
        *(read_parameter(file, name) for file in files),
        "" if in_effect else str(service.settings.parameters.get(name, "")),
        read_parameter(layout.data / "postgresql.auto.conf", name),
    ]
    return next(filter(None, reversed(values)), "").lower()
