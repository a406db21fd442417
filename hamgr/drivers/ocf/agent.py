"""The settings of an OCF service, and the resource agent that they describe."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

from msgspec import Meta, Struct, field

from hamgr.drivers.settings import Monitor, ServiceConfig
from hamgr.model.types import SECOND, Duration, GroupName, ServiceName
from hamgr.options.values import TimeSpan

OCF_ROOT = Path("/usr/lib/ocf")
DEFAULT_MONITOR = Monitor(interval=TimeSpan(10 * SECOND), timeout=TimeSpan(20 * SECOND))
"""The values that most resource agents advise. Only a monitor detects that a service has died."""
_NAME = re.compile(r"ocf:[A-Za-z0-9][\w.-]*:[A-Za-z0-9][\w.-]*")


class OcfSettings(Struct, frozen=True, kw_only=True):
    """Keys of a service with `driver = "ocf"`."""

    agent: Annotated[str, Meta(examples=['"ocf:heartbeat:nginx"'])]
    """The resource agent, as `ocf:PROVIDER:TYPE`. Cannot be changed for an existing service."""
    parameters: dict[str, str] = field(default_factory=dict)
    """Parameters of the resource agent, which receives them as `OCF_RESKEY_*` variables."""
    notify: bool | None = None
    """Whether the resource agent's `notify` action is called when replicas change their role.
    Requires `promotable`, and is on by default for promotable services."""
    check_level: int = 0
    """`OCF_CHECK_LEVEL` for monitors. See the resource agent's documentation for its levels."""
    monitor_in_maintenance: bool | None = None
    """Whether the monitor also runs in maintenance, where a failure is only reported. It is on by
    default, except for promotable services, whose monitors can change the replication."""
    accept_data_loss: bool = False
    """Permits a promotable resource agent for PostgreSQL, MySQL or MariaDB, with which a failover
    can lose acknowledged writes."""


OcfService = ServiceConfig[OcfSettings]


class ResourceAgent(Struct, frozen=True, kw_only=True):
    """A resource agent together with the options that one service uses it with."""

    name: str
    """`ocf:PROVIDER:TYPE`, as in crm(8) and pcs(8)."""
    parameters: Mapping[str, str] = field(default_factory=dict)
    promotable: bool = False
    clone: bool = False
    """Whether the service belongs to a clone group."""
    notify: bool = False
    interval: Duration = 10 * SECOND
    """Monitor interval. Resource agents distinguish a monitor from a probe by a nonzero value."""
    check_level: int = 0

    @property
    def provider(self) -> str:
        """The PROVIDER part of the name."""
        return self.name.split(":")[1]

    @property
    def type(self) -> str:
        """The TYPE part of the name."""
        return self.name.split(":")[2]

    def path(self, root: Path = OCF_ROOT) -> Path:
        """Return the executable (Pacemaker Administration, "Location of Custom Scripts")."""
        return root / "resource.d" / self.provider / self.type


def resource_agent(service: OcfService) -> ResourceAgent:
    """Return the resource agent of a service, with all defaults resolved."""
    settings = service.settings
    return ResourceAgent(
        name=settings.agent,
        parameters=settings.parameters,
        promotable=service.promotable,
        clone=service.clone,
        notify=service.promotable and settings.notify is not False,
        interval=int((service.monitor or DEFAULT_MONITOR).interval),
        check_level=settings.check_level,
    )


def name_error(name: str) -> str:
    """Return an error message if `name` is not a valid resource agent name, otherwise ""."""
    if _NAME.fullmatch(name):
        return ""
    return (
        f'"{name}" is not a resource agent name; write "ocf:PROVIDER:TYPE", such as '
        '"ocf:heartbeat:nginx"'
    )


def instance_name(group: GroupName, service: ServiceName) -> str:
    """Return OCF_RESOURCE_INSTANCE, from which resource agents derive file and attribute names.

    The name contains no colon, because resource agents strip a ":N" suffix as a clone number.
    """
    return f"{group}-{service}"
