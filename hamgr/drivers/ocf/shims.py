"""Installs the emulated Pacemaker commands, and serves their requests on a Unix socket.

The command directory is recreated at each start, so that it matches the running version. It is in
the run directory. Only root can access the directory and the socket.
"""

import asyncio
import functools
import logging
import os
import shutil
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

from hamgr.adapters.process import syscalls
from hamgr.drivers.ocf import shim
from hamgr.drivers.ocf.commands import USAGE, CommandHandler, CommandOutput

COMMANDS = "bin"
SOCKET = "shims.sock"
REQUEST_BYTES_MAX = 64 << 10
REQUEST_TIMEOUT_S = 5.0
"""Time that a shim has to send its request and read the reply before it is disconnected."""
PUBLISH_WAIT_S = 0.5
"""How long a command that sets another node's attribute waits for the value to reach ZooKeeper.
Once the command returns, a primary may acknowledge commits that the affected replica lacks."""
POLL_INTERVAL_S = 0.01
_MFD_EXEC = 0x10
"""Keeps a memfd executable despite vm.memfd_noexec = 1 (memfd_create(2), Linux 6.3)."""
_SOURCE = Path(shim.__file__).read_text()

log = logging.getLogger(__name__)


class ShimServer:
    """The socket server to which the emulated commands forward their arguments."""

    def __init__(
        self, directory: Path, handler: CommandHandler, unpublished: Callable[[], object]
    ) -> None:
        """`unpublished` returns the attribute updates for other nodes that are not yet in
        ZooKeeper.
        """
        self.commands = directory / COMMANDS
        self.socket = directory / SOCKET
        self._handler = handler
        self._unpublished = unpublished
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Install the commands and start listening. Raises OSError."""
        if self._server is not None:
            return
        install(self.commands, self._handler.commands)
        self.socket.unlink(missing_ok=True)
        before = os.umask(0o177)
        try:
            self._server = await asyncio.start_unix_server(self._serve, self.socket)
        finally:
            os.umask(before)

    async def close(self) -> None:
        """Stop listening."""
        if self._server is not None:
            self._server.close()
            self._server = None
            self.socket.unlink(missing_ok=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                request = await _read_request(reader)
                before = self._unpublished()
                output = self._execute(request)
                if self._unpublished() != before:
                    await self._wait_published()
                writer.write(_encode_reply(output))
                await writer.drain()
        except (OSError, TimeoutError) as error:
            log.info("lost the connection to an emulated Pacemaker command: %r", error)
        except Exception:
            # A bug here must fail the command, not the agent.
            log.exception("internal error in an emulated Pacemaker command")
        finally:
            writer.close()

    async def _wait_published(self) -> None:
        for _ in range(round(PUBLISH_WAIT_S / POLL_INTERVAL_S)):
            if not self._unpublished():
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    def _execute(self, request: bytes) -> CommandOutput:
        if len(request) > REQUEST_BYTES_MAX:
            return CommandOutput(USAGE, "", f"the arguments exceed {REQUEST_BYTES_MAX} bytes\n")
        resource, *arguments = request.decode(errors="replace").split("\0")
        return self._handler.execute(resource, "".join(arguments[:1]), tuple(arguments[1:]))


async def _read_request(reader: asyncio.StreamReader) -> bytes:
    """Read a request. Stop reading once it exceeds REQUEST_BYTES_MAX."""
    request = b""
    while len(request) <= REQUEST_BYTES_MAX and (part := await reader.read(REQUEST_BYTES_MAX)):
        request += part
    return request


def _encode_reply(output: CommandOutput) -> bytes:
    out = output.out.encode()
    return f"{output.code}\n{len(out)}\n".encode() + out + output.err.encode()


def install(directory: Path, names: Iterable[str]) -> None:
    """Recreate `directory` with one command for each name. Raises OSError.

    Debian mounts /run noexec. The commands then link to a program in the agent's memory, which
    exists as long as the socket that it needs.
    """
    shutil.rmtree(directory, ignore_errors=True)
    directory.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    directory.mkdir(mode=0o700)
    program = directory / ".shim"
    program.write_bytes(_program())
    program.chmod(0o700)
    if not os.access(program, os.X_OK):
        program.unlink()
        program.symlink_to(_program_in_memory())
    if not os.access(program, os.X_OK):
        raise PermissionError(
            f"cannot execute programs in {directory} or in memory; mount it without noexec, or "
            "set vm.memfd_noexec to 1"
        )
    for name in names:
        (directory / name).symlink_to(program.name)


def _program() -> bytes:
    """Return the shim. -S skips the virtual environment, which would double the time of a call.

    The interpreter's links are not resolved, because a distribution upgrade removes their target.
    """
    return f"#!{sys.executable} -IS\n{_SOURCE}".encode()


@functools.cache
def _program_in_memory() -> str:
    """Return a path at which the agent's child processes can execute the shim."""
    try:
        descriptor = syscalls.memfd_create("hamgr-shim", _MFD_EXEC)
    except OSError:
        descriptor = syscalls.memfd_create("hamgr-shim")
    os.write(descriptor, _program())
    return f"/proc/{os.getpid()}/fd/{descriptor}"
