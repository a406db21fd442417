"""Helpers for running a service driver without an agent."""

from collections.abc import Callable, Mapping
from pathlib import Path

from hamgr.adapters.attributes.store import Attributes
from hamgr.adapters.process.client import CommandRunner
from hamgr.drivers.base import DriverContext
from hamgr.drivers.secrets import ServiceSecrets
from hamgr.drivers.settings import ServiceConfig, ServiceKey
from hamgr.drivers.systemd.driver import SystemdDriver, SystemdService, SystemdSettings
from hamgr.drivers.systemd.dropin import DIRECTORY
from hamgr.model.topology import ClusterTopology, single_node_topology
from hamgr.ports import Post
from tests.support.attributes import LocalAttributes


def driver_context(
    post: Post,
    *,
    cluster: str = "crm",
    node: str = "n1",
    attributes: Attributes | None = None,
    topology: Callable[[], ClusterTopology] | None = None,
    state_dir: Path = Path("/nonexistent"),
    cgroup_parent: Path | None = None,
) -> DriverContext:
    """Return the context of a single node with in-memory attributes."""
    return DriverContext(
        cluster=cluster,
        node=node,
        post=post,
        attributes=attributes or LocalAttributes(),
        topology=topology or (lambda: single_node_topology(node)),
        runner=CommandRunner(cgroup_parent),
        secrets=ServiceSecrets(),
        state_dir=state_dir,
        run_dir=state_dir,
    )


def systemd_services(units: Mapping[ServiceKey, str]) -> list[SystemdService]:
    """Return a service for each unit."""
    return [
        ServiceConfig(group=group, name=name, driver="systemd", settings=SystemdSettings(unit=unit))
        for (group, name), unit in units.items()
    ]


def systemd_driver(
    units: Mapping[ServiceKey, str], post: Post, *, address: str = "", directory: Path = DIRECTORY
) -> SystemdDriver:
    """Return a systemd driver that is configured with these units but not yet started."""
    driver = SystemdDriver(driver_context(post), address=address, directory=directory)
    driver.configure(systemd_services(units))
    return driver
