"""Runs the parts of a configuration change that are too heavy for the agent's process."""

import asyncio
import math
import os
import shutil
import sys
from pathlib import Path

from msgspec import json

from hamgr.adapters.process.client import CommandResult, CommandRunner
from hamgr.daemon import config_test
from hamgr.model.types import NodeName
from hamgr.ports import CONFIG_TEST_TIMEOUT_S


async def run_test(run_dir: Path, node: NodeName, old: str, new: str) -> list[str]:
    """Return why this node could not change from one text to another. Raises OSError.

    Calls must not overlap.
    """
    directory = run_dir / "test"  # The run directory is in memory.
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(mode=0o700, exist_ok=True)
    try:
        (directory / config_test.REQUEST).write_bytes(json.encode([node, old, new]))
        result = await _run(config_test.__name__, directory, CONFIG_TEST_TIMEOUT_S)
        if not result.ok:
            return [f"the test did not finish: {result.reason}"]
        return json.decode((directory / config_test.RESULT).read_bytes(), type=list[str])
    finally:
        shutil.rmtree(directory, ignore_errors=True)


async def run_trial(run_dir: Path) -> str:
    """Confirm or roll back the revision on trial, and return the outcome for the log."""
    return (await _run("hamgr.client.trial", run_dir, math.inf)).reason


async def _run(module: str, argument: Path, timeout_s: float) -> CommandResult:
    runner, results = CommandRunner(), asyncio.Queue[CommandResult]()
    try:
        await runner.open()
        runner.start(
            [sys.executable, "-P", "-m", module, str(argument)],
            {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))},
            timeout_s,
            results.put_nowait,
            kill_children=True,
        )
        return await results.get()
    except OSError as error:
        return CommandResult(None, str(error))
    finally:
        await runner.close()
