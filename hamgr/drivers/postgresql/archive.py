"""Archives the WAL files that a server completed as a primary. No replica does that."""

import asyncio
import re
import shlex
from functools import partial
from pathlib import Path

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.drivers.postgresql.configuration import Configuration
from hamgr.drivers.replicated.system import ServerError, run
from hamgr.files import sync_directory

COMMAND_TIMEOUT_S = 30.0


def pending_files(data: Path) -> list[Path]:
    """Return the files in pg_wal that have yet to be archived, oldest first."""
    markers = sorted((data / "pg_wal/archive_status").glob("*.ready"))
    return [file for marker in markers if (file := data / "pg_wal" / marker.stem).exists()]


async def archive(configuration: Configuration, *, is_running: bool) -> None:
    """Run `archive_command` for the pending files. Raises ServerError at the first failure.

    The settings are read from the files, because the server may be stopped.
    """
    data = configuration.layout.data
    if not (files := pending_files(data)):
        return
    mode = await configuration.read("archive_mode")
    if mode == "off" or (mode == "always" and is_running):
        return
    command = await configuration.read("archive_command")
    for file in files if command else ():
        script = f"cd {shlex.quote(str(data))} && {_expand(command, file.name)}"
        marker = file.parent / f"archive_status/{file.name}.ready"
        try:
            async with asyncio.timeout(COMMAND_TIMEOUT_S):
                await run("sh", "-c", script)
            marker.rename(marker.with_suffix(".done"))
            # Most archive commands fail for a file that they have archived before.
            await run_blocking(partial(sync_directory, marker.parent))
        except (ServerError, OSError) as error:
            reason = str(error) or "timed out"
            raise ServerError(
                f"cannot archive {file.name}; check archive_command: {reason}"
            ) from None


def _expand(command: str, file: str) -> str:
    values = {"%p": f"pg_wal/{file}", "%f": file, "%%": "%"}
    return re.sub("%[pf%]", lambda match: values[match[0]], command)
