"""Finds the connections of a primary that matter for its suspension (rule R11)."""

from msgspec.structs import replace

from hamgr.databases.postgresql.configuration import REPLICATION_USER
from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.promotion.model import PromotionObservation

# The port of a Unix socket is -1. The server's own user and monitoring roles are no applications.
_QUERY = (
    "SELECT DISTINCT host(client_addr), client_port "
    "FROM pg_stat_get_activity(NULL) JOIN pg_authid ON oid = usesysid "
    f"WHERE (client_port > 0 AND rolname = '{REPLICATION_USER}') "
    "OR (client_port = -1 AND backend_type = 'client backend' AND rolname <> session_user "
    "AND (rolsuper OR NOT pg_has_role(oid, 'pg_monitor', 'member'))) ORDER BY 1, 2"
)


async def observe_connections(
    session: PostgresqlSession, seen: PromotionObservation
) -> PromotionObservation:
    """Return `seen` with `replica_connections` and `has_local_clients`. Raises ServerError."""
    rows = await session.query(_QUERY)
    return replace(
        seen,
        replica_connections=tuple((address, port) for address, port in rows if address),
        has_local_clients=any(address is None for address, _ in rows),
    )
