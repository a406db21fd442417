"""Basic types shared by all packages: names, time units, lease IDs and state enums."""

from collections.abc import Collection
from enum import Enum, IntEnum, StrEnum
from typing import NamedTuple

from msgspec import Struct

from hamgr.model.reasons import Reason

NodeName = str
GroupName = str
ServiceName = str
DeviceName = str
Epoch = int
"""The fencing token of a grant. Each new grant for a group has a higher epoch. 0 means none."""
Instant = int
"""Nanoseconds on a node's CLOCK_MONOTONIC. Instants of different nodes are not comparable."""
Duration = int
"""Nanoseconds."""

MICROSECOND: Duration = 1_000
MILLISECOND: Duration = 1_000_000
SECOND: Duration = 1_000_000_000
NEVER: Instant = 2**62
"""A time later than any real instant."""


class LeaseId(NamedTuple):
    """Identifies one uninterrupted lease period of a node.

    The incarnation numbers the runs of the node's agent, and the generation increases when the node
    rejoins. Acks, suspicions and grants each refer to one such period.
    """

    incarnation: int
    generation: int


NO_LEASE_ID = LeaseId(0, 0)


def majority(voters: Collection[NodeName]) -> int:
    """Return the smallest number of these voters that is more than half."""
    return len(voters) // 2 + 1


class MemberState(str, Enum):
    """A node's membership state as stored in ZooKeeper. See the diagram in
    docs/developer/protocol.md.
    """

    ZK_LEASE = "zk-lease"
    """The node holds a lease that it renews by writing this record."""
    ONLINE = "online"
    """The node's lease depends on acks from a majority of voters."""
    DEAD = "dead"
    """The leader has ended this incarnation after its eviction."""
    LEFT = "left"
    """The agent has shut down cleanly."""


class LeaseState(StrEnum):
    """A node's local lease state. See the diagram in docs/developer/protocol.md."""

    JOINING = "joining"
    """The node has no lease and no active groups, and is acquiring a ZooKeeper lease."""
    ZK_LEASE = "zk-lease"
    """The node renews its lease by writing its member record."""
    SETTLING = "settling"
    """The node has dropped its ZooKeeper lease, but `online` is not confirmed yet."""
    ONLINE = "online"
    """The lease depends on acks alone."""
    EXPIRED = "expired"
    """The lease has ended, and the node is stopping its groups."""
    LEFT = "left"
    """The node has given up its lease for a clean shutdown."""


LEASED_STATES = (LeaseState.ZK_LEASE, LeaseState.SETTLING, LeaseState.ONLINE)


class Outcome(str, Enum):
    """The result of a ZooKeeper write."""

    DONE = "done"
    CONFLICT = "conflict"
    """Nothing was written, because a version differed or a record existed or was missing."""
    UNKNOWN = "unknown"
    """The response was lost or late. The write may have succeeded, or may still succeed."""
    REFUSED = "refused"
    """Nothing was written, because there was no connection."""


class Rejection(StrEnum):
    """Why a ZooKeeper record is not used (rule 29)."""

    INVALID = "invalid"
    """The record is unsigned, forged, replayed, malformed or out of bounds."""
    KEY = "key"
    """The record names a key that this node does not have."""
    CLUSTER = "cluster"
    """The record is authentic, but has another cluster ID."""
    FORMAT = "format"
    """The record is authentic, but was written by a newer version of hamgr."""
    ACL = "acl"
    """ZooKeeper does not let this node read the record."""

    @property
    def is_repairable(self) -> bool:
        """Whether an agent may replace the record. In the other cases, peers may be using it."""
        return self is Rejection.INVALID


class Maintenance(StrEnum):
    """The maintenance state of a group (rule 22)."""

    OFF = "off"
    ENTERING = "entering"
    ON = "on"
    ENDING = "ending"


class Role(IntEnum):
    """The level to which a service is running on a node, such as started or promoted.

    Each level includes the lower ones.
    """

    STOPPED = 0
    STARTED = 1
    """The service runs. A promotable service runs as a replica."""
    PROMOTED = 2


class ServiceAction(StrEnum):
    """An action that a driver performs on a service."""

    PROBE = "probe"
    """Find out the state of the service without changing it."""
    START = "start"
    PROMOTE = "promote"
    DEMOTE = "demote"
    STOP = "stop"
    MONITOR = "monitor"
    PREPARE = "prepare"
    """Get ready for a planned handover while still serving. A failure refuses it (rule 33)."""
    UNPREPARE = "unprepare"
    """Undo `prepare`, because the group stays on this node."""
    NOTIFY = "notify"
    """Tell a replica about an action of another instance. Only drivers issue this action."""


HANDOVER_ACTIONS = (ServiceAction.PREPARE, ServiceAction.UNPREPARE)
CLIENTS = "(clients)"
"""Replaces the service's name in the handover actions that concern a group's clients (33.7)."""


class Readiness(IntEnum):
    """How far a holder has prepared a group for a planned handover (rule 33)."""

    NOT_NEEDED = 0
    PENDING = 1
    READY = 2
    REFUSED = 3


class DeviceAction(StrEnum):
    """An action of a fence device, named as in the fence agent API."""

    OFF = "off"
    ON = "on"
    STATUS = "status"
    MONITOR = "monitor"


class ProbeMode(StrEnum):
    """When to probe for an address conflict (RFC 5227, IPv6 DAD) while adding a VIP."""

    BEFORE = "before"
    """Add the VIP only if the probe finds no conflict."""
    CONCURRENT = "concurrent"
    """Add the VIP at once, and report a conflict if the probe finds one."""
    NONE = "none"


