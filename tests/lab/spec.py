"""The parameters of a lab, its names and addresses, and its state file."""

import os
import re
from pathlib import Path

import msgspec
from msgspec import Struct, field

from hamgr.model.heartbeat import VOTERS_MAX
from hamgr.model.timing import timing_for_interval, timing_violations
from hamgr.model.types import MILLISECOND, SECOND, Duration
from tests.lab.user_groups import CustomGroups, read

ROOT = Path("/run/hamgr-lab")
"""Contains one directory per lab."""
DISK_ROOT = Path("/var/lib/hamgr-lab")
"""Contains one directory per durable lab, because /run is usually not on a disk."""
STATE_FILE = "lab.json"
CLIENT = "client"
SWITCH = "switch"
GROUP = "app"
"""The first group of the generated configuration; further ones are app2, app3 and so on."""
INTERVAL_MAX = 10 * SECOND
"""The maximum heartbeat interval that the configuration accepts."""
_UNIT = re.compile(r"[\w:.@\\-]+\.(service|socket|target|mount|automount|path|timer|slice|swap)")
"""Valid unit file names (systemd.unit(5))."""
SERVERS = 3
"""The number of ZooKeeper servers."""
NODES_MAX = 32 + SERVERS


class LabError(Exception):
    """A lab operation failed. The message may end with lines from a relevant log."""


class LabSpec(Struct, frozen=True, kw_only=True):
    """The parameters of a lab."""

    name: str = "lab"
    nodes: int = 3
    """The number of nodes. At most seven are voters."""
    witnesses: int = 0
    """The number of cluster members, counted from the last, that vote but run no group."""
    non_members: int = 0
    """The number of nodes, counted from the last, that have no agent and are not cluster members.
    If there are at least three, all ZooKeeper servers run on them.
    """
    rings: int = 2
    interval: Duration = 100 * MILLISECOND
    """The heartbeat interval in nanoseconds."""
    zookeeper: bool = True
    agents: bool = True
    groups: int = 1
    """The number of generated groups. Each has its own VIPs and node order."""
    hooks: bool = False
    """Whether the first group has a service that uses the test hook (tests.lab.hook)."""
    custom_groups: str = ""
    """TOML that replaces the generated groups (tests.lab.user_groups)."""
    systemd: bool = False
    """Whether each node runs systemd (tests.lab.node_container)."""
    units: dict[str, str] = field(default_factory=dict)
    """The content of unit files to install, by name. {here} is expanded."""
    container_mounts: dict[str, str] = field(default_factory=dict)
    """Directories of this machine, and the existing mount points at which the nodes have them."""
    secure: bool = False
    """Whether ZooKeeper requires TLS and SASL and uses ACLs."""
    durable: bool = False
    """Whether ZooKeeper has the settings of `hamgr init`, and so syncs each write to disk."""
    private_paths: tuple[str, ...] = ()
    """Absolute paths of which each node has its own copy (`PrivatePaths`). A file is copied, a
    directory starts empty, and /etc/hosts lists the lab's hosts.
    """

    def validate(self) -> list[str]:
        """Return an error message for each invalid parameter."""
        errors = []
        if not re.fullmatch(r"[a-z][a-z0-9]{0,15}", self.name):
            errors.append(
                f"invalid name {self.name!r}: use a lower-case letter followed by up to 15 "
                "lower-case letters or digits"
            )
        if not SERVERS <= self.nodes <= NODES_MAX:
            errors.append(f"nodes must be between {SERVERS} and {NODES_MAX}, not {self.nodes}")
        if not 0 <= self.non_members <= self.nodes - 2:
            errors.append(
                f"non_members must be between 0 and {self.nodes - 2}, not {self.non_members}"
            )
        elif not 0 <= self.witnesses <= (limit := min(len(self.members) - 2, VOTERS_MAX)):
            errors.append(
                f"witnesses must be between 0 and {limit}, not {self.witnesses}: "
                f"two members must run groups, and at most {VOTERS_MAX} can vote"
            )
        if not 1 <= self.rings <= 4:
            errors.append(f"rings must be between 1 and 4, not {self.rings}")
        if not 1 <= self.groups <= 16:
            errors.append(f"groups must be between 1 and 16, not {self.groups}")
        errors += [
            text
            for name, text in timing_violations(timing_for_interval(self.interval))
            if name == "interval"
        ]  # The other timing values are derived from the interval.
        if self.interval > INTERVAL_MAX:
            errors.append(f"interval must be at most {INTERVAL_MAX // SECOND}s")
        errors += self._validate_custom_groups()
        if self.units and not self.systemd:
            errors.append("unit files require systemd on the nodes")
        errors += [
            f"units: {name} is not a valid unit file name"
            for name in self.units
            if not _UNIT.fullmatch(name)
        ]
        errors += [
            f"private_paths: {path} is not an absolute path"
            for path in self.private_paths
            if not path.startswith("/")
        ]
        if self.secure and not self.zookeeper:
            errors.append("a secure lab requires ZooKeeper")
        if self.agents and not self.zookeeper:
            errors.append("agents require ZooKeeper")
        return errors

    def _validate_custom_groups(self) -> list[str]:
        if self.custom_groups and (self.hooks or self.groups != 1):
            return ["custom groups cannot be combined with generated groups or hooks"]
        try:
            self._parsed_groups()
        except ValueError as error:
            return [f"groups: {error}"]
        return []

    def _parsed_groups(self) -> CustomGroups | None:
        return read(self.custom_groups) if self.custom_groups else None

    @property
    def has_local_dir(self) -> bool:
        """Whether each node has a node-local directory, mounted at the same path on all nodes."""
        return bool(self.custom_groups) or self.systemd

    @property
    def node_names(self) -> tuple[str, ...]:
        """The nodes, in order."""
        return tuple(f"n{number}" for number in range(1, self.nodes + 1))

    @property
    def members(self) -> tuple[str, ...]:
        """The nodes that run an agent."""
        return self.node_names[: self.nodes - self.non_members]

    @property
    def group_nodes(self) -> tuple[str, ...]:
        """The nodes that run groups: all members but the witnesses, in order."""
        return self.members[: len(self.members) - self.witnesses]

    @property
    def voters(self) -> tuple[str, ...]:
        """The voters: all witnesses, and as many of the other members as the limit allows."""
        return (
            *self.group_nodes[: VOTERS_MAX - self.witnesses],
            *self.members[len(self.members) - self.witnesses :],
        )

    @property
    def servers(self) -> tuple[str, ...]:
        """The nodes that run ZooKeeper: three nodes without an agent, or else the first three."""
        if not self.zookeeper:
            return ()
        dedicated = self.non_members >= SERVERS
        return self.node_names[-SERVERS:] if dedicated else self.node_names[:SERVERS]

    @property
    def group_names(self) -> tuple[str, ...]:
        """The groups that run on one node at a time, in order."""
        if (custom := self._parsed_groups()) is not None:
            return custom.exclusive
        return (GROUP, *(f"{GROUP}{number}" for number in range(2, self.groups + 1)))

    @property
    def clones(self) -> tuple[str, ...]:
        """The clone groups."""
        custom = self._parsed_groups()
        return () if custom is None else custom.clones

    @property
    def vips(self) -> tuple[str, ...]:
        """The addresses of all groups."""
        return tuple(vip for group in self.group_names for vip in self.vips_of(group))

    def vips_of(self, group: str) -> tuple[str, ...]:
        """Return the addresses of one group."""
        custom = self._parsed_groups()
        return vips(group) if custom is None else custom.vips[group]

    @property
    def hosts(self) -> tuple[str, ...]:
        """The nodes and the client."""
        return (*self.node_names, CLIENT)

    def rings_of(self, host: str) -> range:
        """Return the rings to which a host is connected. The client is only on the first."""
        return range(1, 2 if host == CLIENT else self.rings + 1)


