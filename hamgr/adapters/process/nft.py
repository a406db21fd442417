"""Applies the scripts of `hamgr.adapters.net.nftables` through a command runner."""

import asyncio
import shutil

from hamgr.adapters.process.client import CommandResult, CommandRunner

_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"


def has_nft() -> bool:
    """Return whether nft is installed."""
    return shutil.which("nft", path=_PATH) is not None


async def run_nft(runner: CommandRunner, script: str, timeout_s: float, *options: str) -> None:
    """Run nft with a script. Raises OSError. If the call is cancelled, nft is killed."""
    finished: asyncio.Queue[CommandResult] = asyncio.Queue()
    command = ["/usr/bin/env", "nft", *options, "--file", "-"]
    number = runner.start(command, {"PATH": _PATH}, timeout_s, finished.put_nowait, stdin=script)
    try:
        result = await finished.get()
    except asyncio.CancelledError:
        runner.cancel(number)
        raise
    if result.code == 127:
        raise OSError("nft is missing; install the package nftables")
    if not result.ok:
        raise OSError(f"nft failed: {result.reason}")
