"""The agent's part of a `backup` table: its secrets, its jobs, and their unscheduled runs."""

import dataclasses
import sys
import time
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any

from msgspec import to_builtins
from msgspec.structs import replace

from hamgr.databases.runtime.driver import ReplicatedDriver
from hamgr.databases.runtime.messages import Configure, Status
from hamgr.drivers.base import DriverContext
from hamgr.drivers.secrets import ServiceSecrets
from hamgr.drivers.settings import Diagnosis, JobConfig, ServiceConfig, ServiceKey, SettingsT
from hamgr.model.database import backups
from hamgr.model.database.backups import BACKUP_JOB, DRILL_JOB
from hamgr.model.retry import RetryPolicy
from hamgr.model.types import SECOND
from hamgr.options.secrets import SecretFileError, read_secret
from hamgr.options.times import format_time

Service = ServiceConfig[Any]
RETRY = RetryPolicy(10 * SECOND, 3600 * SECOND)
"""The pauses after backups that have not made the latest commits restorable."""


class BackupDriver(ReplicatedDriver[SettingsT]):
    """A database whose settings have the keys `backup` and `user`."""

    @classmethod
    @abstractmethod
    def backup_program(cls, service: Service) -> tuple[str, str]:
        """Return the module that runs the jobs, and its first argument."""

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        # Keep the backups' secrets apart from `secrets`: a missing entry there prevents a
        # promotion, which a missing secret of the backups must not.
        self._backup_secrets = ServiceSecrets()
        self._loaded: dict[ServiceKey, Service] = {}
        """The services as they were when their secrets were last read."""
        self._extra_runs: dict[ServiceKey, ExtraRuns] = {}

    async def start(self) -> None:
        """Read the secrets of the repositories, and start the workers."""
        local = (each for each in self.services.values() if self.context.node in each.nodes)
        await self._backup_secrets.load(map(_with_backup_secrets, local))
        self._loaded = dict(self.services)
        await super().start()

    async def close(self) -> None:
        """End the workers. The database servers keep running."""
        self._backup_secrets.close()
        await super().close()

    def _configuration(self, service: Service, *, may_pause: bool) -> Configure:
        if self._backup_secrets.error(_with_backup_secrets(service)):
            # Keep using the last settings whose secrets were loaded. A new `backup` table is
            # configured before `start` reads its secrets, and the worker would report them as
            # unreadable.
            service = self._loaded.get(service.key, service)
        secrets = self._backup_secrets.values(_with_backup_secrets(service))
        configure = super()._configuration(service, may_pause=may_pause)
        return replace(configure, secrets=configure.secrets | secrets)

    def _on_status(self, key: ServiceKey, status: Status) -> None:
        service: Service | None = self.services.get(key)
        if status.is_primary and service and service.settings.backup:
            runs = self._extra_runs.setdefault(key, ExtraRuns(self.context, key))
            members = tuple(
                replace(each, details=each.details | runs.update(each.details))
                if each.node == self.context.node
                else each
                for each in status.summary.members
            )
            status = replace(status, summary=replace(status.summary, members=members))
        super()._on_status(key, status)

    @classmethod
    def secret_files(cls, settings: Any) -> dict[str, str]:
        """Return the secrets of the `backup` table."""
        files = settings.backup.secret_files if settings.backup else {}
        return {f"backup.{key}": path for key, path in files.items()}

    @classmethod
    def jobs(cls, service: Service) -> Iterator[JobConfig]:
        """Yield the backup and the restore drill of a service that has a `backup` table."""
        settings = service.settings
        if (backup := settings.backup) is None:
            return
        program = (sys.executable, "-I", "-m", *cls.backup_program(service))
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

    @classmethod
    def worker_settings(cls, settings: Any) -> dict[str, Any]:
        """Return the settings as plain values."""
        values: dict[str, Any] = to_builtins(settings, enc_hook=_plain)
        return values


def diagnose_secrets(service: Service) -> Iterator[Diagnosis]:
    """Yield the secrets of the `backup` table that this node cannot read."""
    backup = service.settings.backup
    for name, path in backup.secret_files.items() if backup else ():
        try:
            read_secret(path)
        except SecretFileError as error:
            yield Diagnosis(
                service.key, f"backup.{name}", str(error), "use one secret on all nodes"
            )


def _plain(value: int | str) -> int | str:
    return int(value) if isinstance(value, int) else str(value)


def _with_backup_secrets(service: Service) -> Service:
    backup = service.settings.backup
    return dataclasses.replace(service, secrets=backup.secret_files) if backup else service


class ExtraRuns:
    """Starts a backup when the primary needs one, and a drill after the first backup."""

    def __init__(self, context: DriverContext, key: ServiceKey) -> None:
        self._context = context
        self._group, self._service = key
        self._attempts = 0
        self._busy_at = 0.0

    def update(self, details: Mapping[str, str]) -> dict[str, str]:
        """Act on the details of the local primary. Return the details that the jobs add."""
        context = self._context
        group = self._group
        now = time.monotonic()
        backup = context.job(group, BACKUP_JOB.format(self._service))
        drill = context.job(group, DRILL_JOB.format(self._service))
        if backup is None or drill is None:
            return {}
        if not all(run.is_finished for run in backup.runs[-1:]):
            self._busy_at = now
        elif backups.BACKUP_NEEDED in details:
            is_due = now - self._busy_at > RETRY.pause_s(max(1, self._attempts))
            if is_due and not context.start_job(group, backup.name):
                self._attempts = self._attempts + 1
                self._busy_at = now
        elif backups.RECOVERABLE_UNTIL in details and backups.BACKUP_ERROR not in details:
            self._attempts = 0
            if drill.schedule and not drill.runs:
                context.start_job(group, drill.name)
        # Report no proven restore if the last drill began before the recoverable period: it has
        # read none of that period's backups.
        success = drill.last_success
        start = details.get(backups.RECOVERABLE_FROM)
        if (
            not (success and start)
            or success.started_at < datetime.fromisoformat(start).timestamp()
        ):
            return {}
        return {backups.LAST_PROVEN_RESTORE: format_time(int(success.ended_at))}
