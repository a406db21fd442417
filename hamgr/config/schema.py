"""The configuration file as typed structs: every key with its type and default.

docs/reference/configuration.md is generated from the docstrings in this module, so they are
written for operators. Run `make docs` after changing them.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

from msgspec import Meta, Struct, field

from hamgr.config.apps.application import Application
from hamgr.config.apps.table import REMOVED, App, StoredApp, StoredTables
from hamgr.config.monitoring import (
    AlertSettings,
    ConsulSettings,
    DatadogSettings,
    LogSettings,
    ProbeSettings,
)
from hamgr.config.web import WebSettings
from hamgr.drivers import registry
from hamgr.drivers.checks.settings import Check, gateway_check
from hamgr.drivers.settings import Monitor, PlaceholderSettings
from hamgr.model.spec import (
    CLUSTER_DEFAULTS,
    DEVICE_DEFAULTS,
    GROUP_DEFAULTS,
    MANDATORY,
    NODE_DEFAULTS,
    SERVICE_DEFAULTS,
)
from hamgr.model.timing import Timing, timing_for_interval, watchdog_reset_time
from hamgr.model.types import MILLISECOND, SECOND, DeviceName, Duration, GroupName, NodeName
from hamgr.options.constraints import (
    ABSOLUTE_PATH,
    AT_AGENT_START,
    AT_NEXT_ACTION,
    PORT,
    PORTS,
    POSITIVE,
    OneOf,
    Range,
)
from hamgr.options.issues import Issues, KeyPath, closest_match
from hamgr.options.schedule import Schedule, TimeZone, Window
from hamgr.options.values import (
    Address,
    Command,
    HostAddress,
    Interface,
    LinkName,
    LongTimeSpan,
    MacAddress,
    Network,
    Plugs,
    Preference,
    Selector,
    TimeSpan,
    ZooKeeperAddress,
)

if TYPE_CHECKING:
    from hamgr.drivers.base import DriverClass

SERVER_ID_MAX = 254
"""ZooKeeper puts the ID into one byte of each session ID."""


class Cluster(Struct, frozen=True, kw_only=True):
    """The identity of the cluster and the location of its records."""

    name: Annotated[str, Meta(examples=['"crm"'])]
    """Name of the cluster. Its records are stored under `/hamgr/NAME` in ZooKeeper."""
    zookeeper: Annotated[
        tuple[ZooKeeperAddress, ...],
        Meta(examples=['["10.0.0.11:2181", "10.0.0.12:2181", "10.0.0.13:2181"]']),
    ]
    """All servers of the ZooKeeper ensemble. The port defaults to 2181. Put an IPv6 address in
    brackets: `"[2001:db8::11]:2181"`."""
    zookeeper_ids: tuple[int, ...] = ()
    """The ID of each server that hamgr runs, in the order of `zookeeper`. The default is 1, 2, 3
    and so on. `hamgr node` maintains both keys."""
    key_file: Annotated[
        str, Meta(examples=['"/etc/hamgr/cluster.key"']), ABSOLUTE_PATH, AT_AGENT_START
    ]
    """Absolute path of the cluster key, which authenticates heartbeats and ZooKeeper
    records. `hamgr init` creates it. Only root may have access to it."""

    @property
    def servers(self) -> dict[int, ZooKeeperAddress]:
        """The ZooKeeper servers by ID."""
        ids = self.zookeeper_ids or range(1, len(self.zookeeper) + 1)
        return dict(zip(ids, self.zookeeper, strict=True))


class HeartbeatSettings(Struct, frozen=True, kw_only=True):
    """Failure detection. Shorter times give a faster failover. Longer times tolerate longer pauses,
    such as a stalled virtual machine. Normally, set only `interval`.
    """

    interval: TimeSpan = TimeSpan(CLUSTER_DEFAULTS.timing.interval)
    """Time between two heartbeats to the same node, from 5 ms to 10 s."""
    lease: TimeSpan | None = None
    """Time for which the acknowledgements of a majority allow a node to run groups. When the lease
    expires, the node stops its groups. At least 2 intervals. The default is 2.8 intervals, and
    slightly less at intervals below 100 ms."""
    failure_timeout: TimeSpan | None = None
    """Time without a heartbeat after which a node is suspected. At least 1.2 leases + 10 ms, so
    that the old holder's lease expires first, and at most 10 minutes. The default is 3.5 intervals,
    adjusted slightly at intervals below 100 ms."""
    port: Annotated[int, PORT] = 7410
    """UDP port for heartbeats on every ring."""


class ZooKeeperSettings(Struct, frozen=True, kw_only=True):
    """The connection to ZooKeeper. A path that begins with `%d/` names a systemd credential. The
    agent reads the files at each new connection, so a renewed file needs no restart. A renewed
    credential does.
    """

    session_timeout: Annotated[
        TimeSpan,
        Range(TimeSpan(SECOND), remedy="raise it (the failover time does not depend on it)"),
        AT_AGENT_START,
    ] = TimeSpan(4 * SECOND)
    """Session timeout to request. It does not affect the failover time."""
    lease_ttl: TimeSpan | None = None
    """Length of a ZooKeeper lease, which a node uses when it cannot reach a majority by heartbeats.
    At least 5 times `failure_timeout`. The default is that minimum or 2 s, whichever is longer."""
    chroot: Annotated[str | None, Meta(examples=['"/teams/crm"']), AT_AGENT_START] = None
    """A znode below which hamgr keeps its `/hamgr` tree, for an ensemble that is shared with other
    applications. hamgr creates it if it is missing and the ACLs allow that."""
    ca_file: Annotated[str | None, AT_AGENT_START] = None
    """Enables TLS. Path of the CA certificates (PEM) that sign the servers' certificates. No other
    CA is trusted. A server's certificate must contain the name used in `cluster.zookeeper`."""
    cert_file: Annotated[str | None, AT_AGENT_START] = None
    """Path of this node's client certificate (PEM)."""
    key_file: Annotated[str | None, AT_AGENT_START] = None
    """Path of the private key for `cert_file` (PEM, no passphrase), readable only by root."""
    user: Annotated[str | None, AT_AGENT_START] = None
    """User name for SASL authentication (DIGEST-MD5)."""
    password_file: Annotated[str | None, AT_AGENT_START] = None
    """Path of a file with the password of `user`, readable only by root. The password is one line
    of ASCII without double quotes or backslashes."""
    set_acls: Annotated[bool, AT_AGENT_START] = False
    """Set ACLs so that only `user` can read and write the cluster's records."""


