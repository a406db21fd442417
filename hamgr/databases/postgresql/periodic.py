"""Periodic work on a running server that a failover does not wait for."""

import asyncio
import logging
import math
import shutil
import time
from contextlib import suppress

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.postgresql import collations, diagnosis, volumes
from hamgr.databases.postgresql.admission import RefusalFinder, Refusals
from hamgr.databases.postgresql.archive import Archiver
from hamgr.databases.postgresql.configuration import REPLICATION_USER, ServerFiles, password
from hamgr.databases.postgresql.layout import ANALYZE_FILE
from hamgr.databases.postgresql.login import log_in
from hamgr.databases.postgresql.programs import LIMITS, format_lsn
from hamgr.databases.postgresql.session import CONNECT_TIMEOUT_S, READ_WRITE, PostgresqlSession, Row
from hamgr.databases.postgresql.settings import MANAGED_PARAMETERS, SAFE_COMMIT_LEVELS, replica_name
from hamgr.databases.promotion.model import CommitMode, PromotionObservation, SyncReplicas
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.summary import LOGIN_FAILS, LOGIN_REFUSED
from hamgr.model.types import NodeName
from hamgr.options.secrets import SecretFileError, expiry_dates

log = logging.getLogger(__name__)

CONNECTION_CHECK_S = 5.0
CHECKPOINT_DELAY_ROUNDS = 8
"""For how many rounds a new primary's checkpoint waits for a replica to stream."""
HUNG_SENDER_TIMEOUTS = 3
"""A WAL sender hangs if it has read no reply for this many times `wal_sender_timeout`."""
DIAGNOSIS_S = 2.0
"""The time between two examinations of a replica that neither streams nor replays."""
UNEXPLAINED_S = 15.0
"""The time after which such a replica is reported if no cause has been found."""
_REWIND_FUNCTIONS = (
    "pg_ls_dir(text, boolean, boolean)",
    "pg_stat_file(text, boolean)",
    "pg_read_binary_file(text)",
    "pg_read_binary_file(text, bigint, bigint, boolean)",
)
"""What pg_rewind needs on its source (PostgreSQL manual, "pg_rewind", Notes)."""


