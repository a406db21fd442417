"""The driver class, which connects the MariaDB modules to the agent and the CLI."""

import os
import re
import shutil
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from hamgr.adapters.process import sandbox
from hamgr.databases.backup.driver import BackupDriver, diagnose_secrets
from hamgr.databases.mariadb import checks, options
from hamgr.databases.mariadb.settings import MariadbSettings, arbitrator_node
from hamgr.databases.mysql.parameters import value_errors
from hamgr.databases.runtime.system import ServerError
from hamgr.databases.self_electing import settings as shared
from hamgr.databases.self_electing.driver import SelfElectingDriver
from hamgr.drivers.settings import Diagnosis, Offer, Rehearsed, ServiceConfig
from hamgr.drivers.units.definition import Profile
from hamgr.model.types import NodeName
from hamgr.options import backup
from hamgr.options.issues import Issues

_NODE_NAME_MAX = 31
"""Galera truncates longer names."""

Service = ServiceConfig[MariadbSettings]


class MariadbDriver(BackupDriver[MariadbSettings], SelfElectingDriver[MariadbSettings]):
    """Runs the members of a Galera cluster."""

    settings_type = MariadbSettings
    immutable_keys = ("port", "group_port", "user", "data_directory", "socket")
    elects_on_request = True
    handler = "hamgr.databases.mariadb.worker:MariadbHandler"
    library = "pymysql"
    vendor_unit = "mariadb.service"

    @classmethod
    def start_settings(cls, settings: MariadbSettings) -> list[object]:
        """Add Galera's options and the binary log."""
        timeout = int(settings.suspect_timeout or 0)
        log = [options.BINARY_LOG] if settings.backup else []
        return [*super().start_settings(settings), settings.provider_options, timeout, *log]

    @classmethod
    def backup_program(cls, service: Service) -> tuple[str, str]:
        """Return the module of the jobs, and the directory of the generated files."""
        return "hamgr.databases.mariadb.backup.jobs", str(service.settings.run_directory)

    @classmethod
    def rehearse(cls, service: Service, directory: Path) -> Rehearsed:
        """Also look for the libraries of the plugins and functions that the data uses."""
        found = super().rehearse(service, directory)
        missing = []
        with suppress(OSError):  # The server is stopped, or its monitor reports the error.
            rows = checks.query_as_user(service.settings, checks.LIBRARIES)
            missing = [path for (path,) in rows if not os.path.exists(path)]
        errors = [
            Diagnosis(service.key, "driver", f"{path} does not exist", "install its package")
            for path in missing
        ]
        included = Path(service.settings.config_file).parent.glob("*.d/*")
        files = [path for each in included for path in (str(each), f"{each.parent}/")]
        return found._replace(promotion=errors, files=files)

    @classmethod
    def offer(cls, settings: MariadbSettings) -> Offer:
        """Return the server's port."""
        return Offer(
            port=settings.port,
            start_files=(settings.config_file, settings.provider),
            is_database=True,
            has_backups=settings.backup is not None,
        )

    @classmethod
    def profile(cls, settings: MariadbSettings) -> Profile:
        """Return the settings of Debian's mariadb.service."""
        return Profile(
            user=settings.user,
            port=settings.port,
            limits={"open_files": 32768} | settings.limits,
            working_directory=settings.data_directory,
            runtime_directories=(os.path.dirname(settings.socket), str(settings.run_directory)),
            log_name=os.path.basename(settings.program),
        )

    @classmethod
    def missing_prerequisites(cls, services: Sequence[Service]) -> Iterable[Diagnosis]:
        """Yield what keeps the services from running on this machine."""
        yield from super().missing_prerequisites(services)
        for service in services:
            yield from (Diagnosis(service.key, *each) for each in checks.missing_programs())
            if service.settings.backup and not shutil.which("restic"):
                remedy = "install the package restic"
                yield Diagnosis(service.key, "backup", "restic is not installed", remedy)
            if service.settings.backup and not sandbox.is_supported():
                yield Diagnosis(service.key, "backup", sandbox.UNSUPPORTED, sandbox.REMEDY)

    @classmethod
    def test_settings(
        cls, service: Service, old: MariadbSettings | None, directory: Path
    ) -> Iterable[Diagnosis]:
        """Return the options that are invalid, or unsafe in a cluster."""
        from hamgr.databases.mariadb import adoption  # The agent does not need PyMySQL.

        new = service.settings
        errors = list(value_errors(new.parameters, old.parameters if old else None))
        try:
            errors += adoption.unsupported(new)
            adoption.intended_options(new)
        except ServerError as error:
            errors.append(("parameters or config_file", str(error), "correct the option"))
        return [Diagnosis(service.key, *each) for each in errors]

    @classmethod
    def diagnose(cls, services: Sequence[Service]) -> Iterable[Diagnosis]:
        """Yield the findings for `hamgr doctor`, including those about the data."""
        yield from super().diagnose(services)
        for service in services:
            yield from diagnose_secrets(service)
            query = partial(checks.query_as_user, service.settings)
            try:
                for hazard in checks.findings(
                    service.settings, query, checks.OTHER_ENGINES, *checks.HAZARDS
                ):
                    yield Diagnosis(service.key, *hazard, is_error=False)
            except (OSError, KeyError) as error:
                message = f"the tables and settings were not checked: {error}"
                remedy = "run `hamgr doctor` as root on a node whose server runs"
                yield Diagnosis(service.key, "driver", message, remedy, is_error=False)

    @classmethod
    def competing_unit(cls, settings: MariadbSettings) -> str:
        """Let the package's server run beside one that has its own data and port."""
        from hamgr.databases.mariadb import adoption  # The agent does not need PyMySQL.

        with suppress(ServerError, OSError):
            if adoption.is_beside_default_server(settings):
                return ""
        return cls.vendor_unit

    @classmethod
    def diagnose_witness(cls, service: Service, node: NodeName) -> Iterable[Diagnosis]:
        """Yield what keeps the arbitrator from running."""
        if node == arbitrator_node(service.nodes, service.voters):
            for missing in checks.missing_for_arbitrator(service.settings):
                yield Diagnosis(service.key, *missing)

    @classmethod
    def validate(cls, services: Sequence[Service], issues: Issues) -> None:
        """Report configuration errors."""
        arbitrated = [each.key for each in services if arbitrator_node(each.nodes, each.voters)]
        shared.validate(services, issues, options.MANAGED, (), arbitrated)
        used: list[object] = []
        for service in services:
            settings = service.settings
            path = service.path
            used += (*settings.ports, settings.socket)
            if any(used.count(port) > 1 for port in settings.ports[1:]):
                text = "overlaps other ports; write the first of three unused ports"
                issues.error((*path, "group_port"), text)
            if used.count(settings.socket) > 1:
                issues.error((*path, "socket"), "is also used by another service; choose another")
            _validate_cluster(service, issues)
            if settings.backup is not None:
                _validate_backup(service, settings.backup, issues)


