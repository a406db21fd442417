"""The driver class, which connects the PostgreSQL modules to the agent and the CLI."""

import dataclasses
import signal
from collections.abc import Hashable, Iterable, Sequence
from pathlib import Path
from typing import Any

from msgspec import to_builtins
from msgspec.structs import replace

from hamgr.databases.postgresql import checks
from hamgr.databases.postgresql import settings as keys
from hamgr.databases.postgresql.backup import scheduling
from hamgr.databases.postgresql.checks import Service
from hamgr.databases.postgresql.layout import DISCOVERED_KEYS
from hamgr.databases.postgresql.settings import PostgresqlSettings
from hamgr.databases.promotion.model import CommitMode, Policy
from hamgr.databases.runtime.driver import ReplicatedDriver
from hamgr.databases.runtime.messages import Configure, Status
from hamgr.drivers.base import DriverContext
from hamgr.drivers.secrets import ServiceSecrets
from hamgr.drivers.settings import Diagnosis, JobConfig, Offer, Rehearsed, ServiceKey
from hamgr.drivers.units.definition import Profile
from hamgr.model.types import SECOND, Duration
from hamgr.options.issues import Issues

ASYNCHRONOUS_STOP_TIME: Duration = 3 * SECOND // 4
"""The time that a primary which can commit alone gets for an immediate shutdown."""