class PeriodicWork:
    """Maintains the replication user and the slots, and collects status details."""

    def __init__(self, configuration: ServerFiles, local_conninfo: str) -> None:
        self.serves_copies = False
        """The primary has the replication user, and a checkpoint on its timeline."""
        self.archiver = Archiver(configuration)
        self.copy_reason = ""
        """Why the replica can never stream from its source."""
        self._stall: tuple[object, float] = None, 0.0
        self._diagnosis_at = 0.0
        self.source_error = ""
        """Why the replica cannot connect to its source."""
        self.connection_error = ""
        """Why the local server accepts no new connection."""
        self.login_refusal = ""
        """Why it has refused the last login, although it works."""
        self._connected_at = time.monotonic()
        self.pending_restart: list[str] = []
        self.config_error = ""
        """An error in the configuration files, or a setting with which a failover loses commits."""
        self.slot_warning = self.logical_slots = ""
        self.refusals = Refusals()
        self._refusal_finder = RefusalFinder()
        self.certificates: dict[str, str] = {}
        """The expiry time (ISO 8601) of the server's certificate by path; "" if unreadable."""
        self.reload_error = ""
        """Why the server cannot load its configuration files, which every change of role needs."""
        self.transactions = 0
        """The finished transactions, except in the database `postgres`, which hamgr polls."""
        self.offsets: dict[NodeName, int] = {}
        """The offset that each other member has reported."""
        self._configuration = configuration
        self._conninfo = local_conninfo
        # This session must see the default that clients get.
        self._session = PostgresqlSession(local_conninfo.replace(READ_WRITE, ""))
        self._password_key = b""
        self._verifier = ""
        self._load_time: list[Row] = []
        self._unreachable_addresses: frozenset[str] = frozenset()
        self._replies: dict[Row, float] = {}
        """When each WAL sender was first seen with its latest reply."""
        self._checkpoint: asyncio.Task[None] | None = None
        self._checkpoint_rounds = 0
        self._refresh: asyncio.Task[None] | None = None
        self._slot_bytes_max = math.inf
        """The WAL that an unused slot may retain, if the server's own limit exceeds the disk."""

    def reset(self) -> None:
        """Forget what was known about a server that has stopped."""
        self._checkpoint_rounds = 0
        if self._refresh is not None:
            self._refresh.cancel()
        self._refresh = None
        self.archiver.forget_server()
        self.serves_copies = False
        self.slot_warning = ""
        self.login_refusal = ""
        self.refusals = Refusals()
        self.logical_slots = ""
        self.forget_source()
        self.source_error = self.config_error = self.connection_error = self.reload_error = ""
        self.pending_restart = []
        self._password_key = b""
        self.transactions = 0
        self._session.close()

    async def run(self, seen: PromotionObservation) -> None:
        """Do one round of work. Raises ServerError or OSError."""
        [(is_replica, self.transactions)] = await self._session.query(
            "SELECT pg_is_in_recovery(), "
            "(SELECT coalesce(sum(xact_commit + xact_rollback), 0)::bigint FROM pg_stat_database "
            "WHERE datname NOT IN ('postgres', 'template1'))"
        )
        await self.check_refusals()
        await self._reload_if_overridden()
        if is_replica:
            await self._resume_replay()
        else:
            await self._end_unreachable_senders()
            await self._maintain_user()
        await self.check_source(seen)
        await self.maintain_slots(seen, is_replica=is_replica)
        await self._read_settings()
        if not (is_replica or self.serves_copies):
            await self._checkpoint_new_timeline()
        is_open = seen.primary and not self._configuration.role.closed
        if self.serves_copies and is_open and self._refresh is None:
            self._refresh = asyncio.create_task(self._refresh_databases())
        if not is_replica:
            await self.check_archive()

    async def _refresh_databases(self) -> None:
        """Rebuild the indexes that are still outdated, and the statistics after an upgrade."""
        marker = self._configuration.layout.data / ANALYZE_FILE
        is_complete = True
        with suppress(ServerError, OSError):
            async for session in collations.each_database(self._conninfo):
                try:
                    await collations.reindex(session, is_upgrading=False)
                    if marker.exists():
                        await session.query("ANALYZE", timeout_s=None)
                except ServerError as error:  # The rehearsal goes on reporting the collations.
                    log.warning("cannot rebuild the indexes or statistics: %s", error)
                    is_complete = False
            if is_complete and marker.exists():
                marker.unlink()

    async def check_refusals(self) -> None:
        """Find out whether clients can connect and write. Raises ServerError."""
        file = self._configuration.layout.sibling("hamgr-read-only")
        self.refusals = await self._refusal_finder.find(self._session, file)

    async def check_archive(self) -> None:
        """Watch the primary's archiver, and keep its budget. Raises ServerError or OSError."""
        if await self.archiver.check_primary(self._session):
            self._begin_checkpoint()  # Only a checkpoint removes the dropped files.

    async def fit_retention(self) -> None:
        """Derive the WAL retention from the free space. Raises ServerError or OSError."""
        configuration = self._configuration
        [(used, max_wal_size, limit)] = await self._session.query(
            "SELECT sum(size)::bigint, pg_size_bytes(current_setting('max_wal_size')), "
            "pg_size_bytes(current_setting('max_slot_wal_keep_size')) FROM pg_ls_waldir()"
        )
        disk = await run_blocking(lambda: shutil.disk_usage(configuration.layout.data / "pg_wal"))
        spooled = await run_blocking(self.archiver.spool.unshared_bytes)
        self.archiver.fitting_bytes = volumes.archive_budget(
            disk.free + used + spooled, max_wal_size
        )
        fitting = volumes.archive_budget(disk.free + used, max_wal_size)
        fits = 0 <= limit <= max(fitting, configuration.wal_retention)
        self._slot_bytes_max = math.inf if fits else fitting
        retention = volumes.wal_retention(disk.free + used, max_wal_size)
        # Each change reloads the server.
        if abs(retention - configuration.wal_retention) > retention // 10:
            configuration.wal_retention = retention

    async def checkpoint(self, *, switch_wal: bool = False) -> None:
        """Run CHECKPOINT, in a new WAL file if `switch_wal` is true. Raises ServerError."""
        session = PostgresqlSession(self._conninfo)
        try:
            if switch_wal:
                await session.query("SELECT pg_switch_wal() WHERE NOT pg_is_in_recovery()")
            await session.query("CHECKPOINT", timeout_s=None)
        finally:
            session.close()

    async def _checkpoint_new_timeline(self) -> None:
        """Wait for a checkpoint on the new timeline. Before it, pg_rewind 15 sees no divergence."""
        [(self.serves_copies, awaits_replica)] = await self._session.query(
            "SELECT lpad(upper(to_hex(timeline_id)), 8, '0') = "
            "left(pg_walfile_name(pg_current_wal_lsn()), 8), "
            "current_setting('synchronous_standby_names') <> '' AND NOT EXISTS "
            "(SELECT FROM pg_stat_replication WHERE state = 'streaming') "
            "FROM pg_control_checkpoint()"
        )
        # The first commit waits for a replica. The checkpoint's writes would prolong that outage.
        # After a restore, no replica is named yet, and its copy waits for the checkpoint.
        awaits_replica &= self._configuration.role.sync_replicas != SyncReplicas(())
        self._checkpoint_rounds += 1
        if awaits_replica and self._checkpoint_rounds <= CHECKPOINT_DELAY_ROUNDS:
            return
        if not self.serves_copies:
            self._begin_checkpoint()

    def _begin_checkpoint(self) -> None:
        async def checkpoint() -> None:
            with suppress(ServerError):
                await self.checkpoint()

        if self._checkpoint is None or self._checkpoint.done():
            self._checkpoint = asyncio.create_task(checkpoint())

    async def _reload_if_overridden(self) -> None:
        """End an override that is still in effect, although its line has been removed."""
        statement = "SELECT pg_conf_load_time()::text"
        if await self._session.query(statement) != self._load_time:
            # An idle session reads the files later than the postmaster. A new one has its values.
            with suppress(ServerError):
                await self._session.reconnect()
                self._load_time = await self._session.query(statement)
        await self._session.query(
            "SELECT pg_reload_conf() FROM pg_settings WHERE name = ANY(%s) AND "
            "context <> 'postmaster' AND sourcefile ~ 'postgresql.auto.conf$' LIMIT 1",
            [list(MANAGED_PARAMETERS)],
        )

    async def _resume_replay(self) -> None:
        """Resume a paused replay.

        A server that has paused because the primary raised one of `LIMITS` exits instead, and is
        started with the higher value (PostgreSQL manual, "Hot Standby", Administrator's Overview).
        """
        if await self._session.query(
            "SELECT pg_wal_replay_resume() WHERE pg_is_in_recovery() AND pg_is_wal_replay_paused()"
        ):
            log.warning("resumed the paused WAL replay; to keep it paused, use maintenance mode")

    async def _end_unreachable_senders(self) -> None:
        """Free the slots of replicas whose ring has just failed, so that they can use another."""
        unreachable = self._configuration.unreachable_addresses
        if failed := unreachable - self._unreachable_addresses:
            await self._session.query(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_replication "
                "WHERE usename = %s AND client_addr = ANY(%s::inet[])",
                [REPLICATION_USER, list(failed)],
            )
        self._unreachable_addresses = unreachable

    async def find_hung_senders(self) -> list[int]:
        """Return the members' WAL senders that have missed their timeout. Raises ServerError."""
        rows = await self._session.query(
            "SELECT pid, reply_time::text, setting::int FROM pg_stat_replication, pg_settings "
            "WHERE name = 'wal_sender_timeout' AND state IN ('catchup', 'streaming') "
            "AND application_name = ANY(%s)",
            [list(map(replica_name, self._configuration.service.policy.members))],
        )
        now = time.monotonic()
        self._replies = {row: self._replies.get(row, now) for row in rows}
        return [
            pid
            for (pid, _, timeout_ms), since in self._replies.items()
            if 0 < HUNG_SENDER_TIMEOUTS * timeout_ms / 1000 < now - since
        ]

    async def _maintain_user(self) -> None:
        key = self._configuration.service.keys[0]
        session = self._session
        exists = await session.query(
            "SELECT rolpassword = %s AND rolcanlogin AND rolreplication AND NOT rolsuper "
            "AND rolconnlimit = -1 AND rolvaliduntil = 'infinity' "
            "AND has_database_privilege(oid, 'postgres', 'CONNECT') "
            "AND (SELECT bool_and(has_function_privilege(oid, name, 'EXECUTE')) "
            "FROM unnest(%s::text[]) AS name) FROM pg_authid WHERE rolname = %s",
            [self._verifier, list(_REWIND_FUNCTIONS), REPLICATION_USER],
        )
        if key == self._password_key:
            if exists == [(True,)]:
                return
            log.warning("restoring the role %s, because replication needs it", REPLICATION_USER)
        verifier = await session.encrypt_password(REPLICATION_USER, password(key))
        # A verifier consists of Base64 and separators, so it needs no escaping.
        await session.query(
            "SET TRANSACTION READ WRITE; SET LOCAL lock_timeout = '1s'; "
            f"{'ALTER' if exists else 'CREATE'} ROLE {REPLICATION_USER} LOGIN REPLICATION "
            f"NOSUPERUSER CONNECTION LIMIT -1 VALID UNTIL 'infinity' PASSWORD '{verifier}'; "
            f"GRANT EXECUTE ON FUNCTION {', '.join(_REWIND_FUNCTIONS)} TO {REPLICATION_USER}; "
            f"GRANT CONNECT ON DATABASE postgres TO {REPLICATION_USER}"
        )
        self._password_key = self._configuration.primary_key = key
        self._verifier = verifier

    async def maintain_slots(self, seen: PromotionObservation, *, is_replica: bool) -> None:
        """Keep a slot for each member, on replicas too, because slots do not fail over.

        The member's own slot retains what its rewind would need: the WAL from the last checkpoint
        that another member also has. It also retains the WAL that the archive may lack.
        """
        service = self._configuration.service
        query = self._session.query
        others = [node for node in service.policy.members if node != service.node]
        wanted = {replica_name(node): node for node in (*others, service.node) if others}
        shared = seen.offset if seen.streaming else max(seen.flushed.values(), default=0)
        slots = await query(
            "SELECT slot_name, active, wal_status = 'lost' OR restart_lsn IS NULL, "
            "xmin IS NOT NULL, restart_lsn - '0/0', "
            "redo_lsn - '0/0', checkpoint_lsn - '0/0' "
            "FROM pg_replication_slots, pg_control_checkpoint() "
            r"WHERE slot_type = 'physical' AND slot_name LIKE 'hamgr\_%'"
        )
        for name, active, is_lost, has_xmin, restart, redo, checkpoint in slots:
            is_useless = name not in wanted or is_lost or (is_replica and has_xmin)
            if not active and (is_useless or int(redo - restart) > self._slot_bytes_max):
                await query("SELECT pg_drop_replication_slot(%s)", [name])
                continue
            node = wanted.pop(name, "")
            if node == service.node:
                target = int(redo) if shared > checkpoint else 0
                target = min(target, self.archiver.keep_from or target)
            else:  # A member that must be rewound needs the WAL from the last common checkpoint.
                target = min(self.offsets.get(node, 0), int(redo)) if is_replica else 0
            if not active and target > restart:
                await query(
                    "SELECT pg_replication_slot_advance(%s, %s::pg_lsn)", [name, format_lsn(target)]
                )
        for name, node in wanted.items():
            await query(  # The own slot must leave one free for a copy.
                "SELECT pg_create_physical_replication_slot(%s, true) WHERE %s OR "
                "current_setting('max_replication_slots')::int > "
                "(SELECT count(*) + 1 FROM pg_replication_slots)",
                [name, node != service.node],
            )

    async def _read_settings(self) -> None:
        rows = await self._session.query(
            "SELECT name FROM pg_settings WHERE pending_restart "
            "OR (source = 'command line' AND name = ANY(%s)) ORDER BY name",
            [list(LIMITS)],
        )
        self.pending_restart = [name for (name,) in rows]

    async def check_files(self) -> None:
        """Find errors in the configuration. Raises ServerError or OSError."""
        query = self._session.query
        configuration = self._configuration
        errors = await query(
            "SELECT coalesce(name, sourcefile) || ': ' || error FROM pg_file_settings "
            "WHERE error IS NOT NULL AND coalesce(name, '') NOT IN "
            "(SELECT name FROM pg_settings WHERE pending_restart)"
        )
        try:
            if errors:
                await configuration.read("port")
            self.reload_error = ""
        except ServerError as error:
            self.reload_error = f"the configuration files are invalid; correct them: {error}"
        rules = await query(
            "SELECT 'pg_hba.conf line ' || line_number || ': ' || error "
            "FROM pg_hba_file_rules WHERE error IS NOT NULL ORDER BY line_number"
        )
        rows = errors or rules or await self._unsafe_settings()
        self.config_error = rows[0][0] if rows else ""
        self.slot_warning = next((text for (text,) in await self._leftover_slots()), "")
        [(self.logical_slots,)] = await query(
            "SELECT left(coalesce(string_agg(slot_name, ', ' ORDER BY slot_name), ''), 100) "
            "FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary"
        )

    async def read_certificate(self) -> None:
        """Update `certificates`. Raises ServerError."""
        [(is_on, name)] = await self._session.query(
            "SELECT current_setting('ssl')::bool, current_setting('ssl_cert_file')"
        )
        path = str(self._configuration.layout.data / name)
        end = ""
        if is_on:
            with suppress(SecretFileError):
                end = min(await run_blocking(lambda: expiry_dates(path))).isoformat()
        self.certificates = {path: end} if is_on else {}

    async def _leftover_slots(self) -> list[Row]:
        """Return a message for each of the user's slots that a replica keeps without a client."""
        return await self._session.query(
            "SELECT 'the unused replication slot ' || slot_name || ' retains WAL on this replica; "
            "start its client, or run SELECT pg_drop_replication_slot(' || "
            "quote_literal(slot_name) || ') here' FROM pg_replication_slots AS slot "
            "WHERE pg_is_in_recovery() AND NOT active AND restart_lsn IS NOT NULL "
            "AND NOT starts_with(slot_name, 'hamgr_') "
            # The column exists since version 17, which advances such slots itself.
            "AND (to_jsonb(slot) ->> 'synced')::bool IS NOT TRUE ORDER BY slot_name"
        )

    async def _unsafe_settings(self) -> list[Row]:
        """Return a message for each setting that defeats synchronous replication."""
        if self._configuration.service.policy.mode is CommitMode.ASYNCHRONOUS:
            return []
        return await self._session.query(
            "SELECT 'a failover can lose commits, because ' || item || ' is set for ' || "
            "concat_ws(' in ', 'role ' || nullif(setrole, 0)::regrole, 'database ' || datname, "
            "CASE WHEN setrole = 0 AND setdatabase = 0 THEN 'all roles' END) || '; reset it' "
            "FROM pg_db_role_setting LEFT JOIN pg_database ON oid = setdatabase, "
            "unnest(setconfig) AS item WHERE split_part(item, '=', 1) = 'synchronous_commit' "
            "AND lower(split_part(item, '=', 2)) <> ALL(%s) UNION ALL "
            "SELECT 'a power failure can lose commits, because fsync is off; turn it on' "
            "WHERE NOT current_setting('fsync')::bool",
            [list(SAFE_COMMIT_LEVELS)],
        )

    async def check_connection(self, is_open: bool) -> None:
        """Find out whether a new session works. Open ones hide a hung or broken postmaster."""
        is_due = is_open and time.monotonic() - self._connected_at > CONNECTION_CHECK_S
        if not (is_due or self.connection_error):
            return
        layout = self._configuration.layout
        settings = self._configuration.settings
        try:
            socket = layout.sockets / f".s.PGSQL.{settings.port}"
            refusal = await log_in(socket, settings.user, CONNECT_TIMEOUT_S)
            self.login_refusal = refusal and f"{LOGIN_REFUSED}: {refusal}"
            self.connection_error = ""
            self._connected_at = time.monotonic()
        except ServerError as error:
            self.connection_error = f"{LOGIN_FAILS}: {error}"

    def forget_source(self) -> None:
        """Discard the results of `check_source`, including those of a call in progress."""
        self.copy_reason = ""
        self.source_error = ""
        self._stall = (None, 0.0)

    async def check_source(self, seen: PromotionObservation) -> None:
        """Find out why a replica does not stream. Raises OSError."""
        configuration = self._configuration
        now = time.monotonic()
        source = configuration.role.source
        if seen.streaming or source not in configuration.service.addresses:
            self.forget_source()
            return
        if self._stall[0] != seen.offset:
            self._stall = (seen.offset, now)
            self._diagnosis_at = now + DIAGNOSIS_S
            self.copy_reason = ""
        stall = self._stall
        session = PostgresqlSession(configuration.conninfo(source, "hamgr"))
        try:
            await session.reconnect()
            if now >= self._diagnosis_at:
                self._diagnosis_at = now + DIAGNOSIS_S
                reason = await diagnosis.why_unable_to_follow(configuration.layout, session, seen)
                self.copy_reason = reason if stall is self._stall else ""
            self.source_error = self.copy_reason
            if not self.copy_reason and now - stall[1] > UNEXPLAINED_S:
                self.source_error = (
                    f"the replica does not stream, although {source} has the WAL that it needs; "
                    f"see {configuration.log}, and run `hamgr database reinit` if the data is "
                    "damaged"
                )
        except ServerError as error:
            self.copy_reason = ""
            self.source_error = str(error)
        finally:
            session.close()
