"""The messages with which `hamgr drill` injects a fault, and its results (protocol rule 1.10)."""

from enum import StrEnum
from typing import Annotated

from msgspec import Meta, Struct

from hamgr.model.types import GroupName, NodeName

DURATION_MAX_S = 300
RESERVATION_MARGIN_S = 30
"""A reservation lasts this much longer than its fault, which must begin within this time."""


class DrillKind(StrEnum):
    """The fault of a drill."""

    SWITCHOVER = "switchover"
    KILL_AGENT = "kill-agent"
    KILL_SERVICE = "kill-service"
    ISOLATE = "isolate"
    ZOOKEEPER = "zookeeper"
    FENCE = "fence"


class DrillState(StrEnum):
    """The outcome of a drill."""

    PASSED = "passed"
    FAILED = "failed"
    UNFINISHED = "unfinished"
    """The drill is running, or its command was interrupted."""


class DrillFault(Struct, frozen=True, kw_only=True):
    """What a drill does to the cluster."""

    kind: DrillKind
    group: GroupName
    node: NodeName = ""
    """The target. Empty for `zookeeper`, which affects all nodes."""
    service: str = ""
    duration_s: Annotated[int, Meta(ge=1, le=DURATION_MAX_S)] = 10
    """How long `isolate` and `zookeeper` drop packets."""

    @property
    def is_timed(self) -> bool:
        """Whether the fault lasts for `duration_s`, instead of being a single event."""
        return self.kind in (DrillKind.ISOLATE, DrillKind.ZOOKEEPER)

    def is_injected_by(self, node: NodeName) -> bool:
        """Return whether that node's agent injects the fault. The leader executes the others."""
        is_request = self.kind in (DrillKind.SWITCHOVER, DrillKind.FENCE)
        return not is_request and self.node in ("", node)

    def __str__(self) -> str:
        subject = f"{self.service} of {self.group}" if self.service else self.group
        return f"{self.kind} {subject}" + (f" on {self.node}" if self.node else "")


class LoadResult(Struct, frozen=True, kw_only=True):
    """The result of `--load`. The latencies cover the successful requests, and are None without."""

    rate_per_s: int
    requests: int
    errors: int
    p50_ms: float | None
    p95_ms: float | None
    p99_ms: float | None
    max_ms: float | None


class DrillResult(Struct, frozen=True, kw_only=True):
    """The record of one drill. It is also the schema of `hamgr drill --json`."""

    id: str
    at: float
    """The Unix time of its start, in seconds."""
    by: str
    fault: DrillFault
    observer: NodeName
    probe: str
    """What the observer has probed, such as tcp://10.0.0.100:5432."""
    state: DrillState = DrillState.UNFINISHED
    reason: str = ""
    outage_s: float | None = None
    """The longest time between two replies to the probe."""
    max_outage_s: float | None = None
    recovery_s: float | None = None
    """The time from the injection until the cluster was healthy again."""
    load: LoadResult | None = None


class Reserve(Struct, frozen=True, tag="reserve"):
    """Exclude other drills, and check that the node could inject the fault."""

    fault: DrillFault
    by: str


class Inject(Struct, frozen=True, tag="inject"):
    """Inject the reserved fault."""

    token: str


class Release(Struct, frozen=True, tag="release"):
    """Undo the fault if it still lasts, and end the reservation."""

    token: str


class Save(Struct, frozen=True, tag="save"):
    """Store a result in ZooKeeper."""

    result: DrillResult


DrillStep = Reserve | Inject | Release | Save


class DrillReply(Struct, frozen=True, kw_only=True):
    """An agent's answer to a step."""

    error: str = ""
    """Why the step was refused. After Release, why the injection had failed."""
    token: str = ""
    """After Reserve, a random value that the other steps must present."""