class Faults(Struct, kw_only=True):
    """The injected faults, except those of processes, which are read from the kernel."""

    off: list[str] = field(default_factory=list)
    """Nodes without power."""
    cut: list[tuple[str, int]] = field(default_factory=list)
    """Links (node, ring) without carrier."""
    inbound_dropped: list[str] = field(default_factory=list)
    """Nodes whose incoming traffic is dropped."""
    outbound_dropped: list[str] = field(default_factory=list)
    """Nodes whose outgoing traffic is dropped."""
    blocked: list[tuple[str, str]] = field(default_factory=list)
    """The (source, target) pairs whose traffic is dropped."""
    loss: int = 0
    """The percentage of frames between nodes that the switch drops, independently per receiver."""
    heartbeat_loss: int = 0
    """The percentage of heartbeats that the switch drops."""
    hooks: list[tuple[str, str, str, str]] = field(default_factory=list)
    """Hook faults as (node, action, `fail` or `hang`, service). An empty service means all."""

    def __bool__(self) -> bool:
        return self != Faults()


class OwnerProcess(Struct, frozen=True):
    """A process, identified by its pid and start time (clock ticks since boot).

    The start time is needed because pids are reused.
    """

    pid: int
    started: int

    @classmethod
    def current(cls) -> "OwnerProcess":
        """Return this process."""
        return cls.of(os.getpid())

    @classmethod
    def of(cls, pid: int) -> "OwnerProcess":
        """Return the process that has this pid now."""
        return cls(pid, _started(pid))

    @property
    def alive(self) -> bool:
        """Whether the process is still running and is not a zombie."""
        return self.started != 0 and _started(self.pid) == self.started


class LabState(Struct, kw_only=True):
    """The content of a lab's state file. All resource names are derived from `spec`."""

    spec: LabSpec
    ready: bool = False
    owner: OwnerProcess | None = None
    """The process that will remove the lab, or None if the lab is removed manually."""
    faults: Faults = field(default_factory=Faults)


def _started(pid: int) -> int:
    """Return the start time of a process from proc(5), field 22; 0 if it is gone or a zombie."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    return 0 if fields[0] in "ZX" else int(fields[19])


def directory(name: str) -> Path:
    """Return the directory of a lab."""
    return ROOT / name


def namespace(name: str, host: str) -> str:
    """Return the name of a host's network namespace."""
    return f"hamgrlab-{name}-{host}"


def address(host: str, ring: int) -> str:
    """Return a host's IPv4 address on a ring."""
    return f"10.77.{ring}.{10 + int(host[1:]) if host != CLIENT else 250}"


def address6(host: str, ring: int) -> str:
    """Return a host's IPv6 address on a ring."""
    return f"fd77:{ring}::{10 + int(host[1:]) if host != CLIENT else 250}"


def vips(group: str) -> tuple[str, str]:
    """Return the VIPs of a group, IPv4 and IPv6."""
    number = 99 + int(group.removeprefix(GROUP) or 1)
    return f"10.77.1.{number}", f"fd77:1::{number}"


VIP, VIP6 = vips(GROUP)
"""The VIPs of the first group."""


def load(path: Path) -> LabState | None:
    """Return the state saved in a lab's directory, or None if there is none."""
    try:
        return msgspec.json.decode((path / STATE_FILE).read_bytes(), type=LabState)
    except FileNotFoundError:
        return None


def save(path: Path, state: LabState) -> None:
    """Write the state file atomically."""
    temporary = path / f"{STATE_FILE}.new"
    temporary.write_bytes(msgspec.json.format(msgspec.json.encode(state)))
    temporary.replace(path / STATE_FILE)
