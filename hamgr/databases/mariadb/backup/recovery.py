"""Restores a backup into a new directory, and replays the logs in a private server.

That server has no network and no Galera, so it cannot act in the name of the real database. It
repeats the application's schema changes with all privileges, and therefore runs in a sandbox. The
coroutines raise ServerError or OSError.
"""

import asyncio
import re
import shutil
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from msgspec.structs import replace
from pymysql.constants import CR

from hamgr.adapters.process import sandbox
from hamgr.adapters.process.worker_server import run_blocking
from hamgr.adapters.restic import ResticError
from hamgr.databases.backup.programs import execute
from hamgr.databases.backup.scratch import copy_reserve, keeping_free, remove_tree
from hamgr.databases.mariadb import binlog, options
from hamgr.databases.mariadb.backup import applier
from hamgr.databases.mariadb.backup.archive import LogArchive
from hamgr.databases.mariadb.backup.catalog import ArchiveEntry
from hamgr.databases.mariadb.directory import GaleraPosition
from hamgr.databases.mariadb.session import MariadbSession, MariadbStatementError
from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.databases.mysql.settings import arguments
from hamgr.databases.runtime.backup_tasks import Progress
from hamgr.databases.runtime.system import ServerError, last_lines
from hamgr.options.times import format_time
from hamgr.progress import ProgressEstimator

# The directories in the snapshot of a backup.
DATA = "data"
LOGS = "logs"

_EXPORTS = "exports"
"""The only directory whose files a statement can name."""
_FETCHED = "fetched"
"""Has a subdirectory for each snapshot of logs that awaits its turn."""
_FETCHES_MAX = 4
"""A day has up to 1,440 snapshots, and restic takes a second or more of one CPU to begin each."""
_REDO_BYTES = 128 << 20
_PACKET_MAX = "--max_allowed_packet=1G"
_POLL_S = 0.1


def program_error(output: str, _: int) -> ServerError:
    """Return the exception for a failed program of MariaDB. Later errors result from the first."""
    errors = [line for line in output.splitlines() if re.search(r"(?i)(^|\[|\d )error\b", line)]
    return ServerError(last_lines("\n".join(errors[:2]) or output))


def require_space(directory: Path, size: int) -> None:
    """Raise ServerError unless a directory has room for a copy of a database. Blocks."""
    needed = size + _REDO_BYTES + copy_reserve(directory)
    if needed > (free := shutil.disk_usage(directory).free):
        raise ServerError(
            f"a copy of the database needs about {needed >> 20} MB, but {directory} has "
            f"{free >> 20} MB free",
            "free some space",
        )


def backup_position(directory: Path, logs: Path) -> binlog.LogPosition:
    """Return where the backup in a directory ends, with the file's name in `logs`. Blocks."""
    name, offset, *_ = _info_file(directory, "binlog").read_text().split()
    return binlog.LogPosition(logs / Path(name).name, int(offset))


def align_logs(directory: Path) -> None:
    """Make the position and the first log of a prepared backup agree with its data. Blocks.

    Galera suspends commits for mariadb-backup, except on the donor of a state transfer. There, the
    program reads the position at another moment than the data, and a restore would omit or repeat
    the commits in between. Raises ServerError or OSError.
    """
    logs = directory / LOGS
    recovered = GaleraPosition.find("{}:{}", _info_file(directory, "galera").read_text())
    reported = backup_position(directory, logs)
    start = binlog.position_of_data(reported, recovered.number) if recovered else None
    files = binlog.files(logs)
    if start is None or start.file not in files:
        raise ServerError("the binary log lacks the backup's last commit", "repeat the backup")
    _info_file(directory, "binlog").write_text(f"{start.file.name}\t{start.offset}\n")
    for file in files[: files.index(start.file)]:
        file.unlink()


def _info_file(directory: Path, kind: str) -> Path:
    # The prefix depends on the version.
    for file in (directory / DATA).glob(f"*backup_{kind}_info"):
        return file
    raise ServerError(f"the backup lacks its file {kind}_info", "take a new backup")


class PrivateServer:
    """The commands for the restored data below a directory."""

    def __init__(self, settings: MariadbSettings, directory: Path) -> None:
        data = str(directory / DATA)
        socket = str(directory / "mysqld.sock")
        self.settings = replace(settings, data_directory=data, socket=socket, backup=None)
        self.client = ("mariadb", "--no-defaults", f"--socket={socket}", f"--user={settings.user}")
        own = dict.fromkeys(options.OTHER_DIRECTORIES, data) | {
            # Use a separate directory: a starting server deletes the temporary tables that it
            # finds, which could be those of the real server.
            "tmpdir": str(directory),
            "secure_file_priv": str(directory / _EXPORTS),
            "pid_file": str(directory / "mysqld.pid"),
            # Keep the cache small, because the real server needs the node's memory.
            "innodb_buffer_pool_size": "128M",
            "innodb_flush_log_at_trx_commit": "0",
        }
        off = dict.fromkeys(("wsrep_on", "read_only", "general_log", "slow_query_log"), False)
        # Hide the run directories of all services, not only this one's: others can have the same
        # user, and keep their secrets there.
        run = settings.run_directory
        real = Path(settings.data_directory)
        hidden = {real, run, *run.parent.glob("hamgr*")}
        # Keep the TLS files visible, because the server does not start without them.
        certificates = real.glob("*.pem")
        self.command = (
            *sandbox.command(directory, sorted(hidden), certificates),
            *(settings.program, *options.offline(self.settings)),
            *arguments({**own, **off, **applier.server_options(directory)}),
            *("--skip_log_bin", "--skip_log_error", _PACKET_MAX),
        )


