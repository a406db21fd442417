"""Operations on a replicated database, through the local agent."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from hamgr.client import agent
from hamgr.model.database.state import State
from hamgr.model.database.summary import MemberSummary, Summary
from hamgr.model.errors import HamgrError
from hamgr.model.types import GroupName, NodeName
from hamgr.waiting import ProgressDeadline

Progress = Callable[[str], None]
_POLL_S = 0.2
_ANSWER_S = 65.0
SETTLE_S = 2.5
"""How long a member may take to notice an order or a changed configuration, and to report it."""


class DatabaseError(HamgrError):
    """An operation was refused, or cannot continue."""


class DatabaseTimeoutError(HamgrError):
    """An operation did not finish in time. It may still be in progress."""


@dataclass(frozen=True)
class DatabaseClient:
    """One replicated service. Methods raise AgentDown and AgentRefused like `client.agent`."""

    run_dir: Path
    group: GroupName
    service: str

    @classmethod
    def find(cls, run_dir: Path, name: str) -> "DatabaseClient":
        """Return the database that GROUP or GROUP/SERVICE names, or the only one.

        Raises DatabaseError."""
        known = all_databases(run_dir)
        matches = [each for each in known if name in ("", each.group, str(each))]
        if len(matches) != 1:
            choices = ", ".join(map(str, matches or known))
            hint = f"write one of {choices}" if choices else "this node knows of none"
            raise DatabaseError(
                f"{name or 'GROUP'} does not name one replicated database", f"{hint}"
            )
        return matches[0]

    def __str__(self) -> str:
        return f"{self.group}/{self.service}"

    def summary(self) -> Summary:
        """Return the current state of all members."""
        return agent.status(self.run_dir).databases.get(self.group, {}).get(self.service, Summary())

    def operate(self, operation: str, node: NodeName) -> None:
        """Have a member begin an operation. Raises DatabaseError if it refuses."""
        request = {"do": "database", "group": self.group, "service": self.service}
        request |= {"operation": operation, "node": node}
        if refusal := agent.run(self.run_dir, request, lambda text: None, _ANSWER_S):
            raise DatabaseError(refusal)

    def wait_for(self, node: NodeName, state: State, within_s: float, progress: Progress) -> None:
        """Wait until a member has acted on an order and is in `state`.

        Raises DatabaseTimeoutError after `within_s` seconds in which no copy has advanced.
        """
        began = time.monotonic()
        shown = ""
        deadline = ProgressDeadline(max(within_s, 2 * SETTLE_S))
        while True:
            summary = self.summary()
            member = next((each for each in summary.members if each.node == node), None)
            states = (State.PRIMARY, State.STREAMING) if summary.self_electing else (state,)
            elapsed = time.monotonic() - began
            text = describe(member) if member else "unknown"
            if text != shown:
                progress(f"{node}: {text}")
                shown = text
            is_done = member and member.state in states and not member.parsed.operation
            if is_done and elapsed > SETTLE_S:
                return
            if deadline.has_passed(member.copy_position if member else None, elapsed):
                raise DatabaseTimeoutError(f"{node} is not {state} after {elapsed:.0f} s: {shown}")
            time.sleep(_POLL_S)


def all_databases(run_dir: Path) -> list[DatabaseClient]:
    """Return the replicated databases of which the local node is a member or a voter."""
    return [
        DatabaseClient(run_dir, group, service)
        for group, services in agent.status(run_dir).databases.items()
        for service in services
    ]


def describe(member: MemberSummary) -> str:
    """Return a member's state with its details and problem, as one line."""
    return "; ".join(filter(None, (member.state or "unreachable", notes(member))))


def notes(member: MemberSummary) -> str:
    """Return a member's problem and details, as one line."""
    details = (
        f"{name.replace('_', ' ')}: {value}" for name, value in member.shown_details().items()
    )
    return "; ".join(filter(None, (member.problem, *details)))
