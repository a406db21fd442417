"""The driver class, which connects the PostgreSQL modules to the agent and the CLI."""

import signal
from collections.abc import Hashable, Iterable, Sequence
from pathlib import Path

from hamgr.databases.backup.driver import BackupDriver
from hamgr.databases.postgresql import checks
from hamgr.databases.postgresql import settings as keys
from hamgr.databases.postgresql.checks import Service
from hamgr.databases.postgresql.layout import DISCOVERED_KEYS
from hamgr.databases.postgresql.settings import PostgresqlSettings
from hamgr.databases.promotion.model import CommitMode, Policy
from hamgr.drivers.settings import Diagnosis, Offer, Rehearsed
from hamgr.drivers.units.definition import Profile
from hamgr.model.types import SECOND, Duration
from hamgr.options.issues import Issues

ASYNCHRONOUS_STOP_TIME: Duration = 3 * SECOND // 4
"""The time that a primary which can commit alone gets for an immediate shutdown."""


class PostgresqlDriver(BackupDriver[PostgresqlSettings]):
    """Runs a PostgreSQL primary and its streaming replicas."""

    settings_type = PostgresqlSettings
    suspendable = True
    immutable_keys = (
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

    @classmethod
    def backup_program(cls, service: Service) -> tuple[str, str]:
        """Return the module of the jobs, and the directory of the generated files."""
        directory = f"{service.settings.socket_directory}/hamgr-{'.'.join(service.key)}"
        return "hamgr.databases.postgresql.backup.jobs", directory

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
        if old.version != new.version:
            yield "existing data keeps its version, which only `hamgr database upgrade` changes"
        if old.pg_hba != new.pg_hba:
            yield "pg_hba changes; only an end_to_end_check would notice a client that it locks out"
        if old.limits != new.limits:
            yield "run `hamgr group restart --database` to apply the limits"
        if old.parameters != new.parameters or (old.backup is None) != (new.backup is None):
            yield "if the status then shows a pending restart, run `hamgr group restart --pending`"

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
            has_issued_certificate=settings.issue_certificate and not settings.tls,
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
