"""The data of the replication protocol: stored state, reports, observations and actions."""

from enum import IntEnum, StrEnum
from typing import NamedTuple

from msgspec import Struct

from hamgr.model.database.state import NO_BALLOT, Ballot, State
from hamgr.model.types import SECOND, Duration, NodeName


class CommitMode(StrEnum):
    """When a primary acknowledges a commit."""

    SYNCHRONOUS = "synchronous"
    """After a replica has it. Without a working replica, the primary commits alone."""
    STRICT = "strict"
    """After a replica has it. Without a working replica, commits wait."""
    ASYNCHRONOUS = "asynchronous"
    """At once. A failover can lose commits."""


class Policy(Struct, frozen=True, kw_only=True):
    """The configuration of one replicated database."""

    members: tuple[NodeName, ...]
    """The nodes that have a copy of the data."""
    voters: tuple[NodeName, ...]
    """The nodes that store the sync set. They need not be members."""
    mode: CommitMode = CommitMode.SYNCHRONOUS
    never_promote: tuple[NodeName, ...] = ()
    maximum_lag: int = 16 << 20
    """In asynchronous mode, the number of log bytes that a failover may lose."""
    replica_timeout: Duration = 5 * SECOND
    """How long a replica may fail to replicate before it leaves the sync set."""
    flush_timeout: Duration = 8 * SECOND
    """How long a primary may be unable to flush its log before it moves."""
    commit_timeout: Duration = 60 * SECOND
    """How long all commits of a self-electing database's primary may be blocked."""
    pinned_to: NodeName = ""
    """The member of a self-electing database that is to outvote all others, if any."""


class Position(NamedTuple):
    """The end of a member's log: the ballot that wrote the last byte, and its offset."""

    ballot: Ballot
    offset: int


NO_POSITION = Position(NO_BALLOT, 0)


class CommitLoss(IntEnum):
    """Whether a promotion may have discarded acknowledged commits."""

    NONE = 0
    POSSIBLE = 1
    """A failover in asynchronous mode, or the adoption of existing data."""
    ACCEPTED = 2
    """An operator forced the promotion."""


class Branch(NamedTuple):
    """The part of a log that one primary wrote."""

    ballot: Ballot
    start: int
    """The offset at which the primary was promoted."""
    timeline: int
    """The database's own number for the branch. Two ballots can choose the same number."""
    loss: CommitLoss = CommitLoss.NONE


History = tuple[Branch, ...]
"""The branches of a log, oldest first."""


class SyncSet(Struct, frozen=True, array_like=True):
    """The members that hold the acknowledged commits. A majority of `voters` stores this record.

    With two or more members, each acknowledged commit is on at least two of them.
    """

    ballot: Ballot
    version: int
    primary: NodeName
    """The node that wrote the record. It had every acknowledged commit at that time."""
    system: str
    """The identifier that all copies of the database share."""
    members: tuple[NodeName, ...]
    voters: tuple[NodeName, ...]
    origin: Ballot = NO_BALLOT
    """The ballot of the last restore from a backup. Only data with this origin counts (R14)."""
    awaits_copy: bool = False
    """No commit is acknowledged with this origin yet. The author is the only member (R14)."""
    former: "SyncSet | None" = None
    """With `awaits_copy` after an upgrade, the record of the data that it has replaced (R15)."""

    @property
    def order(self) -> tuple[Ballot, int]:
        """A key that is greater for a newer record."""
        return self.ballot, self.version


class Data(StrEnum):
    """The condition of a member's copy of the data."""

    NEW = "new"
    """The member has never been part of the database. It may have data from before."""
    VALID = "valid"
    REBUILDING = "rebuilding"
    """A rewind or the installation of a copy has begun. The files are unusable until it ends."""
    UNVERIFIED = "unverified"
    """The data was rebuilt, and has not yet received the primary's log."""


class Stored(Struct, frozen=True, kw_only=True):
    """What a node keeps on disk, outside the database. It is written before it takes effect."""

    promised: Ballot = NO_BALLOT
    """The node accepts no sync set from a lower ballot, and stops receiving its log."""
    sync_set: SyncSet | None = None
    history: History = ()
    data: Data = Data.NEW
    authored: tuple[Ballot, ...] = ()
    """The latest ballots under which this node has written a record, oldest first."""
    is_protected: bool = False
    """The data has commits that the primary has lost, so only an operator replaces it (R10)."""
    before_rewind: Data | None = None
    """During a rewind, the condition to which `data` returns if the files prove unchanged (R8)."""
    origin: Ballot = NO_BALLOT
    """The ballot of the restore from which the data descends (R14)."""


