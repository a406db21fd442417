"""The driver class, which connects the MongoDB modules to the agent and the CLI."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from hamgr.adapters.process.nft import has_nft
from hamgr.databases.mongodb import parameters
from hamgr.databases.mongodb.settings import MANAGED_OPTIONS, MongodbSettings
from hamgr.databases.self_electing import settings as shared
from hamgr.databases.self_electing.driver import SelfElectingDriver
from hamgr.drivers.settings import Diagnosis, Offer, ServiceConfig
from hamgr.drivers.units.definition import UNLIMITED, Profile
from hamgr.options.issues import Issues


class MongodbDriver(SelfElectingDriver[MongodbSettings]):
    """Runs the members of a MongoDB replica set."""

    settings_type = MongodbSettings
    immutable_keys = ("replica_set", "port", "user", "data_directory")
    handler = "hamgr.databases.mongodb.worker:MongodbHandler"
    library = "pymongo"
    vendor_unit = "mongod.service"

    @classmethod
    def offer(cls, settings: MongodbSettings) -> Offer:
        """Return the server's port and the user's certificates."""
        files = (settings.tls.ca_file, settings.tls.pem_file) if settings.tls else ()
        return Offer(
            port=settings.port,
            certificates=files,
            start_files=(*settings.files.values(),),
            is_database=True,
        )

    @classmethod
    def profile(cls, settings: MongodbSettings) -> Profile:
        """Return the settings of MongoDB's mongod.service."""
        limits = {"open_files": 64000, "tasks": UNLIMITED, "locked_memory": UNLIMITED}
        return Profile(
            user=settings.user,
            port=settings.port,
            limits=limits | settings.limits,
            working_directory=settings.data_directory,
        )

    @classmethod
    def missing_prerequisites(
        cls, services: Sequence[ServiceConfig[MongodbSettings]]
    ) -> Iterator[Diagnosis]:
        """Yield what keeps the services from running on this machine."""
        yield from super().missing_prerequisites(services)
        for service in () if has_nft() else services:
            yield Diagnosis(service.key, "driver", "nft is missing", "install the package nftables")

    @classmethod
    def test_settings(
        cls, service: ServiceConfig[MongodbSettings], old: MongodbSettings | None, directory: Path
    ) -> Iterator[Diagnosis]:
        """Have the server's program check changed options."""
        for error in parameters.find_errors(service.settings, old):
            yield Diagnosis(service.key, *error)

    @classmethod
    def validate(cls, services: Sequence[ServiceConfig[MongodbSettings]], issues: Issues) -> None:
        """Report configuration errors."""
        shared.validate(services, issues, MANAGED_OPTIONS, ("password", "key"))
        for service in services:
            if not service.promotable:
                issues.error(
                    (*service.path, "promotable"),
                    "a replica set has a primary and replicas; set promotable = true, in a group "
                    "that is not a clone",
                )
