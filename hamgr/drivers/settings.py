"""The part of the configuration that drivers receive, and the problems that they report in it.

`hamgr.config` imports this module, so it must stay cheap to import (no asyncio).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Generic, NamedTuple, TypeVar

from msgspec import Meta, Struct

from hamgr.drivers.checks.settings import ChecksConfig
from hamgr.model.errors import Finding
from hamgr.model.spec import SERVICE_DEFAULTS
from hamgr.model.timing import Timing
from hamgr.model.types import SECOND, Duration, GroupName, NodeName, ServiceName
from hamgr.options.constraints import (
    POSITIVE,
    Range,
)
from hamgr.options.issues import KeyPath
from hamgr.options.values import Command, TimeSpan

ACTIONS = ("start", "promote", "demote", "stop")
"""The actions that change the state of a service, in lifecycle order."""

ServiceKey = tuple[GroupName, ServiceName]
SettingsT = TypeVar("SettingsT", bound=Struct)


class Monitor(Struct, frozen=True, kw_only=True):
    """The `monitor` table of a service: its periodic health check."""

    command: Annotated[Command | None, Meta(examples=['"/usr/local/lib/app/check"'])] = None
    """Command that exits with status 0 if the service is healthy. Required by the `hook` driver.
    The `systemd` and `ocf` drivers have their own check and reject this key."""
    interval: Annotated[TimeSpan, POSITIVE] = TimeSpan(2 * SECOND)
    """Time between two checks."""
    timeout: Annotated[TimeSpan, POSITIVE] = TimeSpan(SERVICE_DEFAULTS.monitor_timeout)
    """Maximum duration of a check. A check that takes longer counts as failed."""
    fall: Annotated[int, Range(1)] = SERVICE_DEFAULTS.monitor_fall
    """Number of consecutive failed checks at which the service has failed."""
    fall_on_timeout: Annotated[int, Range(1)] = SERVICE_DEFAULTS.monitor_fall_on_timeout
    """The same number if the latest check timed out, which load alone can cause. A value below
    `fall` has no effect."""


class PlaceholderSettings(Struct, frozen=True, kw_only=True):
    """The settings of a service whose driver is missing or broken."""

    table: dict[str, Any]
    """The driver's own keys, as written in the file."""
    error: str
    """The reason why the driver cannot be used."""


class BackendUse(NamedTuple):
    """A load balancer's declaration of the group to which it sends traffic."""

    group: GroupName
    drain_timeout: Duration


class BackendGroup(Struct, frozen=True, kw_only=True):
    """What a load balancer needs to know about the group to which it sends traffic."""

    name: GroupName
    addresses: dict[NodeName, tuple[str, ...]]
    """The nodes of the group, each with its address on every ring."""
    drain_timeout: Duration = 0
    services: tuple[ServiceKey, ...] = ()
    """What requests need on a node: the services of the group, and of those it must run with."""
    checked_services: tuple[ServiceKey, ...] = ()
    """The group's services that have `pool_checks`."""
    clone: bool = False
    promotable: bool = False
    database: ServiceName = ""
    """The service whose driver reports the replication lag, if there is one."""
    stop_timeout: Duration = 0
    """The shortest timeout of a stop or demotion in the group, or 0 if it has no such action."""
    role_port: int = 0
    """The port on which each node serves the role endpoints, or 0 if they are turned off."""
    is_sparse: bool = False
    """Whether the cluster is too large for heartbeats between non-voters (rule 1.3)."""


class QuiesceUse(NamedTuple):
    """A service's declaration that it can hold back clients for a planned move (rule 33.7)."""

    timeout: Duration
    """The time that running requests get to finish."""
    database_group: GroupName = ""
    """The group behind a pooler. If empty, the service is a proxy at the VIPs of its `Offer`."""
    ring: int = 1
    """The ring on which a pooler reaches a group without VIPs."""


class QuiescedGroup(Struct, frozen=True, kw_only=True):
    """A group whose clients pass through a proxy or pooler."""

    name: GroupName
    timeout: Duration
    vips: tuple[str, ...]
    is_pooled: bool = False
    """The service is a pooler, and takes part on all of its nodes. Only then is the rest set."""
    ports: tuple[tuple[str, int], ...] = ()
    """The driver and the port of each database in the group."""
    issuers: tuple[ServiceName, ...] = ()
    """The databases with `Offer.has_issued_certificate`."""
    nodes: tuple[NodeName, ...] = ()
    hosts: tuple[tuple[NodeName, str], ...] = ()
    """The address of the primary while it is on each node: the first VIP, or the node's own."""
    ring: int = 1
    is_sparse: bool = False
    """As in `BackendGroup`."""


