"""The runs of scheduled jobs, as agents store, exchange and report them.

Times are Unix seconds on the clock of the node that ran the job; 0 means "not yet" or "unknown".
"""

from enum import StrEnum, auto
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from hamgr.model.types import GroupName, NodeName

RUNS_MAX = 5
ARGUMENT_BYTES_MAX = 300
"""A request must fit into one datagram."""


class RunState(StrEnum):
    """The progress or the result of a run."""

    QUEUED = auto()
    RUNNING = auto()
    SUCCEEDED = auto()
    FAILED = auto()
    INTERRUPTED = auto()
    """The group or the agent stopped, or the node failed."""
    CANCELLED = auto()


class Trigger(StrEnum):
    """The reason for a run."""

    SCHEDULE = "schedule"
    CATCH_UP = "catch-up"
    RETRY = "retry"
    REQUEST = "request"


class Run(Struct, frozen=True, kw_only=True):
    """One execution of a job."""

    id: int
    """The Unix time of its creation in milliseconds, or more, so that it exceeds all known IDs."""
    node: NodeName
    trigger: Trigger
    is_variant: bool = False
    """An operator has added arguments, so the run says nothing about the scheduled command."""
    state: RunState = RunState.QUEUED
    queued_at: float = 0.0
    started_at: float = 0.0
    ended_at: float = 0.0
    message: str = ""
    """The cause of a failure. For a driver's job, the last line of output follows it."""
    output: str = ""
    """The last line of output of other jobs. Only a `JobReply` has this field and `values`."""
    values: dict[str, str] = {}
    """What the command has printed as `hamgr-value NAME=VALUE`."""
    details: dict[str, str] = {}
    """A driver's job has its `values` here, where the status can read them."""

    @property
    def is_finished(self) -> bool:
        """Whether the state is a result."""
        return self.state not in (RunState.QUEUED, RunState.RUNNING)

    @property
    def text(self) -> str:
        """The message, followed by the output."""
        return ": ".join(filter(None, (self.message, self.output)))

    def without_output(self) -> "Run":
        """Return what the status, the log and ZooKeeper may have. Output can be users' data."""
        return replace(self, output="", values={})


class JobHistory(Struct, frozen=True, kw_only=True):
    """The ZooKeeper record of a job."""

    since: float = 0.0
    """When a holder first had the job in its configuration."""
    runs: tuple[Run, ...] = ()
    """The latest runs, oldest first."""
    last_success: Run | None = None
    failure: Run | None = None
    """The latest failed run, unless a later one has succeeded."""

    def merge(self, other: "JobHistory") -> "JobHistory":
        """Return what both histories know. A run's own node overrides a presumed interruption."""
        known = [
            run
            for each in (self, other)
            for run in (*each.runs, each.last_success, each.failure)
            if run is not None
        ]
        known.sort(key=lambda run: (run.id, run.ended_at, run.is_finished, run.started_at))
        runs = list({run.id: run for run in known}.values())
        success = failure = None
        for run in (each for each in runs if not each.is_variant):
            if run.state is RunState.SUCCEEDED:
                success = run
                failure = None
            elif run.state is RunState.FAILED:
                failure = run
        return JobHistory(
            since=min(filter(None, (self.since, other.since)), default=0.0),
            runs=tuple(runs[-RUNS_MAX:]),
            last_success=success,
            failure=failure,
        )


class JobStatus(JobHistory, frozen=True, kw_only=True):
    """A job as one agent knows it. Only the holder knows the progress of a run."""

    group: GroupName
    name: str
    schedule: str = ""
    next_at: float | None = None
    is_overdue: bool = False

    @property
    def subject(self) -> str:
        """The name of the job in commands and problems."""
        return f"{self.group}/{self.name}"


class JobRequest(Struct, frozen=True, kw_only=True):
    """A request of `hamgr job`, which the local agent forwards to the holder."""

    action: Literal["start", "query", "cancel"]
    group: GroupName
    name: str
    arguments: tuple[str, ...] = ()
    run: int = 0
    """The ID of the run to query."""


class JobReply(Struct, frozen=True, kw_only=True):
    """The run that a request concerns, or the reason why there is none."""

    run: Run | None = None
    refusal: str = ""


def job_unit_name(group: GroupName, name: str) -> str:
    """Return the name of the systemd unit in which a job runs."""
    return f"hamgr-job-{group}:{name}.service"
