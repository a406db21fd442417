"""What operators want of the places of their groups, what is so now, and where each shall be.

The words are Pacemaker's where it has one (Pacemaker Explained, chapter "Resource Constraints"):
a preference is its location constraint, `beside` and `apart` are its colocation with a positive and
with a negative score, `requires` is its mandatory order of starts.
"""

from msgspec import Struct

from hamgr.model.spec import GroupSpec
from hamgr.model.types import NEVER, GroupName, Instant, NodeName


class Ban(Struct, frozen=True):
    """Why a node cannot have a group, in words that follow "n1:"."""

    reason: str
    last_resort: bool = False
    """The node is used if no other can have the group at all."""
    spares_running: bool = False
    """A group that is there stays if no other node can have it, and none comes: for standby."""
    transient: bool = False
    """It is soon over by itself: nobody makes room elsewhere meanwhile for a group that runs."""


class NodeState(Struct, frozen=True, kw_only=True):
    """What is so of a node, for every group."""

    ban: Ban | None = None
    """For example: not heard; in standby."""
    score: int = 0
    """What its health adds to the score of every group there, or takes from it if less than 0."""


class GroupState(Struct, frozen=True, kw_only=True):
    """What is so of a group."""

    holder: NodeName = ""
    """The node that it belongs to now, whether it is up there or not; nothing: nowhere, or it runs
    everywhere."""
    up: tuple[NodeName, ...] = ()
    """Where it is active: completely started."""
    problem: str = ""
    """What does not go on all the same where it is up, and might keep it from coming up elsewhere,
    or from stopping; or nothing."""
    maintenance: bool = False
    """It stays where it is, whatever is so."""
    fixed: str = ""
    """Why nobody can move it from there now, though it is in no maintenance; one of AS_IT_IS."""
    bans: dict[NodeName, Ban] = {}
    """Why nodes cannot have this group, beyond what bars them for every group."""
    scores: dict[NodeName, int] = {}
    """What its services say of each node, such as promotion scores. Less than 0: not there."""
    eligible_since: dict[NodeName, Instant] = {}
    """Since when each node could have had it without a break; asked for `failback` only. A node
    that is missing has only become fit; NEVER: it was fenced as often as it may be."""
    unfenced: tuple[NodeName, Instant] = ("", 0)
    """A former owner that has to be cut off before it is started anywhere, and since when that one
    is known to be gone."""


UNPLACED = GroupState()
MAINTAINED = "it is in maintenance, and stays as it is"
STUCK = "it does not stop there, and no device can cut that node off"
UNHEARD = "the node that has it is not heard, and may run it still"
AS_IT_IS = (MAINTAINED, STUCK, UNHEARD)
"""Why a group is where it is that nothing moves, as accounts say it."""


class PlacementInput(Struct, frozen=True, kw_only=True):
    """All that decides about places, at one instant."""

    now: Instant
    specs: tuple[GroupSpec, ...]
    """In any order: the outcome is the same."""
    nodes: dict[NodeName, NodeState] = {}
    """Nodes that are missing have no bar and no score."""
    groups: dict[GroupName, GroupState] = {}
    """Groups that are missing are nowhere."""


class Assignment(Struct, frozen=True, kw_only=True):
    """Where one group shall be."""

    nodes: tuple[NodeName, ...] = ()
    """One node; all of them for a group that runs everywhere; none if no node can have it."""
    successors: tuple[NodeName, ...] = ()
    """Who should take over if that node dies, the best first: nodes that could have the group now.
    For a group beside others they are heirs of those too."""
    waits: str = ""
    """What it waits for before it is started there, in words: "db is not active"."""

    @property
    def node(self) -> NodeName:
        """The node of a group that runs on one, or nothing."""
        return self.nodes[0] if self.nodes else ""


class Candidate(Struct, frozen=True, kw_only=True):
    """What was said for and against one node."""

    node: NodeName
    ban: Ban | None = None
    """Why it was not to be had, or only as a last resort."""
    parts: tuple[tuple[str, int], ...] = ()
    """What its score is made of: ("prefer", 100), ("stickiness", 50). Zeroes are left out."""
    rejection: str = ""
    """Why the choice was made without it, though it has no bar: what would have come of it."""

    @property
    def score(self) -> int:
        """The sum of the parts."""
        return sum(value for _, value in self.parts)


class Decision(Struct, frozen=True, kw_only=True):
    """How one group came to its spot."""

    group: GroupName
    assignment: Assignment
    holder: NodeName = ""
    """Where it belonged."""
    up: tuple[NodeName, ...] = ()
    """Where it was active: completely started."""
    clone: bool = False
    candidates: tuple[Candidate, ...] = ()
    """Every node of its list, the chosen one first, then by rank."""
    reason: str = ""
    """What decided, in one clause: "the highest score"."""


class Placement(Struct, frozen=True, kw_only=True):
    """Where all groups shall be."""

    assignments: dict[GroupName, Assignment]
    """Every group of the policies, by name."""
    wake: Instant = NEVER
    """When a node will have been fit for long enough to be moved to: ask again then."""
    decisions: dict[GroupName, Decision] = {}
    """Of the groups that were asked for."""