class AddressSettings(Struct, frozen=True, kw_only=True):
    """The kernel lifetime of VIPs. If both the agent and the deadman die, the kernel removes each
    VIP when its lifetime ends.
    """

    lifetime: TimeSpan = TimeSpan(2 * SECOND)
    """Lifetime of each VIP (`valid_lft` in `ip address`), in whole seconds."""
    renew_interval: TimeSpan = TimeSpan(500 * MILLISECOND)
    """Time between renewals of the lifetime. At most one third of `lifetime`."""


class WatchdogSettings(Struct, frozen=True, kw_only=True):
    """The kernel watchdog, which resets a machine that hangs while it holds a group."""

    device: Annotated[str | None, Meta(examples=['"/dev/watchdog"']), ABSOLUTE_PATH] = None
    """Path of the watchdog device, usually `"/dev/watchdog"`. If unset, no watchdog is used."""
    timeout: TimeSpan = TimeSpan(10 * SECOND)
    """Whole seconds without a keepalive after which the machine is reset. At least twice
    `failure_timeout`. A nonzero `stop_within` must be at least 2.2 timeouts + 1 s."""


class UpgradeSettings(Struct, frozen=True, kw_only=True):
    """The [restart after a package upgrade](../how-to/upgrade.md#upgrade-packages)."""

    restart: Window = Window("always")
    """When hamgr may restart servers whose programs or certificates were replaced: `"always"`,
    `"never"`, or a window such as `"02:00-05:00"` or `"Sat,Sun 22:00-04:00 Europe/Berlin"`. The
    days are those on which the window begins. The default time zone is UTC."""


