"""Runs backup tasks on the members of a database, through the local agent.

The functions raise DatabaseError, and AgentDown and AgentRefused like `client.agent`.
"""

import secrets
import time
from contextlib import suppress
from typing import Any

from msgspec import DecodeError, json

from hamgr.client import agent
from hamgr.client.agent import AgentError, AgentRefused
from hamgr.client.database import DatabaseClient, DatabaseError, Progress
from hamgr.control import ErrorCode
from hamgr.model.database.backups import Task, TaskKind, TaskResult, TaskState
from hamgr.model.database.state import Ballot, State
from hamgr.model.types import NodeName

_POLL_S = 0.1
_ANSWER_S = 15.0


def acting_member(database: DatabaseClient) -> NodeName:
    """Return the primary, or without one a member that answers, if possible the local one."""
    local = agent.status(database.run_dir).node
    members = [each for each in database.summary().members if each.state is not None]
    if not members:
        raise DatabaseError(f"no member of {database} answers", "see `hamgr status`")
    return max(
        members,
        key=lambda m: (m.state is State.PRIMARY, m.state is State.PROMOTING, m.node == local),
    ).node


def new_task(kind: TaskKind, **fields: Any) -> Task:
    """Return a task with a new ID."""
    return Task(kind=kind, id=secrets.token_hex(8), **fields)


def send(database: DatabaseClient, node: NodeName, task: Task) -> TaskState:
    """Send a task to a member, and return its state, which has an origin."""
    request = {"do": "database", "group": database.group, "service": database.service}
    request |= {"operation": task.as_operation(), "node": node}
    try:
        answer = agent.run(database.run_dir, request, lambda text: None, _ANSWER_S)
    except AgentRefused as error:
        if error.code == ErrorCode.OUTCOME_UNKNOWN:
            raise DatabaseError(f"{node} does not answer") from None
        raise
    try:
        state = json.decode(answer, type=TaskState)
    except DecodeError:
        # An answer that is not JSON is the reason for which the agent has refused the task.
        raise DatabaseError(answer) from None
    if state.origin is None:
        raise DatabaseError(state.error)
    return state


def complete(
    database: DatabaseClient, node: NodeName, task: Task, progress: Progress = lambda text: None
) -> tuple[TaskResult, Ballot]:
    """Run a task, and return its result and the database's origin. Ctrl-C cancels the task."""
    shown = ""
    try:
        state = send(database, node, task)
        while state.result is None:
            if state.error:
                raise DatabaseError(state.error)
            if state.progress != shown:
                shown = state.progress
                progress(shown)
            time.sleep(_POLL_S)
            state = send(database, node, Task(kind=TaskKind.POLL, id=task.id))
    except KeyboardInterrupt:
        with suppress(DatabaseError, AgentError):
            send(database, node, Task(kind=TaskKind.CANCEL, id=task.id))
        raise
    assert state.origin is not None
    return state.result, state.origin
