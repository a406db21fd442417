"""Observes a PostgreSQL server and performs the replication protocol's actions on it."""

import asyncio
import logging
import os
import time
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from hamgr.adapters.process.worker_server import interrupt, run_blocking
from hamgr.databases.backup.monitor import AccessCheck
from hamgr.databases.postgresql import (
    adoption,
    collations,
    commit_waits,
    listeners,
    programs,
    rebuild,
    reserves,
    timeline_gap,
    tls_files,
    volumes,
    wal,
)
from hamgr.databases.postgresql.backup import scratch
from hamgr.databases.postgresql.backup.access import check_access
from hamgr.databases.postgresql.backup.monitor import BackupMonitor
from hamgr.databases.postgresql.backup.tasks import PostgresBackups
from hamgr.databases.postgresql.configuration import (
    EVERY_DATABASE,
    REPLICATION_USER,
    RoleSettings,
    ServerFiles,
)
from hamgr.databases.postgresql.handover import Handover
from hamgr.databases.postgresql.layout import (
    MINIMAL_WAL,
    Layout,
    is_adopted,
    is_changed_by_rewind,
    is_opened_by_hamgr,
    unlogged_problem,
)
from hamgr.databases.postgresql.periodic import PeriodicWork
from hamgr.databases.postgresql.postmaster import Postmaster, PostmasterProcess
from hamgr.databases.postgresql.programs import FIRST_USER_OID, LIMITS, ControlData
from hamgr.databases.postgresql.repairs import Repairs
from hamgr.databases.postgresql.session import CONNECT_TIMEOUT_S, PostgresqlSession
from hamgr.databases.postgresql.settings import replica_name
from hamgr.databases.promotion import model
from hamgr.databases.promotion.model import (
    Action,
    CommitMode,
    PromotionObservation,
    PromotionReport,
    SyncReplicas,
)
from hamgr.databases.runtime.disk_check import DiskCheck
from hamgr.databases.runtime.inspection import Inspection
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.runtime import exit_if_failed
from hamgr.databases.runtime.system import ServerError
from hamgr.databases.runtime.unit_client import UnitClient
from hamgr.files import sync_directory
from hamgr.model.database.backups import UNARCHIVED_BYTES
from hamgr.model.database.state import State
from hamgr.model.database.summary import (
    ARCHIVE_ERROR,
    BLOCKED,
    ERROR,
    LOGICAL_SLOTS,
    PENDING_RESTART,
    TRANSACTIONS,
    WARNING,
    WRITE_ERROR,
)
from hamgr.model.types import NodeName

log = logging.getLogger(__name__)

PERIODIC_INTERVAL_S = 1.0
FILE_CHECK_ROUNDS = 5
"""The configuration files are checked for errors once in this many rounds of periodic work."""
ADOPTION_CHECK_S = 2.0
"""The time after which data that cannot be adopted is examined again."""
FREE_BYTES_MIN = 16 << 20
"""A disk with less free space has no room for another WAL file, and counts as full."""
RELOAD_TIMEOUT_S = 10.0
FOREIGN_STOP_PAUSE_S = 2.0
"""The time in which systemd runs ExecStop= for a server of its own that hamgr has stopped."""
STREAMING_S = 0.3
"""How long a WAL receiver must survive. One that fails also shows as streaming until it exits."""
SILENT_STREAMING_S = 3.0
"""The same for a WAL receiver that has not received any message."""
STALLED_RECOVERY_S = 2.0
"""The time in one WAL file after which a server that has not opened may have reached the end."""
BACKLOG_MIN = 1 << 20
"""Less WAL than this between the replayed and the received offset may be an incomplete record."""
_IDLE = "RecoveryRetrieveRetryInterval"
"""The wait event of a startup process that has no WAL receiver. It reloads before it starts one."""
_POLL_S = 0.003


class _Age:
    """Measures for how long a value has been the same."""

    def __init__(self) -> None:
        self._value: object = None
        self._since = 0.0

    def seconds(self, value: object) -> float:
        """Return the time since the first of the consecutive calls with this value."""
        if value != self._value:
            self._value = value
            self._since = time.monotonic()
        return time.monotonic() - self._since