class Node(Struct, frozen=True, kw_only=True):
    """One machine. An agent identifies its node by `--node` or `HAMGR_NODE`, then by host name,
    then by address. Use an odd number of voters. The name can be any Linux host name; quote one
    that contains dots, as in `[node."db1.example.com"]`.
    """

    addresses: Annotated[tuple[Address, ...], Meta(examples=['["10.0.0.11", "10.1.0.11"]'])]
    """One IP address per ring. The first addresses of all nodes form ring 1, the second addresses
    ring 2, and so on. A node is reachable if any ring works. Host names are not accepted."""
    witness: bool = NODE_DEFAULTS.witness
    """The node votes and can be the leader, but runs no group."""
    voter: bool = NODE_DEFAULTS.voter
    """The node counts towards the majority. A cluster can have at most seven voters."""
    standby_after_fencing: bool = NODE_DEFAULTS.standby_after_fencing
    """After it has been fenced, the node rejoins in standby and runs no group until
    `hamgr resume`."""
    attributes: dict[str, str] = field(default_factory=dict)
    """Initial node attributes, such as `{ zone = "a" }`. Values set by `hamgr attribute` or by a
    resource agent override them."""


class FencingSettings(Struct, frozen=True, kw_only=True):
    """Settings that apply to all fence devices."""

    max_per_hour: Annotated[int, Range(1)] = CLUSTER_DEFAULTS.fences_per_hour
    """Maximum number of automatic fence actions per node and hour. This limit stops a fencing
    loop. `hamgr fence NODE` is exempt."""
    priority_delay: TimeSpan = TimeSpan(CLUSTER_DEFAULTS.priority_delay)
    """In a cluster with two voters, the time for which the node whose groups have the lower total
    `priority` waits before it takes over. The other node therefore wins after a partition."""
    test_interval: LongTimeSpan = LongTimeSpan(30 * 24 * 3600 * SECOND)
    """Age of the last successful fence test at which hamgr reminds you to repeat it. The unit `d`
    is allowed. `"0s"` disables the reminder."""


class Fence(Struct, frozen=True, kw_only=True):
    """One fence device, such as a management controller, a PDU or a hypervisor."""

    agent: str = ""
    """Name of a fence agent in `/usr/sbin`, such as `"fence_ipmilan"`. Install it on every node."""
    command: Annotated[Command | None, Meta(examples=['["/usr/local/sbin/power-off"]'])] = None
    """A custom fence program, used instead of `agent`."""
    nodes: Annotated[Plugs, Meta(examples=['["n1"]'])]
    """The nodes that the device can fence: `["n1"]`, or with the plug (outlet or virtual machine
    name) of each: `{ n1 = "3", n2 = "4" }`."""
    options: dict[str, str] = field(default_factory=dict)
    """Options for the fence agent, named as in its `--help` but with `_` for `-`."""
    secrets: dict[str, str] = field(default_factory=dict)
    """Options whose values are secret. Each names a file that only root can read, or a systemd
    credential as `"credential:NAME"`: `{ password = "/etc/hamgr/ipmi.password" }`."""
    level: Annotated[int, Range(1)] = DEVICE_DEFAULTS.level
    """Fencing level. All of a node's devices at one level must succeed. If one fails, hamgr
    tries the next level."""
    timeout: Annotated[TimeSpan, POSITIVE] = TimeSpan(DEVICE_DEFAULTS.timeout)
    """Time limit for each action of the device."""
    retries: Annotated[int, Range(0, remedy="write 0 to try once")] = DEVICE_DEFAULTS.retries
    """Number of retries of a failed action."""
    delay: TimeSpan = TimeSpan(DEVICE_DEFAULTS.delay)
    """Fixed delay before fencing. It decides the winner when two nodes fence each other."""
    delay_max: TimeSpan = TimeSpan(DEVICE_DEFAULTS.delay_max)
    """Maximum random delay, added to `delay`."""
    action: Annotated[str, OneOf("reboot", "off")] = "reboot"
    """`"reboot"` powers the node on again after it has been confirmed off. `"off"` leaves it
    off."""
    status: bool = DEVICE_DEFAULTS.has_status
    """The device can report the power state. If so, fencing succeeds only when it reports off."""


class Vip(Struct, frozen=True, kw_only=True):
    """A virtual IP address. The string `"10.0.0.100/24"` is short for a table with only
    `address`.
    """

    SHORTHAND: ClassVar[str] = "address"

    address: Annotated[Interface, Meta(examples=['"10.0.0.100/24"'])]
    """IPv4 or IPv6 address with prefix length. It must not belong to a node or another group."""
    interface: LinkName = LinkName()
    """Interface for the VIP: a name, an alternative name, or a name per node as in
    `{ n1 = "eth0", n2 = "ens3" }`. The default is the interface with an address in the same
    subnet."""

    @property
    def label(self) -> str:
        """The address and prefix length. A link-local address includes its zone (RFC 4007)."""
        if self.address.version == 4 or not (self.address.is_link_local and self.interface):
            return str(self.address)
        return f"{self.address.ip}%{self.interface[0][1]}/{self.address.network.prefixlen}"


