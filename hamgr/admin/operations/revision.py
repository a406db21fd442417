"""The step by which an operation changes the configuration (rule 35.5)."""

import math
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path

from msgspec.structs import replace

from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.admin.operations.procedure import cluster_of, is_down
from hamgr.client import agent
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.config.load import digest, parse
from hamgr.config.revisions import next_record, split_header
from hamgr.config.schema import Config
from hamgr.model.errors import HamgrError
from hamgr.model.records import ConfigRecord
from hamgr.status.inputs import StatusInputs

WRITE_S = 30.0


def applied_record(run_dir: Path) -> ConfigRecord:
    """Return the latest revision that the local agent has read. Raises OperationError."""
    try:
        if record := agent.configuration(run_dir).applied:
            return record
    except (AgentDown, AgentRefused) as error:
        raise OperationError(str(error)) from None
    raise OperationError("the leader has not read the configuration; see `hamgr status`")


@lru_cache(maxsize=2)
def valid_config(text: str) -> Config:
    """Return the configuration in a text. Raises OperationError.

    The result is cached, because a worker asks at each poll. The caller must not change it.
    """
    if (parsed := parse(text, placeholders=True)).config is None:
        raise OperationError("; ".join(map(str, parsed.errors)))
    return parsed.config


def store_revision(run: OperationAttempt, change: Callable[[str], str]) -> str:
    """Within a step, store a revision without a test or a trial. Return its digest.

    `change` returns the new text for the present one, and must leave its own result as it is.
    """
    stored = ""

    def obstacle(_: StatusInputs) -> str:
        nonlocal stored
        record = applied_record(run.run_dir)
        present = split_header(record.document).document
        if (text := change(present)) != present:
            record = next_record(record, text, digest(valid_config(text)), run.by)
            record = replace(record, note=f"hamgr {run.title}", is_untested=True)
            try:
                command = {"do": "apply", "config": record, "operation": run.id}
                agent.run(run.run_dir, command, lambda _: None, WRITE_S)
            except (AgentDown, AgentRefused) as error:
                return str(error)
        stored = record.digest
        return ""

    if error := run.poll(obstacle, WRITE_S):
        raise OperationError(f"the configuration cannot be changed: {error}")
    return stored


def settled_record(run: OperationAttempt) -> ConfigRecord:
    """Within a step, return the latest revision, which no earlier write can still replace."""
    records = []

    def obstacle(_: StatusInputs) -> str:
        # Rewrite the record, which is a compare-and-set. If an earlier write has succeeded, this
        # one fails, and we read again. Otherwise, the earlier one can no longer succeed.
        try:
            record = applied_record(run.run_dir)
            record = replace(record, serial=record.serial + 1, proposal=None)
            agent.run(run.run_dir, {"do": "apply", "config": record}, lambda _: None, WRITE_S)
        except HamgrError as error:
            return str(error)
        records.append(record)
        return ""

    run.poll(obstacle, math.inf)
    return records[0]


def await_revision(run: OperationAttempt, wanted: str) -> None:
    """Within a step, wait until each running node has adopted or rejected this digest."""

    def obstacle(inputs: StatusInputs) -> str:
        for node in (each.name for each in cluster_of(inputs).nodes):
            own = inputs.agents[node].process if node in inputs.agents else None
            if not (
                is_down(inputs, node) or own and (own.config_refused or own.config_digest == wanted)
            ):
                return f"waiting for {node} to apply the configuration"
        return ""

    run.require(obstacle)
