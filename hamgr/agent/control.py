"""The server for the control socket. `hamgr.control` defines the messages.

The control socket is a Unix stream socket in the run directory that only root can use. A second
socket lets the members of a system group read the status and request actions with a token, and two
more serve `hamgr web`. Line length, number of clients and write time are limited, so that no
client can block the agent or make it use unbounded memory.
"""

import asyncio
import grp
import logging
import os
import socket
import struct
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, assert_never

import msgspec

from hamgr.control import (
    API_SOCKET,
    MONITOR_GROUP,
    MONITOR_SOCKET,
    SOCKET,
    STATUS_GROUP,
    STATUS_SOCKET,
    ActionCommand,
    AgentStatus,
    ApplyCommand,
    ArchiveCommand,
    Attribute,
    AttributesCommand,
    CheckpointCommand,
    CommandError,
    ConfigurationCommand,
    ControlCommand,
    DatabaseCommand,
    DrillCommand,
    ErrorCode,
    ExplainCommand,
    FenceTestCommand,
    FenceTestResult,
    JobCommand,
    LongCommand,
    RebuildCommand,
    RecorderCommand,
    ReloadCommand,
    RequestCommand,
    StatusCommand,
    StopCommand,
    WebState,
    WebStateCommand,
)
from hamgr.model.archive import ArchiveReply, ArchiveRequest
from hamgr.model.database.backups import TaskState
from hamgr.model.database.requests import DatabaseRequest, RequestRefusedError, decode_request
from hamgr.model.drill import DrillReply, DrillStep
from hamgr.model.jobs import JobReply, JobRequest
from hamgr.model.operation import Checkpoint
from hamgr.model.records import ConfigRecord, Request
from hamgr.model.types import GroupName, NodeName
from hamgr.placement.model import Explanation
from hamgr.ports import ReloadNote

LINE_BYTES_MAX = 1 << 20
"""Maximum length of a command. The largest configuration fits even after JSON escaping."""
CLIENTS_MAX = 16
WRITE_TIMEOUT_S = 5.0
"""A client that does not read a reply within this time is disconnected."""
WITHIN_S_MAX = 3600.0
"""Upper limit for the timeout that a client may request."""
PROGRESS_MAX = 100
"""Maximum number of progress messages queued for a slow client. Further ones are dropped."""

ACCEPT_RETRY_S = 1.0
STATUS_LOAD_MAX = 0.05
"""The share of the agent's time that all clients of one status socket together can use."""
STATUS_PAUSE_MIN_S = 0.01
"""The shortest time between two connections or commands on the status socket."""

logger = logging.getLogger("hamgr.control")

Progress = Callable[[str], None]
"""Sends a progress message to the client."""
AttributesHandler = Callable[[AttributesCommand], tuple[Attribute, ...]]
"""Executes an `attributes` command. Raises ValueError if the command is invalid."""


class ControlHandlers(msgspec.Struct, frozen=True, kw_only=True):
    """The handler function for each command of the control socket.

    Handlers that take a `Progress` callback may raise CommandError.
    """

    status: Callable[[], AgentStatus]
    peer_statuses: Callable[[], Awaitable[dict[NodeName, str]]]
    request: Callable[[Request, Progress, float], Awaitable[Request | None]]
    action: Callable[[ActionCommand, Progress, float], Awaitable[Request | None]]
    web_state: Callable[[WebState], None]
    explain: Callable[[GroupName, NodeName], Explanation]
    attributes: AttributesHandler
    stop: Callable[[str], None]
    reload: Callable[[], Awaitable[tuple[ReloadNote, ...]]]
    recorder: Callable[[int], list[dict[str, Any]]]
    configuration: Callable[[], dict[str, Any]]
    apply: Callable[[ConfigRecord, Progress, str], Awaitable[ConfigRecord]]
    rebuild: Callable[[tuple[NodeName, ...], Progress], Awaitable[str]]
    job: Callable[[JobRequest], Awaitable[JobReply | None]]
    archive: Callable[[NodeName, ArchiveRequest], Awaitable[ArchiveReply]]
    drill: Callable[[NodeName, DrillStep], Awaitable[DrillReply | None]]
    checkpoint: Callable[[str, Checkpoint], Awaitable[str]]
    fence_test: Callable[[NodeName, float, Progress], Awaitable[FenceTestResult]]
    database: Callable[[GroupName, str, DatabaseRequest, NodeName], Awaitable[TaskState | None]]
    """See `Services.operate`."""


