"""The vocabulary that every other module of the core uses: names, instants, lives.

Where a group is on its way up or down, on what occasion, and how long it pauses there.
"""

from enum import Enum, IntEnum, StrEnum
from typing import NamedTuple

from msgspec import Struct

from hamgr.model.reasons import Reason

NodeName = str
GroupName = str
ServiceName = str
DeviceName = str
Epoch = int
"""Names one right, once, ever; grows with every right that a group is given. 0 is none."""
Instant = int
"""Nanoseconds on one node's CLOCK_MONOTONIC. Never compared across nodes."""
Duration = int
"""Nanoseconds."""

MICROSECOND: Duration = 1_000
MILLISECOND: Duration = 1_000_000
SECOND: Duration = 1_000_000_000
NEVER: Instant = 2**62
"""Later than every instant that a node can reach."""


class LeaseId(NamedTuple):
    """One incarnation of a node in one round: what credits, accusations and rights belong to."""

    incarnation: int
    generation: int


NO_LEASE_ID = LeaseId(0, 0)


class MemberState(str, Enum):
    """What a node's seat in ZooKeeper says of it (PROTOCOL: Words)."""

    ZK_LEASE = "zk-lease"
    ONLINE = "online"
    DEAD = "dead"
    LEFT = "left"


class LeaseState(str, Enum):
    """How this node stands, by its own count."""

    JOINING = "joining"
    ZK_LEASE = "zk-lease"
    SETTLING = "settling"
    """The claim is given up here, and the seat not yet known to say `member`."""
    ONLINE = "online"
    EXPIRED = "expired"
    LEFT = "left"


LEASED_STATES = (LeaseState.ZK_LEASE, LeaseState.SETTLING, LeaseState.ONLINE)


class Outcome(str, Enum):
    """What became of a request to ZooKeeper."""

    DONE = "done"
    CONFLICT = "conflict"
    """A version did not match, or a record existed or was missing: certainly not written."""
    UNKNOWN = "unknown"
    """The answer was lost or late: it may have been written, or be written yet."""
    REFUSED = "refused"
    """Never sent, since no connection was there: certainly not written."""


class Maintenance(str, Enum):
    """How far a group is into maintenance (rule 22)."""

    OFF = "off"
    ENTERING = "entering"
    ON = "on"
    ENDING = "ending"


class Role(IntEnum):
    """How much of a service runs on a node; each one contains those before it."""

    STOPPED = 0
    STARTED = 1
    """Where there is something to promote: a replica in standby."""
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
    """What a service that failed more often than its limit allows does to its group."""

    MOVE = "move"
    BLOCK = "block"
    """Nothing more is done to it, until an operator clears it."""
    IGNORE = "ignore"
    FENCE = "fence"
    """Its node is not to be trusted, and is cut off; the group starts elsewhere then."""


class Power(str, Enum):
    """What a fence device says of a node's power."""

    UNKNOWN = "unknown"
    ON = "on"
    OFF = "off"


class ObservedState(str, Enum):
    """In which state a service was found."""

    UNKNOWN = "unknown"
    """It cannot be told, or was not asked: whoever needs it stopped has to stop it."""
    STOPPED = "stopped"
    STARTED = "started"
    """It runs; one that has replicas is in standby."""
    PROMOTED = "promoted"
    FAILED = "failed"
    """It runs, or is in between, and does not work."""
    ABSENT = "absent"
    """What it needs is not here: to try its start or promotion again is no use."""


STOP_RETRY: Duration = 2 * SECOND
"""Between two attempts at a stop that failed."""
RESTART_PAUSE: Duration = 5 * SECOND
"""Before each further restart of a service that failed beyond its limit and has nowhere to go."""
ADDRESS_RETRY: Duration = 1 * SECOND
"""Between two attempts at an address for which another machine answers."""


class Phase(str, Enum):
    """Where a group is on its way up or down."""

    INACTIVE = "inactive"
    STARTING = "starting"
    ACTIVE = "active"
    STOPPING = "stopping"


class Cause(Struct, frozen=True):
    """Why a group starts or stops: facts for the hooks' environment and for people."""

    reason: Reason | None
    planned: bool = False
    origin: NodeName = ""
    target: NodeName = ""
