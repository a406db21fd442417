"""Checks of the local machine for `hamgr doctor` and `hamgr config apply`."""

import pwd
import stat
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

from hamgr.drivers.postgresql.layout import (
    MINIMAL_WAL,
    Layout,
    LayoutError,
    find_layout,
    is_adopted,
    read_parameter,
    starts_at_boot,
    unlogged_problem,
)
from hamgr.drivers.postgresql.settings import PostgresqlSettings
from hamgr.drivers.replicated.system import permits
from hamgr.drivers.settings import Diagnosis, ServiceConfig
from hamgr.drivers.units.definition import missing_systemd

Service = ServiceConfig[PostgresqlSettings]
PROGRAMS = ("initdb", "pg_basebackup", "pg_controldata", "pg_isready", "pg_rewind", "pg_waldump")
_OFF = ("off", "false", "no", "0")


def missing_prerequisites(service: Service) -> Iterator[Diagnosis]:
    """Yield what keeps the service from running on this machine."""
    key, settings = service.key, service.settings
    yield from missing_systemd([service])
    if find_spec("psycopg") is None:
        yield Diagnosis(
            key, "driver", "psycopg is not installed", "install hamgr with the extra `postgresql`"
        )
    try:
        layout, user = find_layout(settings), pwd.getpwnam(settings.user)
    except LayoutError as error:
        yield Diagnosis(key, error.key, error.message, error.remedy)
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


def diagnose(service: Service) -> Iterator[Diagnosis]:
    """Yield the missing prerequisites, and what endangers a failover or a rejoin."""
    yield from missing_prerequisites(service)
    try:
        layout = find_layout(service.settings)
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
        ("max_wal_senders", ("0", "1", "2"), "replicas cannot be cloned"),
        ("max_replication_slots", ("0", "1", "2"), "replicas cannot be cloned"),
    ):
        if (value := _parameter(service, layout, name)) in bad:
            message = f"{name} is {value}, so {consequence}"
            yield Diagnosis(key, "parameters", message, f"restore the default of {name}")
    if not is_adopted(layout):
        if problem := unlogged_problem(layout):
            yield Diagnosis(key, "data_directory", *problem)
        if _parameter(service, layout, "wal_level", in_effect=True) == "minimal":
            yield Diagnosis(key, "data_directory", *MINIMAL_WAL)
    yield from _diagnose_data(service, layout)


def _diagnose_data(service: Service, layout: Layout) -> Iterator[Diagnosis]:
    data = layout.data

    def warning(message: str, remedy: str) -> Diagnosis:
        return Diagnosis(service.key, "data_directory", message, remedy, is_error=False)

    for kept in sorted(data.parent.glob(f"{data.name}.kept-*")):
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
