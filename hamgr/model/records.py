"""The records in ZooKeeper: typed here, JSON there (`hamgr.model.codec`).

A path is relative to the cluster's root: "" is the root itself, then "leader", "plan",
"members/<node>", "config", "requests/<id>", "history/<plan revision>".

What whoever puts an operator's request into ZooKeeper adds to it: an agent, or the CLI alone.
"""

from functools import cached_property
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from hamgr.model.timing import Timing
from hamgr.model.types import Epoch, GroupName, LeaseId, Maintenance, MemberState, NodeName

FORMAT = 2

ROOT = ""
LEADER = "leader"
PLAN = "plan"
CONFIG = "config"
MEMBERS = "members"
REQUESTS = "requests"
HISTORY = "history"

EPOCHS_SKIPPED = 1 << 20
"""By a rebuild: more than any cluster can have given after the copy was made."""


class BaseRecord(Struct, frozen=True, kw_only=True, dict=True):
    """What every record has: the fields of other versions are kept in `extra`."""

    format: int = FORMAT
    extra: dict[str, Any] = field(default_factory=dict)


class Root(BaseRecord, frozen=True, kw_only=True):
    """Which cluster this is: a random id, so that lost or restored data is noticed (rule 25)."""

    cluster_id: str
    follows: tuple[str, ...] = ()
    """Ids that an operator's rebuild replaced."""


class Leader(BaseRecord, frozen=True, kw_only=True):
    """Who plans. `node` is empty when the record is vacant."""

    term: int
    node: NodeName = ""
    incarnation: int = 0


class MemberRecord(BaseRecord, frozen=True, kw_only=True):
    """A node's persistent record, changed only by compare-and-set on its version."""

    incarnation: int
    generation: int
    state: MemberState
    by: NodeName
    """Who wrote it: the node itself, or the leader that declared it dead or renewed its round."""
    reason: str = ""

    @cached_property
    def lease_id(self) -> LeaseId:
        """The incarnation and round that this seat stands for."""
        return LeaseId(self.incarnation, self.generation)


class Grant(Struct, frozen=True, kw_only=True, dict=True):
    """Leave to be active for a group, given to one node in one round under one epoch."""

    node: NodeName
    incarnation: int
    generation: int
    epoch: Epoch

    @cached_property
    def lease_id(self) -> LeaseId:
        """The incarnation and round that this right names."""
        return LeaseId(self.incarnation, self.generation)


class GroupPlan(Struct, frozen=True, kw_only=True, dict=True):
    """What the plan says of one group."""

    holder: Grant | None = None
    successor: Grant | None = None
    revoked: tuple[Grant, ...] = ()
    handover: bool = False
    """The holder is told to release, and the heir to take over on its word (rule 12)."""
    maintenance: Maintenance = Maintenance.OFF
    max_epoch: Epoch = 0
    """The greatest epoch ever given."""
    unclean: tuple[Grant, ...] = ()
    """Rights that went out without their owner's word, where that matters (rules 13, 14): whoever
    becomes active next waits for `stop_within`, or fences their nodes."""
    stop_failed: tuple[Epoch, ...] = ()
    """Rights whose nodes cannot get rid of the group: they are waited for until they are fenced, or
    somebody vouches for them (rule 13)."""
    reason: str = ""
    extra: dict[str, Any] = field(default_factory=dict)

    @cached_property
    def grants(self) -> tuple[Grant, ...]:
        """Return every right that stands, the holder's first."""
        first = [grant for grant in (self.holder, self.successor) if grant is not None]
        return (*first, *self.revoked)


UNPLANNED = GroupPlan()
"""What a plan that does not name a group says of it."""


class Voters(Struct, frozen=True, kw_only=True, dict=True):
    """The numbered set of voters; around a change also the next and the former one (rule 23)."""

    number: int
    names: tuple[NodeName, ...]
    outgoing: tuple[NodeName, ...] = ()
    """These count beside the present ones when it is asked whether a round is blocked."""
    pending: tuple[NodeName, ...] = ()
    """These credit already, and do not count yet."""

    @cached_property
    def voting(self) -> tuple[NodeName, ...]:
        """Return all who credit and accuse."""
        return (*self.names, *self.outgoing, *self.pending)


class FenceRecord(Struct, frozen=True, kw_only=True):
    """That a fence device has cut a node off (rule 13)."""

    incarnation: int
    generation: int
    count: int = 0
    """How often it was, of late and unless an operator wanted it: the leader forgets each after an
    hour."""
    by: NodeName = ""
    """Who is still to switch it on again, if anybody is; and in which life."""
    by_incarnation: int = 0

    @property
    def lease_id(self) -> LeaseId:
        """The life that this has ended, with all earlier ones."""
        return LeaseId(self.incarnation, self.generation)


class Plan(BaseRecord, frozen=True, kw_only=True):
    """Who holds and who inherits every group; written by the leader only."""

    revision: int
    by: NodeName
    voters: Voters
    times: Timing
    groups: dict[GroupName, GroupPlan] = field(default_factory=dict)
    standby: tuple[NodeName, ...] = ()
    """Nodes that an operator drained: they run no group."""
    fences: dict[NodeName, FenceRecord] = {}
    """The last life of each node that fencing ended, as the plan has taken note of it."""
    generation_bump: NodeName = ""
    """A node that may claim in its present round, to be given a new one (rule 19)."""
    reason: str = ""


class ConfigRecord(BaseRecord, frozen=True, kw_only=True):
    """The configuration document as applied, in TOML; its seal is made with the cluster's key."""

    revision: int
    document: str
    digest: str = ""
    applied_by: str = ""
    signature: str = ""


class Request(BaseRecord, frozen=True, kw_only=True):
    """What an operator asked for; the leader answers by writing `state` (open, done or refused) and
    `why`."""

    id: str
    kind: str
    """switchover, standby, resume, maintenance-on, maintenance-off, clear, voters, times, fence,
    down."""
    group: GroupName = ""
    node: NodeName = ""
    """Empty: every group (maintenance); its heir (switchover)."""
    incarnation: int = 0
    """fence, down: which life of the node is meant (`about`), and no later one."""
    generation: int = 0
    """The round that it had, by the leader's word: fence; down, done."""
    voters: tuple[NodeName, ...] = ()
    times: Timing | None = None
    confirmed: bool = False
    """An operator's word that the owner is certainly down (maintenance-off)."""
    by: str = ""
    state: str = "open"
    remaining_groups: tuple[GroupName, ...] = ()
    """standby, done: what still runs on the node."""
    reason: str = ""


class History(BaseRecord, frozen=True, kw_only=True):
    """One change of the plan, for people. Its time is the creation time of its node."""

    revision: int
    by: NodeName
    lines: tuple[str, ...]


Record = Root | Leader | MemberRecord | Plan | ConfigRecord | Request | History


def member_path(node: NodeName) -> str:
    """Return the path of a node's seat."""
    return f"{MEMBERS}/{node}"


def bind_to_incarnation(request: Request, seat: Record | None) -> Request:
    """Name the life of a node that an operator means, as he says it: an old word ends no later."""
    if request.kind in ("fence", "down") and isinstance(seat, MemberRecord):
        return replace(request, incarnation=seat.incarnation)
    return request
