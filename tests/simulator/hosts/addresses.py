"""Simulated VIP operations of an agent: add, remove, pin, unpin and renew."""

import random
from collections.abc import Callable, Iterable

from hamgr.engine.address_failure import AddressFailure
from hamgr.model.events import (
    AddressesAdded,
    AddressesDisturbed,
    AddressesRemoved,
    ConditionChanged,
    Event,
)
from hamgr.model.types import (
    MICROSECOND,
    MILLISECOND,
    Duration,
    Epoch,
    GroupName,
    Instant,
    ProbeMode,
)
from tests.simulator.hosts.clock import Scheduler
from tests.simulator.hosts.kernel import Kernel

RENEWAL: Duration = 500 * MILLISECOND
PROBE_TIME: Duration = 30 * MILLISECOND
NETLINK_TIME: Duration = 800 * MICROSECOND
ADD_FAILURE_RATE = 0.002
REMOVE_FAILURE_RATE = 0.001
REFUSED = "cannot add the VIP: Cannot allocate memory"


class SimulatedAddresses:
    """Executes each group's VIP operations in order. Pending operations end with the agent."""

    def __init__(
        self,
        scheduler: Scheduler,
        rng: random.Random,
        kernel: Kernel,
        post: Callable[[Event], None],
        in_process: Callable[..., None],
    ) -> None:
        self._scheduler = scheduler
        self._rng = rng
        self._kernel = kernel
        self._post = post
        self._in_process = in_process
        self._adding: dict[GroupName, Epoch] = {}
        self._free_at: dict[GroupName, Instant] = {}
        self._renewed: list[GroupName] = []
        self._failures: dict[GroupName, AddressFailure] = {}
        self._reported: dict[GroupName, str] = {}
        self.refused_at: dict[GroupName, Instant] = {}
        """When the kernel refused a group's VIPs, unless a later attempt has succeeded."""
        self._ended = False
        scheduler.after(int(rng.random() * RENEWAL), in_process, self._renew)

    def is_adding(self, group: GroupName) -> bool:
        """Return whether the group's VIPs are being added."""
        return group in self._adding

    def report_conditions(self, groups: Iterable[GroupName]) -> None:
        """Post the condition of each of these groups, if it has changed."""
        for group in groups:
            failure = self._failures.get(group)
            error = failure.problem(self._scheduler.now) if failure else ""
            problem = error if self._kernel.has_carrier else "no carrier"
            if problem != self._reported.get(group, ""):
                self._reported[group] = problem
                self._post(ConditionChanged(group=group, ok=not problem, reason=problem))

    def add(self, group: GroupName, epoch: Epoch, probe: ProbeMode) -> None:
        """Add the group's VIPs after a random delay and post the result."""
        self._adding[group] = epoch
        takes = PROBE_TIME if probe == ProbeMode.BEFORE else NETLINK_TIME
        self._later(group, takes, self._finish_add, group, epoch)

    def remove(self, group: GroupName, epoch: Epoch) -> None:
        """Remove the group's VIPs. An add operation that is still pending fails."""
        pending_epoch = self._adding.pop(group, None)
        if pending_epoch is not None:
            self._kernel.recheck(group)
            self._post(
                AddressesAdded(group=group, epoch=pending_epoch, ok=False, reason="withdrawn")
            )
        if group in self._renewed:
            self._renewed.remove(group)
        self._later(group, NETLINK_TIME, self._finish_remove, group, epoch)

    def pin(self, group: GroupName) -> None:
        """Give the group's VIPs an unlimited lifetime and stop renewing them."""
        if group in self._renewed:
            self._renewed.remove(group)
        if self._kernel.has(group):
            self._kernel.add(group, unlimited=True)

    def unpin(self, group: GroupName, epoch: Epoch) -> None:
        """Limit the lifetime of the group's VIPs and renew them again. Fails if they are absent."""
        self._later(group, NETLINK_TIME, self._finish_unpin, group, epoch)

    def end(self) -> None:
        """Discard pending VIP operations and stop renewing VIPs, as the agent's run has ended."""
        self._ended = True
        self._renewed.clear()
        adding, self._adding = self._adding, {}
        for group in adding:
            self._kernel.recheck(group)

    def _later(
        self, group: GroupName, takes: Duration, action: Callable[..., None], *args: object
    ) -> None:
        at = max(
            self._scheduler.now + MICROSECOND + int(self._rng.random() * takes),
            self._free_at.get(group, 0) + 1,
        )
        self._free_at[group] = at
        self._scheduler.at(at, self._in_process, action, *args)

    def _finish_add(self, group: GroupName, epoch: Epoch) -> None:
        if self._ended or self._adding.get(group) != epoch:
            return
        error = self._try_add(group) if self._rng.random() >= ADD_FAILURE_RATE else "conflict"
        ok = not error
        if ok:
            self._renewed.append(group)
        del self._adding[group]
        if not ok:
            self._kernel.recheck(group)
        self._post(AddressesAdded(group=group, epoch=epoch, ok=ok, reason=error))
        self.report_conditions([group])

    def _try_add(self, group: GroupName) -> str:
        """Add or renew a group's VIPs, and record the result. Returns the error, or ""."""
        if self._kernel.refuses_addresses:
            self._failures.setdefault(group, AddressFailure()).record(REFUSED, self._scheduler.now)
            self.refused_at[group] = self._scheduler.now
            return REFUSED
        self._kernel.add(group)
        self.refused_at.pop(group, None)
        if group in self._failures:
            self._failures[group].clear()
        return ""

    def _finish_remove(self, group: GroupName, epoch: Epoch) -> None:
        if self._ended:
            return
        ok = not self._kernel.has(group) or self._rng.random() >= REMOVE_FAILURE_RATE
        if ok:
            self._kernel.remove(group)
        self._post(
            AddressesRemoved(group=group, epoch=epoch, ok=ok, reason="" if ok else "netlink: EBUSY")
        )

    def _finish_unpin(self, group: GroupName, epoch: Epoch) -> None:
        if self._ended:
            return
        ok = self._kernel.has(group)
        if ok:
            self._kernel.add(group)
            if group not in self._renewed:
                self._renewed.append(group)
        self._post(
            AddressesAdded(
                group=group, epoch=epoch, ok=ok, reason="" if ok else "the VIP is not present"
            )
        )

    def _renew(self) -> None:
        if self._ended:
            return
        for group in list(self._renewed):
            was_there = self._kernel.has(group)
            if not self._try_add(group) and not was_there:
                self._post(AddressesDisturbed(group=group, what="removed"))
        self.report_conditions(list(self._failures))
        self._scheduler.after(RENEWAL, self._in_process, self._renew)
