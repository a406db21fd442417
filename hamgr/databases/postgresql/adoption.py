"""Inspects a running PostgreSQL server for the adoption check."""

import os
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import closing, suppress
from pathlib import Path

from psycopg.conninfo import make_conninfo

from hamgr.databases.postgresql import collations
from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.layout import (
    MINIMAL_WAL,
    is_adopted,
    parameter_name,
    parameter_value,
    unlogged_problem,
)
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.postgresql.settings import MANAGED_PARAMETERS
from hamgr.databases.postgresql.volumes import MB
from hamgr.databases.runtime.adoption import output
from hamgr.databases.runtime.inspection import Essential, Inspection, Obstacle
from hamgr.databases.runtime.system import ServerError

REBUILD_BYTES_MAX = 128 * MB
"""About as much as a rebuild of indexes reads and sorts within `collations.REBUILD_WAIT_S`."""
_LOCKED_OUT = "clients could not connect"
_FILES = ("config_file", "hba_file", "ident_file")
_ESSENTIAL = {
    "port": Essential("port", _LOCKED_OUT, "set port to the present value"),
    **dict.fromkeys(
        _FILES,
        Essential(
            "config_directory",
            "the server would lose its settings or its access rules",
            "keep the three files under their standard names in config_directory",
        ),
    ),
}
_SETTINGS = """
SELECT name, setting, pending_restart OR source = 'command line' FROM pg_settings
"""
_REMOTE_RULES = """
SELECT line_number FROM pg_hba_file_rules WHERE type <> 'local' AND database <> '{replication}'
  AND address NOT IN ('127.0.0.1', '::1', 'localhost') AND user_name <> '{hamgr_replication}'
"""
_BAD_RULES = "SELECT line_number FROM pg_hba_file_rules WHERE error IS NOT NULL"


async def inspect(files: ServerFiles) -> Inspection:
    """Compare the server's parameters with those of hamgr's files. Raises ServerError, OSError."""
    layout = files.layout
    essential = dict(_ESSENTIAL)
    conninfo = _conninfo(files)
    with closing(await _connect(conninfo, files.settings.user)) as session:
        rows = await session.query(_SETTINGS)
        remote_rules = await session.query(_REMOTE_RULES)
        bad_rules = await session.query(_BAD_RULES)
    running = {name: value for name, value, _ in rows}
    intended = await _intended(files, running, {name for name, _, differs in rows if differs})
    for values in (running, intended):
        values |= {name: os.path.realpath(values[name]) for name in _FILES}  # noqa: PLW2901, ASYNC240
    if _sockets(running) - {layout.data} <= _sockets(intended):
        del intended["unix_socket_directories"]
    remedy = "let the server use only one directory, and set socket_directory to it"
    essential["unix_socket_directories"] = Essential("socket_directory", _LOCKED_OUT, remedy)
    obstacles = list(_obstacles(files, running))
    if running["in_hot_standby"] == "off":
        obstacles += [each async for each in _long_rebuilds(conninfo)]
    for (line,) in bad_rules:
        message = f"line {line} of {running['hba_file']} is invalid, so the server could not start"
        obstacles.append(Obstacle("config_directory", message, "correct that line"))
    notes = [
        "hamgr restarts the running server; unless it has the newest data, it gets a copy",
        "hamgr sets the replication parameters, and adds its own lines to pg_hba.conf",
    ]
    if layout.config.resolve() != layout.data:
        notes.append(f"the files in {layout.config} are not copied to the other nodes")
        if remote_rules and not files.settings.pg_hba:
            lines = ", ".join(str(line) for (line,) in remote_rules)
            message = (
                f"{running['hba_file']} admits clients (line {lines}), but is not replicated, so "
                "a failover could lock them out"
            )
            obstacles.append(Obstacle("pg_hba", message, "copy those lines into pg_hba"))
    return Inspection(
        {name: running[name] for name in intended}, intended, essential, obstacles, notes
    )


