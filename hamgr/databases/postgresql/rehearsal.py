"""Rehearses a member's next start and promotion. It runs as the database's user.

A replica has the primary's catalogs, so they say which libraries, extensions and collation versions
the primary uses.
"""

import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path

import psycopg

from hamgr import programs
from hamgr.databases.postgresql.checks import Service
from hamgr.databases.postgresql.layout import Layout, file_parameters, find_layout
from hamgr.databases.postgresql.session import SUPERUSER_OPTIONS
from hamgr.databases.runtime.system import last_lines
from hamgr.drivers.settings import Diagnosis, Rehearsed

_TIMEOUT_S = 20
_DATABASES = (
    "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate AND datconnlimit > -2"
)
"""A limit of -2 marks a database whose DROP was interrupted."""
_LIBRARY_REMEDY = (
    "install its package; after an upgrade, run `hamgr group restart {group} --database`"
)
_WAL_RECEIVER = "LOAD 'libpqwalreceiver'"
_C_FUNCTIONS = "SELECT count(fmgr_c_validator(oid)) FROM pg_proc WHERE prolang = 13"
"""This loads the library of each procedural language and extension, and finds each function."""
_COMPARISONS = (
    (
        "SELECT extname FROM pg_extension EXCEPT SELECT name FROM pg_available_extensions()",
        "uses extensions that are not installed",
        "install their packages on this node",
    ),
    (
        """WITH used AS MATERIALIZED (
            SELECT oid, collname, collversion FROM pg_collation WHERE collversion IS NOT NULL
            AND oid IN (SELECT unnest(indcollation::oid[]) FROM pg_index))
        SELECT collname FROM used WHERE collversion <> pg_collation_actual_version(oid)
        UNION ALL SELECT 'default' FROM pg_database WHERE datname = current_database()
        AND datcollversion <> pg_database_collation_actual_version(oid)""",
        "has indexes that were built with another version of a collation",
        "give all members the same libc and ICU; a primary rebuilds the indexes when it starts, "
        "and logs any error",
    ),
)


def rehearse(service: Service) -> Rehearsed:
    """Return what would fail. Raises OSError, and TimeoutError, TimeoutExpired or TimedOut."""
    name = ".".join(service.key)
    layout = find_layout(service.settings, name)
    config = layout.config / "postgresql.conf"
    lock = layout.data / "postmaster.pid"
    generated = layout.sockets / f"hamgr-{name}" / config.name
    # The generated file is kept up to date only while the server runs.
    if lock.exists() and generated.exists():
        config = generated
    certificates = (
        layout.data / value
        for key, value in file_parameters(config)
        if key.startswith("ssl_") and key.endswith("_file") and value
    )
    files = (lock, layout.data, layout.data / "postgresql.auto.conf", *certificates)
    libraries = (layout.bin.with_name("lib"), layout.bin.with_name("lib") / "postgresql")
    return Rehearsed(
        start=list(_start_errors(service, layout, config)),
        promotion=list(_session_errors(service, layout)),
        files=[
            *map(str, (*files, *layout.config.glob("*.conf"), *layout.config.glob("conf.d/*"))),
            *(f"{each}/" for each in (layout.bin, *libraries, layout.config / "conf.d")),
        ],
    )


def _start_errors(service: Service, layout: Layout, config: Path) -> Iterator[Diagnosis]:
    """Run the server's program up to the point at which it would allocate its memory.

    To compute shared_memory_size, it reads its configuration and control file, and loads the
    preload libraries and the certificate. It also locks its data directory, so it gets one that
    consists of links.
    """
    if not (layout.data / "global/pg_control").exists():
        return  # The member has yet to get its data, or reports their loss itself.
    # The server would judge only the owner and mode of the directory of links.
    status = layout.data.stat()
    user = service.settings.user
    if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IWGRP | stat.S_IRWXO):
        message = f"the server refuses {layout.data}, because other users have access to it"
        remedy = f"run `chown {user} {layout.data}` and `chmod 700 {layout.data}`"
        yield Diagnosis(service.key, "data_directory", message, remedy)
    rules = layout.config / "pg_hba.conf"
    if not os.access(rules, os.R_OK):
        yield Diagnosis(service.key, "config_directory", f"cannot read {rules}", "restore it")
    if layout.log and not os.access(
        layout.log if layout.log.exists() else layout.log.parent, os.W_OK
    ):
        remedy = f"give it to {user}"
        yield Diagnosis(service.key, "log_file", f"cannot write to {layout.log}", remedy)
    # The server's own lock file is in the socket directory, so this also tests for space there.
    data = layout.sockets / f"hamgr-{'.'.join(service.key)}.rehearsal"
    shutil.rmtree(data, ignore_errors=True)
    data.mkdir(0o700)
    try:
        for entry in layout.data.iterdir():
            if entry.name != "postmaster.pid":
                (data / entry.name).symlink_to(entry)
        argv = [str(layout.bin / "postgres"), "-C", "shared_memory_size", "-D", str(data)]
        argv += [f"--config-file={config}", f"--data_directory={data}", "--log_line_prefix="]
        result = programs.run(argv, limit_s=_TIMEOUT_S)
    finally:
        shutil.rmtree(data, ignore_errors=True)
    if result.status:
        cause = last_lines(result.stderr)
        remedy = f"provide what is missing, or correct the settings in {layout.config}"
        yield Diagnosis(service.key, "server", cause or f"status {result.status}", remedy)


def _session_errors(service: Service, layout: Layout) -> Iterator[Diagnosis]:
    def connect(database: str) -> "psycopg.Connection[tuple[str]]":
        return psycopg.connect(
            host=str(layout.sockets),
            port=service.settings.port,
            user=service.settings.user,
            dbname=database,
            application_name="hamgr",
            options=f"{SUPERUSER_OPTIONS} -c lock_timeout=2s -c jit=off",
            connect_timeout=_TIMEOUT_S,
            client_encoding="UTF8",
            autocommit=True,
        )

    try:
        with connect("postgres") as session:
            databases = [name for (name,) in session.execute(_DATABASES)]
    except psycopg.Error:
        return  # The server is stopped, or its monitor reports that it admits nobody.
    found: dict[tuple[str, str], list[str]] = {}
    for database in databases:
        try:
            with connect(database) as session:
                session.execute(f"{_WAL_RECEIVER}; {_C_FUNCTIONS}")
                for query, text, remedy in _COMPARISONS:
                    if names := ", ".join(sorted(name for (name,) in session.execute(query))):
                        found.setdefault((f"{text} ({names})", remedy), []).append(database)
        except (psycopg.errors.ConnectionTimeout, psycopg.errors.LockNotAvailable) as error:
            raise TimeoutError(f"database {database} does not answer: {error}") from None
        except psycopg.Error as error:
            remedy = _LIBRARY_REMEDY.format(group=service.group)
            if not error.sqlstate:
                remedy = "see the server's log"
            found.setdefault((" ".join(str(error).split()), remedy), []).append(database)
    for (message, remedy), affected in found.items():
        yield Diagnosis(service.key, f"database {', '.join(affected[:3])}", message, remedy)
