"""Takes back what a failover needs if clients have used it up."""

import logging
import signal

from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.postmaster import Postmaster
from hamgr.databases.postgresql.programs import LIMITS, ControlData
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.drivers.units.processes import send_signal

log = logging.getLogger(__name__)


async def free_connection(files: ServerFiles, postmaster: Postmaster) -> None:
    """End one client's session if even a superuser cannot connect. Raises ServerError, OSError."""
    clients = postmaster.clients()
    if files.service.paused or not clients:
        return
    limit = await files.read("max_connections")
    # A replica starts with at least the limit in its control data.
    control = await ControlData.read(files.layout.bin, files.layout.data)
    minimum = control.number(LIMITS["max_connections"])
    if limit.isdigit() and len(clients) >= max(int(limit), minimum):
        log.warning("ending a session, because hamgr cannot connect; raise max_connections")
        send_signal(clients[:1], signal.SIGTERM)


async def admit_members(session: PostgresqlSession, postmaster: Postmaster, count: int) -> None:
    """End the sessions that would keep `count` members from streaming. Raises ServerError, OSError.

    Each member needs a WAL sender, and its login needs room in the lock table. Nothing here reads a
    shared catalog, as pg_terminate_backend would, because that fails while the table is full.
    """
    rows = await session.query(
        "WITH held AS (SELECT pid, count(*) AS locks FROM pg_lock_status() WHERE NOT fastpath "
        "AND mode <> 'SIReadLock' GROUP BY pid) SELECT pid, 'max_locks_per_transaction' FROM held "
        "JOIN pg_stat_get_activity(NULL) USING (pid) WHERE backend_type = 'client backend' "
        "AND locks > current_setting('max_locks_per_transaction')::int "
        "AND (SELECT sum(locks) FROM held) > current_setting('max_locks_per_transaction')::bigint "
        "* current_setting('max_connections')::int "
        "UNION ALL (SELECT pid, 'max_wal_senders' FROM pg_stat_get_activity(NULL) "
        "WHERE backend_type = 'walsender' AND NOT starts_with(application_name, 'hamgr') "
        "ORDER BY backend_start OFFSET greatest(0, current_setting('max_wal_senders')::int - %s))",
        [count],
    )
    for pid, limit in rows:
        log.warning("ending process %d, so that the members can connect; raise %s", pid, limit)
        postmaster.terminate(pid)