class Route(Struct, frozen=True, kw_only=True):
    """A route that the holder has while it has the group's VIPs. It never replaces a route of the
    node.
    """

    destination: Annotated[Network, Meta(examples=['"10.1.0.0/16"'])]
    """Destination subnet. The default route is `"0.0.0.0/0"` or `"::/0"`."""
    gateway: HostAddress | None = None
    """Address of the next router. A route needs `gateway`, `interface` or both."""
    interface: LinkName = LinkName()
    """Outgoing interface, written as for a VIP. The default is the interface in the gateway's
    subnet."""
    source: HostAddress | None = None
    """Source address for outgoing connections, which must be a VIP of the group."""
    metric: Annotated[int, Range(0, 2**30 - 1)] = 0
    """Among routes to the same destination, the lowest metric wins. With 0, the route takes
    precedence over the node's own."""
    table: Annotated[int, Range(1, 2**32 - 1)] = 254
    """Number of the routing table. 254 is `main`."""


class Rule(Struct, frozen=True, kw_only=True):
    """A policy routing rule (`ip rule`) that the holder has while it has the group's VIPs."""

    priority: Annotated[int, Meta(examples=["1000"]), Range(1, 32765)]
    """Position among the node's rules. Lower numbers are evaluated first."""
    table: Annotated[int, Meta(examples=["100"]), Range(1, 2**32 - 1)]
    """Number of the routing table for matching packets."""
    source: Selector | None = None
    """Matches packets from this address or subnet. A rule needs `source`, `destination` or both."""
    destination: Selector | None = None
    """Matches packets to this address or subnet."""
    fwmark: Annotated[int, Range(0, 2**32 - 1)] = 0
    """If not 0, matches only packets with this firewall mark."""