class PromotionObservation(Struct, frozen=True, kw_only=True):
    """The state of the local database server, determined after the last action ended."""

    system: str = ""
    """The system identifier of the data, or "" if there is no data."""
    running: bool = False
    """A server process exists."""
    ready: bool = False
    """The server answers queries."""
    ignores_connections: bool = False
    """The server has been ready, but no longer answers a new connection."""
    primary: bool = False
    """The server is not a replica, or was started by someone else and may not be one."""
    timeline: int = 0
    """The newest timeline that the data knows of."""
    timelines_to_skip: int | None = 0
    """How many following numbers former members may have used (rule 28.7). None: not known yet."""
    offset: int = 0
    """The end of the log that a primary has flushed, or that a replica has replayed."""
    backlog: int = 0
    """The bytes that a replica is known to have flushed and not yet replayed."""
    end: int | None = None
    """The end of the last complete log record, if the replica can no longer receive (rule R2)."""
    activity: int = 0
    """A value that changes while a recovery does work that `offset` does not show."""
    in_recovery: bool = False
    """The server answers as a replica. So does a `primary` that was restarted by hand."""
    settled: bool = False
    """The replica has no source, cannot reconnect to one, and has replayed all of its log.

    It need not be `ready`: after some crashes, a replica answers no query until it is promoted.
    """
    streaming: int = 0
    """The timeline that the replica is receiving, or 0."""
    copy_reason: str = ""
    """The evidence that the data can never stream from its source, or never be rewound."""
    is_changed_by_rewind: bool | None = None
    """A rewind may have written to the data since the server last started. None if unknown."""
    unused: bool = False
    """Nobody has stored anything in the database since it was created."""
    flushed: dict[NodeName, int] = {}
    """On a primary, the offset that each streaming replica has flushed."""
    replica_connections: tuple[tuple[str, int], ...] = ()
    """On a primary, the remote address and TCP port of each connection of another member."""
    has_local_clients: bool = False
    """The primary has clients whose traffic cannot be held, because they do not use TCP."""
    awaits_flush: bool = False
    """A process of the primary waits for the local log to be written, as opposed to a replica."""
    record_ends: frozenset[int] = frozenset()
    """Those of a primary's `offset` and `flushed` that are certain not to be within a record."""
    serves_copies: bool = False
    """The primary can be the source of a rewind or a copy."""
    problem: str = ""
    """A local fault that makes the node ineligible as primary, such as a full disk."""
    may_have_been_opened: bool = False
    """The data is not marked as a replica's, so a server started by hand can have written to it."""
    adoption_problem: str = ""
    """Why existing data would be damaged, or unusable, if it were started as a replica."""
    archive: dict[str, int] = {}
    """What the driver tells the other members about the log's archive. No rule reads it."""


class PromotionReport(Struct, frozen=True, kw_only=True, array_like=True):
    """The state that each node sends to all others. Reports may be lost, repeated or delayed."""

    node: NodeName
    state: State
    promised: Ballot
    sync_set: SyncSet | None
    history: History = ()
    system: str = ""
    unused: bool = False
    ready: bool = False
    timeline: int = 0
    offset: int = 0
    position: Position | None = None
    """None if the data cannot be trusted to contain what the member has acknowledged."""
    final: bool = False
    """The member is detached, so `position` grows only under `promised` or a later ballot."""
    examined: bool = False
    """`system` is known. It is not before the first observation."""
    serves_copies: bool = False
    primary_position: Position = NO_POSITION
    """The highest position that any primary is known to have reached."""
    problem: str = ""
    is_impaired: bool = False
    """The member has a local fault, so it may be unable to take part in a failover."""
    authored: tuple[Ballot, ...] = ()
    was_stopped: bool = False
    """The server has not replicated since it was stopped, so its data may have been replaced."""
    has_lost_data: bool = False
    """The log ends before a position that the member once had (rule R10)."""
    is_recovering: bool = False
    """The member is starting, and expects to report a final position."""
    reached: dict[NodeName, Position] = {}
    """The highest position that each member is known to have had on disk (rule R10)."""
    should_move: bool = False
    """The primary gives up its role because it cannot flush its log (rule R12)."""
    backlog: int = 0
    is_replaying: bool = False
    """The position is final, but the member cannot follow a source until it has replayed to it."""
    is_lagging: bool = False
    """The member's replay would delay its promotion (rule R9)."""
    origin: Ballot | None = None
    """See `Stored.origin`. None if the member has never been part of the database."""
    archive: dict[str, int] = {}
    is_leaving: bool = False
    """The engine has ordered the server to stop."""
    is_idle: bool = False
    """The engine has not ordered the server to run, so the member copies no primary."""


