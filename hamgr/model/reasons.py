"""Reason codes, and the catalogue of all messages of the engine.

The engine explains events and decisions with `Reason` values instead of text::

    reason = Code.STOPPING(epoch=7, cause=Code.HANDOVER())
    reason.code is Code.STOPPING    # for decisions
    str(reason)                     # for people: "stopping (epoch 7): handing over ..."

Reasons are immutable, hashable and comparable. `None` stands for "no reason". Text is rendered
only for logs, status output and the descriptive fields of ZooKeeper records.

Reasons travel in heartbeats as a code name and the field values in alphabetical order of the
field names. A template can therefore be reworded freely, but the name and the fields of a released
code must not change; add a new code instead.
"""

from enum import Enum, IntEnum
from functools import lru_cache
from string import Formatter

import msgspec
from msgspec import Struct


class Severity(IntEnum):
    """The log level of a reason. The values are those of the `logging` module."""

    INFO = 20
    WARNING = 30
    ERROR = 40


INFO, WARNING, ERROR = Severity.INFO, Severity.WARNING, Severity.ERROR


class Reason(Struct, frozen=True, array_like=True):
    """A code and the values of its fields. Create a reason by calling a `Code`."""

    name: str
    """The name of the code. It is a string so that codes of newer versions can be decoded."""
    values: tuple["str | int | Reason", ...] = ()
    """The values of `Code.fields`, in that order."""

    @property
    def code(self) -> "Code":
        """The code, or `Code.UNKNOWN` if this version does not define it."""
        return _CODES.get(self.name, Code.UNKNOWN)

    @property
    def fields(self) -> dict[str, "str | int | Reason"]:
        """The values by field name; empty for an unknown code."""
        return dict(zip(self.code.fields, self.values, strict=False))

    @property
    def facts(self) -> dict[str, str | int]:
        """The values by field name with nested reasons rendered, for structured logs."""
        return {
            name: str(value) if isinstance(value, Reason) else value
            for name, value in self.fields.items()
        }

    @property
    def cause(self) -> "Reason | None":
        """The nested reason in the field `cause`, if there is one."""
        cause = self.fields.get("cause")
        return cause if isinstance(cause, Reason) else None

    def __str__(self) -> str:
        """Render the message. An unknown code is shown as its name followed by its values."""
        code = self.code
        if code is Code.UNKNOWN or len(self.values) != len(code.fields):
            return f"{self.name}: {', '.join(map(str, self.values))}".removesuffix(": ")
        return code.template.format_map(self.fields).removesuffix(": ")


def text(reason: Reason | None) -> str:
    """Render a reason; return an empty string for None."""
    return "" if reason is None else str(reason)


@lru_cache(maxsize=1024)
def truncate(reason: Reason, limit: int) -> Reason:
    """Shorten the longest strings of a reason until its msgpack encoding fits in `limit` bytes."""
    for width in range(limit, -1, -1):
        shortened = _shorten(reason, width)
        if len(msgspec.msgpack.encode(shortened)) <= limit:
            return shortened
    return Reason(reason.name)


def _shorten(reason: Reason, width: int) -> Reason:
    values: list[str | int | Reason] = []
    for value in reason.values:
        if isinstance(value, Reason):
            values.append(_shorten(value, width))
        elif isinstance(value, str):
            values.append(value[:width])
        else:
            values.append(value)
    return Reason(reason.name, tuple(values))