class OpKind(StrEnum):
    """An operation in a ZooKeeper transaction."""

    CHECK = "check"
    SET = "set"
    CREATE = "create"
    DELETE = "delete"


class RequestKind(StrEnum):
    """The operations that an operator can request from the leader."""

    SWITCHOVER = "switchover"
    STANDBY = "standby"
    RESUME = "resume"
    MAINTENANCE_ON = "maintenance-on"
    MAINTENANCE_OFF = "maintenance-off"
    CLEAR = "clear"
    RESTART = "restart"
    """Stop and start the instance of a clone group on one node."""
    STOP = "stop"
    """Keep groups stopped on all nodes, until a `start` request (rule 34)."""
    START = "start"
    OPERATION = "operation"
    """Run a procedure of several steps (rule 35)."""
    CANCEL = "cancel"
    VOTERS = "voters"
    TIMING = "times"
    FENCE = "fence"
    CONFIRM_DOWN = "down"
    """A manual confirmation that a node is powered off (`hamgr fence --confirm`)."""


class RequestState(StrEnum):
    """The progress of an operator request."""

    OPEN = "open"
    DONE = "done"
    REFUSED = "refused"


class OnFailure(str, Enum):
    """The response when a service fails more than `max_restarts` times in `restart_window`."""

    MOVE = "move"
    BLOCK = "block"
    """Leave the service as it is until an operator runs `hamgr clear`."""
    IGNORE = "ignore"
    FENCE = "fence"
    """Fence the node, and then start the group on another node."""


class Power(str, Enum):
    """A node's power state according to a fence device."""

    UNKNOWN = "unknown"
    ON = "on"
    OFF = "off"


class CheckState(StrEnum):
    """The state of a health check on one node. Only PASSING counts as healthy."""

    PENDING = "pending"
    """The check has not passed yet, and has failed fewer than `fall` times."""
    PASSING = "passing"
    FAILING = "failing"
    RECOVERING = "recovering"
    """The check has failed, and has since succeeded fewer than `rise` times in a row."""
    UNKNOWN = "unknown"
    """hamgr could not take the latest sample. This is only displayed."""


class HardwareId(NamedTuple):
    """Identifies a machine across boots (rule 26.9). It is empty if the machine is unknown."""

    hashes: tuple[str, ...] = ()
    """The values to store in the member record."""
    aliases: frozenset[str] = frozenset()
    """Further values that an earlier boot of this machine may have stored."""

    def matches(self, recorded: str) -> bool:
        """Return whether this machine is the one that a `MemberRecord.hardware_id` describes."""
        return any(each in self.hashes or each in self.aliases for each in recorded.split())

    def merged_with(self, recorded: str) -> str:
        """Return the next `MemberRecord.hardware_id`, which keeps the hashes of late interfaces."""
        earlier = recorded.split() if self.matches(recorded) else []
        return " ".join(list(dict.fromkeys((*self.hashes, *earlier)))[:HARDWARE_HASHES_MAX])


HARDWARE_HASHES_MAX = 8
UNKNOWN_HARDWARE = HardwareId()


class Stray(IntEnum):
    """The state of a service that may run on a node on which its group is not active (rule 31)."""

    NONE = 0
    STOPPING = 1
    UNKNOWN = 2
    """The stop has failed, but no driver has found the service running."""
    RUNNING = 3
    """A driver has found the service running, and the stop has failed."""


class ObservedState(str, Enum):
    """The state of a service as reported by its driver."""

    UNKNOWN = "unknown"
    """The driver did not or could not determine the state. The service may be running."""
    STOPPED = "stopped"
    STARTED = "started"
    """The service runs. A promotable service runs as a replica."""
    PROMOTED = "promoted"
    FAILED = "failed"
    """The service is running or in a transition, and does not work."""
    ABSENT = "absent"
    """The service is not installed on this node, so retrying its start is pointless."""


SUSPENSION_MAX: Duration = 10 * SECOND
"""How long a primary whose lease has expired may wait for a new grant (rule 32)."""
STOP_RETRY: Duration = 2 * SECOND
"""The delay before a failed stop is retried."""
RESTART_PAUSE: Duration = 5 * SECOND
"""The delay between restarts of a service that exceeded its failure limit but cannot move."""
ADDRESS_RETRY: Duration = 1 * SECOND
"""The delay before adding a VIP is retried after an address conflict."""


class Phase(StrEnum):
    """The run state of a group on a node."""

    INACTIVE = "inactive"
    STARTING = "starting"
    ACTIVE = "active"
    STOPPING = "stopping"


class InstanceState(StrEnum):
    """The state of a service on one node, as shown to operators."""

    STOPPED = "stopped"
    STARTING = "starting"
    STARTED = "started"
    PROMOTING = "promoting"
    PROMOTED = "promoted"
    DEMOTING = "demoting"
    STOPPING = "stopping"
    PROBING = "probing"
    FAILED = "failed"
    BLOCKED = "blocked"
    UNKNOWN = "unknown"


CRASH_WINDOW: Duration = 300 * SECOND
CRASHES_MAX = 2
"""A service that fails more often within CRASH_WINDOW, each time after it worked, is reported."""


class Cause(Struct, frozen=True):
    """Why a group starts or stops. It is logged and passed to hooks in their environment."""

    reason: Reason | None
    planned: bool = False
    origin: NodeName = ""
    target: NodeName = ""
