"""Has a private server apply binary logs as if they were the relay logs of a replica.

The output of mariadb-binlog must not be used. Its client divides the text into statements by other
rules than the server, so a comment in a schema change can become a statement of the superuser.

Sources: "Relay Log" and "CHANGE MASTER TO" in the MariaDB documentation.
"""

import asyncio
from collections.abc import Sequence
from pathlib import Path

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.mariadb.options import BINARY_LOG
from hamgr.databases.mariadb.session import MariadbSession
from hamgr.databases.runtime.system import ServerError
from hamgr.options.values import Scalar

_INDEX = "relay.index"
_FILTERS = (
    *("do_db", "do_table", "wild_do_table", "rewrite_db"),
    *("ignore_db", "ignore_table", "wild_ignore_table"),
)
_AT_END = b"Slave has read all relay log"
"""The state of an applier that waits in the empty file which the server appends to the index."""
_POLL_S = 0.05


def server_options(directory: Path) -> dict[str, Scalar]:
    """Return the options that keep the applier's files in a directory outside the data.

    They also override those of the operator's options that would omit or change an event.
    """
    return {
        "relay_log": str(directory / BINARY_LOG),
        "relay_log_index": str(directory / _INDEX),
        "relay_log_info_file": str(directory / "relay.info"),
        "master_info_file": str(directory / "master.info"),
        "slave_load_tmpdir": str(directory),
        "relay_log_recovery": False,
        "replicate_same_server_id": True,
        "log_slave_updates": False,
        "replicate_events_marked_for_skip": "REPLICATE",
        # Accept GTIDs out of order: the logs come from several members, each of which numbers the
        # transactions in its own way.
        "gtid_strict_mode": False,
        "gtid_ignore_duplicates": False,
        "event_scheduler": "OFF",  # With DISABLED, the server refuses CREATE EVENT.
        "init_slave": "",
        "slave_ddl_exec_mode": "STRICT",
        "slave_exec_mode": "STRICT",
        "slave_max_allowed_packet": "1G",
        "slave_max_statement_time": 0,
        "slave_parallel_threads": 0,
        "slave_run_triggers_for_rbr": "NO",
        "slave_skip_errors": "OFF",
        "slave_sql_verify_checksum": True,
    }


async def apply(
    session: MariadbSession, directory: Path, logs: Sequence[Path], offset: int
) -> None:
    """Apply and delete logs that end with a whole transaction.

    `directory` is that of `server_options`, and `offset` is the first transaction's position in
    the first log, in bytes. Raises ServerError or OSError.
    """
    [(position,)] = await run_blocking(lambda: session.query("SELECT @@gtid_slave_pos"))
    await run_blocking(lambda: _start(session, directory, logs, offset))
    while not await run_blocking(lambda: _has_finished(session)):  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)
    await run_blocking(lambda: _reset(session, position))


def _start(session: MariadbSession, directory: Path, logs: Sequence[Path], offset: int) -> None:
    # Clear the replication filters with SQL, because a command-line option could only add to them.
    for name in _FILTERS:
        session.query(f"SET GLOBAL replicate_{name} = ''")
    relayed = [str(each.rename(directory / each.name)) for each in logs]
    (directory / _INDEX).write_text("".join(f"{each}\n" for each in relayed))
    session.query(
        "CHANGE MASTER TO master_host = 'unused.invalid', master_use_gtid = no, "
        "relay_log_file = %s, relay_log_pos = %s",
        logs[0].name,
        offset,
    )
    session.query("START SLAVE SQL_THREAD")


def _reset(session: MariadbSession, position: str) -> None:
    session.query("STOP SLAVE")
    # This deletes the applied relay logs, and makes the next start read their index again.
    session.query("RESET SLAVE ALL")
    session.query("SET GLOBAL gtid_slave_pos = %s", position)


def _has_finished(session: MariadbSession) -> bool:
    # Read bytes, because an error message can quote data that is not valid text.
    [row] = session.query("SHOW SLAVE STATUS", as_bytes=True)
    status = dict(zip(session.columns, row, strict=True))
    if status["Slave_SQL_Running"] != b"Yes":
        cause = " ".join(status["Last_SQL_Error"].decode(errors="replace").split())
        raise ServerError(
            "the server cannot apply the logs",
            f"choose an earlier time, and take a new backup: {cause[:400]}",
        )
    state: bytes = status["Slave_SQL_Running_State"] or b""
    return state.startswith(_AT_END)
