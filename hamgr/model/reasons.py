"""Reason codes, and the catalogue of all messages of the engine.

The engine explains events and decisions with `Reason` values instead of text::

    reason = Code.STOPPING(epoch=7, cause=Code.HANDOVER())
    reason.code is Code.STOPPING    # for decisions
    str(reason)                     # for people: "stopping (epoch 7): handing over ..."

Reasons are immutable, hashable and comparable. `None` stands for "no reason". Text is rendered
only for logs, status output and the descriptive fields of ZooKeeper records.

Reasons travel in heartbeats as a code name and the field values in alphabetical order of the
field names. A template can therefore be reworded freely, but the name and the fields of a released
code must not change; add a new code instead. tests/unit/model/reason_fields.txt records them.
"""

from collections.abc import Iterable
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


INFO = Severity.INFO
WARNING = Severity.WARNING
ERROR = Severity.ERROR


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
        """The values by field name. Empty if the code is unknown or has other fields here."""
        names = self.code.fields
        return dict(zip(names, self.values, strict=True)) if len(names) == len(self.values) else {}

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
        return code.template.format_map(self.fields).removesuffix(": ").replace(" ();", ";")


def text(reason: Reason | None) -> str:
    """Render a reason; return an empty string for None."""
    return "" if reason is None else str(reason)


def join(parts: Iterable[Reason | str]) -> Reason:
    """Combine several messages into one, separated by semicolons. Their codes are lost."""
    return Code.TEXT(detail="; ".join(map(str, parts)))


CUT_MARK = "..."
"""Marks the place at which a text was shortened."""
_NAME_FIELDS = frozenset({"node", "peer", "group", "service", "check"})


@lru_cache(maxsize=1024)
def truncate(reason: Reason, limit: int) -> Reason:
    """Shorten the text of a reason until its msgpack encoding fits in `limit` bytes.

    CUT_MARK ends each shortened text. The name of a node, group or service is never cut,
    because its prefix could be another name.
    If the names alone do not fit, they are replaced by "?".
    """
    for keep_names in (True, False):
        for width in range(limit, -1, -1):
            shortened = _shorten(reason, width, keep_names)
            if len(msgspec.msgpack.encode(shortened)) <= limit:
                return shortened
    return Reason(reason.name)


def _shorten(reason: Reason, width: int, keep_names: bool) -> Reason:
    values: list[str | int | Reason] = []
    for field, value in reason.fields.items():
        if isinstance(value, Reason):
            values.append(_shorten(value, width, keep_names))
        elif isinstance(value, str) and field in _NAME_FIELDS:
            values.append(value if keep_names else "?")
        else:
            is_long = isinstance(value, str) and len(value) > width
            values.append(str(value)[:width] + CUT_MARK if is_long else value)
    return Reason(reason.name, tuple(values))


def _wire_value(value: str | int | Reason | None) -> str | int | Reason:
    """Convert a field value to a type that peers can decode, so that they keep the heartbeat."""
    if value is None:
        return ""
    return value if isinstance(value, str | Reason) or type(value) is int else str(value)


