"""The records stored in ZooKeeper. `hamgr.model.codec` encodes them as JSON.

Paths are relative to the cluster's root: "" (the root record), "leader", "plan", "config",
"members/<node>", "requests/<id>" and "history/<plan revision>". Field names are the JSON keys, so
renaming a field requires a new `FORMAT`.
"""

from collections.abc import Iterable
from functools import cached_property
from typing import Annotated, Any

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from hamgr.model.operation import Checkpoint, Operation, OperationState
from hamgr.model.reasons import Code, Reason
from hamgr.model.timing import Timing
from hamgr.model.types import (
    Duration,
    Epoch,
    GroupName,
    LeaseId,
    Maintenance,
    MemberState,
    NodeName,
    RequestKind,
    RequestState,
)

FORMAT = 2

ROOT = ""
LEADER = "leader"
PLAN = "plan"
CONFIG = "config"
MEMBERS = "members"
REQUESTS = "requests"
HISTORY = "history"
ESSENTIAL = (ROOT, LEADER, PLAN)
"""The paths of the records that only an operator's rebuild may replace if they are rejected."""
FIXED = (*ESSENTIAL, CONFIG)
"""The paths of the records that a cluster has once."""

LOG_LINES_KEPT = 12
"""How many lines of its log an operation keeps when it has ended."""
EPOCHS_SKIPPED = 1 << 20
"""A rebuild raises all epochs by this much, to exceed any granted after its copy of the plan."""


class BaseRecord(Struct, frozen=True, kw_only=True, dict=True):
    """Fields common to all records. `extra` preserves fields that this version does not know."""

    format: int = FORMAT
    extra: dict[str, Any] = field(default_factory=dict)


class Root(BaseRecord, frozen=True, kw_only=True):
    """The cluster's top-level ZooKeeper record. Its random ID reveals lost or replaced data
    (protocol rule 25.1).
    """

    cluster_id: str
    follows: tuple[str, ...] = ()
    """The earlier cluster IDs that `hamgr rebuild` has replaced."""


class Leader(BaseRecord, frozen=True, kw_only=True):
    """The ZooKeeper record that names the leader, the node that assigns groups to nodes.

    `node` is empty if there is no leader.
    """

    term: int
    node: NodeName = ""
    incarnation: int = 0


class MemberRecord(BaseRecord, frozen=True, kw_only=True):
    """A node's persistent membership state. Every write is a compare-and-set."""

    incarnation: int
    generation: int
    state: MemberState
    by: NodeName
    """The writer: the node itself, or a leader that marked it dead or bumped its generation."""
    reason: str = ""
    boot: str = ""
    """The boot of the machine on which the incarnation runs (rule 26.1)."""
    hardware_id: str = ""
    """The hashes that identify that machine across boots, separated by spaces (rule 26.9)."""
    unconfirmed: int = 0
    """Incarnations up to this one may have run on another machine, so this record does not confirm
    that their groups have stopped (rule 26.5)."""
    crashed: int = 0
    """Incarnations up to this one may have run in an earlier boot that did not leave the cluster,
    so `stop_within` applies to their groups (rule 26.8)."""
    claim: str = ""
    """Describes another machine that asks to join as this node (rule 26.3)."""
    duplicate: str = ""
    """The last refused claim, until an operator runs `hamgr clear` (rule 26.4)."""
    lease_ttl: Duration = 0
    """A `lease_ttl` that covers every ZooKeeper lease of the node at its last write (rule 24.9)."""

    def lease_wait(self, timing: Timing) -> Duration:
        """Return how long after this write the node's ZooKeeper lease has certainly expired.

        The reader's `timing` alone would be too short for a node that has missed a decrease. The
        margin of 10% allows for clock drift (rule 17.2).
        """
        return max(timing.lease_ttl, self.lease_ttl) * 11 // 10

    @cached_property
    def lease_id(self) -> LeaseId:
        """The ID of the node's lease: its incarnation and generation."""
        return LeaseId(self.incarnation, self.generation)


