"""The state of a member: Galera's status, and hamgr's tables. Functions raise StatementError."""

import threading
from typing import NamedTuple

from pymysql.constants import ER

from hamgr.databases.mariadb.directory import GaleraPosition
from hamgr.databases.mariadb.session import MariadbSession, MariadbStatementError, Rows
from hamgr.waiting import wait_while

MISSING = (ER.NO_SUCH_TABLE, ER.BAD_DB_ERROR)
UNLISTED = "the server does not know the cluster's members; run `hamgr group restart --database`"
HEARTBEAT = "INSERT hamgr.heartbeat VALUES (1, 1) ON DUPLICATE KEY UPDATE beats = beats + 1"
_TABLES = {
    "writer": "id int PRIMARY KEY, term bigint, node text, member text, successor text",
    "heartbeat": "id int PRIMARY KEY, beats bigint",
    "history": "id char(36) PRIMARY KEY, ancestors text",
    "archive": "id varchar(40) CHARACTER SET ascii PRIMARY KEY, archived_until bigint",
}
_PRESENT_TABLES = "SELECT table_name FROM information_schema.tables WHERE table_schema = 'hamgr'"
_RECREATION_S = 2.0
_STATUS = (
    *("wsrep_cluster_state_uuid", "wsrep_cluster_status", "wsrep_gcomm_uuid", "wsrep_ready"),
    *("wsrep_last_committed", "wsrep_local_commits", "wsrep_local_recv_queue"),
    *("wsrep_local_state", "wsrep_flow_control_requested", "wsrep_cluster_weight"),
    *("wsrep_local_cached_downto", "wsrep_evs_evict_list"),
)
_VIEW = "SELECT cluster_status, cluster_conf_id FROM information_schema.wsrep_status"
_MEMBERS = "SELECT uuid, name FROM information_schema.wsrep_membership"
_IS_WRITABLE = "CONCAT(@@read_only) IN ('0', 'OFF')"
_IS_CURRENT = f"""
SELECT 1 FROM information_schema.wsrep_status, hamgr.writer
WHERE node_status = 'synced' AND cluster_status = 'primary' AND @@global.wsrep_on AND id = 1
AND (@@wsrep_cluster_name, cluster_conf_id, {_IS_WRITABLE}, term, member, successor) = %s
"""
_JOINING = "1"
_PROVIDER_LOCK = threading.Lock()


class Claim(NamedTuple):
    """The row of hamgr.writer. Members are named by UUIDs, which change with every start."""

    term: int = 0
    member: str = ""
    """The only member that may be writable, or "" after it has given up the role."""
    successor: str = ""
    """The member that has asked for the role."""


class GaleraState(NamedTuple):
    """A server that was started as a member."""

    cluster: str = ""
    """The name that the cluster got at its bootstrap."""
    member: str = ""
    history: str = ""
    """The UUID of the sequence of transactions."""
    committed: int = 0
    """The number of the last transaction that this server has committed."""
    first_cached: int = 0
    """The number of the oldest transaction in the cache. It is out of range if that is empty."""
    queued: int = 0
    local_commits: int = 0
    votes: int = 0
    """The votes in the primary component."""
    has_quorum: bool = False
    is_ready: bool = False
    """The server has a quorum, and has caught up since it joined."""
    is_writable: bool = False
    is_joining: bool = False
    """The server receives missed transactions. It reports no quorum until it has them."""
    holds_back: bool = False
    """The server's queue is so long that flow control stops the writer."""
    lists_evicted: bool = False
    """The server remembers an evicted member, and refuses its connections."""
    component: dict[str, str] = {}
    """The names, by UUID, of the members of the primary component."""
    view: int = -1
    """The number of `component`, which rises with each change of the members."""
    claim: Claim = Claim()

    @property
    def is_unlisted(self) -> bool:
        """Whether `component` is wrong, as it can be if a dump was loaded during a full copy."""
        return self.is_ready and self.member not in self.component

    def is_other(self, member: str) -> bool:
        """Return whether a UUID is that of another member of the component."""
        return member != self.member and member in self.component


def read(session: MariadbSession) -> GaleraState:
    """Return the state of a member."""
    [(cluster, replicates, is_writable)] = session.query(
        f"SELECT @@wsrep_cluster_name, @@global.wsrep_on, {_IS_WRITABLE}"
    )
    status = _status(session, replicates=bool(replicates))
    # The claim is read first, so that its members are not newer than the component.
    claims = _optional(session, "SELECT term, member, successor FROM hamgr.writer WHERE id = 1")
    view, component = _component(session)
    return status._replace(
        cluster=cluster,
        is_writable=bool(is_writable),
        component=component,
        view=view,
        claim=Claim(*claims[0]) if claims else Claim(),
    )