@dataclass(frozen=True, kw_only=True)
class ServiceConfig(Generic[SettingsT]):
    """The configuration of one service, as its driver sees it."""

    group: GroupName
    name: ServiceName
    driver: str
    settings: SettingsT
    """The driver's own keys."""
    nodes: tuple[NodeName, ...] = ()
    """Nodes on which the group may run."""
    voters: tuple[NodeName, ...] = ()
    """The cluster's voters."""
    pinned_to: NodeName = ""
    """If set, the service must work on this node without the others (protocol rule 23.8)."""
    addresses: Mapping[NodeName, tuple[str, ...]] = field(default_factory=dict)
    """The heartbeat addresses of `nodes` and `voters`."""
    promotable: bool = False
    clone: bool = False
    """Whether the group runs on all of its nodes at once."""
    monitor: Monitor | None = None
    """The configured `monitor` table, or None if the driver's default applies."""
    timeouts: Mapping[str, Duration] = field(default_factory=dict)
    """Timeout in nanoseconds for each action that the service supports."""
    secrets: Mapping[str, str] = field(default_factory=dict)
    """The file or credential of each secret, by name. `DriverContext.secrets` has the values."""
    vips: tuple[str, ...] = ()
    """The addresses of the VIPs of its group, or of the groups that are colocated with it."""
    restart_primary: bool = False
    restart_with_primary: GroupName = ""
    after_vips: bool = False
    monitor_checks: tuple[str, ...] = ()
    pool_checks: tuple[str, ...] = ()
    ready_checks: tuple[str, ...] = ()
    """The names of the service's health checks. hamgr runs them, whatever the driver."""
    backend_group: BackendGroup | None = None
    """The group that the driver's `backend_use` names, if it exists."""
    quiesced_groups: tuple[QuiescedGroup, ...] = ()
    """The groups to which the driver's `quiesce_use` applies."""
    timing: Timing = field(default_factory=Timing)
    """The cluster's timing, from which a driver derives its own limits."""
    path: KeyPath = ()
    """Location of the service's table in the configuration file. Set only during validation."""

    @property
    def key(self) -> ServiceKey:
        """The group and service names, which identify the service in the cluster."""
        return self.group, self.name

    @property
    def arbiter(self) -> NodeName:
        """The voter that decides between a group's two nodes, or ""."""
        return min({*self.voters} - {*self.nodes}, default="") if len(self.nodes) == 2 else ""

    @property
    def last_starting_action(self) -> str:
        """The action that completes a start, and that waits for `ready_checks`."""
        return "promote" if "promote" in self.timeouts else "start"


@dataclass(frozen=True, kw_only=True)
class DriversConfig:
    """Everything that `DriverManager` needs from the configuration."""

    cluster: str
    services: tuple[ServiceConfig[Any], ...]
    node_attributes: Mapping[NodeName, Mapping[str, str]]
    """The statically configured attributes of every node."""
    checks: ChecksConfig = field(default_factory=ChecksConfig)
    slowness: float = 1.0
    """See `Timing.slowness`."""
    databases: Mapping[GroupName, tuple[ServiceKey, ...]] = field(default_factory=dict)
    """The databases of each group, and of the groups on which it depends."""


class JobConfig(Struct, frozen=True, kw_only=True):
    """A job of the file or of a driver. `config.schema.Job` describes the shared fields."""

    group: GroupName
    name: str
    command: tuple[str, ...]
    user: str = "root"
    schedule: str = ""
    time_zone: str = "UTC"
    timeout: Duration = 0
    catch_up: bool = False
    runs_at_once: bool = False
    """A job that has never run does not wait for its first scheduled time."""
    retry_after: Duration = 0
    stdin: str = ""
    environment: Mapping[str, str] = {}
    secrets: Mapping[str, str] = {}
    is_from_driver: bool = False
    """The command prints messages for the status, and does its work with any arguments."""


class Diagnosis(NamedTuple):
    """A problem that a driver found with a service on the local node."""

    service: ServiceKey
    key: str
    """The configuration key concerned, relative to the service's table."""
    cause: str
    remedy: str
    is_error: bool = True
    """True if the service cannot work on this node, False for a warning."""

    @property
    def finding(self) -> Finding:
        """The cause and the remedy, without the location."""
        return Finding(self.cause, self.remedy)


class Rehearsed(NamedTuple):
    """What a driver has found by rehearsing a service on the local node."""

    start: Sequence[Diagnosis] = ()
    """Why the next start would fail."""
    promotion: Sequence[Diagnosis] = ()
    """Why the running instance could not serve all requests."""
    version: str = ""
    """The release series, which must be that of the active node; "" if any will do."""
    files: Sequence[str] = ()
    """Further files whose change calls for a new rehearsal. Those in the settings are known. End
    the path of a directory with "/" to watch its entries."""


class Offer(Struct, frozen=True, kw_only=True):
    """What a service provides to clients. `healthy` requires evidence of it."""

    port: int = 0
    """The TCP port, which other nodes probe at the VIPs; 0 if it is not known."""
    other_ports: tuple[int, ...] = ()
    """Further TCP ports that the service opens. They are not probed."""
    private_ports: tuple[int, ...] = ()
    """The TCP ports to which only the nodes may connect, like the service's key of that name."""
    address: str = "::"
    """The address on which the service listens. "::" includes all IPv4 addresses."""
    certificates: tuple[str, ...] = ()
    """PEM files that must not expire."""
    start_files: tuple[str, ...] = ()
    """The option files and certificates that the server reads only when it starts. A path that
    ends in "/" stands for the files of that directory."""
    is_database: bool = False
    """The driver reports a `summary`, and the primary's detail `last_flush`."""
    has_issued_certificate: bool = False
    """Clients get a certificate from the CA that hamgr derives for this database."""
    has_backups: bool = False
    """The primary reports the details of `model.database.backups`."""
    mount_point: str = ""
    """The path of a shared directory."""
    has_copies: bool = False
    """The driver reports a problem or warning unless all copies of the files are current."""
    copy_hosts: int = 0
    """The number of the group's first nodes that store those copies, if hamgr places them."""
    is_balancer: bool = False
    """The driver reports `backends`."""
