"""The errors of the commands for databases, jobs and attributes."""

from collections.abc import Iterator
from contextlib import contextmanager

from hamgr.cli import screen
from hamgr.cli.options import EXIT_REFUSED, EXIT_UNKNOWN
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.client.database import DatabaseError, DatabaseTimeoutError
from hamgr.control import ErrorCode

EXIT_HELP = (
    "GROUP may be GROUP/SERVICE. Exit status: 0 done; 1 refused; 3 the agent did not respond, or "
    "the operation is still in progress."
)


@contextmanager
def reported_errors() -> Iterator[None]:
    """Print an error of the block, and exit with its status."""
    try:
        yield
    except (DatabaseError, AgentRefused, screen.Cancelled) as error:
        if isinstance(error, AgentRefused) and error.code == ErrorCode.OUTCOME_UNKNOWN:
            screen.fail(f"error: {error}", EXIT_UNKNOWN)
        screen.fail(f"refused: {error}", EXIT_REFUSED)
    except (DatabaseTimeoutError, AgentDown) as error:
        screen.fail(f"error: {error}", EXIT_UNKNOWN)
