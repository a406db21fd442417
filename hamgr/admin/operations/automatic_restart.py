"""A program that begins the automatic restart if it is due. Its argument is the run directory."""

import sys
from contextlib import suppress
from pathlib import Path

from hamgr.admin.operations import tracking
from hamgr.admin.operations.execution import OperationError
from hamgr.admin.operations.pending_restarts import RestartPending
from hamgr.client import agent
from hamgr.client.agent import AgentError
from hamgr.status.inputs import StatusInputs

TIMEOUT_S = 600.0


def propose(run_dir: Path) -> None:
    """Submit the operation unless it would be refused. Raises AgentDown or AgentRefused."""
    status = agent.status(run_dir, peers=True)
    procedure = RestartPending(automatic=True)
    if not tracking.has_leader(status) or any(r.state.is_open for r in tracking.reports(status)):
        return
    inputs = StatusInputs.from_agent(status)
    # Each node with a pending restart runs this program, but only one may submit.
    if [each.node for each in procedure.targets(inputs)[:1]] == [status.node]:
        with suppress(OperationError):
            procedure.check(inputs)
            tracking.begin(run_dir, procedure.as_operation(TIMEOUT_S), f"hamgr@{status.node}")


if __name__ == "__main__":
    with suppress(AgentError):
        propose(Path(sys.argv[1]))
