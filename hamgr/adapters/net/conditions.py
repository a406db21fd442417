"""Report to the engine whether this node can serve each group (protocol rule 12.16)."""

import asyncio

from hamgr.model.events import ConditionChanged
from hamgr.model.types import GroupName
from hamgr.ports import Post

RECOVERY_DELAY_S = 1.0
"""How long a problem must be gone before the recovery is reported.

Links often flap while they come up, and a switch port may not forward immediately.
"""
GRACE_S = 1.0
"""How long a tolerable problem may last. Network tools often flush and re-add addresses."""


class ConditionReporter:
    """Posts ConditionChanged when a group has a new problem, and when it has none any more."""

    def __init__(self, post: Post) -> None:
        self._post = post
        self._current: dict[GroupName, str] = {}
        self._unreachable: dict[GroupName, str] = {}
        self._excluded: dict[GroupName, str] = {}
        self._reported: dict[GroupName, str] = {}
        self._timers: dict[GroupName, asyncio.TimerHandle] = {}

    def update(self, group: GroupName, problem: str, *, is_tolerable: bool = False) -> None:
        """Set a group's problem, or "". A tolerable problem is reported only if it lasts."""
        self._current[group] = problem
        problem = problem or self._external(group)
        reported = self._reported.get(group, "")
        if problem and (reported or not is_tolerable):
            self._report(group)
        elif problem == reported:
            self._cancel(group)
        elif group not in self._timers:
            self._timers[group] = asyncio.get_running_loop().call_later(
                GRACE_S if problem else RECOVERY_DELAY_S, self._report, group
            )

    def set_unreachable(self, group: GroupName, reason: str) -> None:
        """Set why peers cannot reach the group's VIPs here, or "". A local problem comes first."""
        if group in self._current and reason != self._unreachable.get(group, ""):
            self._unreachable[group] = reason
            self.update(group, self._current[group])

    def set_excluded(self, reasons: dict[GroupName, str]) -> None:
        """Replace the groups whose configuration or software this node lacks (36.2 and 35.11)."""
        previous, self._excluded = self._excluded, reasons
        for group in previous.keys() | reasons.keys():
            if previous.get(group) != reasons.get(group):
                self.update(group, self._current.get(group, ""))

    def forget(self, group: GroupName) -> None:
        """Withdraw the problem of a group that is no longer configured."""
        self._current[group] = ""
        self._unreachable.pop(group, None)
        self._excluded.pop(group, None)
        self._report(group)
        del self._current[group]

    def close(self) -> None:
        """Cancel the pending reports."""
        for group in list(self._timers):
            self._cancel(group)

    def _external(self, group: GroupName) -> str:
        return self._excluded.get(group) or self._unreachable.get(group, "")

    def _report(self, group: GroupName) -> None:
        self._cancel(group)
        problem = self._current[group] or self._external(group)
        previous = self._reported.pop(group, "")
        if problem:
            self._reported[group] = problem
        if problem != previous:
            reason = problem or f"resolved: {previous}"
            self._post(ConditionChanged(group=group, ok=not problem, reason=reason))

    def _cancel(self, group: GroupName) -> None:
        if timer := self._timers.pop(group, None):
            timer.cancel()
