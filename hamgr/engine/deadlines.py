"""Gives every service, fence and address action a deadline (rule 27).

Drivers enforce their own timeouts, but a driver can hang outside the command that it times. The
engine therefore reports a failure itself if the result is late. The action may then still be
running, so nothing may rely on its having ended.
"""

from typing import NamedTuple

from hamgr.model import effects as fx
from hamgr.model import events as ev
from hamgr.model.reasons import Code
from hamgr.model.types import (
    HANDOVER_ACTIONS,
    MILLISECOND,
    NEVER,
    SECOND,
    Duration,
    GroupName,
    Instant,
    ServiceAction,
    ServiceName,
)

GRACE: Duration = 5 * SECOND
"""The time after an action's timeout in which its driver can kill it and report the failure."""
ADDRESS_TIMEOUT: Duration = 15 * SECOND
"""The time allowed for adding or removing a group's VIPs, including the conflict probe."""

_CHECKS = (ServiceAction.PROBE, ServiceAction.MONITOR, *HANDOVER_ACTIONS)
"""The actions that leave the role of a service unchanged, so that no other waits for them."""

AddressAction = fx.AddAddresses | fx.RemoveAddresses | fx.UnpinAddresses
Action = fx.RunService | fx.RunDevice | AddressAction
Failure = ev.ServiceAnswered | ev.DeviceAnswered | ev.AddressesAdded | ev.AddressesRemoved


class _Pending(NamedTuple):
    action: Action
    deadline: Instant
    is_cancelled: bool


class Overdue(NamedTuple):
    """An action that was not answered in time, and the result that replaces the answer."""

    action: Action
    failure: Failure


class ActionDeadlines:
    """Tracks the actions in progress, from the engine's effects and the events that answer them."""

    def __init__(self) -> None:
        self._pending: dict[int | GroupName, _Pending] = {}
        """Service and fence actions by run ID, and address actions by group."""
        self._unfinished: dict[tuple[GroupName, ServiceName], int] = {}
        """The run ID of each overdue action that may still change its service."""
        self._held: dict[int, fx.RunService] = {}
        """Actions that wait for an unfinished action of the same service (rule 27.2)."""
        self.wake: Instant = NEVER
        """No action is overdue before this time."""

    def track(self, effects: list[fx.Effect], now: Instant) -> list[fx.Effect]:
        """Start the deadlines of new actions, and return the effects to perform now."""
        allowed = [effect for effect in effects if self._track(effect, now)]
        for run, action in tuple(self._held.items()):
            if (action.group, action.service) not in self._unfinished and (
                self._pending[run].deadline > now + MILLISECOND
            ):
                del self._held[run]
                self._add(run, action, now + action.timeout + GRACE)
                allowed.append(action)
        return allowed

    def _track(self, effect: fx.Effect, now: Instant) -> bool:
        if isinstance(effect, fx.RunService):
            self._add(effect.run, effect, now + effect.timeout + GRACE)
            if effect.action not in _CHECKS and (effect.group, effect.service) in self._unfinished:
                self._held[effect.run] = effect
                return False
        elif isinstance(effect, fx.CancelService) and effect.run in self._held:
            self._add(effect.run, self._held[effect.run], now + MILLISECOND)
            return False
        elif isinstance(effect, fx.CancelService) and effect.run in self._pending:
            cancelled = self._pending[effect.run]
            self._pending[effect.run] = _Pending(
                cancelled.action, cancelled.deadline, is_cancelled=True
            )
        elif isinstance(effect, fx.RunDevice):
            # A device runs one action at a time, so the timeout counts from the end of its queue.
            queue = [
                deadline
                for action, deadline, _ in self._pending.values()
                if isinstance(action, fx.RunDevice) and action.device == effect.device
            ]
            begins = max([now + effect.delay + effect.delay_max, *queue])
            self._add(effect.run, effect, begins + effect.timeout + GRACE)
        elif isinstance(effect, fx.AddAddresses | fx.RemoveAddresses | fx.UnpinAddresses):
            self._add(effect.group, effect, now + ADDRESS_TIMEOUT)
        return True

    def _add(self, key: int | GroupName, action: Action, deadline: Instant) -> None:
        self._pending[key] = _Pending(action, deadline, is_cancelled=False)
        self.wake = min(self.wake, deadline)

    def note_result(self, event: ev.ChangeEvent) -> None:
        """End the deadline of the action that an event answers, if it answers one."""
        if isinstance(event, ev.ServiceAnswered | ev.DeviceAnswered):
            self._pending.pop(event.run, None)
            self._held.pop(event.run, None)
        if isinstance(event, ev.ServiceAnswered):
            if self._unfinished.get((event.group, event.service)) == event.run:
                del self._unfinished[event.group, event.service]
        elif isinstance(event, ev.AddressesAdded | ev.AddressesRemoved):
            pending = self._pending.get(event.group)
            is_removal = isinstance(event, ev.AddressesRemoved)
            if pending is not None and is_removal == isinstance(pending.action, fx.RemoveAddresses):
                del self._pending[event.group]
        if not self._pending:
            self.wake = NEVER

    def note_progress(self, event: ev.ServiceProgressed, now: Instant) -> None:
        """Begin the deadline of the service's start, promotion or stop again (rule 27.1).

        A stop waits for a cancelled or held action, so their deadlines must stay as they are.
        """
        for key, (action, _, is_cancelled) in tuple(self._pending.items()):
            if (
                isinstance(action, fx.RunService)
                and (action.group, action.service) == (event.group, event.service)
                and event.prolongs(action.action)
                and not (is_cancelled or action.run in self._held)
            ):
                self._add(key, action, now + action.timeout + GRACE)

    def extend(self, delay: Duration) -> None:
        """Postpone all deadlines after a delay of the event loop, whose queue may hold results."""
        self._pending = {
            key: _Pending(action, deadline + delay, is_cancelled)
            for key, (action, deadline, is_cancelled) in self._pending.items()
        }

    def take_overdue(self, now: Instant, effects: list[fx.Effect]) -> list[Overdue]:
        """Return the overdue actions, and append their cancellation to `effects`."""
        overdue = []
        for key, (action, deadline, _) in tuple(self._pending.items()):
            if now < deadline:
                continue
            del self._pending[key]
            overdue.append(Overdue(action, self._fail(action, effects)))
        self.wake = min((each.deadline for each in self._pending.values()), default=NEVER)
        return overdue

    def _fail(self, action: Action, effects: list[fx.Effect]) -> Failure:
        if isinstance(action, fx.RunDevice):
            effects.append(fx.CancelDevice(run=action.run))
            return ev.DeviceAnswered(run=action.run, ok=False, reason=_late(action.timeout + GRACE))
        if isinstance(action, fx.RunService):
            reason = _late(action.timeout + GRACE)
            if self._held.pop(action.run, None) is not None:
                reason = str(Code.EARLIER_ACTION_RUNNING())
            else:
                effects.append(fx.CancelService(run=action.run))
                if action.action not in _CHECKS:
                    self._unfinished[action.group, action.service] = action.run
            return ev.ServiceAnswered(
                run=action.run,
                group=action.group,
                service=action.service,
                action=action.action,
                ok=False,
                reason=reason,
            )
        result = (
            ev.AddressesRemoved if isinstance(action, fx.RemoveAddresses) else ev.AddressesAdded
        )
        return result(
            group=action.group, epoch=action.epoch, ok=False, reason=_late(ADDRESS_TIMEOUT)
        )


def _late(limit: Duration) -> str:
    return str(Code.NOT_ANSWERED(seconds=limit // SECOND))