class Service(Struct, frozen=True, kw_only=True):
    """One service of a group. The table also contains the keys of the service's driver."""

    INLINE: ClassVar[str] = "settings"

    name: Annotated[str, Meta(examples=['"app"'])]
    """Name of the service, unique within its group."""
    driver: str = registry.DEFAULT_DRIVER
    """The driver that manages the service: a built-in one, or one from an installed package."""
    promotable: bool = SERVICE_DEFAULTS.promotable
    """Run a replica on every node of the group, and promote the replica on the holder."""
    settings: Any
    """The driver's own keys, as an instance of its `settings_type`. None only during the
    validation of a service whose driver cannot be loaded."""
    monitor: Monitor | None = None
    """Periodic health check. The default depends on the driver."""
    secrets: dict[str, str] = field(default_factory=dict)
    """Secret values for the driver. Each names a file that only root can read, or a systemd
    credential as `"credential:NAME"`: `{ password = "/etc/hamgr/db.password" }`. A hook receives
    `HAMGR_SECRET_PASSWORD`, and a resource agent receives the parameter of the same name."""
    private_ports: Annotated[tuple[int, ...], PORTS] = ()
    """TCP ports of the service to which [only the cluster's nodes](ports.md#private-ports) may
    connect, such as that of a server behind a load balancer."""
    monitor_checks: tuple[str, ...] = ()
    """Names of [checks](#check) that monitor the service, in addition to `monitor`. A start waits
    until they pass. For a promotable service, they apply only to the primary."""
    pool_checks: tuple[str, ...] = ()
    """Names of checks that a clone's instance must pass to get requests from a load balancer,
    unless no instance passes them. They restart nothing. A node that fails them while another one
    passes has the attribute `broken-GROUP@SERVICE` with the value 1. A group that is no clone must
    exclude that value in `node_attributes`. It then tries each node once, and HAProxy holds its
    requests during a move."""
    ready_checks: Annotated[tuple[str, ...], AT_NEXT_ACTION] = ()
    """Names of checks that must pass before the start or promotion is complete, within its timeout.
    Later services and the VIPs wait for that."""
    version_file: Annotated[str, ABSOLUTE_PATH] = ""
    """A file that each new version of the application replaces. The path may contain `*`. If it is
    newer than the service's process, hamgr reports that, and does not restart the group for a
    [package upgrade](../how-to/upgrade.md#upgrade-packages)."""
    after_vips: Annotated[bool, AT_NEXT_ACTION] = SERVICE_DEFAULTS.after_vips
    """Start the service after the VIPs have been added, and stop it before they are removed. If the
    lease expires, the VIPs are removed first. All later services must also set this key."""
    start_timeout: Annotated[TimeSpan, POSITIVE, AT_NEXT_ACTION] = TimeSpan(
        SERVICE_DEFAULTS.start_timeout
    )
    """Maximum duration of a start without progress."""
    stop_timeout: Annotated[TimeSpan, POSITIVE, AT_NEXT_ACTION] = TimeSpan(
        SERVICE_DEFAULTS.stop_timeout
    )
    """Maximum duration of a stop."""
    promote_timeout: Annotated[TimeSpan, POSITIVE, AT_NEXT_ACTION] = TimeSpan(
        SERVICE_DEFAULTS.promote_timeout
    )
    """Maximum duration of a promotion, counted from the last progress that the driver reports."""
    demote_timeout: Annotated[TimeSpan, POSITIVE, AT_NEXT_ACTION] = TimeSpan(
        SERVICE_DEFAULTS.demote_timeout
    )
    """Maximum duration of a demotion."""
    max_restarts: Annotated[
        int, Range(0, remedy="write 0 to move the group at the first failure"), AT_NEXT_ACTION
    ] = SERVICE_DEFAULTS.max_restarts
    """How often a failed service is restarted on the same node within `restart_window` before
    `on_failure` applies."""
    restart_primary: Annotated[bool, AT_NEXT_ACTION] = False
    """For a promotable service with `on_failure = "move"`: restart a failed primary on its node,
    up to `max_restarts` times. By default a replica takes over at once, because a restarted
    primary may have lost data that its replicas still have."""
    restart_with_primary: Annotated[str, AT_NEXT_ACTION] = ""
    """Name of a database's group. The service is restarted when that group has a new or restarted
    primary, which counts as no failure. Use it for a scheduler that does not reconnect."""
    restart_window: Annotated[TimeSpan, POSITIVE, AT_NEXT_ACTION] = TimeSpan(
        SERVICE_DEFAULTS.restart_window
    )
    """Period in which failures count towards `max_restarts`."""
    on_failure: Annotated[str, OneOf("move", "block", "fence", "ignore"), AT_NEXT_ACTION] = (
        SERVICE_DEFAULTS.on_failure.value
    )
    """Reaction when `max_restarts` is exceeded. `"move"` moves the group to another node, `"block"`
    leaves it for the operator to repair, and `"fence"` fences the node. `"ignore"` only reports
    failures and never restarts the service."""

    @property
    def checks(self) -> tuple[str, ...]:
        """The names of all checks that the service uses."""
        return (*self.monitor_checks, *self.pool_checks, *self.ready_checks)

    @property
    def effective_driver(self) -> str:
        """`driver`, or `registry.PLACEHOLDER` if a placeholder stands in for that driver."""
        is_replaced = isinstance(self.settings, PlaceholderSettings)
        return registry.PLACEHOLDER if is_replaced else self.driver

    @property
    def driver_class(self) -> "DriverClass":
        """The class that implements `effective_driver`."""
        return registry.resolve(self.effective_driver)

    @property
    def actions(self) -> tuple[str, ...]:
        """The state-changing actions that the service supports, in lifecycle order."""
        if self.settings is None:
            return ()
        return self.driver_class.actions(self.settings, self.promotable)

    @property
    def declared_stop_time(self) -> Duration | None:
        """The driver's `stop_time` for this service, or None if it declares none."""
        return None if self.settings is None else self.driver_class.stop_time(self.settings)

    @property
    def stop_time(self) -> Duration:
        """The service's share of the default `stop_within`.

        That is the time that its driver declares, or else its demote and stop timeouts.
        """
        if (declared := self.declared_stop_time) is not None:
            return declared
        timeouts = {"demote": self.demote_timeout, "stop": self.stop_timeout}
        return sum(int(timeouts.get(action, 0)) for action in self.actions)

    @classmethod
    def inline_type(
        cls, table: dict[str, Any], path: KeyPath, issues: Issues
    ) -> type[Struct] | PlaceholderSettings | None:
        """Return the settings struct of the driver that a service table names.

        Rejects keys that belong to another driver. Returns None if the driver is unusable, and
        finished settings if the driver is one of `issues.placeholders`.
        """
        common = cls.__struct_encode_fields__
        name = _driver_name(table)
        if not isinstance(name, str):
            return None  # reported when the key is converted
        if name in issues.placeholders:
            own = {key: value for key, value in table.items() if key not in common}
            return PlaceholderSettings(table=own, error=issues.placeholders[name])
        try:
            driver = registry.load(name)
        except registry.DriverLoadError as error:
            issues.reject_driver(path, name, str(error))
            return None
        keys = registry.setting_keys(driver)
        if reserved := [key for key in keys if key in common]:
            issues.reject_driver(
                path,
                name,
                f'driver "{name}" redefines the reserved key {reserved[0]}; upgrade its package',
            )
            return None
        for key in table:
            if key not in (*common, *keys) and (owner := registry.builtin_with_key(key)):
                issues.reject(
                    (*path, key),
                    f'is for driver = "{owner}", but this service uses "{name}"; remove the key '
                    "or change the driver",
                )
        return driver.settings_type

    @classmethod
    def inline_failed(
        cls, table: dict[str, Any], path: KeyPath, issues: Issues, error: Exception
    ) -> None:
        """Report an exception that was raised while building the driver's settings."""
        name = str(_driver_name(table))
        message = registry.describe_exception(name, "read its settings", error)
        issues.reject_driver(path, name, message)


