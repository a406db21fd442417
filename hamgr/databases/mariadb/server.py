"""Observes and changes one MariaDB server.

Galera joins a cluster only while the server starts. A member outside the cluster therefore runs
without Galera and without a network, read-only, and restarts to bootstrap or join.
"""

import asyncio
import secrets
import shutil
import socket
import time
from collections import defaultdict
from collections.abc import Hashable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace
from pymysql.constants import CR, ER

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.bootstrap import transactions
from hamgr.databases.bootstrap.data_record import Comparison, DataPosition, DataRecord
from hamgr.databases.bootstrap.membership import (
    AWAITS_COPY,
    WORKING,
    BootstrapObservation,
    BootstrapReport,
    BootstrapStep,
    ServerPhase,
)
from hamgr.databases.mariadb import adoption, binlog, checks, options, provider, state
from hamgr.databases.mariadb.directory import DataDirectory, GaleraPosition, Usage
from hamgr.databases.mariadb.lock_wait import SchemaLockWait
from hamgr.databases.mariadb.rejoin_guard import RejoinGuard
from hamgr.databases.mariadb.session import SYSTEM_USER, MariadbSession, MariadbStatementError
from hamgr.databases.mariadb.settings import ARBITRATOR_NAME, MariadbSettings, parse
from hamgr.databases.mariadb.state import GaleraState
from hamgr.databases.mariadb.suspicion import SuspectTimeout
from hamgr.databases.mariadb.unreplicated import UnreplicatedTables
from hamgr.databases.mariadb.upgrade import upgrade_tables
from hamgr.databases.mariadb.writer import WriterRole
from hamgr.databases.mysql.diagnosis import SERVER_FAULTS, schema_change_details
from hamgr.databases.mysql.settings import arguments
from hamgr.databases.runtime import schema_change
from hamgr.databases.runtime.identity import Identity, authority_secrets
from hamgr.databases.runtime.inspection import Inspection
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import ServerError, last_lines, run
from hamgr.databases.runtime.unit_client import UnitClient
from hamgr.databases.self_electing.evidence import CommitBlockedError
from hamgr.databases.self_electing.server import SelfElectingServer
from hamgr.files import write_file
from hamgr.model.database.details import copy_details
from hamgr.model.database.summary import CONNECTIONS_EXHAUSTED, TRANSACTIONS, WARNING

NO_QUORUM_S = 10.0
"""How long a member waits for its component to merge again, before it restarts."""
APPLY_STALL_S = 2.6
"""The observed time without progress after which a replica is ineligible (rule M20). An idle
member sees its queue up to 0.4 s later than a busy one."""
_CAUGHT_UP = 16
"""The length of the queue at which such a replica is eligible again."""
_POLL_S = 0.05
_COPY_RESERVE_MB = 64
"""The room that a full copy needs in addition to the tables, the redo log and the cache."""
_PINNED_WEIGHT = 3
"""The votes with which one member has a majority beside two others (rule M30)."""
_REJECTED_COPIES_MAX = 2
"""The donor itself may lack a table's files, so the next such copy is used, with a warning."""
_STANDALONE = "standalone-"
_CLIENT_SETTINGS = (
    *("character_set_server", "have_ssl", "lower_case_table_names", "max_allowed_packet"),
    *("require_secure_transport", "skip_name_resolve", "sql_mode", "time_zone"),
)
_CHECKSUMS = ", ".join(f"CRC32(@@global.{name})" for name in _CLIENT_SETTINGS)
_MEASURE = f"""
SELECT @@log_bin_basename, variable_value >= @@max_connections, CONCAT_WS(' ', {_CHECKSUMS})
FROM information_schema.global_status WHERE variable_name = 'threads_connected'
"""


class Staged(NamedTuple):
    """Restored data on the file system of the data directory."""

    directory: Path
    transactions: str
    """What the restore adds to the transactions of the data that it replaces."""