class LogRecovery:
    """One restore. `target` is a whole second, or None for the end of the chain."""

    def __init__(
        self, archive: LogArchive, chain: Sequence[ArchiveEntry], target: int | None
    ) -> None:
        self._archive = archive
        self._chain = chain
        self._target = target

    async def run(
        self,
        directory: Path,
        progress: Progress,
        finish: Callable[[MariadbSession], None] = lambda session: None,
    ) -> PrivateServer:
        """Leave a cleanly stopped database in DATA. The blocking `finish` can use its server."""
        await run_blocking(lambda: require_space(directory, self._chain[0].size))
        server = PrivateServer(self._archive.settings, directory)
        work = self._recover(server, directory, progress, finish)
        await keeping_free(copy_reserve(directory), [directory], work)
        return server

    async def _recover(
        self,
        server: PrivateServer,
        directory: Path,
        progress: Progress,
        finish: Callable[[MariadbSession], None],
    ) -> None:
        progress(f"restoring backup {self._chain[0].label}")
        await self._fetch(self._chain[0], directory)
        await run_blocking((directory / _EXPORTS).mkdir)
        # Have the kernel kill the server if this process dies. The server ignores the signal that
        # `execute` uses for that.
        argv = ("setpriv", "--pdeathsig", "KILL", "--", *server.command)
        # A donor's backup can contain transactions in the middle of their commit, with which the
        # server refuses to start. Roll them back: they follow the position of `align_logs`, so the
        # logs repeat them. Ignore the exit status, which is 1 if a second transactional engine is
        # installed; the next start reports any real fault.
        with suppress(ServerError):
            await execute(*argv, "--bootstrap", "--tc_heuristic_recover=ROLLBACK", timeout_s=None)
        process = asyncio.create_task(execute(*argv, timeout_s=None, error=program_error))
        try:
            with closing(MariadbSession(server.settings, None)) as session:
                while not await run_blocking(lambda: _answers(session)):
                    if (await asyncio.wait([process], timeout=_POLL_S))[0]:
                        raise ServerError(f"the restored data is unusable: {process.exception()}")
                await self._replay_chain(session, directory, progress)
                await run_blocking(lambda: finish(session))
                with suppress(MariadbStatementError):  # The server may end the session first.
                    await run_blocking(lambda: session.query("SHUTDOWN"))
            await process
        finally:
            if process.cancel():
                await asyncio.wait([process])

    async def _replay_chain(
        self, session: MariadbSession, directory: Path, progress: Progress
    ) -> None:
        """Replay the logs up to the target, and fetch the next ones meanwhile."""
        chain = self._chain
        fetched = directory / _FETCHED
        await run_blocking(fetched.mkdir)
        fetches: dict[int, asyncio.Task[None]] = {}
        estimator = ProgressEstimator("files")
        try:
            for number, entry in enumerate(chain):
                measured = estimator.update(number, len(chain))
                progress(f"replaying logs: {number * 20 // len(chain) * 5}%", measured)
                if number:
                    await fetches.pop(number)
                    await run_blocking(partial((fetched / str(number)).rename, directory / LOGS))
                for later in range(len(chain))[number + 1 :][:_FETCHES_MAX]:
                    if later not in fetches:
                        fetch = self._fetch(chain[later], fetched / str(later))
                        fetches[later] = asyncio.create_task(fetch)
                if await self._replay(session, entry, directory):
                    break
        finally:
            # Ignore the errors of these fetches, because the restore does not need their logs.
            for task in fetches.values():
                task.cancel()
            await asyncio.gather(*fetches.values(), return_exceptions=True)
        await run_blocking(lambda: remove_tree(fetched))

    async def _fetch(self, entry: ArchiveEntry, target: Path) -> None:
        try:
            restore = ("restore", "--no-lock", "--verify", f"--target={target}", entry.id)
            await self._archive.run(*restore, timeout_s=None)
        except ResticError as error:
            damaged = f"backup {entry.label} is damaged or unreadable; choose another with --backup"
            if entry.start:
                at = format_time(entry.time)
                damaged = f"the logs up to {at} are damaged or unreadable; choose an earlier time"
            raise ServerError(f"{damaged}, and take a new backup: {error}") from None

    async def _replay(self, session: MariadbSession, entry: ArchiveEntry, directory: Path) -> bool:
        """Apply and remove the fetched logs. Return whether they have reached the target."""
        logs = directory / LOGS

        def select() -> tuple[int, list[Path], bool]:
            start = (
                binlog.locate(logs, entry.start)
                if entry.start
                else backup_position(directory, logs)
            )
            end = binlog.locate(logs, entry.end)
            if not (start and end and start.file == binlog.files(logs)[0]):
                raise ServerError(
                    f"snapshot {entry.id[:8]} is incomplete", "choose an earlier time"
                )
            files = binlog.truncate(logs, end)
            stop = None if self._target is None else binlog.first_since(start, files, self._target)
            return start.offset, binlog.truncate(logs, stop) if stop else files, bool(stop)

        offset, files, has_reached = await run_blocking(select)
        await applier.apply(session, directory, files, offset)
        await run_blocking(lambda: shutil.rmtree(logs))
        return has_reached


def _answers(session: MariadbSession) -> bool:
    try:
        return bool(session.query("SELECT 1"))
    except MariadbStatementError as error:
        if error.number != CR.CR_CONN_HOST_ERROR:
            raise
        return False