class PostgresServer:
    """Implements `replicated.worker.Server`."""

    def __init__(self, layout: Layout, configure: Configure, unit: UnitClient) -> None:
        self._layout = layout
        self._files = files = ServerFiles(layout, configure)
        self._postmaster = Postmaster(files, unit)
        self.disk_check = DiskCheck(lambda: volumes.check_files(layout.data))
        self._conninfo = conninfo = files.local_conninfo
        self._session = PostgresqlSession(conninfo)
        self._periodic = PeriodicWork(files, conninfo)
        self._indexes = collations.IndexRebuild(files, self._close_databases)
        self._repairs = Repairs(files, self._periodic.archiver)
        self._archive_state = self._periodic.archiver.state
        self._monitor = BackupMonitor(files, self._periodic.archiver)
        self._access = AccessCheck(
            lambda: files.settings.backup, lambda: check_access(files, self._monitor)
        )
        self.backups = PostgresBackups(files, self._archive_state, self._monitor, self._repairs)
        self._archive_task: asyncio.Task[None] | None = None
        self._periodic_task: asyncio.Task[None] | None = None
        self._interrupted: set[asyncio.Task[None]] = set()
        """Former periodic tasks that are still in a blocking call. No stop waits for them."""
        self._exit_task: asyncio.Task[None] | None = None
        self._control: tuple[str, ControlData] | None = None
        """The system identifier, and the control data as of the last start or stop."""
        self._seen = PromotionObservation()
        self._is_open = False
        """The postmaster has finished its start, whether or not a session can be opened."""
        self._unused: bool | None = None
        self._commit_waits = commit_waits.CommitWaits()
        self._receiver_age = _Age()
        self._recovery_age = _Age()
        self._wal_end: tuple[object, int | None] = None, None
        """The result of `wal.find_end`, after the postmaster and the file that it is valid for."""
        self._end_finder = wal.EndFinder(layout)
        self._gap = timeline_gap.TimelineGap(self._files)
        self._start_age = _Age()
        self._peer_states: dict[str, State] = {}
        self._adoption_check_at = 0.0
        self._is_waiting_enabled = False
        """Whether the checkpointer is known to have told the backends to wait for replicas."""
        self._error = self._periodic_error = ""

    def configure(self, configure: Configure) -> None:
        """Use a new configuration. The next round of periodic work reloads the server."""
        self._files.update(configure)

    def receive(self, report: PromotionReport, key: bytes) -> None:
        """Note how far a member has come, and from which key a primary derives the password."""
        self._peer_states[report.node] = report.state
        self._archive_state.receive(report.node, report.archive)
        if report.position is not None:
            self._periodic.offsets[report.node] = report.offset
        if report.state is State.PRIMARY:
            self._files.primary_key = key

    def kill(self) -> bool:
        """Kill the server without waiting. Return whether it is certain never to run again."""
        return self._postmaster.kill()

    def avoid(self, addresses: frozenset[str]) -> None:
        """Have the next round of periodic work move replication away from these addresses."""
        self._files.avoid(addresses)

    def details(self) -> dict[str, str]:
        """Return the progress of a repair, statistics, pending restarts, and background errors."""
        periodic = self._periodic
        files = self._files
        errors = (
            self._error,
            periodic.source_error,
            files.parameter_error,
            periodic.config_error,
            self._periodic_error,
        )
        warnings = (
            periodic.refusals.connections or periodic.login_refusal,
            periodic.refusals.schema_change,
            periodic.refusals.sessions,
            self._commit_waits.times.warning(),
            periodic.slot_warning,
        )
        details = {
            **self._repairs.progress,
            TRANSACTIONS: str(periodic.transactions or ""),
            PENDING_RESTART: ", ".join(periodic.pending_restart),
            LOGICAL_SLOTS: periodic.logical_slots,
            ARCHIVE_ERROR: periodic.archiver.problem or self._access.warning,
            UNARCHIVED_BYTES: str(periodic.archiver.waiting_bytes or ""),
            **self._monitor.details(),
            WARNING: next(filter(None, warnings), ""),
            BLOCKED: "yes" if periodic.refusals.schema_change else "",
            WRITE_ERROR: self._indexes.problem or periodic.refusals.writes,
            ERROR: next(filter(None, errors), ""),
        }
        return {name: value for name, value in details.items() if value}

    def certificates(self) -> dict[str, str]:
        """Return the expiry time of `ssl_cert_file`."""
        return self._periodic.certificates

    async def prepare_handover(self, target: NodeName, within_s: float, leaving: bool) -> None:
        """Wait for `target` to catch up, and make a checkpoint. Raises ServerError."""
        service = self._files.service
        policy = service.policy
        others = None
        if leaving and policy.mode is CommitMode.STRICT:
            others = sorted({*policy.members} - {service.node, target, *policy.never_promote})
        # After a promotion, commits wait while a replica fetches the current WAL file twice.
        is_synchronous = policy.mode is not CommitMode.ASYNCHRONOUS
        checkpoint = partial(self._periodic.checkpoint, switch_wal=is_synchronous)
        await Handover(self._conninfo, target, others).prepare(checkpoint, within_s)

    async def check_copy(self, source: NodeName) -> None:
        """Raise ServerError or OSError if a copy does not fit, or could not be installed."""
        await self._repairs.check_copy(source)

    def outside_pid(self) -> int:
        """Return the ID of a postmaster that hamgr did not start, or 0."""
        process = self._postmaster.find()
        return process.pid if process and not process.is_managed else 0

    async def inspect(self) -> Inspection:
        """Compare the running server with the one that hamgr would start."""
        return await adoption.inspect(ServerFiles(self._layout, self._files.service))

    # Observation

    async def observe(self) -> PromotionObservation:
        """Return the server's state. Errors make it count as not ready."""
        if self._archive_task is None:  # The constructor runs in another event loop.
            await run_blocking(self._archive_state.load)
            archiving = self._periodic.archiver.run(lambda: self._periodic.serves_copies)
            self._archive_task = asyncio.create_task(archiving)
            self._archive_task.add_done_callback(exit_if_failed)
        process = self._postmaster.find()
        is_running = process is not None or bool(self._postmaster.processes())
        # Orphaned backends and servers that someone else started must be stopped, like a primary.
        is_managed = process is not None and process.is_managed
        self._is_open = process is not None and process.status == "ready"
        seen = PromotionObservation(
            running=is_running,
            archive=self._archive_state.report(),
            primary=is_running and (not is_managed or self._files.role.sync_replicas is not None),
        )
        try:
            await self._files.check_parameters()
            seen = replace(seen, is_changed_by_rewind=is_changed_by_rewind(self._layout))
            seen = await self._observe_files(seen, process)
        except (ServerError, OSError) as error:
            seen = replace(seen, system=self._seen.system or "unreadable", problem=str(error))
        self._error = ""
        if process is not None and is_managed:
            try:
                if process.status == "ready":
                    seen = await self._observe_server(seen)
                else:
                    seen = await self._observe_recovery(seen, process)
                if self._files.role == RoleSettings() and not seen.settled:
                    seen = replace(seen, activity=self._postmaster.recovery_activity(process.pid))
            except (ServerError, OSError) as error:
                # A new copy would not help a server that does not answer.
                seen = replace(seen, copy_reason="")
                self._error = str(error)
                seen = replace(seen, ignores_connections=bool(self._periodic.connection_error))
        if not is_managed:
            await self._forget_server()
            if self._seen.running and not seen.running:
                # The failover does not wait for the journal.
                self._exit_task = asyncio.create_task(self._explain_exit())
        elif self._periodic_task is None or (seen.ready and seen.primary != self._seen.primary):
            await self._restart_periodic()
        if seen.ready:  # In maintenance, no periodic work sets `serves_copies`.
            is_settled = self._periodic.serves_copies or self._files.service.paused
            self._monitor.update(is_primary=seen.primary and is_settled)
            self._access.update(is_replica=not seen.primary)
        self._seen = seen
        return seen

    async def _explain_exit(self) -> None:
        self._periodic_error = f"the server's last error: {await self._postmaster.last_error()}"

    async def _observe_files(
        self, seen: PromotionObservation, process: PostmasterProcess | None
    ) -> PromotionObservation:
        data = self._layout.data
        system = programs.system_identifier(data)
        if not system:
            self._control = None
            return seen
        if self._control is None or self._control[0] != system:
            self._control = system, await ControlData.read(self._layout.bin, data)
        control = self._control[1]
        offset = 0
        if process is not None and process.status != "ready":
            file = self._postmaster.recovering_file(process.pid)
            offset = programs.wal_file_offset(file, control.segment_bytes) if file else 0
        is_unmarked = not (is_adopted(self._layout) or is_opened_by_hamgr(self._layout))
        is_foreign = is_unmarked and not (process is not None and process.is_managed)
        timeline = programs.newest_timeline(data, control.timeline)
        return replace(
            seen,
            system=system,
            timeline=timeline,
            timelines_to_skip=0 if seen.primary else self._gap.timelines_to_skip(timeline),
            offset=offset,
            copy_reason=self._periodic.copy_reason or self._repairs.copy_reason,
            problem=self._find_problem(process),
            # `pg_ctl restart` repeats hamgr's options, so that such a server looks managed.
            may_have_been_opened=is_unmarked,
            adoption_problem=await self._find_adoption_problem() if is_foreign else "",
        )

    async def _find_adoption_problem(self) -> str:
        """Return why data that has never been a replica's must not be started as one, or ""."""
        layout = self._layout
        if self._seen.adoption_problem and time.monotonic() < self._adoption_check_at:
            return self._seen.adoption_problem
        self._adoption_check_at = time.monotonic() + ADOPTION_CHECK_S
        if (await ControlData.read(layout.bin, layout.data)).has_minimal_wal:
            return "; ".join(MINIMAL_WAL)
        problem = await run_blocking(lambda: unlogged_problem(layout))
        return "; ".join(problem) if problem else ""

    def _find_problem(self, process: PostmasterProcess | None) -> str:
        service = self._files.service
        for directory in (self._layout.data, self._layout.data / "pg_wal"):
            space = os.statvfs(directory)
            if space.f_bavail * space.f_frsize < FREE_BYTES_MIN:
                return f"the disk of {directory} is full; free some space"
        if (
            service.policy.mode is CommitMode.ASYNCHRONOUS
            and process is not None
            and process.is_managed
            and process.pid not in self._postmaster.processes()
            and self._postmaster.find() is not None
        ):
            return (
                "the deadman cannot kill the server, which asynchronous mode requires, because it "
                "runs outside its unit; run `hamgr group restart --database`"
            )
        return ""

    async def _observe_recovery(
        self, seen: PromotionObservation, process: PostmasterProcess
    ) -> PromotionObservation:
        """Find the position of a replica that has replayed its WAL, but does not open.

        It cannot open if a transaction with more than 64 subtransactions was open at the last
        checkpoint (PostgreSQL manual, "Hot Standby", Caveats).
        """
        file = self._postmaster.recovering_file(process.pid)
        key = process.pid, file, self._files.role
        is_stalled = self._recovery_age.seconds(key) > STALLED_RECOVERY_S
        is_detached = self._files.role == RoleSettings()
        is_long = self._start_age.seconds(process.pid) > STALLED_RECOVERY_S
        size = self._control[1].segment_bytes if self._control else 0
        if is_detached and is_long and seen.offset:
            end = await self._end_finder.find(seen.offset, None, size)
            seen = replace(seen, end=end, backlog=end - seen.offset if end else 0)
        if not (is_stalled and file and is_detached) or seen.backlog > size:
            self._wal_end = None, None
            return seen
        if self._wal_end[0] != key:
            self._wal_end = key, await wal.find_end(self._layout, file)
        end = self._wal_end[1]
        return seen if end is None else replace(seen, offset=end, backlog=0, settled=True)

    async def _connect(self) -> None:
        """Open the session if there is none. If clients have all connections, make room for it."""
        if not self._session.is_connected:
            try:
                await self._session.reconnect()
            except ServerError:
                await reserves.free_connection(self._files, self._postmaster)
                await asyncio.sleep(10 * _POLL_S)
                await self._session.reconnect()

    async def _observe_server(self, seen: PromotionObservation) -> PromotionObservation:
        if self._periodic.connection_error:
            raise ServerError(self._periodic.connection_error)
        was_connected = self._session.is_connected
        await self._connect()
        if self._files.role.closed and not self._indexes.is_running:
            await self._indexes.begin(self._session)  # The server or the worker has restarted.
        if was_connected and self._seen.ready and not self._seen.in_recovery:
            return await self._observe_primary(seen)  # Only a restart makes it a replica.
        [activity], [(replayed, received)] = await self._session.results(
            "SELECT pg_is_in_recovery(), max(wait_event_type), max(wait_event), "
            # Unlike pg_stat_wal_receiver, this includes a process that is still connecting.
            "(SELECT max(pid) FROM pg_stat_get_activity(NULL) WHERE backend_type = 'walreceiver'), "
            # A new WAL receiver sets both times to the same value.
            "(SELECT ARRAY[pid, received_tli, (last_msg_send_time <> last_msg_receipt_time)::int] "
            "FROM pg_stat_wal_receiver WHERE status = 'streaming') "
            "FROM pg_stat_get_activity(NULL) WHERE backend_type = 'startup'; "
            # The offsets are read after the wait event, so that they cannot be outdated by it.
            "SELECT pg_last_wal_replay_lsn() - '0/0', pg_last_wal_receive_lsn() - '0/0'"
        )
        is_replica, wait_type, wait_event, receiver_pid, receiver = activity
        if not is_replica:
            await self._admit_clients()  # The promotion may have been interrupted.
            return await self._observe_primary(seen)
        offset = int(replayed)
        settled = False
        pid, streaming, has_received = receiver or (0, 0, 0)
        if self._receiver_age.seconds(pid) < (STREAMING_S if has_received else SILENT_STREAMING_S):
            streaming = 0
        assert self._control is not None
        source = self._files.role.source
        end = None
        received = received and int(received)
        backlog = received - offset if received and received - offset >= BACKLOG_MIN else 0
        if not (source or receiver_pid):
            settled = wait_event == _IDLE and await self._has_replayed_all(offset, received)
            size = self._control[1].segment_bytes
            end = offset if settled else await self._end_finder.find(offset, received, size)
        # Only a candidate follows a member that is not the primary.
        is_urgent = not source or (
            self._peer_states.get(source) is State.WAITING and wait_event != _IDLE
        )
        if is_urgent and not (settled or self._files.service.paused):
            if receiver_pid and not source:  # The startup process may be too slow to end it.
                self._postmaster.terminate(receiver_pid)
            await self._unblock_replay(wait_type, wait_event or "")
        return replace(
            seen,
            ready=True,
            timeline=programs.newest_timeline(self._layout.data, seen.timeline),
            offset=offset,
            backlog=end - offset if end else backlog,
            end=end,
            in_recovery=True,
            settled=settled,
            streaming=streaming or 0,
            unused=await self._is_unused(),
            # A primary with invalid files keeps its role, because it could not start again.
            problem=seen.problem
            or self._periodic.reload_error
            or ("WAL replay is paused" if wait_event == "RecoveryPause" else ""),
        )

    async def _observe_primary(self, seen: PromotionObservation) -> PromotionObservation:
        connections, rows, [(awaits_flush,)], [transactions] = await self._session.results(
            # These connections matter for a suspension (rule R11). The port of a Unix socket is -1.
            # The server's own user and monitoring roles are no applications.
            "SELECT DISTINCT host(client_addr), client_port "
            "FROM pg_stat_get_activity(NULL) JOIN pg_authid ON oid = usesysid "
            f"WHERE (client_port > 0 AND rolname = '{REPLICATION_USER}') "
            "OR (client_port = -1 AND backend_type = 'client backend' AND rolname <> session_user "
            "AND (rolsuper OR NOT pg_has_role(oid, 'pg_monitor', 'member'))) ORDER BY 1, 2; "
            "SELECT pg_current_wal_flush_lsn() - '0/0', application_name, flush_lsn - '0/0' "
            "FROM (SELECT) AS one LEFT JOIN pg_stat_replication "
            "ON state IN ('streaming', 'stopping') AND flush_lsn IS NOT NULL; "
            "SELECT count(*) > 0 FROM pg_stat_get_activity(NULL) "
            f"WHERE lower(wait_event) IN ({commit_waits.WAL_WAITS}); {commit_waits.QUERY}"
        )
        self._commit_waits.observe(commit_waits.Transactions(*transactions), time.monotonic())
        offsets = {int(rows[0][0]), *(int(row[2] or 0) for row in rows)}
        nodes = {replica_name(node): node for node in self._files.service.policy.members}
        return replace(
            seen,
            ready=True,
            primary=True,
            timeline=programs.newest_timeline(self._layout.data, seen.timeline),
            offset=int(rows[0][0]),
            flushed={nodes[name]: int(flushed) for _, name, flushed in rows if name in nodes},
            record_ends=frozenset(filter(wal.is_record_end, offsets)),
            serves_copies=self._periodic.serves_copies,
            awaits_flush=awaits_flush,
            replica_connections=tuple((address, port) for address, port in connections if address),
            has_local_clients=any(address is None for address, _ in connections),
        )

    async def _has_replayed_all(self, replayed: int, received: int | None) -> bool:
        """Return whether an idle startup process has no complete record left to replay.

        It can fall asleep before reading what the WAL receiver flushed last. If the receiver got
        only part of a record, the replayed offset never reaches the received one.
        """
        if received is None or replayed >= received:
            return True
        assert self._control is not None
        if await wal.has_record(self._layout, replayed, self._control[1].segment_bytes):
            return False
        # As a second line of defence, the offset must have survived a wake-up.
        return self._seen.ready and self._seen.offset == replayed

    async def _unblock_replay(self, wait_type: str | None, wait_event: str) -> None:
        """Remove whatever keeps a detached replica from replaying the rest of its WAL."""
        if wait_event == _IDLE:
            self._postmaster.reload()
        elif wait_event == "RecoveryPause":
            await self._session.query("SELECT pg_wal_replay_resume()")
        elif wait_type in ("Lock", "BufferPin") or wait_event.startswith("RecoveryConflict"):
            await self._end_sessions()

    async def _end_sessions(self) -> None:
        await self._session.query(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_get_activity(NULL) "
            "WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        )

    async def _is_unused(self) -> bool:
        """NextOID would not tell, because autovacuum takes OIDs within a new server's first minute.

        The files show the tables of template1, which this session does not see.
        """
        if self._unused is None:
            self._unused = not await self._session.query(
                "SELECT 1 FROM (SELECT oid FROM pg_database UNION ALL SELECT oid FROM pg_authid "
                "UNION ALL SELECT oid FROM pg_class UNION ALL SELECT oid FROM pg_proc "
                "UNION ALL SELECT oid FROM pg_largeobject_metadata UNION ALL "
                "SELECT substring(name FROM '^[0-9]+')::oid FROM pg_ls_dir('base/1') AS name"
                f") AS each WHERE oid >= {FIRST_USER_OID} LIMIT 1"
            )
        return self._unused

    # Periodic work

    async def _forget_server(self) -> None:
        self._session.close()
        self._indexes.reset()
        self._end_finder.reset()
        self._monitor.update(is_primary=False)
        self._access.update(is_replica=False)
        self._unused = None
        self._commit_waits = commit_waits.CommitWaits()
        await self._stop_periodic()
        self._periodic.reset()

    async def _stop_periodic(self) -> None:
        task, self._periodic_task = self._periodic_task, None
        if task is not None:
            self._interrupted.add(task)
            task.add_done_callback(self._interrupted.discard)
            await interrupt(task)

    async def _restart_periodic(self) -> None:
        await self._stop_periodic()
        self._periodic_task = asyncio.create_task(self._run_periodically())
        self._periodic_task.add_done_callback(exit_if_failed)

    async def _run_periodically(self) -> None:
        rounds = 0
        while True:
            seen = self._seen
            is_urgent = not seen.ready or (seen.primary and not self._periodic.serves_copies)
            await asyncio.sleep(PERIODIC_INTERVAL_S / 5 if is_urgent else PERIODIC_INTERVAL_S)
            try:
                await self._periodic.check_connection(self._is_open)
                if self._files.service.paused:
                    if self._seen.ready:
                        await self._periodic.check_refusals()
                        await self._periodic.maintain_slots(
                            self._seen, is_replica=not self._seen.primary
                        )
                    if self._seen.ready and self._seen.primary:
                        await self._periodic.fit_retention()
                        await self._periodic.check_archive()
                    self._periodic_error = ""
                    continue
                if self._files.write():
                    self._postmaster.reload()
                    rounds = 0
                if not self._seen.ready:
                    await self._periodic.check_source(self._seen)
                    continue
                if self._seen.primary:
                    self._mark_as_replica()
                await self._periodic.run(self._seen)
                rounds += 1
                if rounds % FILE_CHECK_ROUNDS == 1:
                    await self._end_hung_senders()
                    await self._periodic.check_files()
                    await self._periodic.fit_retention()
                    await self._periodic.read_certificate()
                    if not self._interrupted:
                        await run_blocking(partial(scratch.discard_leftover, self._files))
                        await run_blocking(partial(rebuild.save_links, self._layout))
                    if self._seen.streaming or self._seen.primary:
                        await self._repairs.discard_unfinished_copy()
                self._periodic_error = ""
            except (ServerError, OSError) as error:
                self._periodic_error = str(error)

    async def _end_hung_senders(self) -> None:
        """Free the slots that they occupy. SIGKILL would make the whole server exit."""
        for pid in await self._periodic.find_hung_senders():
            log.warning("ending the hung WAL sender %d, so that its replica can reconnect", pid)
            self._postmaster.terminate(pid, resume=True)

    def _mark_as_replica(self) -> None:
        """Create standby.signal. A primary has it too, so that no restart makes it writable."""
        signal_file = self._layout.data / "standby.signal"
        if not signal_file.exists():
            signal_file.touch(0o600)
            sync_directory(self._layout.data)
        if self._layout.opening_marker.exists():  # Any unlink waits for a frozen file system.
            self._layout.opening_marker.unlink()

    def _note_opening(self) -> None:
        """Record that hamgr removes standby.signal. The removal also flushes this entry."""
        with suppress(OSError):  # Without the marker, a crash only leads to a copy.
            self._layout.opening_marker.touch(0o600)

    # Actions

    async def perform(self, action: Action) -> None:
        """Perform an action. Raises ServerError or OSError."""
        match action:
            case model.Start():
                await self._start(action.sync_replicas)
            case model.Stop():
                await self._stop(action.clean)
            case model.Detach():
                await self._set_role(RoleSettings())
                await self._admit_members()
            case model.Follow():
                self._repairs.forget()
                self._write_role(RoleSettings(action.source))
            case model.Promote():
                if action.skipped:
                    reserve = partial(timeline_gap.reserve, self._layout.wal, action.skipped)
                    await run_blocking(reserve)
                    chosen = action.skipped[-1] + 1
                    await run_blocking(partial(self._archive_state.note_skip, chosen))
                await self._promote(action.sync_replicas)
            case model.SetSyncReplicas():
                await self._set_sync_replicas(action.sync_replicas)
            case model.Convert():
                await self.backups.convert(action)
            case _:
                if self._interrupted:  # Their threads may still write to the data directory.
                    await asyncio.wait(self._interrupted)
                self._control = None
                if isinstance(action, model.Install | model.Rewind):
                    await run_blocking(
                        lambda: tls_files.save(self._layout, self._files.tls_files())
                    )
                version = self._layout.version
                await self._repairs.perform(action)
                if self._layout.version != version:
                    # Once the record names this data, no other member can take over.
                    await run_blocking(partial(tls_files.restore, self._layout))
                    self._files.write()
                    await self._files.read("shared_memory_size")

    async def _start(self, sync_replicas: SyncReplicas | None) -> None:
        layout = self._layout
        files = self._files
        await run_blocking(partial(tls_files.restore, layout))
        if files.disable_autostart():
            log.info("set %s/start.conf to manual, because hamgr starts the server", layout.config)
        # A restart in place can load other collations, which only the running server can compare.
        closed = () if sync_replicas is None else (EVERY_DATABASE,)
        files.role = RoleSettings(sync_replicas=sync_replicas, closed=closed)
        # An adopted server starts as a replica, and its clients still connect directly. They retry
        # a refused connection, but a read-only session can make them exit.
        is_alone = len(files.service.policy.members) == 1
        files.refuses_clients = files.is_taken_over and is_alone and sync_replicas is None
        self._control = None
        if sync_replicas is None:
            self._monitor.forbid_archiving()
            await run_blocking(partial(timeline_gap.discard_unused, layout.wal))
            await self._repairs.prepare_replica()
        files.write()
        listen_addresses = await files.read("listen_addresses")
        options = []
        if sync_replicas is None:
            self._mark_as_replica()
            options = await self._raised_limits()
        else:
            self._note_opening()
            (layout.data / "standby.signal").unlink(missing_ok=True)
        await self._postmaster.start(options)
        if sync_replicas is not None:
            self._note_opening()
        await self._require_listeners(listen_addresses)

    async def _require_listeners(self, wanted: str) -> None:
        """Stop a new server that clients cannot reach, so that its start fails and is repeated."""
        service = self._files.service
        port = self._files.settings.port
        missing = listeners.missing(wanted, port, service.addresses[service.node])
        if missing and self._postmaster.find():
            await self._stop(clean=False)
            raise ServerError(
                f"the server cannot listen on port {port} of {', '.join(missing)}",
                "end the process that uses the port (see `ss -tanp`)",
            )

    async def _raised_limits(self) -> list[str]:
        """Return options for the limits that are configured lower than the last primary's."""
        layout = self._layout
        control = await ControlData.read(layout.bin, layout.data)
        options = []
        for name, field in LIMITS.items():
            value = await self._files.read(name)
            if value.isdigit() and int(value) < control.number(field):
                options.append(f"--{name}={control.number(field)}")
        return options

    async def _stop(self, clean: bool) -> None:
        layout = self._layout
        process = self._postmaster.find()

        async def is_shut_down() -> bool:
            with suppress(ServerError):
                return (await ControlData.read(layout.bin, layout.data)).is_shut_down
            return False

        is_foreign = process is not None and not process.is_managed
        if is_foreign:
            log.warning("stopping a server in %s that hamgr did not start", layout.data)
            self._files.is_taken_over = True
        await self._stop_periodic()
        if clean:
            await self._postmaster.stop_cleanly(is_shut_down)
        else:
            await self._postmaster.stop_immediately()
        await self._forget_server()
        self._seen = PromotionObservation(system=self._seen.system)
        self._control = None
        with suppress(OSError):  # A start fails instead if the file cannot be created.
            self._mark_as_replica()
        if is_foreign:
            await asyncio.sleep(FOREIGN_STOP_PAUSE_S)

    def _write_role(self, role: RoleSettings) -> None:
        self._files.role = role
        self._end_finder.reset()
        self._periodic.forget_source()
        self._files.write()
        self._postmaster.reload()

    async def _admit_clients(self) -> None:
        files = self._files
        files.is_taken_over = False
        if files.refuses_clients:
            files.refuses_clients = False
            self._write_role(files.role)
            await self._postmaster.wait_for_reload(CONNECT_TIMEOUT_S)

    async def _close_databases(self, names: tuple[str, ...]) -> None:
        if names != self._files.role.closed:
            self._write_role(replace(self._files.role, closed=names))
            await self._postmaster.wait_for_reload(CONNECT_TIMEOUT_S)

    async def _admit_members(self) -> None:
        """Prepare a detached replica to supply WAL, to a candidate or as the next primary."""
        count = len(self._files.service.policy.members) - 1
        try:
            await reserves.admit_members(self._session, self._postmaster, count)
        except (ServerError, OSError) as error:
            log.warning("cannot check that the other members can connect: %s", error)

    async def _set_role(self, role: RoleSettings) -> None:
        """Change the configuration, and wait until every server process has been signalled."""
        self._write_role(role)
        wanted = self._files.role_parameters()
        names = ["primary_conninfo", "synchronous_standby_names"]
        deadline = time.monotonic() + RELOAD_TIMEOUT_S
        while True:
            try:
                await self._postmaster.wait_for_reload(CONNECT_TIMEOUT_S)
                await self._connect()
            except (ServerError, OSError):
                if role.sync_replicas is None and not self._seen.ready:
                    # No session can confirm the change, but a server that is down has no source.
                    await self._stop(clean=False)
                raise
            [row] = await self._session.query(
                "SELECT current_setting(%s), current_setting(%s)", names
            )
            if list(row) == [wanted[name] for name in names]:
                return
            if time.monotonic() > deadline:
                if role.sync_replicas is None:
                    await self._stop(clean=False)  # It would go on following the former primary.
                raise ServerError(
                    "the server rejects its configuration", f"correct it (see {self._files.log})"
                )
            await asyncio.sleep(_POLL_S)

    async def _promote(self, sync_replicas: SyncReplicas) -> None:
        role = RoleSettings(sync_replicas=sync_replicas)
        self._is_waiting_enabled = sync_replicas.required
        self._repairs.forget()
        self._note_opening()
        if self._seen.ready:
            await self._set_role(role)
            await self._session.query("SELECT pg_promote(false)")
            await self._admit_members()
        else:
            # Until the server has reloaded, it has a replica's setting, which admits no commit.
            self._write_role(role)
            await self._postmaster.promote()
            await self._set_role(role)
        while True:
            if not (await self._session.query("SELECT pg_is_in_recovery()"))[0][0]:
                break
            await asyncio.sleep(_POLL_S)
        # The promotion has removed the mark. Without it, a start by hand would be writable.
        with suppress(OSError):  # The periodic work tries again, and reports the error.
            self._mark_as_replica()
        with suppress(OSError):  # Without the record, the next promotion only skips numbers again.
            timeline_gap.note_promotion(self._files)
        # The clients come when this returns. Another system may have sorted the indexes.
        await self._indexes.begin(self._session)
        await self._admit_clients()
        await self._indexes.wait()
        await self._restart_periodic()

    async def _set_sync_replicas(self, sync_replicas: SyncReplicas) -> None:
        self._is_waiting_enabled &= sync_replicas.required
        await self._set_role(replace(self._files.role, sync_replicas=sync_replicas))
        # A WAL sender releases commits until it has reloaded, which shows in its priority.
        listed = [replica_name(node) for node in sync_replicas.names]
        for attempt in range(1000):
            stale = await self._session.query(
                "SELECT %s AND pg_terminate_backend(pid) FROM pg_stat_replication "
                "WHERE sync_priority > 0 AND application_name <> ALL(%s)",
                [attempt > 100, listed],
            )
            if not stale:
                break
            await asyncio.sleep(_POLL_S)
        else:
            raise ServerError("a WAL sender does not stop", "look for a hung walsender process")
        if sync_replicas.required and not self._is_waiting_enabled:
            # Commits begin to wait when the checkpointer has reloaded, as it does before this.
            await self._session.query("CHECKPOINT", timeout_s=None)
        self._is_waiting_enabled = sync_replicas.required