def _driver_name(table: dict[str, Any]) -> object:
    """Return the driver of a service table, even if the key `driver` is misspelled."""
    if "driver" in table:
        return table["driver"]
    for key, value in table.items():
        is_driver = closest_match(key, Service.__struct_encode_fields__) == "driver"
        if is_driver and value in registry.names():
            return value
    return registry.DEFAULT_DRIVER


class Job(Struct, frozen=True, kw_only=True):
    """A command that runs on the holder of its group, and never twice at the same time. See
    [Scheduled jobs](jobs.md).
    """

    name: Annotated[str, Meta(examples=['"mail"'])]
    """Name of the job, unique within its group."""
    command: Annotated[Command, Meta(examples=['"/usr/local/lib/app/send-mail"'])]
    """The command. Exit status 0 means success."""
    schedule: Schedule = Schedule("")
    """The five fields of cron, such as `"30 2 * * *"`; one of `"@hourly"`, `"@daily"`, `"@weekly"`,
    `"@monthly"` and `"@yearly"`; or an interval, such as `"every 30s"`. Without a schedule, only
    `hamgr job run` starts the job."""
    time_zone: TimeZone = TimeZone("UTC")
    """Time zone of a cron schedule, such as `"Europe/Berlin"`."""
    user: str = "root"
    """User that runs the command. A change that omits this key is refused. For root,
    no other user may control a file among the arguments."""
    timeout: LongTimeSpan = LongTimeSpan(3600 * SECOND)
    """Time after which a run is stopped and has failed. `"0s"` means no limit."""
    catch_up: bool = False
    """Run once as soon as possible if a run was interrupted, or if scheduled times passed while the
    group was down or in maintenance. The command must tolerate being repeated."""
    retry_after: TimeSpan = TimeSpan(0)
    """Time after which a failed run is repeated. `"0s"` waits for the next scheduled time."""
    environment: dict[str, str] = field(default_factory=dict)
    """Environment variables for the command."""
    secrets: dict[str, str] = field(default_factory=dict)
    """Secret values, written as for a [service](#service). The command receives `password` as
    `HAMGR_SECRET_PASSWORD`."""


class Constraint(Struct, frozen=True, kw_only=True):
    """An entry of `colocate_with` or `anti_colocate_with`. The string `"db"` is short for a table
    with only `group`.
    """

    SHORTHAND: ClassVar[str] = "group"

    group: Annotated[str, Meta(examples=['"db"'])]
    """Name of the other group."""
    score: int = MANDATORY
    """Weight of the constraint, from 1. A score of 1000000 or more makes it mandatory."""