class Grant(Struct, frozen=True, kw_only=True, dict=True):
    """Allows a node to run a group.

    It is valid for one lease ID, and has a unique epoch.
    """

    node: NodeName
    incarnation: int
    generation: int
    epoch: Epoch

    @cached_property
    def lease_id(self) -> LeaseId:
        """The node's lease ID in which it may run the group."""
        return LeaseId(self.incarnation, self.generation)


class PreparationOrder(Struct, frozen=True, kw_only=True):
    """Tells the holder of `epoch` to prepare for a handover to `target` (rule 33.1)."""

    revision: int
    """The first revision of the plan that has this order. The holder's answer names it."""
    epoch: Epoch
    target: NodeName
    request: str = ""
    """The ID of the operator's request that waits for the result, if any."""


UNFINISHED_UPGRADE_REMEDY = (
    "run `hamgr app downgrade` if the nodes have the new version, and otherwise "
    "`hamgr app start --force`"
)


class StopOrder(Struct, frozen=True, kw_only=True):
    """An operator's order that a group runs on no node (rule 34)."""

    by: str = ""
    scope: GroupName = ""
    """The group that the operator named, or "" for the whole cluster."""
    during: str = ""
    """The ID of the operation with which the order ends, if it is temporary."""
    until: str = ""
    """The name of an operation that must succeed first, because the data may be inconsistent."""

    @property
    def start_command(self) -> str:
        """The command that ends the order."""
        if self.until:
            return f"hamgr {self.until}"
        return f"hamgr group start {self.scope}" if self.scope else "hamgr cluster start"

    @property
    def remedy(self) -> str:
        """What the operator must do to end the order, if no operation is in progress."""
        if self.until == "app upgrade":
            # An upgrade cannot be repeated, because it may have migrated a part of the data.
            return UNFINISHED_UPGRADE_REMEDY
        return f"run `{self.start_command}`"


class GroupPlan(Struct, frozen=True, kw_only=True, dict=True):
    """The leader's decisions for one group, e.g. which node runs it and which takes over next."""

    holder: Grant | None = None
    successor: Grant | None = None
    """The grant of the node that takes over from the holder."""
    revoked: tuple[Grant, ...] = ()
    """Grants that the leader has revoked but that may still be in use."""
    handover: bool = False
    """The holder must stop the group and release its grant to the successor (rule 12.1)."""
    preparation: PreparationOrder | None = None
    maintenance: Maintenance = Maintenance.OFF
    stop: StopOrder | None = None
    last_holder: NodeName = ""
    """The node that stopped the group for a stop order, until there is a holder again."""
    max_epoch: Epoch = 0
    """The highest epoch ever granted."""
    unclean: tuple[Grant, ...] = ()
    """Grants that ended without a confirmed stop. The next node to start the group must first fence
    their nodes or wait for `stop_within` (rules 13.3, 14.5).
    """
    stop_failed: tuple[Epoch, ...] = ()
    """The epochs whose nodes failed to stop the group. They stay until the stop succeeds or the
    node is fenced or manually confirmed down (rules 13.4 to 13.6).
    """
    strays: dict[NodeName, LeaseId] = field(default_factory=dict)
    """The nodes that failed to stop an instance without a grant, and their lease IDs (31.6)."""
    failure: str = ""
    """Why the previous holder lost the group. It is empty after a planned move."""
    reason: str = ""
    extra: dict[str, Any] = field(default_factory=dict)

    @property
    def lasting_stop(self) -> StopOrder | None:
        """The stop order that remains if the operations are lost with ZooKeeper's data (34.5)."""
        return self.stop if self.stop and not self.stop.during else None

    @cached_property
    def grants(self) -> tuple[Grant, ...]:
        """All grants, in this order: the holder's, the successor's and the revoked ones."""
        first = [grant for grant in (self.holder, self.successor) if grant is not None]
        return (*first, *self.revoked)


UNPLANNED = GroupPlan()
"""The entry to assume for a group that the plan does not contain."""


