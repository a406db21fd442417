"""Tracks the state of one unit from systemd's signals, and detects changes not caused by hamgr.

systemd announces each change with two PropertiesChanged signals: first for the unit type's
interface, then for the Unit interface (org.freedesktop.systemd1(5)). While a job is pending, the
evaluation is deferred until the job ends, so that an external restart counts as one change.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from hamgr.drivers.systemd import states
from hamgr.drivers.systemd.diagnostics import COMMAND_PROPERTIES
from hamgr.drivers.systemd.states import ExitInfo
from hamgr.model.types import ObservedState


class UnitChange(NamedTuple):
    """The new state of a unit, and the cause of the change."""

    state: ObservedState
    reason: str


class WatchedUnit:
    """The last known properties of a unit, and the state last reported to the engine."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._primary_name = name
        self.path = ""
        """D-Bus object path of the unit, or "" until the driver has subscribed to it."""
        self.signals = 0
        """Number of signals received. A query is stale if this changed while it was running."""
        self.own_actions = 0
        """Number of starts and stops by hamgr in progress. They suppress change events."""
        self.own_job = 0
        """ID of the last job that hamgr queued."""
        self.missed_signals = False
        """Whether the connection was interrupted since the last report."""
        self.invocation = b""
        """InvocationID, which changes with every start."""
        self.condition_met = True
        """ConditionResult of the last start."""
        self.slice = ""
        self.triggered: list[WatchedUnit] = []
        """The units that a timer, path or socket unit starts. They have no subscription."""
        self.starts_instances = False
        """Whether it is a socket that starts a unit for each connection."""
        self.commands: dict[str, str] = {}
        """The text of each of COMMAND_PROPERTIES, with one command on each line."""
        self._active = ""
        self._sub = ""
        self._restarts = 0
        self._exit = ExitInfo()
        self._job = 0
        self._last_job = 0
        """ID of the newest job since the last report, whether hamgr queued it or not."""
        self._reported: tuple[ObservedState, bytes] | None = None
        """State and InvocationID at the last report."""
        self._reported_restarts = 0

    @property
    def control_groups(self) -> list[str]:
        """The unit's control group relative to systemd's root, if it has one.

        systemd names it by the primary name. An alias adds a path that names the unit's mark.
        Dashes in a slice name denote nesting: a-b.slice is inside a.slice (systemd.slice(5)).
        """
        parts = [part for part in self.slice.removesuffix(".slice").split("-") if part]
        slices = [f"{'-'.join(parts[:length])}.slice" for length in range(1, len(parts) + 1)]
        names = dict.fromkeys((self._primary_name, self.name)) if self.slice else ()
        return ["/".join((*slices, name)) for name in names]

    @property
    def known(self) -> bool:
        """Whether the state has been read at least once."""
        return self._reported is not None

    @property
    def state(self) -> ObservedState:
        """The service state that corresponds to the unit's ActiveState."""
        return states.service_state(self._active)

    @property
    def description(self) -> str:
        """A sentence with the unit's ActiveState and SubState."""
        if not self._active:
            return "the state of the unit is unknown"
        return f"the unit is {self._active} ({self._sub})"

    @property
    def failure(self) -> str:
        """The reason why the unit failed, or "" if it did not fail."""
        return states.describe_failure(self._exit)

    def record_own_job(self, job: int) -> None:
        """Record the ID of a job that hamgr has queued."""
        self.own_job = job

    def update(self, properties: Mapping[str, Any]) -> None:
        """Store the properties from a signal or a query. Missing properties keep their values."""
        self._active = properties.get("ActiveState", self._active)
        self._sub = properties.get("SubState", self._sub)
        self.invocation = bytes(properties.get("InvocationID", self.invocation))
        self.condition_met = properties.get("ConditionResult", self.condition_met)
        self._primary_name = properties.get("Id", self._primary_name)
        self.slice = properties.get("Slice", self.slice)
        for name in properties.keys() & COMMAND_PROPERTIES:
            self.commands[name] = "\n".join(" ".join(each[1]) for each in properties[name])
        self._restarts = properties.get("NRestarts", self._restarts)
        self._exit = ExitInfo(
            properties.get("Result", self._exit.result),
            properties.get("ExecMainCode", self._exit.code),
            properties.get("ExecMainStatus", self._exit.status),
        )
        self._job = properties.get("Job", (self._job,))[0]
        self._last_job = self._job or self._last_job

    def mark_reported(self) -> None:
        """Make the current state the baseline for detecting the next change."""
        self._reported = self.state, self.invocation
        self._reported_restarts = self._restarts
        self._last_job = 0
        self.missed_signals = False

    def pop_change(self) -> UnitChange | None:
        """Return the change since the last report, if any, and mark it as reported.

        Returns None while a job or an action of hamgr is in progress.
        """
        if self._reported is None or self.own_actions or self._job:
            return None
        reason = self._change_reason() if self._has_changed() else ""
        self.mark_reported()
        return UnitChange(self.state, reason) if reason else None

    def _has_changed(self) -> bool:
        assert self._reported is not None
        state, invocation = self._reported
        if self.state is ObservedState.STARTED:
            return state is not ObservedState.STARTED or invocation != self.invocation
        return state is not self.state

    def _change_reason(self) -> str:
        if self.state is ObservedState.STARTED:
            return self._start_reason()
        if self.state is ObservedState.STOPPED:
            if self.missed_signals:
                return "stopped while hamgr was disconnected from systemd"
            if self._last_job:
                return f"stopped by {self._job_origin()}"
            details = states.describe_exit(self._exit)
            return f"the unit exited: {details}" if details else "the unit exited"
        reason = self.failure or self.description
        return f"{reason}, during {self._job_origin()}" if self._last_job else reason

    def _start_reason(self) -> str:
        assert self._reported is not None
        verb = "restarted" if self._reported[0] is ObservedState.STARTED else "started"
        if self._restarts > self._reported_restarts:
            return f"{verb} by systemd (Restart=)"
        if self._last_job:
            return f"{verb} by {self._job_origin()}"
        return f"{verb} while hamgr was disconnected from systemd"

    def _job_origin(self) -> str:
        if self._last_job == self.own_job:
            return "a job that hamgr had stopped waiting for"
        return "a job from outside hamgr"