class Group(Struct, frozen=True, kw_only=True):
    """Services and VIPs that move together. hamgr starts the services in the order of the file and
    then adds the VIPs. It stops them in the reverse order.
    """

    nodes: Annotated[tuple[NodeName, ...], Meta(examples=['["n1", "n2"]'])]
    """The nodes that can run the group, in order of preference."""
    vips: tuple[Vip, ...] = ()
    """Virtual IP addresses of the group. See [VIP](#vip)."""
    routes: tuple[Route, ...] = ()
    """Routes that move with the VIPs. See [Route](#route)."""
    rules: tuple[Rule, ...] = ()
    """Policy routing rules that move with the VIPs. See [Rule](#rule)."""
    virtual_mac: MacAddress | None = None
    """A MAC address that moves with the VIPs, for clients that ignore gratuitous ARP. See
    [Configure the network of a group](../how-to/network.md#use-a-virtual-mac-address)."""
    track_interfaces: tuple[LinkName, ...] = ()
    """Further interfaces that must be up and have a carrier, such as the uplink of a bridge. Each
    is written like the `interface` of a VIP."""
    mode: Annotated[str, OneOf("active-passive", "clone")] = "active-passive"
    """`"active-passive"` runs the group on one node at a time. `"clone"` runs it on all of its
    nodes, without VIPs and without a lease."""
    fencing: Annotated[str, OneOf("lease", "required")] = "lease"
    """`"lease"` starts the group elsewhere once the failed holder's lease has expired. `"required"`
    also waits until the holder has been fenced, and needs a fence device for each node."""
    stop_within: TimeSpan | None = None
    """Time that the services have to stop after the lease expires. The successor waits this long,
    and the deadman kills remaining processes after 90% of it. The default allows for the stop and
    demote timeouts of all services, and is 0 for a group with only VIPs. With `"0s"`, a service can
    briefly run on two nodes."""
    node_attributes: dict[str, str] = field(default_factory=dict)
    """Attribute values that a node must have to run the group: a string, `"!= string"`, or a
    numeric comparison such as `">= 100"`. If no node qualifies, an active group stays in place."""
    dampen: TimeSpan = TimeSpan(GROUP_DEFAULTS.dampen)
    """Time for which a change of a node attribute or health attribute must last before it can move
    the group. It should exceed the interval at which the attribute is updated."""
    track_checks: tuple[str, ...] = ()
    """Names of [checks](#check) that a node must pass to run the group. They run on all of its
    nodes. If every node fails a check, an active group stays in place."""
    track_gateway: str = ""
    """IP address that a node must be able to ping to run the group. It is sampled every second and
    has failed after three lost replies. If it answers no node, the group still runs."""
    end_to_end_check: str = ""
    """Name of a [check](#check) that uses the group as a client does, such as a URL with its VIP.
    Other nodes run it. Its failure makes the cluster `failed`, and moves or restarts nothing."""
    status_checks: tuple[str, ...] = ()
    """Names of [checks](#check) that run where the group is up, such as a `query` for the work of
    a job. A failure makes the cluster `degraded`, and moves or restarts nothing."""
    prefer: dict[NodeName, Preference] = field(default_factory=dict)
    """Score of each node, such as `{ n1 = 100, n2 = "never" }`. Other nodes score 0."""
    stickiness: int = GROUP_DEFAULTS.stickiness
    """Score added to the node on which the group is running."""
    failback: str = "never"
    """`"after 5m"` moves the group to a node with a higher score once that node has been eligible
    for the given time. `"never"` leaves the group in place."""
    priority: int = GROUP_DEFAULTS.priority
    """If anti-colocated groups cannot all run, the groups with the higher priority run."""
    colocate_with: tuple[Constraint, ...] = ()
    """Groups on whose node this group must run. See [Constraint](#constraint)."""
    anti_colocate_with: tuple[Constraint, ...] = ()
    """Groups with which this group must not share a node."""
    start_after: tuple[str, ...] = ()
    """Groups that must be active before this group starts. Their failure does not stop it."""
    service: tuple[Service, ...] = ()
    """Services of the group, in start order. See [Service](#service)."""
    job: tuple[Job, ...] = ()
    """Commands that the holder runs on a schedule or on request. See [Job](#job)."""

    def tracked_checks(self, checks: Mapping[str, Check]) -> dict[str, Check]:
        """Return those of `checks` that the group tracks, and the check of its gateway."""
        tracked = {name: checks[name] for name in self.track_checks if name in checks}
        return tracked | dict([gateway_check(self.track_gateway)] if self.track_gateway else [])

    @property
    def failback_after(self) -> TimeSpan | None:
        """The delay in `failback`, or None for "never". Raises ValueError if it is invalid."""
        keyword, _, delay = self.failback.partition(" ")
        return TimeSpan.parse(delay) if keyword == "after" else None