class Voters(Struct, frozen=True, kw_only=True, dict=True):
    """The nodes that count toward a majority, and the version number of that set.

    During a change of voters, it also has the next or the previous set (protocol rule 23).
    """

    number: int
    names: tuple[NodeName, ...]
    outgoing: tuple[NodeName, ...] = ()
    """The previous voters. Eviction needs enough suspicions among them too (rule 23.5)."""
    pending: tuple[NodeName, ...] = ()
    """The next voters. They already ack and suspect, but are not counted yet (rule 23.1)."""

    @cached_property
    def voting(self) -> tuple[NodeName, ...]:
        """All nodes that acknowledge heartbeats and report failures: current, previous and next
        voters.

        A name may occur more than once.
        """
        return (*self.names, *self.outgoing, *self.pending)


class FenceRecord(Struct, frozen=True, kw_only=True):
    """The leader's record of the last confirmed fencing of a node (protocol rule 13.19)."""

    incarnation: int
    generation: int
    count: int = 0
    """The number of recent automatic fences. The leader stops counting each after an hour."""
    by: NodeName = ""
    """The node that must still power the target on, or empty. `by_incarnation` is its incarnation.
    """
    by_incarnation: int = 0

    @property
    def lease_id(self) -> LeaseId:
        """The last lease ID of the node that the fencing ended."""
        return LeaseId(self.incarnation, self.generation)


class Plan(BaseRecord, frozen=True, kw_only=True):
    """The ZooKeeper record that assigns groups to nodes and holds the cluster-wide settings.

    Only the leader writes it.
    """

    revision: int
    by: NodeName
    voters: Voters
    times: Timing
    groups: dict[GroupName, GroupPlan] = field(default_factory=dict)
    standby: tuple[NodeName, ...] = ()
    """The nodes that an operator has put in standby. They run no groups."""
    fences: dict[NodeName, FenceRecord] = {}
    """The last confirmed fence of each node."""
    generation_bump: NodeName = ""
    """The node that may acquire a ZooKeeper lease for a generation bump, or empty (rule 19.4)."""
    fallback: int = 0
    """The revision since which voters may fall back to ZooKeeper leases, or 0 (rule 20.3)."""
    reason: str = ""


class Revision(Struct, frozen=True, kw_only=True):
    """An entry of the configuration's history. `ConfigRecord` describes the shared fields."""

    revision: int
    applied_by: str = ""
    applied_at: int = 0
    note: str = ""
    failure: str = ""
    is_external: bool = False
    text_hash: str
    packed: str
    """The text, as `hamgr.config.revisions.pack` returns it."""


class Proposal(Struct, frozen=True, kw_only=True):
    """A configuration that the nodes test but do not use (rule 36.1)."""

    id: str
    by: str
    packed: str


class Trial(Struct, frozen=True, kw_only=True):
    """The state of the cluster before a revision that is not confirmed yet (rule 36.3)."""

    nodes: dict[NodeName, int]
    """The incarnation of each node that takes part."""
    known: tuple[str, ...] = ()
    """The keys of the requirements that were not met."""
    broken: tuple[str, ...] = ()
    """What did not work, as "GROUP" or "GROUP/NODE"."""
    is_rollback: bool = False
    """The revision replaces one that was on trial, and is never rolled back itself."""


class ConfigRecord(BaseRecord, frozen=True, kw_only=True):
    """The applied configuration as TOML text, its history, and the change in progress."""

    revision: int
    document: str
    digest: str = ""
    applied_by: str = ""
    applied_at: int = 0
    """The Unix time on the author's node; 0 if it is not known."""
    serial: int = 0
    """Counts the writes, including those that keep the revision."""
    note: str = ""
    failure: str = ""
    """Why the revision failed its trial."""
    is_external: bool = False
    """The text comes from configuration management, so the nodes' files get no header."""
    is_untested: bool = False
    """The operator has told the nodes not to test the revision."""
    proposal: Proposal | None = None
    trial: Trial | None = None
    history: tuple[Revision, ...] = ()
    """The earlier revisions, newest first."""


BEGIN_WITHIN_S = 120
"""The operator no longer expects a request that has waited longer (rules 35.7 and 35.8)."""


