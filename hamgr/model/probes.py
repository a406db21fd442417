"""The probes by which agents verify the cluster as a client would, and their results."""

from collections.abc import Collection
from enum import StrEnum, auto

from msgspec import Struct

from hamgr.model.types import Epoch, GroupName, NodeName, ServiceName

INTERVAL_S = 2.0
"""The time between two probes of a VIP or a port."""
ZOOKEEPER_INTERVAL_S = 5.0
"""The time between two probes of a ZooKeeper server, each of which costs it a TLS handshake."""
GRACE_S = 6.0
"""How long after the next sample was due a result still counts as evidence."""


class ProbeKind(StrEnum):
    """How a target is probed."""

    ARP = auto()
    """An ARP request or a neighbor solicitation."""
    PING = auto()
    PORT = auto()
    CHECK = auto()
    """The `end_to_end_check` of a group."""
    ZOOKEEPER = auto()


class Target(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Something that must answer."""

    kind: ProbeKind
    group: GroupName = ""
    host: str
    """An IP address, the name of a ZooKeeper server, or the name of a check."""
    port: int = 0
    node: NodeName = ""
    """The node whose own address `host` is. It must answer only while it runs the group."""
    must_accept: bool = False
    """The server must accept the connection. Otherwise its kernel's answer is sufficient."""
    interval_s: float = INTERVAL_S
    timeout_s: float = 0.0
    """The longest duration of a sample, if it can exceed GRACE_S."""
    fall: int = 2
    """The number of consecutive failed samples that prove a failure."""

    def is_required(self, active: Collection[NodeName]) -> bool:
        """Return whether the target must answer while its group is active on these nodes."""
        return not self.group or (self.node in active if self.node else bool(active))

    @property
    def endpoint(self) -> str:
        """The host, with the port if there is one."""
        if not self.port:
            return self.host
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def name(self) -> str:
        """The name in `probes.disable`, such as "port 10.0.0.100:5432"."""
        return f"{self.kind} {self.endpoint}"


class ProbeReply(Struct, frozen=True, kw_only=True):
    """A host that replied to an ARP/ND probe."""

    mac: str
    node: NodeName = ""
    """Empty if the MAC address belongs to no known node."""


class ProbeStatus(Struct, frozen=True, kw_only=True):
    """The results of one probe on one node, since the target's group last moved."""

    name: str
    group: GroupName = ""
    epoch: Epoch = 0
    """The epoch under which the group was active; 0 for a clone, or if it was not active."""
    age_s: float = 0.0
    """The time since the latest sample ended."""
    passed_ago_s: float | None = None
    """The time since the latest successful sample ended; None if there was none."""
    failures: int = 0
    """The number of consecutive failed samples."""
    failing_for_s: float | None = None
    """The time since the first of these samples began."""
    error: str = ""
    """Why the latest sample failed or was skipped."""
    is_skipped: bool = False
    """This node cannot send the probe, for example because it is on another network."""
    is_busy: bool = False
    """The latest sample of a check timed out, or a proxy refused it from its queue."""
    replies: tuple[ProbeReply, ...] = ()


class ExpectedApplication(Struct, frozen=True, kw_only=True):
    """An application, and the groups into which its table was expanded."""

    name: str
    url: str
    is_installed: bool
    groups: tuple[GroupName, ...]
    parts: dict[str, tuple[str, ...]]
    """For each part, in the order of display: its groups, its services as "GROUP/SERVICE", and its
    checks. The first of them says where the part runs."""
    returning_to: NodeName = ""
    """The old server, while a failed adoption gives its database back."""
    backup_group: GroupName = ""
    backup_job: str = ""
    """They save the configuration and the directories. The group is "" without a `backup` table."""
    backup_interval_s: float = 0.0
    has_saved_files: bool = False
    process_groups: tuple[GroupName, ...] = ()
    """The groups that run the application's own code."""
    changed_revision: int = 0
    changed_at: int = 0
    """The last change of the settings that can be undone, and its Unix time; 0 if there is none."""


class Expectations(Struct, frozen=True, kw_only=True):
    """What the configuration requires beyond the nodes, groups and services of `ClusterSpec`."""

    targets: tuple[Target, ...] = ()
    disabled: tuple[str, ...] = ()
    """The names of the probes that are turned off. They are not among the targets."""
    unprobed_vips: int = 0
    """The number of VIPs beyond the limit of the probes."""
    has_external_zookeeper: bool = False
    """A ZooKeeper server has neither the name nor an address of a node."""
    databases: tuple[tuple[GroupName, ServiceName], ...] = ()
    backups: tuple[tuple[GroupName, ServiceName], ...] = ()
    balancers: tuple[tuple[GroupName, ServiceName], ...] = ()
    replicated_files: tuple[tuple[GroupName, ServiceName], ...] = ()
    unsaved_files: tuple[tuple[GroupName, ServiceName], ...] = ()
    """The shared directories that do not belong to an application, so that no backup has them."""
    needs: dict[GroupName, tuple[GroupName, ...]] = {}
    """The groups without which a group cannot serve, including those that they need in turn."""
    applications: tuple[ExpectedApplication, ...] = ()
    pinned_to: str = ""
    """The node that serves alone during a change between one node and three, or ""."""
    needs_web: bool = False
    """`hamgr web` must run on each node except witnesses."""
