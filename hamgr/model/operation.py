"""The stored state of an operation: a task of several steps that the cluster runs (rule 35)."""

from enum import StrEnum, auto
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct, field

from hamgr.model.errors import Finding
from hamgr.model.jobs import Run

SITE_RECOVERY = "app recover"
"""The name of the operation that recovers an application on a new cluster."""
GROWTH = "node add"
RETURN_TO_ONE = "node remove"
"""The names of the operations that lead from one node to three, and back."""
TIMEOUT_MAX_S = 86400
Timeout = Annotated[float, Meta(ge=1, le=TIMEOUT_MAX_S)]


class OperationState(StrEnum):
    """The progress or the result of an operation."""

    PENDING = auto()
    """The leader has not admitted the operation yet."""
    RUNNING = auto()
    DONE = auto()
    REFUSED = auto()
    """The operation has changed nothing."""
    FAILED = auto()
    CANCELLED = auto()
    UNKNOWN = auto()
    """A client has lost track of the operation. This state is never stored."""

    @property
    def is_open(self) -> bool:
        """Whether the operation has yet to end."""
        return self in (OperationState.PENDING, OperationState.RUNNING)


class StepProgress(Struct, frozen=True, kw_only=True):
    """How far a long step has come."""

    done: int
    total: int
    unit: Literal["bytes", "files"]
    remaining_s: int | None = None
    """The estimated time until the end, or None if the rate is not known yet."""

    @property
    def percent(self) -> int:
        """The share that is done, from 0 to 100, rounded down. It is 0 without a total."""
        return min(100, 100 * self.done // self.total) if self.total else 0


class TaskOrder(Struct, frozen=True, kw_only=True):
    """The work that an operation has asked one node to do (rule 35.12)."""

    id: str
    request: dict[str, Any]
    """One of the types in `hamgr.app.tasks`."""
    caller: str = ""
    """Identifies the place in the procedure that waits for the result."""
    run: Run | None = None
    """The run of the task's job as it was queued, or None until that is known."""


class TaskReport(Struct, frozen=True, kw_only=True):
    """What a node's status says about the last `TaskOrder` that the node has begun."""

    id: str
    progress: StepProgress | None = None
    stall_s: float = 0
    """Unless 0, the leader fails the task after so many seconds without progress."""
    is_finished: bool = False
    result: Any = None
    """A value of the request's result type, if the task has succeeded."""
    error: Finding | None = None


class Checkpoint(Struct, frozen=True, kw_only=True):
    """Everything that another node needs to continue an operation."""

    state: OperationState = OperationState.PENDING
    results: dict[str, str] = {}
    """The result of each finished step, by its name."""
    data: dict[str, Any] = {}
    """The typed state of a procedure of `hamgr.app`, which alone decodes it."""
    task: TaskOrder | None = None
    progress: StepProgress | None = None
    """That of the current step, if the step can measure it."""
    log: tuple[str, ...] = ()
    """A line for each step that has begun."""
    detail: str = ""
    """What the current step waits for, or the description of the result."""
    failure: str = ""
    """Why the operation is being undone."""
    closed: tuple[str, ...] = ()
    """The groups to which no balancer sends clients while the operation runs (rule 35.10)."""
    spared: tuple[str, ...] = ()
    """Each "APPLICATION/NODE" that may keep its former software for now (rule 35.11)."""
    planned_until: int = 0
    """The Unix time until which an outage of the operation's application is planned."""
    setup_until: int = 0
    """The Unix time until which the warnings of the application's installation are planned."""
    unused: tuple[str, ...] = ()
    """The groups that need not serve until `setup_until`, because they have no users yet."""
    restarting: dict[str, str] = {}
    """The groups of the latest restart, each with its node, or with "" if it stops on all."""
    ended_at: int = 0
    """The Unix time of the result, rounded up; 0 if it is not known."""


class Operation(Struct, frozen=True, kw_only=True):
    """The content of a request of the kind `operation`."""

    name: str
    """The name of the procedure, such as "group restart"."""
    arguments: dict[str, Any] = {}
    timeout_s: Timeout = 300.0
    """The limit of each wait."""
    cancelled_by: str = ""
    checkpoint: Checkpoint = field(default_factory=Checkpoint)

    @property
    def title(self) -> str:
        """The name, followed by the application, group and node if there are any."""
        subjects = map(self.arguments.get, ("app", "group", "node"))
        return " ".join([self.name, *(str(each) for each in subjects if each)])