class MariadbServer(SelfElectingServer):
    """A member of a Galera cluster."""

    settings: MariadbSettings
    lock_file = "aria_log_control"
    pauses_for_schema_changes = True
    has_change_test = True

    def __init__(self, configure: Configure, unit: UnitClient) -> None:
        super().__init__(configure, unit)
        self.guard = RejoinGuard(self.settings.run_directory)
        self.role = WriterRole(self.settings, configure.node, self.guard)
        self.suspicion = SuspectTimeout(self.settings)
        self.lock_wait = SchemaLockWait()
        self.state = GaleraState()
        """The last observation of a member."""
        self.is_stalled = False
        """The replica has stopped applying, and has not caught up since."""
        self.staged: Staged | None = None
        """The data for a restore. It is None again when it has been installed."""
        self._directory = DataDirectory(self.data)
        self._unreplicated = UnreplicatedTables(self.data)
        self._identity = Identity(self.settings.run_directory / "tls")
        self._cache_marker = self.settings.run_directory / "cache-intact"
        """Exists if the last member has worked, and the machine has not been restarted since."""
        self._observer = MariadbSession(self.settings)
        self._maintainer = MariadbSession(self.settings)
        self._committer = MariadbSession(self.settings, None, is_local=False)
        self._seen = BootstrapObservation()
        self._position = self._durable = GaleraPosition()
        """The end of the data, and a position that this member has flushed as the writer."""
        self._refused_at = GaleraPosition()
        """The end of the data when a test commit last failed."""
        self._ancestors: defaultdict[str, str] = defaultdict(str)
        self._certificate = ""
        self._source_mb = self._pid_with_data = 0
        self._copied_bytes = 0
        self._client_settings: dict[str, int] = {}
        self._binary_log = self._upgrade_error = ""
        self._space_error = ""
        """Why the present join cannot make a full copy."""
        self._incomplete: set[str] = set()
        """The tables that lacked files at the last join, and still do."""
        self._rejected_copies = 0
        """The full copies that have lacked such files since the member last worked."""
        self._is_joining = False
        self._needs_copy = False
        """Galera has begun a full copy since the member last worked."""
        self._usage = Usage()
        self._external_tables: list[str] = []
        self._scanned_at = -float("inf")
        self._progress: tuple[Hashable, float] = None, 0.0
        self._transferred: Hashable = None

    def configure(self, configure: Configure) -> None:
        """Use a new configuration."""
        super().configure(configure)
        self.settings = parse(configure.settings)

    @staticmethod
    def error_in(line: str) -> str:
        """Return the error that a line of the log reports, or ""."""
        return line.partition("[ERROR] ")[2]

    def outside_pid(self) -> int:
        """Return the ID of a server that neither hamgr nor its installer has started, or 0."""
        pid = super().outside_pid()
        return 0 if pid and self.has_argument("--bootstrap") else pid

    def _check_supported(self) -> None:
        for _, message, remedy in adoption.unsupported(self.settings):
            raise ServerError(f"{message}", f"{remedy}")

    def volumes(self) -> list[Path]:
        """Return the data directory, and that of the binary log."""
        return [self.data, *([(self.data / self._binary_log).parent] if self._binary_log else [])]

    async def inspect(self) -> Inspection:
        """Describe a server that hamgr did not start."""
        with closing(MariadbSession(self.settings, adoption.QUERY_S)) as session:
            return adoption.inspect(self.settings, session.query)

    def observe(self) -> BootstrapObservation:
        """Return the state of the running server."""
        seen = BootstrapObservation()
        member = GaleraState()
        command_line = self.command_line()
        try:
            if self.outside_pid():
                seen = self._observe_standalone()
            elif options.RECOVER in command_line:
                seen = BootstrapObservation(problem="recovering the data")
            elif options.READ_ONLY_DATA in command_line:
                seen = self._observe_outside()
            elif "--wsrep_on=ON" in command_line:
                member = state.update(self._observer, self.state)
                seen = replace(self._observe_member(member), is_writable=member.is_writable)
        except MariadbStatementError as error:
            if error.number != CR.CR_CONN_HOST_ERROR:
                raise
            if self.has_argument("--wsrep_on=ON"):
                seen = self._observe_transfer()
        finally:
            self._seen = seen
            self.state = member
        return replace(seen, unreplicated=self._unreplicated.marks)

    def is_unchanged(self) -> bool:
        """Test the component and the writer's role. A member with a queue may be stalling."""
        if self.state.queued or self.role.is_blocked:
            return False
        try:
            return state.is_current(self._observer, self.state)
        except MariadbStatementError as error:
            if error.number != CR.CR_SERVER_LOST:
                return False
            # `observe` would wait for the timeout a second time before it reports the silence.
            self._seen = BootstrapObservation()
            self.state = GaleraState()
            raise

    def _observe_standalone(self) -> BootstrapObservation:
        if (pid := self.pid()) != self._pid_with_data:  # Each query can add a line to its log.
            with suppress(MariadbStatementError):
                if not self._observer.query(checks.HAS_DATA, self.settings.user):
                    return BootstrapObservation(phase=ServerPhase.FAILED)
                self._pid_with_data = pid
        return BootstrapObservation(
            phase=ServerPhase.FAILED, transactions=f"{_STANDALONE}{self.config.node}:1"
        )

    def _observe_outside(self) -> BootstrapObservation:
        session = self._observer
        [(text, token)] = session.query("SELECT @@wsrep_node_name, @@wsrep_cluster_name")
        self._position = GaleraPosition.find("{}:{}", text) or GaleraPosition()
        known = self._transactions()
        self._unreplicated.load()
        if known:
            is_standalone = self._directory.has_run_standalone()
        else:
            is_standalone = bool(session.query(checks.HAS_DATA, self.settings.user))
        if is_standalone:
            replaced = self._directory.replaced_transactions()
            known = transactions.union((known, replaced, f"{_STANDALONE}{token}:1"))
        names = () if is_standalone else self._last_component()
        return BootstrapObservation(phase=ServerPhase.OUTSIDE, transactions=known, component=names)

    def _last_component(self) -> tuple[str, ...]:
        """Return the members for rule M17, or none if a dump has replaced Galera's tables."""
        start, names = state.stored_component(self._observer)
        history = self._position.history
        if start.history != history or start.number < self._directory.newest_component(history):
            return ()
        return tuple(sorted(names - {ARBITRATOR_NAME}))

    def _observe_member(self, member: GaleraState) -> BootstrapObservation:
        if not (member.has_quorum or member.is_joining):
            is_over = self._unchanged_s("no quorum", member.committed) > NO_QUORUM_S
            phase = ServerPhase.FAILED if is_over else ServerPhase.RECOVERING
            return BootstrapObservation(
                phase=phase, problem="the member is not in a primary component"
            )
        if not member.is_ready:
            threads = self._observer.threads()
            applying = (e.seconds for e in threads if e.user == SYSTEM_USER and e.statement)
            return self._observe_transfer(member.committed, *applying)
        if self._seen.phase not in WORKING:
            self.is_starting = False  # The idle server must not be killed during a long flush.
            if table := self._omitted_table():
                problem = f"the copy lacks the files of the table {table}; hamgr copies again"
                return BootstrapObservation(phase=ServerPhase.FAILED, problem=problem)
            self._rejected_copies = 0
            self._directory.finish()
            self._cache_marker.touch()
            self._unreplicated.load()
            self._incomplete = self._directory.incomplete_tables()
            self._space_error = ""
            self._needs_copy = False
            self._is_joining = False
        self._position = GaleraPosition(member.history, member.committed)
        idle_s = self._unchanged_s(member.committed, member.queued > 0)
        has_stopped = member.queued > 0 and idle_s > APPLY_STALL_S
        is_catching_up = self.is_stalled and member.queued > _CAUGHT_UP
        self.is_stalled = not member.is_writable and (has_stopped or is_catching_up)
        is_writer = member.is_writable and not member.is_other(member.claim.member)
        purged = GaleraPosition(member.history, min(member.first_cached - 1, member.committed))
        seen = BootstrapObservation(
            phase=ServerPhase.PRIMARY if is_writer else ServerPhase.REPLICA,
            transactions=self._transactions(),
            system=member.cluster,
            term=max(member.claim.term, 1),
            component=tuple(sorted({*member.component.values()} - {ARBITRATOR_NAME})),
            has_arbitrator=ARBITRATOR_NAME in member.component.values(),
            size_mb=self._usage.table_bytes >> 20,
            is_only_vote=member.votes == 1,
            purged=purged.transactions,
            client_settings=self._client_settings,
            awaits_copy=self.awaits_copy(),
            lists_evicted=member.lists_evicted,
        )
        if self.is_stalled or (self.role.is_blocked and not is_writer):
            problem = "applying has stalled; check the node's disk, table locks and schema changes"
            return replace(seen, phase=ServerPhase.RECOVERING, problem=problem)
        return seen

    def _omitted_table(self) -> str:
        """Return a table for whose missing files the new copy counts as failed, or "" (M24)."""
        if self._rejected_copies >= _REJECTED_COPIES_MAX or not self._directory.is_incomplete():
            return ""
        return min(self._directory.incomplete_tables(), default="")

    def _observe_transfer(self, *progress: Hashable) -> BootstrapObservation:
        usage = self._scan(every_s=2)
        if self._transferred != (usage, progress) or not self.is_starting:
            self._transferred = usage, progress
            self.start_progress.reset()
        self.is_starting = True  # An earlier worker may have started the server.
        if progress or not self._directory.is_incomplete():
            return BootstrapObservation(problem="catching up with the cluster" if progress else "")
        if self._space_error:
            return BootstrapObservation(phase=ServerPhase.FAILED, problem=self._space_error)
        self._copied_bytes = usage.table_bytes
        total = f" of about {self._source_mb}" if self._source_mb else ""
        return BootstrapObservation(
            is_copying=True, problem=f"copied {usage.table_bytes >> 20}{total} MB"
        )

    def transfer_details(self) -> dict[str, str]:
        """Return the progress of a running state transfer, as far as it is known."""
        member = self.state
        if (member.has_quorum or member.is_joining) and not member.is_ready:
            # Applying what was committed during a long copy can outlast an operation's timeout.
            return {"copy_progress": f"caught up to transaction {member.committed}"}
        if not (self._seen.is_copying and self._source_mb):
            return {}
        return copy_details(self._copied_bytes, self._source_mb << 20)

    def hung_start_remedy(self) -> str:
        """Add the ports of the state transfer."""
        first = self.settings.ports[1]
        last = self.settings.ports[-1]
        return f"check the TCP ports {first} to {last}, and {super().hung_start_remedy()}"

    def _unchanged_s(self, *values: Hashable) -> float:
        """Return for how long all observations of this process have passed the same values."""
        if (key := (self.pid(), *values)) != self._progress[0]:
            self._progress = key, time.monotonic()
        return time.monotonic() - self._progress[1]

    def _scan(self, every_s: float) -> Usage:
        if time.monotonic() - self._scanned_at > every_s:
            self._usage = self._directory.usage()
            self._external_tables = self._directory.external_tables()
            self._scanned_at = time.monotonic()
        return self._usage

    def _transactions(self) -> str:
        history = self._position.history
        if not self._ancestors[history] and (stored := state.ancestors(self._observer, history)):
            self._ancestors[history] = stored
        return transactions.union((self._position.transactions, self._ancestors[history]))

    def compare(self, seen: BootstrapObservation, record: DataRecord) -> Comparison:
        """Compare the sets of transactions, whose histories also identify the database."""
        own = self._position
        known = seen.transactions
        missing = transactions.subtract(record.position.text, known)
        if seen.phase in WORKING:  # A primary component delivers its history to all members.
            missing = transactions.subtract(
                missing, GaleraPosition(own.history, 2**63).transactions
            )
        position = DataPosition((transactions.count(known),), known)
        if seen.phase is ServerPhase.PRIMARY:
            durable = self._durable if self._durable.history == own.history else GaleraPosition()
            count = transactions.count(self._ancestors[own.history]) + durable.number
            position = DataPosition((count,), durable.transactions)
        return Comparison(record, not missing, position)

    def prove_commit(self) -> None:
        """Commit a write. That also flushes all transactions that were visible before it."""
        before = self._position
        try:
            state.write(self._committer, state.HEARTBEAT)
        except MariadbStatementError as error:
            # Clients can still commit if only hamgr's table is locked.
            is_unchanged = before == self._refused_at
            self._refused_at = before
            if is_unchanged and error.number == ER.LOCK_WAIT_TIMEOUT:
                raise CommitBlockedError(str(error)) from None
            raise
        self._durable = before

    def log_in(self) -> str:
        """Open a new session, and return why a working server refuses it, or ""."""
        try:
            with closing(MariadbSession(self.settings)) as session:
                session.query("SELECT 1")
        except MariadbStatementError as error:
            if error.number in SERVER_FAULTS:
                raise
            return str(error)
        return ""

    async def start(self) -> None:
        """Create or recover the data, and start the server outside the cluster."""
        self.lock_wait.end()
        await run_blocking(self._check_supported)
        await self._initialize()
        await run_blocking(self._directory.make_tablespaces_synchronous)
        logs = await run_blocking(lambda: binlog.files(self.data))
        position = await self._recover()
        # A state transfer could repeat an interrupted schema change in the log, so only a member
        # without peers continues its logs after a crash.
        if logs and len(self.config.policy.members) == 1:
            await run_blocking(lambda: self._continue_log(logs[-1], position))
        if self.settings.backup is None:  # Later logs would seem to continue these.
            await run_blocking(lambda: self._directory.remove(f"{options.BINARY_LOG}.*"))
        # The two names are unused without Galera, and let a later worker read these values.
        values = f"--wsrep_node_name={position}", f"--wsrep_cluster_name={secrets.token_hex(8)}"
        outside = "--wsrep_on=OFF", "--skip_log_bin", options.READ_ONLY_DATA, *values
        await self.launch([*await run_blocking(lambda: options.offline(self.settings)), *outside])

    def _continue_log(self, last: Path, position: GaleraPosition) -> None:
        # An error must not prevent the start. It leaves a gap, which a new backup ends.
        with suppress(OSError):
            if self._directory.has_only_transactional_tables():
                binlog.close_if_complete(last, position.number)

    def is_initialized(self) -> bool:
        """Return whether the directory has a database. A restored backup can lack `lock_file`."""
        return (self.data / "mysql/global_priv.frm").exists() or super().is_initialized()

    def set_aside(self) -> None:
        """Keep the previous data instead of an incomplete copy."""
        self._roll_back()
        super().set_aside()

    def _roll_back(self) -> None:
        self._directory.roll_back(self.entries())

    async def _initialize(self) -> None:
        await run_blocking(self._roll_back)
        directory = self._directory
        settings = self.settings
        if await run_blocking(lambda: directory.is_incomplete() or not self.is_initialized()):
            await run_blocking(lambda: directory.begin_creation(self.entries()))
            await run(
                checks.INSTALLER,
                f"--defaults-file={settings.config_file}",
                *arguments(settings.parameters),
                *(f"--datadir={self.data}", f"--auth-root-socket-user={settings.user}"),
                *("--cross-bootstrap", "--skip-test-db", "--skip-log-bin", "--wsrep_on=OFF"),
            )
        await run_blocking(directory.finish)

    async def _recover(self) -> GaleraPosition:
        """Run the crash recovery, and return the position of the data."""
        log = self.settings.run_directory / "recovery.log"
        log.unlink(missing_ok=True)
        recovery = await run_blocking(lambda: options.recovery(self.settings, self.config))
        await self._unit.start([self.settings.program, *recovery, f"--log_error={log}"])
        self.begin_start()
        while await run_blocking(self.pid):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        text = log.read_text(errors="replace") if log.exists() else await self._unit.journal()
        if (position := GaleraPosition.find("Recovered position: {}:{}", text)) is None:
            errors = [error for line in text.splitlines() if (error := self.error_in(line))]
            cause = last_lines("\n".join(errors[:3]) or text)
            raise ServerError(f"the server cannot open its data: {cause} (see {log})")
        saved = await run_blocking(self._directory.saved_position)
        if saved.history == position.history and saved.number >= max(position.number, 0):
            return saved
        if not self._cache_marker.exists():  # The kernel keeps the cache of a crashed process.
            await run_blocking(self._directory.discard_cache)
        return position

    async def enter(self, step: BootstrapStep) -> None:
        """Restart the server as a member, and wait until it works."""
        if step.source is None:
            await self._bootstrap(step)
        else:
            await self._join(step.source)

    async def _bootstrap(self, step: BootstrapStep) -> None:
        known = self._seen.transactions
        position = self._position
        await run_blocking(lambda: self._check_absent(step))
        # Galera would take other data with the same transaction numbers for the same (rule M18).
        is_new = step.is_forced or _STANDALONE in transactions.subtract(
            known, self._ancestors[position.history]
        )
        # The other members of the last component may have later transactions, if `hamgr recover`
        # has removed them.
        alone = (self.config.node,)
        if known and self.config.policy.members == alone and self._seen.component != alone:
            is_new = True
        await self.stop()
        if step.is_restore and (staged := self.staged):
            is_new = True
            known = transactions.union((known, staged.transactions))
            await run_blocking(lambda: self._install(staged.directory, known))
        if is_new:
            position = GaleraPosition()
            await run_blocking(self._directory.discard_cache)
        await run_blocking(lambda: self._directory.permit_bootstrap(position))
        # With a new name, no leftover of the former cluster can connect, such as its arbitrator.
        await self._run_member(f"hamgr-{secrets.token_hex(8)}", position, ["--wsrep_new_cluster"])
        if is_new:
            self._ancestors[self._position.history] = known
            await run_blocking(self._save_ancestors)
        await run_blocking(self._directory.forget_standalone)

    def _install(self, directory: Path, known: str) -> None:
        self._unreplicated.copy_to(directory)
        self._directory.commit_restore(directory, self.entries(), self.kept_name(), known)
        self.staged = None
        self._roll_back()

    def _check_absent(self, step: BootstrapStep) -> None:
        for node in step.absent:
            address = self.config.addresses[node][0], self.settings.group_port
            with suppress(OSError), socket.create_connection(address, timeout=1):
                raise ServerError(
                    f"not bootstrapping, because the server on {node} may be in a cluster",
                    "stop it, or start hamgr there",
                )

    def _save_ancestors(self) -> None:
        history = self._position.history
        with closing(MariadbSession(self.settings, None, is_local=False)) as session:
            statement = "REPLACE hamgr.history VALUES (%s, %s)"
            state.write(session, statement, history, self._ancestors[history])

    async def _join(self, source: BootstrapReport) -> None:
        position = self._position
        self._source_mb = source.server.size_mb
        has_data = bool(self._seen.transactions)
        # Only the donor knows whether a member with data needs a full copy, and thus any space.
        self._space_error = await run_blocking(self._lack_of_space)
        if self._space_error and (self._needs_copy or not has_data):
            raise ServerError(self._space_error)
        await self.stop()
        await run_blocking(self._discard_unfit_cache)
        await run_blocking(lambda: self._directory.begin_join(self.entries() if has_data else ()))
        self._is_joining = True
        try:
            # The comma lets Galera use another donor if this one is busy.
            await self._run_member(
                source.server.system,
                position,
                [f"--wsrep_sst_donor={source.node},"],
                votes=not source.server.is_only_vote,  # Rule M22
            )
        except ServerError:
            if await run_blocking(self._directory.is_incomplete):
                self._needs_copy = True
                self.kill()
                await self.stop()
                if await run_blocking(self._omitted_table):
                    self._rejected_copies += 1
                await run_blocking(self._roll_back)  # No start would follow on a full disk.
            raise

    def _default_cache_mb(self) -> int:
        """Return the size of a new cache. A member without peers has no use for a large one."""
        if len(self.config.policy.members) == 1:
            return options.CACHE_MIN_MB
        data_mb = max(self._directory.usage().table_bytes >> 20, self._source_mb)
        free_mb = (shutil.disk_usage(self.data).free >> 20) + self._directory.cache_mb()
        return options.default_cache_mb(data_mb, free_mb)

    def _discard_unfit_cache(self) -> None:
        """Let a joiner begin a cache of the right size.

        A founder keeps its cache, because the other members have no other one to catch up from.
        """
        is_default = "gcache.size" not in self.settings.provider_options
        if is_default and self._directory.cache_mb() != self._default_cache_mb():
            self._directory.discard_cache()

    def _lack_of_space(self) -> str:
        """Return why a full copy does not fit beside the present data, or ""."""
        needed = self._source_mb + _COPY_RESERVE_MB
        needed += sum(path.stat().st_size for path in self.data.glob("ib_logfile0")) >> 20
        if not (self.data / "galera.cache").exists():
            default = f"{self._default_cache_mb()}M"
            size = str(self.settings.provider_options.get("gcache.size", default))
            needed += int(size[:-1]) * (1024 if size.endswith("G") else 1)
        if (free := shutil.disk_usage(self.data).free >> 20) >= needed:
            return ""
        return (
            f"a full copy needs about {needed} MB beside the old data, but {self.data} has "
            f"{free} MB free; free some space, or put the node in standby and empty the directory"
        )

    async def _run_member(
        self, cluster: str, position: GaleraPosition, extra: Sequence[str], *, votes: bool = True
    ) -> None:
        settings = self.settings
        files = (self._identity.ca_file, self._identity.pem_file)
        self._certificate = self._identity.renew(self.config, authority_secrets(self.config))
        file = settings.run_directory / "member.cnf"
        write_file(file, options.option_file(settings, *files).encode(), durable=False)
        self._cache_marker.unlink(missing_ok=True)
        cache_mb = await run_blocking(self._directory.cache_mb)
        cache_mb = cache_mb or await run_blocking(self._default_cache_mb)
        await self.launch(
            [
                f"--defaults-file={file}",
                *await run_blocking(lambda: options.common_for_member(settings)),
                *options.member(settings, self.config, *files, votes=votes, cache_mb=cache_mb),
                f"--wsrep_cluster_name={cluster}",
                f"--wsrep_cluster_address={options.cluster_address(settings, self.config)}",
                f"--wsrep_start_position={position}",
                self.guard.install(),
                *extra,
            ],
            prefix=provider.command(settings.provider),
        )
        while self._seen.phase not in (*WORKING, ServerPhase.FAILED):
            if not await run_blocking(self.pid):
                raise ServerError(await self.exit_error())
            await asyncio.sleep(_POLL_S)
        if self._seen.phase not in WORKING:
            raise ServerError(self._seen.problem)
        await run_blocking(self._take_vote)
        await run_blocking(self._directory.make_tablespaces_synchronous)  # They may be a new copy.
        await run_blocking(lambda: self._scan(every_s=0))
        try:
            await upgrade_tables(settings, await run_blocking(self._version))
            self._upgrade_error = ""
        except (ServerError, OSError) as error:
            self._upgrade_error = (
                f"{error}; remove the cause, and run `hamgr group restart --database`"
            )

    def _version(self) -> str:
        with closing(MariadbSession(self.settings)) as session:
            return str(session.query("SELECT @@version")[0][0])

    def _take_vote(self) -> None:
        policy = self.config.policy
        node = self.config.node
        # Removed members can outlast the pin, and their failure must not stop the only one.
        has_former_members = policy.members == (node,) and len(self.state.component) > 1
        weight = _PINNED_WEIGHT if policy.pinned_to == node or has_former_members else 1
        has_weight = "SELECT 1 WHERE INSTR(@@wsrep_provider_options, %s)"
        with closing(MariadbSession(self.settings)) as session:
            if not session.query(has_weight, f"pc.weight = {weight};"):
                state.set_provider_option(session, f"pc.weight={weight}")

    async def stop(self) -> None:
        """Shut the server down. Kill a joining one, which would first wait for its transfer."""
        if self._is_joining or self._seen.is_copying:
            self.kill()  # After an incomplete copy, the previous data returns (rule M24).
        self._is_joining = False
        await super().stop()

    async def leave(self) -> None:
        """Stop the server."""
        await self.stop()

    def switch_over(self) -> None:
        """Make this member the writer."""
        if self.awaits_copy():
            raise ServerError(AWAITS_COPY)
        self.role.take()

    def awaits_copy(self) -> bool:
        """Return whether restored data must be copied before a commit (rule M29). Blocks."""
        return self._directory.awaits_copy()

    def end_wait_for_copy(self) -> None:
        """Let this member become the writer. Blocks, and raises OSError."""
        self._directory.end_wait_for_copy()

    def maintain(self) -> None:
        """Restore the settings and the history if someone has changed them."""
        session = self._maintainer
        history = self._position.history
        [present] = session.query("SELECT " + ", ".join(f"@@{name}" for name in options.DURABLE))
        for (name, value), found in zip(options.DURABLE.items(), present, strict=True):
            if found != value:
                session.query(f"SET GLOBAL {name} = %s", value)
        if self.state.votes != len(self.state.component) or self.config.policy.pinned_to:
            self._take_vote()
        has_ancestors = self._seen.phase is ServerPhase.PRIMARY and self._ancestors[history]
        if has_ancestors and not state.ancestors(session, history):
            self._save_ancestors()

    def renew_certificates(self) -> None:
        """Have Galera load the certificates of the current cluster keys."""
        if self.state.cluster:
            version = self._identity.renew(self.config, authority_secrets(self.config))
            if version != self._certificate:
                state.set_provider_option(self._maintainer, "socket.ssl_reload=1")
                self._certificate = version

    def measure(self) -> dict[str, str]:
        """Return the lag, the transactions and a warning. Also take note of changes."""
        start, _ = state.stored_component(self._maintainer)
        if start.history == self.state.history:
            self._directory.record_component(start)
        self._scan(every_s=30)
        [(log, is_full, checksums)] = self._maintainer.query(_MEASURE)
        values = map(int, checksums.split())
        self._binary_log = log or ""
        self._client_settings = dict(zip(_CLIENT_SETTINGS, values, strict=True))
        member = self.state
        details = {"lag_transactions": str(member.queued), TRANSACTIONS: str(member.local_commits)}
        # Unlike `maintain`, this also runs in maintenance, when a schema is often loaded anew.
        if refused := self._directory.make_tablespaces_synchronous():
            details[WARNING] = str(checks.unsynchronized(min(refused)).finding)
        if self._external_tables:
            details[WARNING] = str(checks.external_table(self._external_tables[0]).finding)
        self._unreplicated.poll(member.member if member.is_writable else "")
        if member.is_writable and (table := self._unreplicated.table):
            details[WARNING] = (
                f"the table {table} does not use InnoDB, so the replicas can lack its rows; "
                "convert the tables that `hamgr doctor` lists, and then run "
                "`hamgr database reinit` for each replica"
            )
        self._incomplete = self._incomplete and self._directory.incomplete_tables()
        if self._incomplete:
            details[WARNING] = (
                f"the files of the table {min(self._incomplete)} are missing; move the group if "
                "this member is the writer, and run `hamgr database reinit` for the member"
            )
        if self._upgrade_error:
            details[WARNING] = self._upgrade_error
        if member.is_unlisted:
            details[WARNING] = state.UNLISTED
        if member.is_writable and member.votes < len(member.component):
            details[WARNING] = (
                "a member has no vote yet; if none is joining, run `hamgr group restart --database`"
            )
        if is_full:
            details[WARNING] = CONNECTIONS_EXHAUSTED
        return details | self._blocking_schema_change(member)

    def _blocking_schema_change(self, member: GaleraState) -> dict[str, str]:
        """Return the details of a writer whose commits all wait for a schema change, or none."""
        threads = self._maintainer.threads() if member.is_writable else []
        threads.sort(key=lambda each: -each.seconds)
        self.lock_wait.observe(threads, member.committed)
        slow = ((e.id, e.statement) for e in threads if e.seconds >= schema_change.WAIT_S)
        details = schema_change_details(slow)
        waiting = next((each for each in threads if each.id == self.lock_wait.session), None)
        if details and waiting:
            remedy = (
                "it waits for a table lock, so end the session that has run LOCK TABLES, or hamgr "
                "kills the server after commit_timeout, except in maintenance"
            )
            details[WARNING] = schema_change.describe(waiting.id, waiting.statement, remedy)
        return details
