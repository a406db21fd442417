"""Runs the programs that back up and restore. All coroutines raise ServerError or OSError."""

import asyncio
import os
import signal
from collections.abc import Callable, Mapping
from contextlib import suppress

from hamgr.databases.runtime.system import ServerError, last_lines

TIMEOUT_S = 300.0
"""The limit of every command but a backup and a restore."""
INFO_TIMEOUT_S = 45.0
"""The limit of the first command of any work, which is how soon an outage is reported."""
OUTPUT_BYTES_MAX = 512 << 20
"""The limit of a program's output. It suffices for a list of five million WAL files."""
_SUPERVISED = ("setpriv", "--pdeathsig", "INT", "--")
"""Ends a program with its parent. For PostgreSQL, the signal means a fast shutdown."""


async def execute(
    *argv: object,
    timeout_s: float | None = TIMEOUT_S,
    on_line: Callable[[str], None] | None = None,
    stdin: bytes = b"",
    environment: Mapping[str, str] | None = None,
    error: Callable[[str, int], Exception] = lambda output, _: ServerError(last_lines(output)),
) -> str:
    """Run a program, and return all of its standard output, unless `on_line` takes the output.

    A cancellation kills it without waiting, because it may be hung on a network file system.
    `error` gives the exception for the end of the output and an exit status other than 0.
    """
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *_SUPERVISED,
        *map(str, argv),
        stdin=pipe,
        stdout=pipe,
        stderr=asyncio.subprocess.STDOUT if on_line else pipe,
        env={
            "PATH": os.environ.get("PATH", os.defpath),
            "LC_ALL": "C",
            "TZ": "UTC",
            **(environment or {}),
        },
        cwd="/",
        start_new_session=True,
        limit=1 << 24,
    )
    assert process.stdin is not None and process.stdout is not None
    process.stdin.write(stdin)
    process.stdin.close()
    tail = b""
    try:
        async with asyncio.timeout(timeout_s):
            while on_line and (line := await process.stdout.readline()):
                tail = (tail + line)[-16384:]
                on_line(line.decode(errors="replace"))
            output, errors = await asyncio.gather(_read(process.stdout), _read(process.stderr))
            await process.wait()
    except TimeoutError:
        raise ServerError(f"the repository did not answer in {timeout_s:g} s") from None
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    if process.returncode:
        text = (tail + output[-8192:] + errors).decode(errors="replace")
        raise error(text, process.returncode)
    if len(output) > OUTPUT_BYTES_MAX:
        raise ServerError(
            f"the repository's answer exceeds {OUTPUT_BYTES_MAX >> 20} MB",
            "remove the files that hamgr did not write",
        )
    return output.decode(errors="replace")


async def _read(stream: asyncio.StreamReader | None) -> bytearray:
    """Read to the end, so that the pipe closes, but keep little more than OUTPUT_BYTES_MAX."""
    content = bytearray()
    while stream and (part := await stream.read(1 << 20)):
        if len(content) <= OUTPUT_BYTES_MAX:
            content += part
    return content
