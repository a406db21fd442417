"""The input of the checks: each collected fact, or the reason why it is unavailable."""

from msgspec import Struct, field

from hamgr.adapters.fence import OptionMismatch
from hamgr.config.schema import Config
from hamgr.control import AgentStatus
from hamgr.drivers.settings import Diagnosis
from hamgr.model.types import GroupName, NodeName, ServiceName
from hamgr.status.model import ClusterStatus


class Missing(Struct, frozen=True):
    """A fact that could not be collected. Checks that need it report the reason."""

    reason: str
    matters: bool = True
    """False if the fact is only informational."""


class ConfigFile(Struct, frozen=True, kw_only=True):
    """The errors and warnings of the configuration file."""

    path: str
    faults: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


class LocalNode(Struct, frozen=True, kw_only=True):
    """The name of this node, and the configuration read from its file."""

    node: NodeName
    config: Config
    digest: str
    """Digest of the configuration."""


class KeyFile(Struct, frozen=True, kw_only=True):
    """The cluster key on this node's disk."""

    path: str
    keys: tuple[str, ...] = ()
    """Key fingerprints, with the signing key first."""
    fault: str = ""
    """The reason why the file is unusable, with a remedy. Empty if it is usable."""


class Link(Struct, frozen=True, kw_only=True):
    """One network interface."""

    name: str
    mtu: int
    """Bytes."""
    fault: str = ""
    """The reason why the interface is unusable (down, no carrier). Empty if it is usable."""
    addresses: tuple[str, ...] = ()
    """All addresses with their prefix lengths, including VIPs."""
    settings: dict[str, int] = field(default_factory=dict)
    """The effective net.ipv4.conf settings (the greater of `all` and the interface's own value),
    and disable_ipv6.
    """


class VipInterface(Struct, frozen=True, kw_only=True):
    """The interface on which a VIP is, or would be added, on this node."""

    address: str
    interface: str
    """Empty if no interface is suitable."""


class NetworkFacts(Struct, frozen=True, kw_only=True):
    """This node's interfaces, routes and network settings."""

    links: tuple[Link, ...]
    vips: tuple[VipInterface, ...] = ()
    sources: dict[str, str] = field(default_factory=dict)
    """The local source address for each peer address. Empty if there is no route."""
    settings: dict[str, int] = field(default_factory=dict)
    """ipv4.ip_nonlocal_bind, ipv6.ip_nonlocal_bind."""

    def link_of(self, address: str) -> Link | None:
        """Return the interface that has an address, given without its prefix length."""
        return next(
            (
                link
                for link in self.links
                for item in link.addresses
                if item.partition("/")[0] == address
            ),
            None,
        )


class ZooKeeperServerFacts(Struct, frozen=True, kw_only=True):
    """One ZooKeeper server's answers to four-letter commands (ZooKeeper Administrator's Guide)."""

    name: str
    """host:port."""
    fault: str = ""
    """The reason why the connection failed. Empty if it succeeded."""
    refusal: str = ""
    """The reason why TLS failed, naming the certificate at fault. Empty otherwise."""
    answer_ms: float = 0.0
    """How long `srvr` took, connecting included."""
    answers: dict[str, dict[str, str]] = field(default_factory=dict)
    """The parsed answer to each command (srvr, mntr, conf). Unanswered commands are absent."""
    forbidden: tuple[str, ...] = ()
    """Commands that are not in the server's 4lw.commands.whitelist."""
    serves: bool = True
    """False if the server reports that it is not serving requests, for lack of a quorum."""
    expires: str = ""
    """When and whether the certificate that it presents expires, if that is within 30 days."""

    def value(self, command: str, key: str) -> str:
        """Return one value of the answer to a command, or "" if it is absent."""
        return self.answers.get(command, {}).get(key, "")

    def number(self, command: str, key: str) -> float | None:
        """Return one value as a number, or None if it is absent or not numeric."""
        try:
            return float(self.value(command, key))
        except ValueError:
            return None


class EnsembleFacts(Struct, frozen=True, kw_only=True):
    """Every ZooKeeper server of the configuration."""

    servers: tuple[ZooKeeperServerFacts, ...]
    open_znodes: tuple[str, ...] | None = ()
    """The cluster's top-level znodes whose ACL admits anyone. None if they could not be read."""
    weak_settings: tuple[str, ...] = ()
    """The keys in the zoo.cfg of this node's managed server that weaken its security."""