class PostgresqlDriver(ReplicatedDriver[PostgresqlSettings]):
    """Runs a PostgreSQL primary and its streaming replicas."""

    settings_type = PostgresqlSettings
    suspendable = True
    immutable_keys = (
        "version",
        "cluster",
        "port",
        "user",
        "bin_directory",
        "data_directory",
        "config_directory",
        "socket_directory",
        "log_file",
    )
    discovered_keys = DISCOVERED_KEYS
    rehearsal_modules = ("hamgr.databases.postgresql.rehearsal",)
    handler = "hamgr.databases.postgresql.worker:PostgresqlHandler"

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        # Unlike a missing entry of `secrets`, a missing one of these must not prevent a promotion.
        self._backup_secrets = ServiceSecrets()
        self._extra_runs: dict[ServiceKey, scheduling.ExtraRuns] = {}

    async def start(self) -> None:
        """Read the secrets of the repositories, and start the workers."""
        local = (each for each in self.services.values() if self.context.node in each.nodes)
        await self._backup_secrets.load(map(_with_backup_secrets, local))
        await super().start()

    async def close(self) -> None:
        """End the workers. The database servers keep running."""
        self._backup_secrets.close()
        await super().close()

    def _configuration(self, service: Service, *, may_pause: bool) -> Configure:
        secrets = self._backup_secrets.values(_with_backup_secrets(service))
        return replace(super()._configuration(service, may_pause=may_pause), secrets=secrets)

    def _on_status(self, key: ServiceKey, status: Status) -> None:
        if status.is_primary and key in self.services and self.services[key].settings.backup:
            runs = self._extra_runs.setdefault(key, scheduling.ExtraRuns(self.context, key))
            members = tuple(
                replace(each, details=each.details | runs.update(each.details))
                if each.node == self.context.node
                else each
                for each in status.summary.members
            )
            status = replace(status, summary=replace(status.summary, members=members))
        super()._on_status(key, status)

    @classmethod
    def secret_files(cls, settings: PostgresqlSettings) -> dict[str, str]:
        """Return the secrets of the `backup` table."""
        files = settings.backup.secret_files if settings.backup else {}
        return {f"backup.{key}": path for key, path in files.items()}

    @classmethod
    def jobs(cls, service: Service) -> Iterable[JobConfig]:
        """Return the jobs of the `backup` table."""
        return scheduling.jobs(service)

    @classmethod
    def validate(cls, services: Sequence[Service], issues: Issues) -> None:
        """Report configuration errors."""
        keys.validate(services, issues)

    @classmethod
    def identity(cls, settings: PostgresqlSettings) -> Hashable:
        """Return a value that identifies the data directory."""
        return keys.identity(settings)

    @classmethod
    def prepare_timeout(cls, settings: PostgresqlSettings) -> Duration:
        """Return how long a planned move may wait for its target and a checkpoint."""
        return int(settings.prepare_timeout)

    @classmethod
    def stop_time(cls, settings: PostgresqlSettings) -> Duration:
        """Return 0 unless a former primary can still commit after its replicas are detached."""
        return ASYNCHRONOUS_STOP_TIME if settings.replication == CommitMode.ASYNCHRONOUS else 0

    @classmethod
    def rehearse(cls, service: Service, directory: Path) -> Rehearsed:
        """Test the server's program and files, and open a session in each database."""
        from hamgr.databases.postgresql import rehearsal  # The agent does not need its imports.

        return rehearsal.rehearse(service)

    @classmethod
    def describe_change(cls, old: PostgresqlSettings, new: PostgresqlSettings) -> Iterable[str]:
        """Say when changed settings take effect."""
        if old != new:
            yield "the servers reload their configuration and are not restarted"
        if old.pg_hba != new.pg_hba:
            yield "without an end_to_end_check, the trial can miss that pg_hba locks a client out"
        if old.limits != new.limits:
            yield "run `hamgr database restart` to apply the limits"
        if old.parameters != new.parameters or (old.backup is None) != (new.backup is None):
            yield "if `hamgr status` then shows a pending restart, run `hamgr database restart`"

    @classmethod
    def missing_prerequisites(cls, services: Sequence[Service]) -> Iterable[Diagnosis]:
        """Return what keeps the services from running on this machine."""
        return [each for service in services for each in checks.missing_prerequisites(service)]

    @classmethod
    def test_settings(
        cls, service: Service, old: PostgresqlSettings | None, directory: Path
    ) -> Iterable[Diagnosis]:
        """Start a temporary server with changed `parameters`, `pg_hba` or `tls`."""
        from hamgr.databases.postgresql import scratch  # The agent does not need its imports.

        return scratch.find_errors(service, old)

    @classmethod
    def diagnose(cls, services: Sequence[Service]) -> Iterable[Diagnosis]:
        """Return the findings for `hamgr doctor`."""
        return [each for service in services for each in checks.diagnose(service)]

    @classmethod
    def offer(cls, settings: PostgresqlSettings) -> Offer:
        """Return the server's port and the user's certificates."""
        files = (settings.tls.ca_file, settings.tls.cert_file) if settings.tls else ()
        backup = settings.backup
        return Offer(
            port=settings.port,
            certificates=(*files, backup.cert_file) if backup and backup.cert_file else files,
            is_database=True,
            has_backups=backup is not None,
        )

    @classmethod
    def profile(cls, settings: PostgresqlSettings) -> Profile:
        """Return the settings of Debian's postgresql@.service and pg_ctlcluster."""
        return Profile(
            user=settings.user,
            port=settings.port,
            limits=settings.limits,
            stop_signal=signal.SIGINT,
            abort_signal=signal.SIGQUIT,
            # Only the postmaster is protected (PostgreSQL manual, "Linux Memory Overcommit").
            oom_score_adjust=-900,
            environment=("PG_OOM_ADJUST_FILE=/proc/self/oom_score_adj",),
        )

    @classmethod
    def policy(cls, service: Service) -> Policy:
        """Return the service's settings for the replication protocol."""
        return keys.policy(service)

    @classmethod
    def report_port(cls, settings: PostgresqlSettings) -> int:
        """Return the number of the server's TCP port."""
        return settings.port

    @classmethod
    def worker_settings(cls, settings: PostgresqlSettings) -> dict[str, Any]:
        """Return the settings as plain values."""
        values: dict[str, Any] = to_builtins(settings, enc_hook=_plain)
        return values


def _plain(value: int | str) -> int | str:
    return int(value) if isinstance(value, int) else str(value)


def _with_backup_secrets(service: Service) -> Service:
    backup = service.settings.backup
    return dataclasses.replace(service, secrets=backup.secret_files) if backup else service