class Code(Enum):
    """The catalogue: each code has a message template and a severity (INFO unless given).

    By convention, the field `cause` holds a nested reason and `detail` holds free text from a
    service, a device or an operator. If a template ends in ": {field}" and that field is empty,
    the colon is omitted. Templates must be unique, or `Enum` would treat the codes as aliases.
    """

    def __init__(self, template: str, severity: Severity = INFO) -> None:
        self.template = template
        self.severity = severity
        self.fields = tuple(sorted({name for _, name, _, _ in Formatter().parse(template) if name}))

    def __call__(self, **fields: str | int | Reason | None) -> Reason:
        """Return a reason with this code. Fields that are None or not given are empty."""
        values = [fields.get(name) for name in self.fields]
        return Reason(self._name_, tuple(["" if value is None else value for value in values]))

    UNKNOWN = "unknown reason"
    TEXT = "{detail}"

    # Log: membership and ZooKeeper. The log prefixes each message with the group and the node.
    ZK_LEASE_ACQUIRED = "acquired a lease through ZooKeeper (generation {generation})"
    ONLINE = "online; heartbeats now renew the lease (generation {generation})"
    LEASE_EXPIRED = "lease ended (generation {generation}): {cause}", WARNING
    NEW_INCARNATION = "rejoining the cluster without an agent restart: {cause}", WARNING
    LEFT = "left the cluster: {detail}"
    PEER_REACHABLE = "{peer} is reachable (incarnation {incarnation})"
    SUSPECTED = (
        "suspecting {peer}: no heartbeat for {silence_ms} ms "
        "(incarnation {incarnation}, generation {generation})",
        WARNING,
    )
    PEER_SUSPECTS = "{peer} suspects {suspect} (incarnation {incarnation}, generation {generation})"
    REFUTING = (
        "still suspected by {voters} although reachable again; rejoining with a new generation",
        WARNING,
    )
    PRIORITY_DELAY = (
        "waiting up to {wait_ms} ms before rejoining, because {peer} holds groups of higher "
        "priority and may rejoin first (priority_delay)"
    )
    LOOP_LATE = "the agent's event loop was delayed by {late_ms} ms", WARNING
    ZOOKEEPER_UP = "connected to ZooKeeper"
    ZOOKEEPER_DOWN = "lost the connection to ZooKeeper; this alone does not stop any group", WARNING
    ZOOKEEPER_DATA_UNUSABLE = "ignoring the data in ZooKeeper: {cause}", WARNING
    CONFIGURED = "applied configuration {digest}"
    ELECTED = "became the leader (term {term}): {cause}"
    PLAN_WRITTEN = "wrote plan {revision}: {changes}"
    PLANNING_FAILED = (
        "internal error while planning; this node will not be the leader for 60 s and its groups "
        "keep running. Please report this bug: {detail}",
        ERROR,
    )

    # Log: groups and services.
    STARTING = "starting (epoch {epoch}): {cause}"
    ACTIVE = "active (epoch {epoch})"
    STOPPING = "stopping (epoch {epoch}): {cause}"
    STOPPED = "stopped (epoch {epoch})"
    START_DELAYED = "start delayed: {cause}"
    START_FAILED = "failed to start {resource}: {detail}", ERROR
    STOP_FAILED = (
        "failed to stop {resource}; the group cannot start elsewhere until it has stopped: "
        "{detail}",
        ERROR,
    )
    STOP_RETRIED = "failed to stop {resource}, will retry: {detail}", ERROR
    DEMOTE_FAILED = "failed to demote {service}, stopping it instead: {detail}", ERROR
    SERVICE_FAILED = (
        "service {service} failed (failure {count}, restart limit {limit}): {detail}",
        WARNING,
    )
    BLOCKED = (
        "service {service} exceeded its restart limit and will not be restarted or stopped; "
        "repair it, then run `hamgr clear`",
        ERROR,
    )
    SERVICE_STATE = "service {service} is {state}"
    UNEXPECTED_INSTANCE = (
        "stopping service {service}, which is running although the group is not active on this "
        "node: {detail}",
        WARNING,
    )
    ADDRESS_CONFLICT = "address conflict, another host answers for a VIP: {detail}", WARNING
    ADDRESS_RESTORED = "restored a VIP that another program had removed: {detail}", WARNING
    INELIGIBLE = "this node cannot run the group: {cause}", WARNING
    ELIGIBLE = "this node can run the group again"
    STEPPING_DOWN = "giving up the group so that another node can take over: {cause}", WARNING
    WAITING_FOR_FENCING = "waiting for {peer} to be fenced before starting", WARNING
    WAITING_FOR_STOP = (
        "waiting {wait_ms} ms (stop_within) before starting, because {peer} has not confirmed "
        "that it stopped the group",
        WARNING,
    )
    MAINTENANCE_ON = "entered maintenance; monitoring, failover and the deadman are suspended"
    MAINTENANCE_OFF = "left maintenance; monitoring, failover and the deadman are active again"

    # Log: fencing.
    FENCING = "fencing {peer} with {devices}: {cause}", WARNING
    FENCED = "fenced {peer} (confirmed by {devices})", WARNING
    FENCE_FAILED = (
        "failed to fence {peer}, will retry; groups that wait for it stay down: {cause}",
        ERROR,
    )
    FENCE_NO_DEVICE = (
        "cannot fence {peer}: no fence device is configured for it. Verify that {peer} is powered "
        "off, then run `hamgr fence --confirm {peer}`",
        ERROR,
    )
    FENCE_DEFERRED = "not fencing {peer} yet: the cluster would lose quorum without it", WARNING
    FENCE_LIMIT_REACHED = (
        "not fencing {peer}: it has reached the limit of {limit} per hour, which suggests a "
        "fencing loop. Find the cause, then run `hamgr fence {peer}`",
        ERROR,
    )
    POWERING_ON = "powering on {peer} with {devices}, because {fencer} did not do so after fencing"
    POWER_ON_FAILED = "{peer} was not powered on with {device} after fencing: {detail}", ERROR

    # Why a lease or an incarnation ends.
    NO_ACKS = (
        "a majority of voters stopped acknowledging heartbeats, and no ZooKeeper lease is held"
    )
    NO_LEASE = "no lease was acquired"
    SELF_FENCED = "a fence device reported that this node was powered off"
    STALE_SUSPICION = "a new generation is needed to clear a stale suspicion"
    PLAN_MISSED = "other nodes use a newer plan that this node cannot read"
    NEWER_INCARNATION = "this node's member record already has incarnation {incarnation}"
    DECLARED_DEAD_BY = "{leader} declared this node dead: {detail}"
    SHUTDOWN_REQUESTED = "shutdown requested"

    # Why the data in ZooKeeper is not usable.
    ZK_DISCONNECTED = "not connected"
    ZK_NOT_READ = "the cluster data has not been read yet"
    ZK_PLAN_OUTDATED = "the stored plan has revision {stored}, but this node has seen {known}"
    ZK_ROOT_MISSING = "the cluster's root record is missing"
    ZK_OTHER_CLUSTER = "the stored cluster ID is {stored}, but this cluster's ID is {known}"
    ZK_UNSAFE_TIMING = "the stored plan has unsafe timing settings: {detail}"

    # Why a group starts or stops.
    ASSIGNED = "the plan assigns the group to this node"
    HOLDER_RELEASED = "{node} released the group"
    HOLDER_EVICTED = "the holder {node} was evicted (suspected by {voters})"
    HANDOVER = "the leader requested a handover"
    SHUTTING_DOWN = "the agent is shutting down"
    LEASE_LOST = "this node's lease expired"
    GRANT_REMOVED = "the plan no longer assigns the group to this node"
    GRANT_ABANDONED = "this node has given up its grant for the group"
    NEWER_HOLDER = "the plan has a newer holder (epoch {epoch})"
    NEWER_EPOCH = "another node has started the group with the newer epoch {epoch}"
    SELF_EVICTED = "this node was evicted (suspected by {voters})"
    CLONE_DOWN = "the colocated group {group} is not running on this node"
    COLOCATED_LEFT = "the colocated group {group} has left this node"
    DEPENDENT_LEAVING = "the colocated group {group} must leave this node"

    # Why a node is not eligible for a group. From here to "Why a node is fenced", reasons are sent
    # in heartbeats, where short code names leave more room for the detail.
    NOT_CONFIGURED = "the node's configuration does not list it for the group"
    CONDITION = "a local precondition of the group is not met"
    ATTRIBUTE = "node attribute {attribute} is {value}, but the group requires {required}"
    ATTRIBUTE_UNSET = "node attribute {attribute} is not set, but the group requires {required}"
    UNHEALTHY = "health attribute {attribute} is red"
    SCORE = "service {service} reports a promotion score of {score}: {detail}"
    UNMONITORED = "service {service} is not monitored during maintenance"
    UNCHECKED = "service {service} has not been monitored yet"
    NOT_READY = "service {service} is {state}: {detail}"
    FAILED = "service {service} failed: {detail}"
    FAILURES = "service {service} failed {count} times: {detail}"
    RECENT_FAILURE = "a service of the group recently exceeded its restart limit on the node"

    # Why a group does not start, stop or work on a node.
    WAITS = "waiting to start: {cause}"
    ANTI_COLOCATED = "the anti-colocated group {group} is active on this node"
    NOT_ACTIVE = "group {group} is not active"
    NOT_ACTIVE_ON = "group {group} is not active on {node}"
    STILL_STOPPING = "{node} is still stopping the group"
    STOP_UNCONFIRMED = "{node} has not confirmed that it stopped the group"
    UNFENCED = "{node} has not been fenced: {cause}"
    NO_DEVICE = "no fence device is configured for it"
    FENCE_LIMIT = "it has reached the hourly fencing limit"
    QUORUM_NEEDED = "the cluster would lose quorum without it"
    DEVICE = "{device} failed: {detail}"
    STILL_POWERED = "{device} reports power state '{power}' after the power-off"
    NO_STOP = "service {service} failed to stop: {detail}"
    VIPS_REMAIN = "the VIPs could not be removed: {detail}"
    IS_BLOCKED = "service {service} is blocked: {detail}"
    WANTS_FENCING = "service {service} failed and requires fencing of its node: {detail}"
    ORPHAN = "service {service} was removed from the configuration but failed to stop: {detail}"
    ORPHAN_BLOCKS = "{waiting} cannot start until the removed service {service} stops: {detail}"
    STRAY = "service {service} is {state} although the group is not active on the node"
    STRAY_NO_STOP = (
        "service {service} failed to stop although the group is not active on the node: {detail}"
    )
    SLOW = "service {service} has been {state} for more than {seconds} s"
    SLOW_VIPS = "{action} the VIPs has taken more than {seconds} s"
    IN_TRANSITION = "the group is starting or stopping"
    BOTH = "{first}; {second}"

    # Why a node is fenced, or not powered on again.
    STOP_FAILED_THERE = "it failed to stop {group}: {cause}"
    MAY_STILL_RUN = "{group} may still be running there"
    OPERATOR_REQUEST = "requested by an operator"
    CONFIRMED_DOWN = "an operator confirmed that the node is down and may be working on it"


_CODES = {code.name: code for code in Code}


def describe_error(error: BaseException) -> str:
    """Return the repr of an exception with the file, line and function that raised it."""
    traceback = error.__traceback__
    while traceback is not None and traceback.tb_next is not None:
        traceback = traceback.tb_next
    if traceback is None:
        return repr(error)
    code = traceback.tb_frame.f_code
    name = code.co_filename.rsplit("/", 1)[-1]
    return f"{error!r} ({name}:{traceback.tb_lineno} in {code.co_name})"
