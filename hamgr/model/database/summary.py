"""Describes the members of a replicated database for operators."""

from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from hamgr.model.database.details import Details, copy_details
from hamgr.model.database.state import State
from hamgr.model.types import NodeName

ANY_NODE = "NODE"
"""The value of `Summary.newest` if no member has all the data of the others."""
ERROR = "error"
"""The detail that holds an error of the driver's background work."""
WARNING = "warning"
"""The detail that describes a fault with which the member still serves its clients."""
CONNECTIONS_EXHAUSTED = (
    "the server refuses new clients, because all connections are in use; end idle sessions, or "
    "raise its connection limit"
)
"""A value of WARNING."""
LOGIN_REFUSED = "the server has refused a login"
LOGIN_FAILS = "the server accepts no new connections"
"""The beginnings of a WARNING, and of an ERROR for which hamgr restarts the server."""
BLOCKED = "blocked"
"""The detail that a primary has while its clients fail or wait, although it runs."""
PENDING_RESTART = "pending_restart"
"""The detail that lists the parameters whose new values need a restart."""
LOGICAL_SLOTS = "logical_slots"
"""The detail that names the replication slots which a new primary would not have."""
TRANSACTIONS = "transactions"
"""The detail that counts the finished transactions, for the throughput in `hamgr report`."""
LAST_FLUSH = "last_flush"
"""The value of `ServiceDetails` that holds the Unix time of the last proven flush, in seconds."""
WRITE_ERROR = "write_error"
"""The detail that says why a primary with a working disk refuses the writes of its clients."""
ARCHIVE_ERROR = "archive_error"
"""The detail that says why the log is not archived."""
OPERATION = "operation"
"""The detail that names a restart or reinitialization that has been ordered and not finished."""
RESTART_ORDERED = "restart_ordered"
"""The detail with the Unix time, in nanoseconds, of the last order to restart. It is not shown."""
_INCOMPATIBLE = "its worker runs an incompatible version of hamgr; upgrade all nodes"


class MemberSummary(Struct, frozen=True, kw_only=True, dict=True):
    """One member, as another node sees it."""

    node: NodeName
    state: State | None
    """None if the member does not report."""
    timeline: int = 0
    lag: int | None = None
    """The bytes of the primary's log that a replica has yet to replay."""
    backlog: int = 0
    """The bytes of its own log that a replica has yet to replay. It is known without a primary."""
    in_sync_set: bool = False
    is_candidate: bool = True
    """Neither the configuration, the sync set nor its lag keeps it from taking over promptly."""
    problem: str = ""
    """Why the member does not work or does not replicate, or ""."""
    details: dict[str, str] = {}
    """Values that are specific to the driver, such as the progress of a copy."""

    @cached_property
    def parsed(self) -> Details:
        """The typed form of `details`."""
        return Details.parse(self.details)

    @property
    def copy_position(self) -> tuple[int | None, str]:
        """A value that changes while the member receives a copy or a rewind, and only then."""
        return self.parsed.copied_bytes, self.parsed.copy_progress

    def shown_details(self) -> dict[str, str]:
        """Return the details that concern an operator."""
        hidden = {RESTART_ORDERED, *copy_details(0, 0)}
        return {name: value for name, value in self.details.items() if name not in hidden}


class Traffic(Struct, frozen=True, kw_only=True):
    """The state of the UDP port on which one node's worker exchanges reports."""

    dropped: dict[str, int] = {}
    """The datagrams that were dropped in the last minute, by "cause.peer" or "source"."""
    connected: tuple[NodeName, ...] = ()
    """The peers with which datagrams pass in both directions."""
    bind_error: str = ""
    """Why the port cannot be bound on some ring, or ""."""
    incompatible: tuple[NodeName, ...] = ()
    """The peers that are not connected, and have sent another wire format in the last minute."""

    @property
    def hides_peers(self) -> bool:
        """Whether a peer's silence has a known cause other than its failure."""
        return bool(self.incompatible or (self.bind_error and not self.connected))


class Summary(Struct, frozen=True, kw_only=True):
    """A replicated database, as one node sees it."""

    members: tuple[MemberSummary, ...] = ()
    obstacle: str = ""
    """Why no member can be promoted safely; "" if one can, or if there is a primary."""
    newest: NodeName = ""
    """With an `obstacle`, the reporting member that has the newest data, if there is any."""
    all_compared: bool = False
    """With an `obstacle`, whether all voters answer and the data of all members is known."""
    self_electing: bool = False
    """The database elects its primary, so a member that restarts may return in another role."""
    traffic: Traffic = Traffic()
    has_positions: bool = True
    """If false, the data cannot be compared, and `newest` is only a member that can be forced."""
    is_empty: bool = False
    """With an `obstacle`, no reporting member has any data."""
    is_strict: bool = False
    """The primary commits only together with a replica."""
    arbitrator: NodeName = ""
    """The node that should have a vote in the database, although it has no data."""
    has_arbitrator: bool = False
    """That node votes now."""
    needs_peers: bool = False
    """On the primary's node: the loss of all other nodes could stop the database (rule 23.8)."""

    def with_traffic(self, traffic: Traffic) -> "Summary":
        """Return the summary with the state of the port, and with incompatible members marked."""
        if not traffic.hides_peers:
            return replace(self, traffic=traffic)
        members = tuple(
            replace(each, problem=_INCOMPATIBLE) if each.node in traffic.incompatible else each
            for each in self.members
        )
        # A peer that is unreachable may be the primary, so nobody is advised to accept its loss.
        return replace(self, traffic=traffic, members=members, obstacle="", newest="")
