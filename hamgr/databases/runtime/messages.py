"""The messages between a replicated driver and its worker process."""

from typing import Annotated, Any

from msgspec import Meta, Struct

from hamgr.databases.promotion.model import Policy
from hamgr.model.database.backups import Task
from hamgr.model.database.requests import MemberOperation
from hamgr.model.database.summary import Summary
from hamgr.model.effects import RunService
from hamgr.model.timing import Timing
from hamgr.model.types import Instant, NodeName, ObservedState


class Configure(Struct, frozen=True, kw_only=True, tag=True):
    """Everything that a worker needs to know. The worker starts when it first receives this."""

    cluster: str
    name: str
    """Identifies the service in the cluster. It is a valid file name."""
    node: NodeName
    policy: Policy
    addresses: dict[NodeName, tuple[str, ...]]
    """The addresses of the members and voters."""
    port: int
    """The UDP port for reports."""
    keys: tuple[bytes, ...]
    """Keys that are derived from the cluster keys for this service. The first one signs."""
    state_file: str
    cgroup: str
    """The directory of the control group of the server's unit, or "" without systemd."""
    paused: bool
    """The group is in maintenance."""
    settings: dict[str, Any]
    """The driver's own settings."""
    secrets: dict[str, str] = {}
    """The values of the service's `secrets`."""
    should_run: bool = False
    """The agent has started or monitored the self-electing service, and not stopped it since."""
    is_starting: bool = False
    """The last `Status.is_starting`, for a worker that replaces a lost one."""
    timing: Timing = Timing()
    run_dir: str = ""
    """The agent's run directory, which shows the held repositories (rule 28.12)."""

    def endpoint(self, node: NodeName, port: int) -> str:
        """Return "address:port" with the first address of a node."""
        address = self.addresses[node][0]
        return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


class Act(Struct, frozen=True, tag=True):
    """Perform a service action. The result is a `databases.promotion.actions.Result`."""

    configure: Configure
    run: RunService


class Operate(Struct, frozen=True, tag=True):
    """Ask the member on `node` for an operation. The result is its refusal, or ""."""

    operation: MemberOperation
    node: NodeName


class RunTask(Struct, frozen=True, tag=True):
    """Pass a backup task to the member on `node`. The result is a `TaskState`."""

    task: Task
    node: NodeName


class StartUnit(Struct, frozen=True, tag=True):
    """An event: run this command as the server's unit. The answer is the error, or ""."""

    number: int
    argv: Annotated[tuple[str, ...], Meta(min_length=1)]


class ReadJournal(Struct, frozen=True, tag=True):
    """An event: answer with the end of the unit's log from the Unix time `since` on."""

    number: int
    since: float


class BlockPeers(Struct, frozen=True, tag=True):
    """An event: refuse or permit the server's new connections to its port on other machines.

    The answer is the error, or "". A block outlasts the worker and the agent (rule M11).
    """

    number: int
    is_blocked: bool


UnitRequest = StartUnit | ReadJournal | BlockPeers


class UnitAnswer(Struct, frozen=True, tag=True):
    """The agent's answer to the `UnitRequest` with this number."""

    number: int
    text: str


Request = Configure | Act | Operate | RunTask | UnitAnswer


class Status(Struct, frozen=True, kw_only=True, tag=True):
    """The event that a worker sends whenever a field changes."""

    score: int
    score_reason: str
    is_primary: bool
    failure: str
    """Why the member stopped being the primary."""
    summary: Summary
    progress: int = 0
    """Changes whenever the work advances for which a start or promotion waits."""
    stop_progress: int = 0
    """Changes whenever a shutdown advances that no other node waits for."""
    is_starting: bool = False
    """The self-electing server has been started, and has not answered yet (rule M26)."""
    has_role: bool = True
    """An action has told this process which role its server should have."""
    is_settled: bool = False
    """The member is a detached replica that has replayed its log, so only others can delay it."""
    primary_term: int = 0
    """For a self-electing database, the term in which the member is the primary, or 0."""
    is_suspended: bool = False
    admits_clients: bool = False
    """The server is a primary that is not suspended, or is certain not to be a primary."""
    replica_connections: tuple[tuple[str, int], ...] = ()
    """See `Observation.replica_connections`."""
    last_flush: int = 0
    """The Unix time, in seconds, of the last proven flush (rule R12), or 0. It does not advance
    while commits wait for a missing replica."""
    observed: ObservedState = ObservedState.UNKNOWN
    """The role in which the server answers, whichever role it should have."""
    serves_reads: bool = False
    """See `ServiceDetails.serves_reads`."""
    crash_times: tuple[Instant, ...] = ()
    """This and the next field are those of `ServiceDetails`."""
    certificates: dict[str, str] = {}