def _validate_backup(service: Service, table: backup.BackupSettings, issues: Issues) -> None:
    path = (*service.path, "backup")
    if table.repository.startswith("tls://"):
        text = "is a repository host, which serves only PostgreSQL; use S3 or a mounted directory"
        issues.error((*path, "repository"), text)
        return
    backup.validate(table, path, issues)
    if not table.encryption_key_file:
        issues.error(path, "has no encryption_key_file, which restic needs; set it")
    if table.options:
        issues.error((*path, "options"), "applies only to PostgreSQL; remove it")
    for name in service.settings.parameters:
        if name.replace("-", "_") in options.ARCHIVING:
            text = "is set by the `backup` table; remove one of the two"
            issues.error((*service.path, "parameters", name), text)


def _validate_cluster(service: Service, issues: Issues) -> None:
    settings = service.settings
    path = service.path
    if not service.promotable:
        text = "the cluster has one writer; set promotable = true, in a group that is not a clone"
        issues.error((*path, "promotable"), text)
    if any(len(node) > _NODE_NAME_MAX for node in service.nodes):
        text = f"allows node names of at most {_NODE_NAME_MAX} characters; shorten them"
        issues.error((*path, "driver"), text)
    for name, value in settings.provider_options.items():
        here = (*path, "provider_options", name)
        unit = "[MG]" if name.endswith("size") else ""
        if name not in options.PROVIDER_OPTIONS:
            issues.error(here, f"cannot be set; use one of {', '.join(options.PROVIDER_OPTIONS)}")
        elif not re.fullmatch(r"[1-9][0-9]{0,4}" + unit, str(value)):
            issues.error(
                here, 'is not valid; write a size like "512M" or "2G", or a limit like 128'
            )
