"""Runs the parts of a configuration change that are too heavy for the agent's process."""

import shutil
from pathlib import Path

from msgspec import json

from hamgr.adapters.process.modules import run_module
from hamgr.agent.reconfigure import config_test
from hamgr.model.types import NodeName

TEST_STALL_S = 60.0
"""The time without progress after which a test has failed."""


async def run_test(
    run_dir: Path, node: NodeName, old: str, new: str, slowness: float = 1.0
) -> config_test.Examination:
    """Test the change of this node from one text to another. Raises OSError.

    `slowness` is that of the timing. Calls must not overlap.
    """
    directory = run_dir / "test"  # The run directory is in memory.
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(mode=0o700, exist_ok=True)
    try:
        (directory / config_test.REQUEST).write_bytes(json.encode([node, old, new]))
        result = await run_module(
            config_test.__name__, str(directory), timeout_s=TEST_STALL_S * slowness
        )
        if not result.ok:
            remedy = "check the node's disks, or raise heartbeat.interval for a slow machine"
            return config_test.Examination([f"the test did not finish: {result.reason}; {remedy}"])
        return json.decode(
            (directory / config_test.RESULT).read_bytes(), type=config_test.Examination
        )
    finally:
        shutil.rmtree(directory, ignore_errors=True)


async def run_trial(run_dir: Path) -> str:
    """Confirm or roll back the revision on trial, and return the outcome for the log."""
    return (await run_module("hamgr.admin.changes.trial", str(run_dir))).reason
