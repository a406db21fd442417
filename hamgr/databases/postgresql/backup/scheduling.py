"""The jobs of a `backup` table, and their runs outside the schedule. This runs in the agent."""

import sys
import time
from collections.abc import Iterator, Mapping
from datetime import datetime

from hamgr.databases.postgresql.settings import PostgresqlSettings
from hamgr.drivers.base import DriverContext
from hamgr.drivers.settings import JobConfig, ServiceConfig, ServiceKey
from hamgr.model.database import backups
from hamgr.model.database.backups import BACKUP_JOB, DRILL_JOB
from hamgr.model.retry import RetryPolicy
from hamgr.model.types import SECOND
from hamgr.options.times import format_time

RETRY = RetryPolicy(10 * SECOND, 3600 * SECOND)
"""The pauses after backups that have not made the latest commits restorable."""


def jobs(service: ServiceConfig[PostgresqlSettings]) -> Iterator[JobConfig]:
    """Yield the backup and the restore drill of a service that has a `backup` table."""
    settings = service.settings
    if (backup := settings.backup) is None:
        return
    directory = f"{settings.socket_directory}/hamgr-{'.'.join(service.key)}"
    program = (sys.executable, "-I", "-m", "hamgr.databases.postgresql.backup.jobs", directory)
    for name, command, schedule, retry_s in (
        (BACKUP_JOB, "backup", backup.schedule, 600),
        (DRILL_JOB, "drill", backup.drill_schedule, 3600),
    ):
        yield JobConfig(
            group=service.group,
            name=name.format(service.name),
            command=(*program, command),
            user=settings.user,
            schedule=str(schedule),
            time_zone=str(backup.time_zone),
            timeout=int(backup.timeout),
            catch_up=True,
            is_from_driver=True,
            retry_after=retry_s * SECOND,
        )


class ExtraRuns:
    """Starts a backup when the primary needs one, and a drill after the first backup."""

    def __init__(self, context: DriverContext, key: ServiceKey) -> None:
        self._context, (self._group, self._service) = context, key
        self._attempts, self._busy_at = 0, 0.0

    def update(self, details: Mapping[str, str]) -> dict[str, str]:
        """Act on the details of the local primary. Return the details that the jobs add."""
        context, group, now = self._context, self._group, time.monotonic()
        backup = context.job(group, BACKUP_JOB.format(self._service))
        drill = context.job(group, DRILL_JOB.format(self._service))
        if backup is None or drill is None:
            return {}
        if not all(run.is_finished for run in backup.runs[-1:]):
            self._busy_at = now
        elif backups.BACKUP_NEEDED in details:
            is_due = now - self._busy_at > RETRY.pause_s(max(1, self._attempts))
            if is_due and not context.start_job(group, backup.name):
                self._attempts, self._busy_at = self._attempts + 1, now
        elif backups.RECOVERABLE_UNTIL in details and backups.BACKUP_ERROR not in details:
            self._attempts = 0
            if drill.schedule and not drill.runs:
                context.start_job(group, drill.name)
        # A drill from before the recoverable period has read none of that period's backups.
        success, start = drill.last_success, details.get(backups.RECOVERABLE_FROM)
        if (
            not (success and start)
            or success.started_at < datetime.fromisoformat(start).timestamp()
        ):
            return {}
        return {backups.LAST_PROVEN_RESTORE: format_time(int(success.ended_at))}