class Code(Enum):
    """The catalogue: each code has a message template and a severity (INFO unless given).

    By convention, the field `cause` holds a nested reason and `detail` holds free text from a
    service, a device or an operator. An empty field is dropped with its punctuation if the
    template ends in ": {field}" or contains " ({field});". Templates must be unique, or `Enum`
    would treat the codes as aliases.
    """

    def __init__(self, template: str, severity: Severity = INFO) -> None:
        self.template = template
        self.severity = severity
        self.fields = tuple(sorted({name for _, name, _, _ in Formatter().parse(template) if name}))

    def __call__(self, **fields: str | int | Reason | None) -> Reason:
        """Return a reason with this code. Fields that are None or not given are empty."""
        return Reason(self._name_, tuple([_wire_value(fields.get(name)) for name in self.fields]))

    UNKNOWN = "unknown reason"
    TEXT = "{detail}"

    # Log: membership and ZooKeeper. The log prefixes each message with the group and the node.
    ZK_LEASE_ACQUIRED = "acquired a lease through ZooKeeper (generation {generation})"
    ONLINE = "online; heartbeats now renew the lease (generation {generation})"
    LEASE_EXPIRED = "lease ended (generation {generation}): {cause}", WARNING
    NEW_INCARNATION = "rejoining the cluster without an agent restart: {cause}", WARNING
    LEFT = "left the cluster: {detail}"
    CLAIMING = (
        "the member record of {node} is from another boot or machine; joining in {wait_ms} ms "
        "unless that machine is still running"
    )
    NO_NODE_ADDRESS = (
        "not joining, because this machine has none of the addresses of {node}; configure one, or"
        " check --node",
        WARNING,
    )
    DUPLICATE_SELF = (
        "another machine is already running as {node}; exiting. If this machine is a copy or a "
        "restored backup, disable hamgr on it. Otherwise check --node, or stop the other machine "
        "first",
        ERROR,
    )
    DUPLICATE_NODE = (
        "a second machine tried to join as {peer} and was refused: {machine}. Disable hamgr on it"
        " or correct its node name, then run `hamgr clear`",
        ERROR,
    )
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
    DATABASE_SWITCHOVER = "asking the database {service} to make this node's member the primary"
    DATABASE_SWITCHOVER_FAILED = "the database {service} did not switch over: {detail}"
    NO_LONGER_PRIMARY = "service {service} is no longer the elected primary; removing the VIPs"
    START_DELAYED = "start delayed: {cause}"
    START_FAILED = "failed to start {resource}: {detail}", ERROR
    STOP_FAILED = (
        "failed to stop {resource} ({detail}); the group cannot start on another node until it has "
        "stopped",
        ERROR,
    )
    STOP_RETRIED = "failed to stop {resource}, will retry: {detail}", ERROR
    DEMOTE_FAILED = "failed to demote {service}, stopping it instead: {detail}", ERROR
    SERVICE_FAILED = (
        "service {service} failed (failure {count}, restart limit {limit}): {detail}",
        WARNING,
    )
    MONITOR_TOLERATED = (
        "the monitor of service {service} failed ({count} in a row); checking again before any "
        "recovery: {detail}",
        WARNING,
    )
    BLOCKED = (
        "service {service} exceeded its restart limit and is blocked; repair it, then run "
        "`hamgr clear`",
        ERROR,
    )
    RESTARTING = "restarting at the request of an operator"
    SERVICE_RESTARTING = "restarting service {service}, because {detail}"
    SERVICE_STATE = "service {service} is {state}"
    UNEXPECTED_INSTANCE = (
        "service {service} is running although the group is not active on this node ({detail}); "
        "stopping it",
        WARNING,
    )
    ADDRESS_CONFLICT = "address conflict, another host answers for a VIP: {detail}", WARNING
    ADDRESS_RESTORED = "restored a VIP that another program had removed: {detail}", WARNING
    INELIGIBLE = "this node cannot run the group: {cause}", WARNING
    ELIGIBLE = "this node can run the group again"
    PREPARING = "preparing service {service} for a handover to {target}"
    QUIESCING = "holding back the clients for a handover to {target}"
    UNPREPARED = "not ready for a quick handover: {detail}", WARNING
    STEPPING_DOWN = "giving up the group so that another node can take over: {cause}", WARNING
    WAITING_FOR_FENCING = "waiting for {peer} to be fenced before starting", WARNING
    WAITING_FOR_STOP = (
        "waiting {wait_ms} ms (stop_within) before starting, because {peer} has not confirmed "
        "that it stopped the group",
        WARNING,
    )
    MAINTENANCE_ON = "entered maintenance; recovery, failover and the deadman are suspended"
    MAINTENANCE_OFF = "left maintenance; recovery, failover and the deadman are active again"

    # Log: fencing.
    FENCING = "fencing {peer} with {devices}: {cause}", WARNING
    FENCED = "fenced {peer} (confirmed by {devices})", WARNING
    FENCE_FAILED = (
        "failed to fence {peer} ({cause}); will retry, and groups that wait for it stay down",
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
    STALE_SUSPICION = "the lease must be restarted, because a voter still treats the node as failed"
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
    ZK_RECORD_REJECTED = "the record '{path}' is rejected"
    ZK_UNSAFE_TIMING = "the stored plan has unsafe timing settings: {detail}"

    # Why a group starts or stops.
    ASSIGNED = "the plan assigns the group to this node"
    HOLDER_RELEASED = "{node} released the group"
    HOLDER_EVICTED = "the holder {node} was evicted (suspected by {voters})"
    HANDOVER = "the leader requested a handover"
    SHUTTING_DOWN = "the agent is shutting down"
    LEASE_LOST = "this node's lease expired"
    GRANT_REMOVED = "the plan no longer assigns the group to this node"
    GRANT_ABANDONED = "this node has given up its permission to run the group"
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
    RING_CUT = "no heartbeats pass on ring {ring}, which carries a VIP and works for other nodes"
    UNHEALTHY = "health attribute {attribute} is red"
    CHECK = "check {check} failed: {detail}"
    CHECK_PENDING = "check {check} has not passed yet"
    RECOVERED = "waiting to confirm the recovery from: {cause}"
    DAMPENED = "waiting to see whether this lasts and affects only this node: {cause}"
    SCORE = "service {service} reports a promotion score of {score}: {detail}"
    AWAITS_ELECTION = "service {service} is not the elected primary"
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
    STATE_UNKNOWN = "service {service} may be running: {detail}"
    STRAY_ON = "a service of the group may be running on {node}. Stop it there, or fence that node"
    STRAY_NO_STOP = "service {service} must not run on the node but failed to stop: {detail}"
    SLOW = "service {service} has been {state} for more than {seconds} s"
    SLOW_VIPS = "{action} the VIPs has taken more than {seconds} s"
    NOT_ANSWERED = "no result after {seconds} s; the action may still be running"
    EARLIER_ACTION_RUNNING = "an earlier action of the service has timed out but not ended"
    VIPS_LATE = "adding the VIPs failed: {detail}"
    IN_TRANSITION = "the group is starting or stopping"
    BOTH = "{first}; {second}"

    # Why a node is fenced, or not powered on again.
    STOP_FAILED_THERE = "it failed to stop {group}: {cause}"
    MAY_STILL_RUN = "{group} may still be running there"
    OPERATOR_REQUEST = "requested by an operator"
    CONFIRMED_DOWN = "an operator confirmed that the node is down and may be working on it"

    # Why the leader does not assign a group to a node. The node's name precedes the message.
    NODE_NOT_LISTED = "not in the group's node list"
    NODE_UNKNOWN = "not in the configuration"
    NODE_WITNESS = "a witness does not run groups"
    NODE_STANDBY = "in standby"
    NODE_NEVER_JOINED = "has never joined the cluster"
    NODE_DEAD = "declared dead"
    NODE_LEFT = "its agent is stopped"
    NODE_UNREACHABLE = "unreachable"
    NODE_EXPIRED = "its lease has expired"
    NODE_SHUTTING_DOWN = "its agent is shutting down"
    NODE_REJOINING = "rejoining the cluster with a new lease"
    NODE_BEING_FENCED = "being fenced, or failed to stop a group"
    NODE_NOT_ONLINE = "not online yet"
    NODE_SUSPECTED = "suspected by {voters}"
    NODE_NEEDS_HOLDER = "it would lose quorum if the node that runs the group failed"
    NODE_CONSTRAINED = "a colocation or anti-colocation constraint excludes the node"

    # Why a node takes over as the leader.
    FIRST_LEADER = "the cluster had no leader yet"
    NO_LEADER = "no node was the leader"
    LEADER_NO_RECORD = "the previous leader {node} has no member record"
    LEADER_DEAD = "the previous leader {node} was declared dead"
    LEADER_LEFT = "the previous leader {node} left the cluster"
    LEADER_RESTARTED = "the previous leader {node} rejoined as a new incarnation"
    LEADER_EVICTED = "the previous leader {node} was evicted"
    LEADER_CONFIRMED_DOWN = "an operator confirmed that the previous leader {node} is down"
    LEADER_NO_ZOOKEEPER = "the previous leader {node} cannot use ZooKeeper"
    LEADER_STOP_FAILED = "the previous leader {node} failed to stop {group} and cannot reach {peer}"

    # Changes to a group in the plan. The history prefixes each message with the group.
    HOLDER_ASSIGNED = "{node} is the holder (epoch {epoch})"
    SUCCESSOR_ASSIGNED = "{node} is the successor (epoch {epoch})"
    TOOK_OVER = "{node} has taken over as holder (epoch {epoch})"
    TAKING_OVER = "{node} is taking over; the plan does not record this yet"
    HOLDER_ENDED = "{node} is no longer the holder: {cause}"
    HOLDER_REPLACED = "{successor} replaces {node} as holder (epoch {epoch}): {cause}"
    HOLDER_DECLARED_DEAD = "{node} was declared dead"
    HOLDER_LEFT = "the agent on {node} was stopped"
    HOLDER_REJOINED = "the lease of {node} ended, and the node rejoined"
    HOLDER_RESTARTED = "the agent on {node} restarted"
    SUCCESSOR_ENDED = "{node} is no longer the successor: its permission (epoch {epoch}) ended"
    SUCCESSOR_REVOKED = "withdrew {node} as the successor: {cause}"
    REVOKED_RELEASED = "{nodes} confirmed that it does not run the group"
    REVOKED_ENDED = "the withdrawn permission of {nodes} to run the group has expired"
    PREPARATION_ORDERED = "{node} prepares for a handover to {target}"
    PREPARATION_ENDED = "{group}: the preparation for a handover has ended"
    HANDOVER_STARTED = "{node} is handing over to {successor}: {cause}"
    HANDOVER_CANCELLED = "cancelled the handover from {node}"
    HOLDER_STOPS = "{node} must stop the group: {cause}"
    PREDECESSORS_STOPPED = "{node} no longer waits for a previous holder to stop"
    STOP_FAILURE_RECORDED = "{nodes} failed to stop the group"
    STOP_FAILURE_UNPLANNED = "{nodes} failed to stop the group and no longer has a grant"
    STRAYS_RECORDED = "{nodes} failed to stop a service that must not run there"
    STOP_FAILURE_CLEARED = "the stop failure on {nodes} is resolved"
    ENTERING_MAINTENANCE = "entering maintenance: {cause}"
    IN_MAINTENANCE = "in maintenance"
    MAINTENANCE_CANCELLED = "cancelled the entry into maintenance"
    MAINTENANCE_REVERTED = "leaving maintenance, because the holder did not confirm entering it"
    LEAVING_MAINTENANCE = "leaving maintenance: {cause}"
    LEFT_MAINTENANCE = "left maintenance: {cause}"

    # Causes of those changes.
    BETTER_SUCCESSOR = "{node} is a better successor"
    MOVING_TO = "the group is moving to {node}"
    SUCCESSORS_SUSPENDED = "no successor is kept during maintenance, a voter change or a rejoin"
    REQUESTED_BY = "requested by {operator}"
    NOT_RUNNING = "the group was not running"
    STILL_HOLDER = "{node} remains the holder"
    EVICTED = "evicted by voters {voters}"
    CONFIRMED_BY_OPERATOR = "an operator confirmed that {node} is down"
    EARLIER_BOOT_CONFIRMED = (
        "an operator confirmed that the earlier boot of {node} is over: {cause}"
    )
    CONFIRMED_BY = "{operator} confirmed that {node} is down"

    # Changes to the plan as a whole.
    FIRST_PLAN = "initial plan"
    REBUILT = "rebuilt by an operator"
    MORE_CHANGES = "and {count} more changes"
    DECLARED_DEAD = "declared {node} dead: {cause}"
    NODE_FENCED = "{node} was fenced"
    STANDBY_AFTER_FENCING = "{cause}; {node} stays in standby until `hamgr resume {node}`"
    FENCING_AGED = "a fencing of {node} is over an hour old and no longer counts toward the limit"
    FENCING_FINISHED = "finished fencing {node}"
    BACK_AFTER_FENCING = "{node} is back after fencing"
    STANDBY_SET = "put {node} in standby: {cause}"
    STANDBY_ENDED = "took {node} out of standby: {cause}"
    FALLBACK_ALLOWED = "no voter can be spared, so holders may fall back to ZooKeeper leases"
    FALLBACK_ENDED = "holders no longer fall back to ZooKeeper leases"
    BUMP_PREPARED = (
        "{node} may renew its lease through ZooKeeper, to keep its groups running while it rejoins"
    )
    BUMP_CANCELLED = "cancelled the planned rejoin of {node}"
    BUMPED = "{node} rejoined with a new lease (generation {generation}) without stopping groups"
    VOTERS_PENDING = "preparing to change the voters to {voters}"
    VOTERS_CHANGING = "changing the voters to {voters}"
    VOTERS_CHANGED = "the voters are {voters}"
    VOTERS_UNCHANGED = "cancelled the voter change; the voters remain {voters}"
    TIMING = "interval is {interval} ms, lease {lease} ms, failure_timeout {failure_timeout} ms"

    # Results of requests.
    SWITCHED_OVER = "{group} is active on {node} (epoch {epoch})"
    PRIMARY_STAYS = "the database has its primary on {node}; the log of {target} has the cause"
    NODE_IN_STANDBY = "{node} is in standby"
    GROUP_STAYS = "{group} stays there: {cause}"
    NOT_UP_YET = "{group} is assigned to {node} but is not up yet"
    RESUMED = "{node} can run groups again"
    MOVES_FROM_STANDBY = "{group} moves to {node}, because its holder {holder} is in standby"
    GROUPS_IN_MAINTENANCE = "in maintenance: {groups}"
    GROUPS_INACTIVE = "not active on any node: {groups}"
    GROUPS_OUT_OF_MAINTENANCE = "out of maintenance: {groups}"
    RESTART_ORDERED = "ordered {node} to restart {group}"
    STOP_ORDERED = "stopped at the request of {operator}"
    STOP_ORDER_ENDED = "may start again"
    GROUP_IS_STOPPED = "an operator has stopped {group}; run `{command}`"
    CONCURRENT_STANDBY = (
        "{node} has just been put in standby, and a database may need one of the two nodes; repeat "
        "the command"
    )
    DRAINING = "draining and stopping"
    STILL_NEEDED = "no other node runs it, or a group on this node needs it"
    OPERATION_IN_PROGRESS = (
        "the operation `{title}` of {operator} is in progress; run `hamgr operation wait` or "
        "`hamgr operation cancel`"
    )
    OPERATION_ENDED = "the operation {operation} is not in progress"
    OPERATION_CANCELLED = "cancelled by {operator}"
    CLEARED = "cleared the failures of {groups}"
    REBUILD_DONE = "rewrote plan {old} as plan {new}"

    # Why a request is refused, or a group cannot move.
    NO_SUCH_GROUP = "unknown group '{group}'"
    NO_SUCH_NODE = "unknown node '{node}'"
    UNSUPPORTED_REQUEST = "the leader's version of hamgr does not support the request '{kind}'"
    SUPERSEDED = "superseded by a later request"
    REQUEST_EXPIRED = "the request expired while no leader could act; repeat it if you need it"
    TIMED_OUT = "timed out after {seconds} s: {cause}"
    GROUP_IS_NOT_CLONE = "{group} is not a clone group; use `hamgr switchover`"
    CLONE_IS_NEEDED = "{dependent} needs {group} on {node}; switch {dependent} over first"
    GROUP_IS_CLONE = "{group} is a clone: it runs on all its nodes and cannot be moved"
    GROUP_INACTIVE = "{group} is not active on any node"
    GROUP_IN_MAINTENANCE = "{group} is in maintenance"
    NO_OTHER_NODE = "no other node can run the group: {detail}"
    MOVE_REFUSED = (
        "{group} keeps running on {node} ({cause}); try again later, or choose another target"
    )
    PREPARATION_INTERRUPTED = (
        "{group} failed while it prepared for the move; check `hamgr status`, and try again"
    )
    TARGET_INELIGIBLE = "{node} cannot run the group: {cause}"
    TARGET_WOULD_WAIT = "the group could not start on {node} yet: {detail}"
    MAY_RUN_UNFENCED = "{node} may still be running the group and has not been fenced"
    STRAY_IN_MAINTENANCE = (
        "{group} on {node}: {cause}. Stop or demote the service there, then run "
        "`hamgr maintenance off` again"
    )
    TARGET_NO_DEVICE = "no fence device is configured for {node}"
    TARGET_NEVER_JOINED = "{node} has never joined the cluster"
    ALREADY_FENCED = "{node} is already fenced and has not rejoined since; check that node"
    REQUEST_UNBOUND = "the member record of {node} had not been read yet; repeat the request"
    REQUEST_OUTDATED = "{node} has restarted since the request was made"
    NOT_DOWN = "{node} is not down: {observer} receives its heartbeats"
    NOT_DOWN_LEADER = "{node} is not down: it is the leader"
    NO_VOTERS = "the list of voters is empty"
    DUPLICATE_VOTER = "a voter is listed twice"
    TOO_MANY_VOTERS = "old and new voters together exceed {limit}; change fewer voters at a time"
    VOTER_IS_HOLDER = "{node} is the holder of {group}; put it in standby first"
    NO_TIMING = "the request contains no timing settings"
    REBUILD_NOT_NEEDED = "ZooKeeper has this cluster's data; there is nothing to rebuild"
    REBUILD_NO_ZOOKEEPER = "this node cannot read from ZooKeeper; make ZooKeeper available first"
    REBUILD_NO_PLAN = "this node has no copy of the plan; run the rebuild on another node"
    REBUILD_NEWER_PLAN = "{node} has a newer plan; run the rebuild on that node"
    REBUILD_UNREACHABLE = (
        "{node} is unreachable; verify that it is powered off, then add `--down {node}`"
    )
    REBUILD_NO_MAJORITY = "a majority of the voters must be reachable"

    # What an open request waits for.
    AWAIT_CLUSTER = "waiting for the cluster"
    AWAIT_HANDOVER = "waiting for the holder of {group} to hand it over"
    AWAIT_HOLDER_READ = "waiting for the holder of {group} to read the plan"
    AWAIT_NO_SUCCESSOR = (
        "waiting for the successor of {group} to confirm that it will not take over"
    )
    AWAIT_DISARM = "waiting for the holder of {group} to confirm maintenance"
    NOT_VERIFIED = (
        "{node} has not confirmed that {group} is stopped there ({problem}). Correct that, or "
        "check the node and run `hamgr maintenance off --stopped-on {node}`"
    )
    PROBES_UNREACHABLE = "its agent is unreachable"
    PROBES_UNREAD = "it cannot use ZooKeeper"
    PROBES_PENDING = "its probes have not finished"
    AWAIT_REARM = "waiting for {node} to resume managing {group}"
    AWAIT_REARM_UNREACHABLE = (
        "waiting for {node} to resume managing {group}, but {node} is unreachable. Verify that it "
        "is powered off, then run `hamgr maintenance off --holder-is-down`"
    )
    AWAIT_MAJORITY = "waiting for a majority of the voters to be reachable"
    AWAIT_ZOOKEEPER = (
        "{node} cannot use ZooKeeper and does not receive orders. Restore its access, or run "
        "`systemctl stop hamgr` on {node}, which hands its groups to their successors"
    )
    AWAIT_REACHABLE = "waiting for {node} to be reachable from the leader {leader}"
    AWAIT_STOP = "waiting for {node} to stop {groups} or be fenced; see `hamgr status`"
    AWAIT_STOP_CONFIRMED = (
        "waiting for confirmation that {nodes} has stopped. Check its fence devices, or verify "
        "that it is powered off and run `hamgr fence --confirm`"
    )
    AWAIT_ACTIVE = "waiting for the group to become active on {node}: {detail}"
    AWAIT_EARLIER_BOOT = (
        "{node} has rebooted or was replaced while it ran {group}. Verify that no other machine "
        "still runs the group, then repeat the command with --holder-is-down"
    )
    AWAIT_PLAN_READ = "waiting for {node} to read the plan"
    AWAIT_TAKEOVER = "waiting for {node} to become the successor and take over"
    AWAIT_MOVE = "waiting for {groups} to move"
    AWAIT_DRAIN = "waiting for the groups on {node} to move"
    AWAIT_FENCING = "waiting for {fencer} to fence {node}; see the log of {fencer}"
    AWAIT_FENCER = "waiting for a voter that can fence {node}; no other voter is reachable"
    AWAIT_SUSPICION = "waiting for {voters} to stop receiving heartbeats from {node}"
    AWAIT_GRANTS_ENDED = "waiting until {node} no longer has permission to run any group"
    AWAIT_CONFIRMATIONS = (
        "waiting for `hamgr fence --confirm` for {nodes} as well: without a majority, every "
        "unreachable voter must be confirmed as down"
    )
    AWAIT_CLEAR = "waiting for {node} to clear its failures"
    AWAIT_VOTERS_READ = "waiting for all nodes to read the new voters"
    AWAIT_ACKS = "waiting for a majority of {voters} to acknowledge the heartbeats of {node}"
    AWAIT_TIMING_READ = "waiting for all nodes to read the new timing settings"
    AWAIT_OLD_LEASES = "waiting for leases of the old length to expire"

    # Lines of `hamgr explain`, in addition to those of `placement.explain`.
    PLAN_NOT_READ = "{node} has not read the plan yet; ask another node"
    NOT_ON_NODE = "{group} is not running on {node}: {cause}"
    NO_REACHABLE_INSTANCE = "{group} is not running on any reachable node"
    STAYS_MEANWHILE = "{group} stays on {node} in the meantime"
    DOWN_MEANWHILE = "{group} is not running in the meantime"
    MOVING = "{group} is moving to {node}: {cause}"
    MOVING_ELSEWHERE = "{group} is not placed on {node}: it is moving to {target}"
    MOVING_UNDECIDED = "{group} is leaving {node}"
    HANDING_OVER = "{node} is handing the group over and has not stopped it yet"
    HANDOVER_UNREAD = "{node} must hand the group over but cannot read the plan from ZooKeeper"
    OCCUPIED = "{node} cannot be the successor: the anti-colocated group {group} is placed there"
    REPLICAS_STARTING = (
        "{group} waits up to {seconds} s for its replica on {nodes}, which is starting and may be "
        "the best one to promote"
    )
    REJOIN_DELAYED = (
        "{node} waits another {seconds} s before rejoining, because {peer} holds groups of higher "
        "priority (priority_delay)"
    )
    NO_QUORUM = (
        "no quorum: {node} reaches {reachable} of {voters} voters and cannot change the plan. If "
        "all other voters are powered off, run `hamgr fence --confirm` for each"
    )
    LEADERLESS = "there is no leader, so the plan cannot change"
    NO_ZOOKEEPER = "no reachable voter can use ZooKeeper, so the plan cannot change"
    MAY_BE_OUTDATED = "{node} cannot use ZooKeeper, so this answer may be out of date"
    LEADER_UNREACHABLE = (
        "{node} cannot reach the leader {leader}, so this answer may be out of date"
    )
    MAINTENANCE_PENDING = "entering maintenance; operations in progress finish first"
    MAINTENANCE_STATE = "maintenance is {state}: the group is not moved, started or stopped"
    MAINTENANCE_HOLDER_UNREACHABLE = (
        "the holder {node} is unreachable; there is no failover during maintenance"
    )
    MAINTENANCE_NOT_RUNNING = (
        "{node} no longer runs the group; it stays down until `hamgr maintenance off --group "
        "{group}`"
    )
    AWAITS_PREDECESSOR = "{node} starts the group only after it has certainly stopped on {nodes}"
    AWAITS_OWN_STOP = (
        "{node} starts the group only after its earlier instance has certainly stopped"
    )
    NOT_RELEASED = "{nodes} has not yet confirmed that it does not run the group"
    GROUP_LOST = "{node} lost the group: {cause}"
    LAST_FAILURE = "last failure: {detail}"
    LAST_CHANGE = "last change: {detail}"


_CODES = {code.name: code for code in Code}
_ORDER = list(Code)
LOG_CODES = tuple(_ORDER[_ORDER.index(Code.ZK_LEASE_ACQUIRED) : _ORDER.index(Code.NO_ACKS)])
"""The codes of the catalogue's "Log" sections. All other codes appear only inside other output."""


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
