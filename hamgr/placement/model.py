"""Input and output types of `scheduler.place`.

The concepts follow Pacemaker Explained, chapter "Resource Constraints". `prefer` corresponds to a
location constraint, `colocate_with` and `anti_colocate_with` to colocation constraints with a
positive and a negative score, and `start_after` to a mandatory ordering of starts.
"""

from enum import Enum

from msgspec import Struct

from hamgr.model.spec import GroupSpec
from hamgr.model.types import NEVER, GroupName, Instant, NodeName


class Ban(Struct, frozen=True):
    """Excludes a node as a candidate for a group, or allows it only as a last resort."""

    reason: str
    """Text that is displayed next to the node's name, such as "in standby"."""
    last_resort: bool = False
    """The node is still used if no other node can run the group."""
    spares_running: bool = False
    """The node remains a last resort for a group that is already on it, as in standby."""
    transient: bool = False
    """The ban is expected to end soon, so waiting is better than displacing another group."""


class Immovable(str, Enum):
    """Why placement must leave a group where it is."""

    MAINTENANCE = "maintenance"
    STOP_FAILED = "stop-failed"
    """The group failed to stop, and its holder has no fence device."""
    HOLDER_UNREACHABLE = "holder-unreachable"
    """The holder sends no heartbeats, but its grant has not ended."""


class NodeInputs(Struct, frozen=True, kw_only=True):
    """The placement inputs that apply to a node for all groups."""

    ban: Ban | None = None
    """Set if, for example, the node is unreachable or in standby."""


class GroupState(Struct, frozen=True, kw_only=True):
    """The current state of a group."""

    holder: NodeName = ""
    """The node to which the group is assigned, even if it has not started there. Empty for a
    clone and for an unassigned group."""
    up: tuple[NodeName, ...] = ()
    """The nodes on which the group has started completely."""
    problem: str = ""
    """A problem of the running group that might make a move fail. It postpones failback."""
    maintenance: bool = False
    """The group is in maintenance and must not be moved."""
    immovable: Immovable | None = None
    """A reason other than maintenance for which the group cannot be moved."""
    bans: dict[NodeName, Ban] = {}
    """Bans that apply to this group only, in addition to `NodeInputs.ban`."""
    scores: dict[NodeName, int] = {}
    """Scores reported by the group's services, such as promotion scores. A negative score bans
    the node."""
    health: dict[NodeName, int] = {}
    """Each node's score from its health attributes and the group's weighted checks."""
    eligible_since: dict[NodeName, Instant] = {}
    """Since when each node has been continuously eligible; used for failback only. A missing node
    has just become eligible. NEVER marks a node that has reached its hourly fencing limit."""
    unfenced: tuple[NodeName, Instant] = ("", 0)
    """A former holder that must be fenced before the group can start, and the time at which it
    was found to have failed. The name is empty if there is no such node."""


UNPLACED = GroupState()
"""The state of a group that has no holder and runs nowhere."""


class PlacementInput(Struct, frozen=True, kw_only=True):
    """The configuration and cluster state from which a placement is computed."""

    now: Instant
    specs: tuple[GroupSpec, ...]
    """The configured groups. Their order does not affect the result."""
    nodes: dict[NodeName, NodeInputs] = {}
    """A missing node has no ban."""
    groups: dict[GroupName, GroupState] = {}
    """A missing group has the state UNPLACED."""


class Assignment(Struct, frozen=True, kw_only=True):
    """The nodes selected for a group."""

    nodes: tuple[NodeName, ...] = ()
    """A single node, or several for a clone. Empty if no node can run the group."""
    successors: tuple[NodeName, ...] = ()
    """The nodes that could take over if the selected node fails, best first. The successors of a
    dependent group are also successors of its colocation targets."""
    wait_reason: str = ""
    """The unmet start condition, such as "db is not active". Empty if the group can start."""

    @property
    def node(self) -> NodeName:
        """The selected node of a non-clone group, or "" if there is none."""
        return self.nodes[0] if self.nodes else ""


class Candidate(Struct, frozen=True, kw_only=True):
    """The evaluation of a node for a group: one row of `hamgr explain`."""

    node: NodeName
    ban: Ban | None = None
    score_parts: tuple[tuple[str, int], ...] = ()
    """The non-zero terms of the score as (label, value), such as ("stickiness", 50)."""
    rejection: str = ""
    """Why a selection rule dropped the node although it is not banned. Empty if none did."""
    left_to: GroupName = ""
    """The anti-colocated group for whose sake the node was dropped, if any."""

    @property
    def score(self) -> int:
        """The total score of the node."""
        return sum(value for _, value in self.score_parts)


class Decision(Struct, frozen=True, kw_only=True):
    """The nodes selected for a group, together with the reasoning that led to them."""

    group: GroupName
    assignment: Assignment
    holder: NodeName = ""
    """The node to which the group was assigned before this decision."""
    up: tuple[NodeName, ...] = ()
    """The nodes on which the group was running before this decision."""
    clone: bool = False
    candidates: tuple[Candidate, ...] = ()
    """All nodes configured for the group: the selected nodes first, then the others by rank."""
    reason: str = ""
    """The rule that decided, as a clause for display. Empty if all nodes are banned or the group
    is immovable."""
    immovable: Immovable | None = None
    """Set if the group was left in place without comparing nodes."""


class Explanation(Struct, frozen=True, kw_only=True):
    """The answer to why a group runs where it does, or why it does not run on a given node."""

    lines: tuple[str, ...]
    """The explanation as text for the operator."""
    decision: Decision | None = None
    """The placement decision, or None if the group is unknown or no plan has been read."""
    now: tuple[str, ...] = ()
    """The subset of `lines` that describes the current state instead of the placement."""
    goes_back: NodeName = ""
    """The node to which failback would return the group after a move to the given node, or to the
    successor if no node was given. Empty if the group would stay.
    """
    failback_s: float | None = None
    """The group's failback delay in seconds, or None if failback does not apply."""
    problem: str = ""
    """A problem that the holder reports although the group is up, or empty. It may prevent a clean
    switchover.
    """


class PlacementResult(Struct, frozen=True, kw_only=True):
    """The nodes selected for all groups, with any requested explanations; the result of `place`."""

    assignments: dict[GroupName, Assignment]
    """An entry for every configured group, in the order in which the groups were placed."""
    wake: Instant = NEVER
    """The next time at which the same input can give another result, for example because a
    failback delay ends."""
    decisions: dict[GroupName, Decision] = {}
    """An entry for each group for which the caller requested an explanation."""