def _conninfo(files: ServerFiles) -> str:
    data = files.layout.data
    user = files.settings.user
    port, directory = [*(data / "postmaster.pid").read_text().split("\n"), *[""] * 5][3:5]
    options = {"user": user, "dbname": "postgres", "options": "-c search_path=pg_catalog"}
    return make_conninfo(host=str(data / directory), port=port, **options)


async def _connect(conninfo: str, user: str) -> PostgresqlSession:
    session = PostgresqlSession(conninfo)
    try:
        await session.reconnect()
    except ServerError as error:
        raise ServerError(
            f"{error}",
            f"put `local postgres {user} peer` first in pg_hba.conf, and reload the server",
        ) from None
    return session


async def _long_rebuilds(conninfo: str) -> AsyncIterator[Obstacle]:
    """Yield the databases that the first promotion would close for long (`IndexRebuild`)."""
    async for session in collations.each_database(conninfo):
        with suppress(ServerError):  # pg_hba.conf need not admit the user to every database.
            size, records = await collations.pending_rebuild(session)
            if size > REBUILD_BYTES_MAX:
                [(name,)] = await session.query("SELECT quote_ident(current_database())")
                message = (
                    f"the indexes of the database {name} were built with another version of a "
                    f"collation, and clients would be refused while hamgr reads {size // MB} MB "
                    "to rebuild them"
                )
                steps = ", then ".join((f"REINDEX DATABASE CONCURRENTLY {name}", *records))
                remedy = f"in that database, which stays usable, first run {steps}"
                yield Obstacle("data_directory", message, remedy)


async def _intended(
    files: ServerFiles, running: Mapping[str, str], names: set[str]
) -> dict[str, str]:
    """Return the future values of `names`, and of all parameters that hamgr sets."""
    own_directory = str(files.directory)
    values = {}
    with tempfile.TemporaryDirectory() as directory:
        await files.preview(Path(directory))
        await files.read("port")  # This fails if the operator's files are invalid.
        lines = files.file.read_text().splitlines()
        generated = {parameter_name(line): parameter_value(line) for line in lines}
        # These follow the member's role and the size of its disk.
        variable = {*files.role_parameters(), "max_slot_wal_keep_size", "data_directory"}
        for name in (names | generated.keys()) & running.keys() - variable:
            # hamgr removes its own parameters from postgresql.auto.conf.
            forced = [f"--{name}={generated[name]}"] if name in MANAGED_PARAMETERS else []
            values[name] = ""
            with suppress(ServerError):  # The program does not know an extension's parameters.
                values[name] = (await files.read(name, *forced)).replace(directory, own_directory)
    return values | {"config_file": str(files.layout.config / "postgresql.conf")}


def _sockets(parameters: Mapping[str, str]) -> set[Path]:
    names = (name.strip(' "') for name in parameters["unix_socket_directories"].split(","))
    return {Path(name).resolve() for name in names if name.startswith(("/", "@"))}


def _obstacles(files: ServerFiles, running: Mapping[str, str]) -> Iterator[Obstacle]:
    layout = files.layout
    major = int(running["server_version_num"]) // 10000
    if f"(PostgreSQL) {major}" not in output(str(layout.bin / "postgres"), "--version"):
        message = f"the server has version {major}, but the programs in {layout.bin} have another"
        yield Obstacle("bin_directory", message, "set version or bin_directory")
    if not os.access(layout.config, os.W_OK):
        message = f"hamgr cannot add its lines to {layout.config}/pg_hba.conf"
        yield Obstacle("config_directory", message, f"give the directory to {files.settings.user}")
    if running["wal_level"] == "minimal":
        yield Obstacle("data_directory", *MINIMAL_WAL)
    if not is_adopted(layout) and (problem := unlogged_problem(layout)):
        yield Obstacle("data_directory", *problem)
