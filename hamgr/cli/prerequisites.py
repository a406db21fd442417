"""Warns before a configuration is applied if this node lacks something that a service needs."""

from collections.abc import Iterator

from hamgr.config.schema import Config
from hamgr.config.specs import service_configs
from hamgr.drivers import registry
from hamgr.model.types import NodeName
from hamgr.options.issues import ConfigIssue


def missing_prerequisites(old: Config, new: Config, node: NodeName) -> Iterator[ConfigIssue]:
    """Yield an issue for each prerequisite of a new or changed service that is missing locally."""
    before = {
        (name, service.name): service
        for name, group in old.group.items()
        for service in group.service
    }
    changed = {
        (name, service.name)
        for name, group in new.group.items()
        for service in group.service
        if node in group.nodes and before.get((name, service.name)) != service
    }
    services = (service for service in service_configs(new) if service.key in changed)
    for driver, configs in registry.by_driver(services).items():
        for diagnosis in registry.load(driver).missing_prerequisites(configs):
            group, service = diagnosis.service
            yield ConfigIssue(
                line=None,
                key=f"group.{group}",
                text=f"{service} cannot run on {node}: {diagnosis.key}: {diagnosis.message}; "
                "after applying, run `hamgr doctor` on every node to check the others",
            )