class _Client:
    """Sends replies to one client of the control socket."""

    def __init__(self, writer: asyncio.StreamWriter, write_timeout_s: float) -> None:
        self._writer = writer
        self._write_timeout_s = write_timeout_s
        # An unread reply in the buffer would keep the descriptor open after the client has left.
        writer.transport.set_write_buffer_limits(0)
        self.must_abort = False
        """The connection must be aborted instead of flushed, for example after a write timeout."""

    async def send(self, reply: dict[str, Any]) -> None:
        self._writer.write(msgspec.json.encode(reply) + b"\n")
        self.must_abort = True
        async with asyncio.timeout(self._write_timeout_s):
            await self._writer.drain()
        self.must_abort = False

    async def send_error(self, code: ErrorCode, message: str) -> None:
        await self.send({"error": message, "code": code})


class ControlServer:
    """Accepts connections on the control socket and passes commands to their handlers."""

    socket_name = SOCKET
    line_bytes_max = LINE_BYTES_MAX
    idle_timeout_s: float | None = None

    def __init__(
        self, run_dir: Path, handlers: ControlHandlers, write_timeout_s: float = WRITE_TIMEOUT_S
    ) -> None:
        self._path = run_dir / self.socket_name
        self._handlers = handlers
        self._write_timeout_s = write_timeout_s
        self._listener: asyncio.Task[None] | None = None
        self._clients: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Start listening. Raises OSError if the socket cannot be created."""
        self._path.unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            os.fchmod(listener.fileno(), 0o600)  # Linux gives this mode to the file.
            listener.bind(str(self._path))
            listener.listen()
        except OSError:
            listener.close()
            raise
        self._listener = asyncio.create_task(self._listen(listener))
        self._listener.add_done_callback(lambda _: listener.close())

    async def close(self) -> None:
        """Stop listening and disconnect all clients."""
        if self._listener is None:
            return
        self._listener.cancel()
        self._path.unlink(missing_ok=True)
        for client in list(self._clients):
            client.cancel()
        await asyncio.gather(self._listener, *self._clients, return_exceptions=True)

    async def _listen(self, listener: socket.socket) -> None:
        """Accept one connection at a time. asyncio's server would accept a flood in one step."""
        while True:
            await self._throttle()
            try:
                connection, _ = await asyncio.get_running_loop().sock_accept(listener)
                streams = await asyncio.open_unix_connection(
                    sock=connection, limit=self.line_bytes_max
                )
            except OSError as error:
                logger.warning("cannot accept a connection on %s: %s", self._path, error)
                await asyncio.sleep(ACCEPT_RETRY_S)
                continue
            task = asyncio.create_task(self._accept(*streams))
            self._clients.add(task)
            task.add_done_callback(self._clients.discard)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        client = _Client(writer, self._write_timeout_s)
        try:
            if len(self._clients) > CLIENTS_MAX:
                await client.send_error(
                    ErrorCode.TOO_MANY_CLIENTS,
                    f"the agent already serves {CLIENTS_MAX} clients; try again later",
                )
            else:
                await self._serve(reader, client)
        except (ConnectionError, TimeoutError, asyncio.CancelledError) as error:
            logger.debug("control socket client disconnected: %r", error)
        except Exception:
            # The lease does not depend on the control socket, so a bug here must not end the agent.
            logger.exception("internal error while handling a command on the control socket")
            client.must_abort = True
        finally:
            if client.must_abort:
                writer.transport.abort()
            else:
                writer.close()

    async def _serve(self, reader: asyncio.StreamReader, client: _Client) -> None:
        while True:
            try:
                async with asyncio.timeout(self.idle_timeout_s):
                    line = await reader.readline()
            except ValueError:
                await client.send_error(
                    ErrorCode.BAD_COMMAND, f"the command is longer than {self.line_bytes_max} bytes"
                )
                return
            if not line:
                return
            await self._throttle()
            try:
                command = msgspec.json.decode(line, type=ControlCommand)
            except (msgspec.DecodeError, RecursionError, UnicodeError) as error:
                await client.send_error(ErrorCode.BAD_COMMAND, f"invalid command: {error}")
                continue
            try:
                await self._execute(command, client)
            except CommandError as error:
                await client.send_error(error.code, str(error))

    async def _throttle(self) -> None:
        """Wait until the next connection or command is due. Root does not wait."""

    async def _execute(self, command: ControlCommand, client: _Client) -> None:
        handlers = self._handlers
        match command:
            case StatusCommand():
                await client.send(self._status_reply(await self._ask_peers(command)))
            case ExplainCommand(group=group, node=node):
                await client.send({"explanation": handlers.explain(group, node)})
            case ConfigurationCommand():
                await client.send(handlers.configuration())
            case WebStateCommand(state=state):
                handlers.web_state(state)
                await client.send({})
            case (
                RequestCommand()
                | ActionCommand()
                | ApplyCommand()
                | RebuildCommand()
                | DatabaseCommand()
                | FenceTestCommand()
                | JobCommand()
                | ArchiveCommand()
                | DrillCommand()
                | CheckpointCommand()
            ):
                await self._execute_with_progress(command, client)
            case AttributesCommand():
                await client.send({"attributes": self._attributes(command)})
            case StopCommand():
                handlers.stop(command.reason)
                await client.send({"stopping": True})
            case ReloadCommand():
                await client.send({"reloaded": await handlers.reload()})
            case RecorderCommand():
                await client.send({"entries": handlers.recorder(command.count)})
            case _:
                assert_never(command)

    async def _ask_peers(self, command: ControlCommand) -> dict[NodeName, str] | None:
        wanted = isinstance(command, StatusCommand) and command.peers
        return await self._handlers.peer_statuses() if wanted else None

    def _status_reply(self, peers: dict[NodeName, str] | None) -> dict[str, Any]:
        return {"status": msgspec.structs.replace(self._handlers.status(), peer_statuses=peers)}

    def _attributes(self, command: AttributesCommand) -> tuple[Attribute, ...]:
        try:
            return self._handlers.attributes(command)
        except ValueError as error:
            raise CommandError(ErrorCode.INVALID_ARGUMENT, str(error)) from error

    async def _execute_with_progress(self, command: LongCommand, client: _Client) -> None:
        """Run a slow command, and send its progress messages followed by its result."""
        messages: asyncio.Queue[str | None] = asyncio.Queue()

        def progress(text: str) -> None:
            if messages.qsize() < PROGRESS_MAX:
                messages.put_nowait(text)

        task = asyncio.ensure_future(self._call_handler(command, progress))
        task.add_done_callback(lambda _: messages.put_nowait(None))
        try:
            while (text := await messages.get()) is not None:
                await client.send({"progress": text})
            await client.send({"answer": await task})
        finally:
            task.cancel()

    def _call_handler(self, command: LongCommand, progress: Progress) -> Awaitable[Any]:
        handlers = self._handlers
        match command:
            case RequestCommand(request=request, within_s=within_s):
                return handlers.request(request, progress, min(within_s, WITHIN_S_MAX))
            case ActionCommand(within_s=within_s):
                return handlers.action(command, progress, min(within_s, WITHIN_S_MAX))
            case ApplyCommand(config=config, operation=operation):
                return handlers.apply(config, progress, operation)
            case RebuildCommand(down=down):
                return handlers.rebuild(down, progress)
            case FenceTestCommand(node=node, within_s=within_s):
                return handlers.fence_test(node, min(within_s, WITHIN_S_MAX), progress)
            case CheckpointCommand(operation, checkpoint):
                return handlers.checkpoint(operation, checkpoint)
            case JobCommand():
                return handlers.job(command.request)
            case ArchiveCommand():
                return handlers.archive(command.node, command.request)
            case DrillCommand(node, step):
                return handlers.drill(node, step)
            case DatabaseCommand():
                return self._database(command)

    async def _database(self, command: DatabaseCommand) -> str:
        """Execute a command, and return the answer in the form that `DatabaseCommand` describes."""
        try:
            request = decode_request(command.operation)
            state = await self._handlers.database(
                command.group, command.service, request, command.node
            )
        except RequestRefusedError as error:
            return str(error) or repr(error)  # The client would take "" for success.
        return "" if state is None else msgspec.json.encode(state).decode()