class SyncReplicas(NamedTuple):
    """The synchronous replicas. The primary acknowledges a commit once one has flushed it."""

    names: tuple[NodeName, ...]
    required: bool = True
    """If false, the primary commits alone. If true and `names` is empty, commits wait."""


class Create(Struct, frozen=True):
    """Create an empty database."""


class Start(Struct, frozen=True):
    """Start the server as a detached replica or, with `sync_replicas`, restart a primary."""

    sync_replicas: SyncReplicas | None = None


class Stop(Struct, frozen=True):
    """Stop the server. Commits that are waiting for a replica must not be acknowledged."""

    clean: bool
    """Send the rest of the log to the replicas, and leave data that needs no recovery."""


class Detach(Struct, frozen=True):
    """Remove the replica's source. `PromotionObservation.settled` reports the completion."""


class Follow(Struct, frozen=True):
    """Make the replica receive the log of another member."""

    source: NodeName


class Promote(Struct, frozen=True):
    """Put `sync_replicas` into effect, and then make the replica a primary on the next timeline."""

    sync_replicas: SyncReplicas
    skipped: tuple[int, ...] = ()
    """The timeline numbers that must stay unused."""


class SetSyncReplicas(Struct, frozen=True):
    """Change the synchronous replicas. Succeeds only when the change applies to every commit."""

    sync_replicas: SyncReplicas


class Rewind(Struct, frozen=True):
    """Undo the part of the stopped server's log that `source` does not have."""

    source: NodeName
    keep_from: int | None
    """If set, first save the log from this offset, because it may hold acknowledged commits."""


class Fetch(Struct, frozen=True):
    """Copy the data of `source` to a staging area, without touching the local data."""

    source: NodeName
    reason: str = ""
    keep: bool = False
    """The installation is expected to keep the old data, which may need further space."""
    is_ambiguous: bool = False
    """A timeline number of the local data has another meaning for the source."""


class Convert(Struct, frozen=True):
    """Stage the stopped primary's data in a new major version, without touching that data."""

    timeline: int


class Install(Struct, frozen=True):
    """Replace the stopped server's data with the fetched or restored copy."""

    keep: bool
    """Keep the old data under another name, because the copy may lack some of it."""


Action = (
    Create
    | Start
    | Stop
    | Detach
    | Follow
    | Promote
    | SetSyncReplicas
    | Rewind
    | Fetch
    | Convert
    | Install
)


def describe(action: Action) -> str:
    """Return a phrase that names an action in the log."""
    match action:
        case Start(None):
            phrase = "starting the server as a replica"
        case Start():
            phrase = "restarting the primary"
        case Stop(clean):
            phrase = "stopping the server " + ("cleanly" if clean else "immediately")
        case Promote(setting) | SetSyncReplicas(setting):
            phrase = "promoting" if isinstance(action, Promote) else "reconfiguring"
            names = " or ".join(setting.names) or "a replica"
            phrase += (
                f" the server to wait for {names}"
                if setting.required
                else " the server to commit alone"
            )
        case Follow(source):
            phrase = f"following {source}"
        case Rewind(source):
            phrase = f"rewinding to the log of {source}"
        case Fetch(source, reason):
            phrase = f"copying {source} ({reason})"
        case Convert():
            phrase = "converting the data to the new version"
        case Install():
            phrase = "installing the new data"
        case Detach():
            phrase = "detaching the replica"
        case _:
            phrase = "creating the database"
    return phrase