class Clock(Struct, frozen=True, kw_only=True):
    """The state of the system clock, from adjtimex(2)."""

    slew: float
    """The rate adjustment of CLOCK_MONOTONIC: 0.08 means 8% fast, and -0.08 means 8% slow."""
    synchronised: bool
    """True if a time daemon synchronizes the wall clock."""


class Managers(Struct, frozen=True, kw_only=True):
    """Other programs that manage interfaces and addresses on this node."""

    processes: dict[str, int] = field(default_factory=dict)
    """Known programs that run in this network namespace, with a process id."""
    networkd: dict[str, str] = field(default_factory=dict)
    """Interfaces that systemd-networkd manages, with their KeepConfiguration= ("": not set)."""
    networkmanager: tuple[str, ...] = ()
    """Interfaces that NetworkManager manages."""


class Platform(Struct, frozen=True, kw_only=True):
    """What this node runs on."""

    hypervisor: str = ""
    """The output of `systemd-detect-virt --vm`, or "" on a physical machine."""
    has_own_uuid: bool = True
    """A DMI product UUID identifies the machine, instead of its MAC addresses."""


class Units(Struct, frozen=True, kw_only=True):
    """The output of `systemctl is-enabled` for each of hamgr's own units."""

    enabled: dict[str, str]


class ServiceCheck(Struct, frozen=True, kw_only=True):
    """What a driver found when it checked one service on this node."""

    group: GroupName
    service: ServiceName
    driver: str
    diagnoses: tuple[Diagnosis, ...] = ()
    error: str = ""
    """Why the driver could not run its checks, or "" if it ran them."""


class DriverChecks(Struct, frozen=True, kw_only=True):
    """The drivers' checks of all services that may run on this node."""

    services: tuple[ServiceCheck, ...] = ()
    plugin_errors: tuple[str, ...] = ()
    """A message for each installed third-party driver that cannot be used."""


class FenceDevice(Struct, frozen=True, kw_only=True):
    """Whether this node has what it needs to use one fence device."""

    name: str
    agent: str = ""
    """Name of the fence agent. Empty for a custom command."""
    mismatches: tuple[OptionMismatch, ...] = ()
    """Conflicts between the device's settings and its agent's metadata."""
    secrets: tuple[str, ...] = ()
    """One message for each secret that is unusable on this node."""
    unseen: tuple[str, ...] = ()
    """One message for each secret that only the agent can read."""


class AgentUnit(Struct, frozen=True, kw_only=True):
    """The systemd unit in which the agent runs."""

    unit: str
    """Name of the unit. Empty if the agent does not run under systemd."""


class Disk(Struct, frozen=True, kw_only=True):
    """The file system that holds the state directory."""

    path: str
    free: int
    """Bytes that the agent may still write."""
    read_only: bool = False


class WatchdogDevice(Struct, frozen=True, kw_only=True):
    """The state of the configured watchdog device (sysfs-class-watchdog)."""

    device: str
    """Path of the device. Empty if none is configured."""
    timeout_s: int = 0
    """The configured timeout in seconds."""
    exists: bool = True
    identity: str = ""
    shortest_s: int = 0
    longest_s: int = 0
    """The range of timeouts that the driver accepts, in seconds. 0 means unknown."""
    nowayout: bool = False
    """True if the device cannot be stopped once it has been opened."""
    is_running: bool = False
    """True if the timer is running and will reset the machine unless it is fed."""
    holder: str = ""
    """Name of the process that has the device open. Empty if there is none."""
    holder_pid: int = 0
    ours: bool = False
    """True if that process is the agent."""
    open_error: str = ""
    """The reason why the agent could not open the device. Empty otherwise."""


class Facts(Struct, frozen=True, kw_only=True):
    """All collected facts. The parameter names of a check select fields of this struct."""

    config: ConfigFile
    here: LocalNode | Missing
    agent: AgentStatus | Missing
    status: ClusterStatus | Missing
    key: KeyFile | Missing
    network: NetworkFacts | Missing
    ensemble: EnsembleFacts | Missing
    clock: Clock | Missing
    managers: Managers | Missing
    platform: Platform | Missing
    units: Units | Missing
    drivers: DriverChecks | Missing
    fence_devices: tuple[FenceDevice, ...] | Missing
    home: AgentUnit | Missing
    disk: Disk | Missing
    watchdog: WatchdogDevice | Missing
    kept_files: tuple[str, ...] | Missing = ()