class StatusServer(ControlServer):
    """Serves queries and `action` to the members of a group at a limited rate."""

    socket_name = STATUS_SOCKET
    group = STATUS_GROUP
    accepts_web_state = False
    line_bytes_max = 256 << 10  # The largest `WebState` fits.
    idle_timeout_s = 30.0

    def __init__(self, run_dir: Path, handlers: ControlHandlers) -> None:
        super().__init__(run_dir, handlers)
        self._turn = asyncio.Lock()
        self._resume_at = 0.0

    async def start(self) -> None:
        """Start listening, and admit the group if it exists. Raises OSError."""
        await super().start()
        try:
            _permit_group(self._path, grp.getgrnam(self.group).gr_gid)
        except KeyError:
            logger.debug(
                "only root can use %s, because there is no group %s", self._path, self.group
            )
        except OSError as error:
            logger.warning("only root can read the status: %s: %s", self._path, error.strerror)

    async def _throttle(self) -> None:
        async with self._turn:
            await asyncio.sleep(max(STATUS_PAUSE_MIN_S, self._resume_at - time.monotonic()))

    async def _execute(self, command: ControlCommand, client: _Client) -> None:
        peers = await self._ask_peers(command)
        started = time.thread_time()
        reply: dict[str, Any]
        match command:
            case ActionCommand():
                await self._execute_with_progress(command, client)
                return
            case StatusCommand():
                reply = self._status_reply(peers)
            case ConfigurationCommand():
                reply = self._handlers.configuration()
                if applied := reply.get("applied"):
                    # An operator may have removed a value because it was confidential.
                    reply["applied"] = msgspec.structs.replace(applied, history=(), proposal=None)
            case WebStateCommand(state=state) if self.accepts_web_state:
                self._handlers.web_state(state)
                reply = {}
            case ExplainCommand(group=group, node=node):
                reply = {"explanation": self._handlers.explain(group, node)}
            case _:
                raise CommandError(
                    ErrorCode.PERMISSION_DENIED, "permission denied (run the command as root)"
                )
        pause_s = (time.thread_time() - started) / STATUS_LOAD_MAX
        self._resume_at = max(self._resume_at, time.monotonic()) + pause_s
        await client.send(reply)


class MonitorServer(StatusServer):
    """Serves `hamgr web` with limits of its own, so that no user can delay or suppress an alert."""

    socket_name = MONITOR_SOCKET
    group = MONITOR_GROUP
    accepts_web_state = True


class ApiServer(StatusServer):
    """Serves the clients of `hamgr web`, so that no local user can keep them from the agent."""

    socket_name = API_SOCKET
    group = MONITOR_GROUP


def _permit_group(path: Path, gid: int) -> None:
    """Give a group read and write access through an ACL, because chgrp would need CAP_CHOWN.

    Source: acl(5) and linux/posix_acl_xattr.h.
    """
    version = 2
    read_write = 0o6
    no_id = 0xFFFFFFFF
    entries = (
        (0x01, read_write, no_id),  # ACL_USER_OBJ
        (0x04, 0, no_id),  # ACL_GROUP_OBJ
        (0x08, read_write, gid),  # ACL_GROUP
        (0x10, read_write, no_id),  # ACL_MASK
        (0x20, 0, no_id),  # ACL_OTHER
    )
    acl = struct.pack("<I", version) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    os.setxattr(path, "system.posix_acl_access", acl)
