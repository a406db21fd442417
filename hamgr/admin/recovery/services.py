"""Starts the converted survivor, and takes over its backups (rules 28.6 and 28.7).

The functions raise HamgrError.
"""

import math
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from hamgr.adapters.recovery_state import GUIDE
from hamgr.admin.provision import host
from hamgr.client import agent, jobs
from hamgr.client.agent import AgentError, Progress
from hamgr.client.database import DatabaseClient, DatabaseError, describe
from hamgr.client.status import evaluated_status
from hamgr.config.apps.application import FILES_JOB
from hamgr.config.schema import Config
from hamgr.control import AgentStatus
from hamgr.model.database.backups import BACKUP_ERROR, BACKUP_JOB, RECOVERABLE_UNTIL
from hamgr.model.database.requests import MemberOperation
from hamgr.model.database.state import State
from hamgr.model.errors import HamgrError
from hamgr.model.jobs import RunState
from hamgr.model.types import GroupName, NodeName
from hamgr.waiting import ProgressDeadline, attempts

_POLL_S = 1.0


def start(
    config: Config, node: NodeName, run_dir: Path, timeout_s: float, progress: Progress
) -> None:
    """Start the agent, promote the databases with the data that they have, and await all groups."""
    progress("starting the agent")
    if config.app:
        host.set_up_applications()
    host.start(host.units(config, node))
    _wait(partial(_start_obstacles, run_dir), timeout_s, progress)


def take_over_backups(config: Config, run_dir: Path, timeout_s: float, progress: Progress) -> None:
    """Wait until each repository has an entry of this node, which excludes the former nodes."""
    # The files can follow only a database that the repository has accepted (rule 28.10).
    obstacles = partial(_backup_obstacles, config, run_dir)
    _wait(obstacles, timeout_s, progress, partial(_is_backing_up, run_dir))
    stopped = _stopped_groups(agent.status(run_dir))
    for app in config.applications.values():
        group = app.group("backup")
        if group in config.group.keys() - stopped:
            progress(f"backing up {app.name}")
            run = jobs.run(run_dir, group, FILES_JOB)
            if run.state is not RunState.SUCCEEDED:
                raise HamgrError(
                    f"the backup has failed: {run.message}", "correct that, and repeat this command"
                )


def _wait(
    obstacles: Callable[[], Iterator[str]],
    timeout_s: float,
    progress: Progress,
    is_working: Callable[[], bool] = lambda: False,
) -> None:
    """Wait until there is no obstacle. The time in which `is_working` is true does not count."""
    shown = ""
    deadline = ProgressDeadline(timeout_s)
    for _ in attempts(math.inf, _POLL_S):
        has_worked = False
        try:
            found = [*obstacles()]
            has_worked = is_working()
        except AgentError as error:
            found = [f"the agent: {error}"]
        if not found:
            return
        if found[0] != shown:
            shown = found[0]
            progress(f"waiting for {shown}")
        if deadline.has_passed(None, time.monotonic(), is_working=has_worked):
            break
    raise HamgrError(
        f"still waiting for {shown}", f"see `hamgr status` and {GUIDE}, and repeat this command"
    )


def _start_obstacles(run_dir: Path) -> Iterator[str]:
    own, cluster = evaluated_status(run_dir)
    stopped = _stopped_groups(own)
    for group in sorted(own.databases.keys() - stopped):
        for service, summary in own.databases[group].items():
            database = DatabaseClient(run_dir, group, service)
            # Accepting this loss would serve users an empty database, and back it up.
            if summary.is_empty:
                raise HamgrError(
                    f"this node has no data of {database}",
                    "mount its volume and repeat this command, or recover the site with "
                    "`hamgr init --from-backup`",
                )
            if summary.obstacle:
                try:
                    database.operate(MemberOperation.ACCEPT_LOSS, own.node)
                except DatabaseError as refusal:
                    yield f"{database}: {refusal}"
            waiting = (each for each in summary.members if each.state is not State.PRIMARY)
            yield from (f"{database}: {describe(member)}" for member in waiting)
    if not cluster.groups and own.spec.groups:
        yield "the agent"
    for row in cluster.groups:
        if not row.active and row.name not in stopped:
            yield f"group {row.name}"


def _backup_obstacles(config: Config, run_dir: Path) -> Iterator[str]:
    own = agent.status(run_dir)
    for name in sorted(config.group.keys() - _stopped_groups(own)):
        for service in config.group[name].service:
            if getattr(service.settings, "backup", None):
                database = DatabaseClient(run_dir, name, service.name)
                members = database.summary().members
                details = members[0].details if members else {}
                error = details.get(BACKUP_ERROR)
                if error or not details.get(RECOVERABLE_UNTIL):
                    yield f"the backups of {database}" + (f": {error}" if error else "")


def _is_backing_up(run_dir: Path) -> bool:
    """Return whether a database's backup runs. It grows with the data, and has its own timeout."""
    own = agent.status(run_dir)
    for job in own.jobs:
        names = map(BACKUP_JOB.format, own.databases.get(job.group, {}))
        if job.name in names and any(run.state is RunState.RUNNING for run in job.runs):
            return True
    return False


def _stopped_groups(status: AgentStatus) -> set[GroupName]:
    plan = status.snapshot.plan if status.snapshot else None
    return {name for name, group in plan.groups.items() if group.stop} if plan else set()
