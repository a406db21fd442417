"""Asks the service drivers to check the services that may run on this node."""

from hamgr.admin.doctor.facts import DriverChecks, ServiceCheck
from hamgr.config.schema import Config
from hamgr.config.specs import service_configs
from hamgr.drivers import registry
from hamgr.drivers.protocols import as_database
from hamgr.model.types import NodeName


def check_services(config: Config, node: NodeName) -> DriverChecks:
    """Return each driver's diagnoses. An OSError of one driver does not affect the others."""
    local = (service for service in service_configs(config) if node in service.nodes)
    checks = []
    for driver, services in registry.by_driver(local).items():
        try:
            diagnoses = list(registry.load(driver).diagnose(services))
            error = ""
        except OSError as failure:
            diagnoses = []
            error = failure.strerror or str(failure)
        checks += [
            ServiceCheck(
                group=service.group,
                service=service.name,
                driver=driver,
                diagnoses=tuple(item for item in diagnoses if item.service == service.key),
                error=error,
            )
            for service in services
        ]
    for other in (service for service in service_configs(config) if node not in service.nodes):
        if found := tuple(
            as_database(registry.resolve(other.driver)).diagnose_witness(other, node)
        ):
            checks.append(
                ServiceCheck(
                    group=other.group,
                    service=other.name,
                    driver=other.driver,
                    diagnoses=found,
                    error="",
                )
            )
    return DriverChecks(services=tuple(checks), plugin_errors=tuple(registry.plugin_errors()))
