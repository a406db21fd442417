"""Asks a node whether its next start would work (rule 36.7)."""

import secrets
from contextlib import suppress

from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.client import agent
from hamgr.client.agent import AgentError
from hamgr.model.types import NodeName
from hamgr.ports import REHEARSAL_ATTRIBUTE
from hamgr.status.inputs import StatusInputs


def require_start(run: OperationAttempt, node: NodeName, *subjects: str) -> None:
    """Within a step, wait for a new rehearsal on `node`. A node that reports none passes.

    `subjects` are keys of `Rehearsal.start_errors`. Raises OperationError if one could not start.
    """
    request = secrets.token_hex(8)
    is_asked = False

    def ask(value: str | None) -> None:
        nonlocal is_asked
        with suppress(AgentError):
            agent.set_attribute(run.run_dir, node, REHEARSAL_ATTRIBUTE, value, until_reboot=True)
            is_asked = True

    def obstacle(inputs: StatusInputs) -> str:
        if node not in inputs.agents:
            return f"{node} does not send its status"
        if (rehearsal := inputs.agents[node].rehearsal) is None:
            return ""
        if not is_asked:
            ask(request)
        if rehearsal.request != request:
            return f"{node} is rehearsing its start"
        for subject in subjects:
            if error := rehearsal.start_errors.get(subject):
                raise OperationError(f"{subject} could not start again on {node}: {error}")
        return ""

    try:
        run.require(obstacle)
    finally:
        if is_asked:
            ask(None)