class Request(BaseRecord, frozen=True, kw_only=True):
    """An operator's request. The leader responds by setting `state` and `reason`."""

    id: str
    kind: str
    """A `RequestKind`. It is a string so that the leader can decode and refuse newer kinds."""
    group: GroupName = ""
    node: NodeName = ""
    """The target of the request. An empty `group` means all groups (maintenance). An empty `node`
    means the successor (switchover).
    """
    incarnation: int = 0
    """For `fence` and `down`: the highest incarnation of the node to which the request applies.
    For `restart`, the leader sets the only one."""
    generation: int = 0
    """For `fence` and completed `down` requests: the node's generation, set by the leader."""
    voters: tuple[NodeName, ...] = ()
    times: Timing | None = None
    confirmed: bool = False
    """For `maintenance-off`: the operator confirms that the holder is down. For `cancel`: the
    operation ends at once. For `standby`: a database may stop committing."""
    stopped_on: tuple[NodeName, ...] = ()
    """For `maintenance-off`: the operator confirms that the group does not run on these nodes."""
    relies_on: tuple[NodeName, ...] = ()
    """For `standby`: the leader refuses it if one of these nodes is in standby (rule 11.9)."""
    groups: tuple[GroupName, ...] = ()
    """For `stop` and `start`: the affected groups, if they are not just `group`."""
    temporary: bool = False
    """For `stop`: the order ends with the operation `parent`."""
    until: str = ""
    """For `stop`: see `StopOrder`."""
    operation: Operation | None = None
    parent: str = ""
    """The ID of the operation that has made this request, or that `cancel` ends."""
    by: str = ""
    submitted_at: Annotated[int, Meta(ge=0, lt=2**33)] = 0
    """The Unix time in seconds at which the request was stored, or 0 if it is unknown."""
    state: RequestState = RequestState.OPEN
    remaining_groups: tuple[GroupName, ...] = ()
    """For a completed `standby` request: the groups that still run on the node."""
    reason: str = ""

    @property
    def operation_state(self) -> OperationState | None:
        """The state of the operation; None for other requests."""
        if self.operation is None:
            return None
        state = self.operation.checkpoint.state
        if state.is_open and self.state != RequestState.OPEN:  # Answered without a checkpoint.
            is_pending = state is OperationState.PENDING
            return OperationState.REFUSED if is_pending else OperationState.FAILED
        return state

    def with_checkpoint(self, checkpoint: Checkpoint) -> "Request":
        """Return the request of an operation with a new checkpoint. The last one answers it."""
        assert self.operation is not None
        if checkpoint.state.is_open:
            return replace(self, operation=replace(self.operation, checkpoint=checkpoint))
        # Every status of an agent contains the answered requests, so they must be small.
        log = checkpoint.log[-LOG_LINES_KEPT:]
        brief = Checkpoint(state=checkpoint.state, log=log, ended_at=checkpoint.ended_at)
        is_done = checkpoint.state is OperationState.DONE
        return replace(
            self,
            operation=replace(self.operation, checkpoint=brief),
            state=RequestState.DONE if is_done else RequestState.REFUSED,
            reason=checkpoint.detail,
        )


def operation_in_progress(requests: Iterable[Request]) -> Reason | None:
    """Return the refusal for whatever must not overlap an operation, or None if none runs."""
    for each in requests:
        if each.operation is not None and each.operation_state is OperationState.RUNNING:
            return Code.OPERATION_IN_PROGRESS(title=each.operation.title, operator=each.by)
    return None


class History(BaseRecord, frozen=True, kw_only=True):
    """A log entry for the operator about one change of the plan.

    The znode's creation time is the time of the change.
    """

    revision: int
    by: NodeName
    lines: tuple[str, ...]


Record = Root | Leader | MemberRecord | Plan | ConfigRecord | Request | History


def member_path(node: NodeName) -> str:
    """Return the ZooKeeper path of a node's member record."""
    return f"{MEMBERS}/{node}"


def bind_to_incarnation(request: Request, member: Record | None) -> Request:
    """Return a `fence` or `down` request restricted to the current run of the target node's agent.

    The incarnation comes from the node's member record. The request then cannot affect the node
    after a restart (protocol rule 13.24). Other requests are returned unchanged.
    """
    if request.kind in (RequestKind.FENCE, RequestKind.CONFIRM_DOWN) and isinstance(
        member, MemberRecord
    ):
        return replace(request, incarnation=member.incarnation)
    return request