class Config(Struct, frozen=True, kw_only=True):
    """A complete configuration. Nodes and groups are sorted by name, with n2 before n10."""

    cluster: Cluster
    heartbeat: HeartbeatSettings = HeartbeatSettings()
    zookeeper: ZooKeeperSettings = ZooKeeperSettings()
    address: AddressSettings = AddressSettings()
    watchdog: WatchdogSettings = WatchdogSettings()
    web: WebSettings = WebSettings()
    probes: ProbeSettings = ProbeSettings()
    alerts: AlertSettings = AlertSettings()
    consul: ConsulSettings = field(default_factory=ConsulSettings)
    datadog: DatadogSettings = DatadogSettings()
    log: LogSettings = LogSettings()
    upgrades: UpgradeSettings = UpgradeSettings()
    node: dict[NodeName, Node] = field(default_factory=dict)
    fencing: FencingSettings = FencingSettings()
    fence: dict[DeviceName, Fence] = field(default_factory=dict)
    check: dict[str, Check] = field(default_factory=dict)
    group: dict[GroupName, Group] = field(default_factory=dict)
    """Includes the groups of the applications, as `check` includes their checks."""
    app: dict[str, App] = field(default_factory=dict)
    stored: StoredTables = field(default_factory=StoredTables)

    @property
    def applications(self) -> dict[str, Application]:
        """The applications whose installation has begun."""
        apps = map(self.application, self.app)
        return {app.name: app for app in apps if app.state.stage != REMOVED}

    @property
    def has_one_node(self) -> bool:
        """Whether the cluster is a single machine, so that nothing can fail over."""
        return len(self.node) == 1

    @property
    def independent_node(self) -> str:
        """The node that serves the applications without needing any other's vote, or "".

        That is the only node, also while new nodes join and copy its data (rule 23.9).
        """
        voters = {name for name, node in self.node.items() if node.voter}
        voters -= {*self.stored.copy_only}
        serves_alone = self.app and (self.has_one_node or self.stored.pinned_to)
        return voters.pop() if serves_alone and len(voters) == 1 else ""

    def application_behind_tls(self, node: NodeName, port: int) -> Application | None:
        """Return the application that closes a node's port to all other machines, if one does."""
        apps = self.applications.values()
        return next((app for app in apps if node in app.nodes and port in app.tls_targets), None)

    def application(self, name: str) -> Application:
        """Return the application of an `[app]` table. One that is not installed may lack texts."""
        table = self.app[name]
        hosts = table.nodes or [each for each, node in self.node.items() if not node.witness]
        others = (each for each, node in self.node.items() if node.voter and each not in hosts)
        return Application(
            name=name,
            table=table,
            state=self.stored.app.get(name, StoredApp()),
            texts=self.stored.profile.get(table.profile, {}),
            nodes={each: self.node[each].addresses for each in hosts if each in self.node},
            copy_only=self.stored.copy_only,
            witness=min(others, default="") if len(hosts) == 2 else "",
        )

    def stop_within(self, name: GroupName) -> Duration:
        """Return a group's `stop_within` in nanoseconds, derived if it is not set (rule 14.1).

        The derived time lets every service use its full timeouts before the deadman kills it or
        the watchdog resets the machine. It is rounded up to whole seconds.
        """
        group = self.group[name]
        if group.stop_within is not None:
            return int(group.stop_within)
        needed = sum(service.stop_time for service in group.service)
        if not needed or group.mode == "clone":
            return 0
        reset = watchdog_reset_time(self.watchdog.timeout) if self.watchdog.device else 0
        return -(-max(needed * 10 // 9, needed + reset) // SECOND) * SECOND

    @property
    def timing(self) -> Timing:
        """The protocol's times in nanoseconds. Unset times are derived from the interval."""
        heartbeat = self.heartbeat
        lease_ttl = self.zookeeper.lease_ttl
        derived = timing_for_interval(heartbeat.interval)
        timeout = heartbeat.failure_timeout
        failure_timeout = derived.failure_timeout if timeout is None else timeout
        default_ttl = max(derived.lease_ttl, 5 * failure_timeout)
        return Timing(
            interval=int(heartbeat.interval),
            lease=int(derived.lease if heartbeat.lease is None else heartbeat.lease),
            failure_timeout=int(failure_timeout),
            lease_ttl=int(default_ttl if lease_ttl is None else lease_ttl),
        )