def is_current(session: MariadbSession, last: GaleraState) -> bool:
    """Return True if one query shows that a working member has the same component and role."""
    if not (last.is_ready and last.claim.term) or last.is_unlisted:
        return False
    expected = (last.cluster, last.view, last.is_writable, *last.claim)
    return bool(_optional(session, _IS_CURRENT, expected))


def update(session: MariadbSession, last: GaleraState) -> GaleraState:
    """Like `read`, but with fewer queries if only the counters of `last` have changed."""
    if last.is_ready:
        status = _status(session, replicates=True)
        if status.member == last.member and is_current(session, last):
            return status._replace(
                cluster=last.cluster,
                is_writable=last.is_writable,
                component=last.component,
                view=last.view,
                claim=last.claim,
            )
    return read(session)


def _status(session: MariadbSession, *, replicates: bool) -> GaleraState:
    """Return the part of the state that Galera's status variables have."""
    status: dict[str, str] = dict(
        session.query("SHOW GLOBAL STATUS WHERE variable_name IN %s", _STATUS)
    )
    has_quorum = replicates and status.get("wsrep_cluster_status") == "Primary"
    return GaleraState(
        member=status.get("wsrep_gcomm_uuid", ""),
        history=status.get("wsrep_cluster_state_uuid", ""),
        committed=int(status.get("wsrep_last_committed", 0)),
        first_cached=int(status.get("wsrep_local_cached_downto", 0)),
        queued=int(status.get("wsrep_local_recv_queue", 0)),
        local_commits=int(status.get("wsrep_local_commits", 0)),
        votes=int(status.get("wsrep_cluster_weight", 0)),
        has_quorum=has_quorum,
        is_ready=has_quorum and status.get("wsrep_ready") == "ON",
        is_joining=status.get("wsrep_local_state") == _JOINING,
        holds_back=status.get("wsrep_flow_control_requested") == "true",
        lists_evicted=bool(status.get("wsrep_evs_evict_list")),
    )


def _component(session: MariadbSession) -> tuple[int, dict[str, str]]:
    """Read the view and its members from memory, because a dump can replace Galera's tables."""
    while True:
        view = session.query(_VIEW)
        members = session.query(_MEMBERS)
        if session.query(_VIEW) == view:
            [(status, number)] = view
            return number, dict(members) if status.lower() == "primary" else {}


def stored_component(session: MariadbSession) -> tuple[GaleraPosition, set[str]]:
    """Return where the last primary component in Galera's tables began, and its members' names."""
    rows = _optional(
        session,
        "SELECT c.cluster_uuid, view_seqno, node_name "
        "FROM mysql.wsrep_cluster c, mysql.wsrep_cluster_members",
    )
    return GaleraPosition(*rows[0][:2]) if rows else GaleraPosition(), {row[2] for row in rows}


def ancestors(session: MariadbSession, history: str) -> str:
    """Return the transactions that the data had when a history began (rule M18)."""
    rows = _optional(session, "SELECT ancestors FROM hamgr.history WHERE id = %s", history)
    return str(rows[0][0]) if rows else ""


def archived(session: MariadbSession) -> dict[str, int]:
    """Return the Unix time up to which each repository has the logs, by its checksum."""
    return dict(_optional(session, "SELECT id, archived_until FROM hamgr.archive"))


def write(session: MariadbSession, statement: str, *values: object) -> Rows:
    """Run a statement that needs hamgr's tables, and create them if they are missing."""
    try:
        return session.query(statement, *values)
    except MariadbStatementError as error:
        if error.number not in MISSING:
            raise
        _create_tables(session)
        return session.query(statement, *values)


def _create_tables(session: MariadbSession) -> None:
    def missing() -> set[str]:
        return _TABLES.keys() - {name for (name,) in session.query(_PRESENT_TABLES)}

    names = missing()
    # A dump drops, creates and locks one table after another. Let it create the table, because
    # even CREATE TABLE IF NOT EXISTS could deadlock with it (rule M33).
    if len(names) < len(_TABLES):
        names = wait_while(missing, _RECREATION_S, interval_s=0.05)
    else:
        session.query("CREATE DATABASE IF NOT EXISTS hamgr")
    for name in sorted(names):
        session.query(f"CREATE TABLE IF NOT EXISTS hamgr.{name} ({_TABLES[name]}) ENGINE InnoDB")


def set_provider_option(session: MariadbSession, option: str) -> None:
    """Change an option of Galera. All share one variable, so the changes do not overlap."""
    with _PROVIDER_LOCK:
        session.query("SET GLOBAL wsrep_provider_options = %s", option)


def _optional(session: MariadbSession, statement: str, *values: object) -> Rows:
    """Return no rows if the table is missing or locked, as it is while a dump is loaded."""
    try:
        return session.query(statement, *values)
    except MariadbStatementError as error:
        if error.number not in (*MISSING, ER.LOCK_WAIT_TIMEOUT, ER.TABLE_DEF_CHANGED):
            raise
    return []
