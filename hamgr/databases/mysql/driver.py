"""The driver class, which connects the MySQL modules to the agent and the CLI."""

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from hamgr.databases.mysql import parameters
from hamgr.databases.mysql.settings import MANAGED_OPTIONS, MysqlSettings
from hamgr.databases.self_electing import settings as shared
from hamgr.databases.self_electing.driver import SelfElectingDriver
from hamgr.drivers.settings import Diagnosis, Offer, ServiceConfig
from hamgr.drivers.units.definition import Profile
from hamgr.model.types import NodeName
from hamgr.options.issues import Issues


class MysqlDriver(SelfElectingDriver[MysqlSettings]):
    """Runs the members of a MySQL replication group."""

    settings_type = MysqlSettings
    immutable_keys = ("multi_primary", "port", "group_port", "user", "data_directory", "socket")
    handler = "hamgr.databases.mysql.worker:MysqlHandler"
    library = "pymysql"
    vendor_unit = "mysql.service"

    @classmethod
    def offer(cls, settings: MysqlSettings) -> Offer:
        """Return the server's port and the user's certificates."""
        files = (settings.tls.ca_file, settings.tls.cert_file) if settings.tls else ()
        return Offer(
            port=settings.port,
            certificates=files,
            start_files=(*settings.files.values(),),
            is_database=True,
        )

    @classmethod
    def profile(cls, settings: MysqlSettings) -> Profile:
        """Return the settings of Oracle's mysql.service."""
        return Profile(
            user=settings.user,
            port=settings.port,
            limits={"open_files": 10000} | settings.limits,
            working_directory=settings.data_directory,
            runtime_directories=(os.path.dirname(settings.socket),),
        )

    @classmethod
    def test_settings(
        cls, service: ServiceConfig[MysqlSettings], old: MysqlSettings | None, directory: Path
    ) -> Iterator[Diagnosis]:
        """Have the server's program check changed options."""
        for error in parameters.find_errors(service.settings, old):
            yield Diagnosis(service.key, *error)

    @classmethod
    def test_adoption(
        cls, service: ServiceConfig[MysqlSettings], node: NodeName, secrets: Mapping[str, str]
    ) -> Iterator[Diagnosis]:
        """Also refuse the data of a stopped server that a start would upgrade for good."""
        yield from super().test_adoption(service, node, secrets)
        data = Path(service.settings.data_directory)
        # Every server since version 8.4 creates the second file.
        if (data / "ibdata1").exists() and not (data / "mysql_upgrade_history").exists():
            yield Diagnosis(
                service.key,
                "data_directory",
                f"MySQL 8.4 has never run on {data}, and its upgrade of the data cannot be undone",
                "make a backup, and start version 8.4 once by hand",
            )

    @classmethod
    def validate(cls, services: Sequence[ServiceConfig[MysqlSettings]], issues: Issues) -> None:
        """Report configuration errors."""
        shared.validate(services, issues, MANAGED_OPTIONS, ("password",))
        for service in services:
            settings = service.settings
            path = service.path
            if settings.multi_primary and not service.clone:
                issues.error(
                    (*path, "multi_primary"),
                    'makes every member writable; set mode = "clone" for the group, and put a '
                    "load balancer in front of it",
                )
            elif not settings.multi_primary and not service.promotable:
                issues.error(
                    (*path, "promotable"),
                    "a MySQL group has a primary and replicas; set promotable = true, or "
                    "multi_primary = true in a clone group",
                )
            if settings.group_port == settings.port:
                issues.error((*path, "group_port"), "is the same as port; choose another")
