"""Schedules the health checks of this node, and reports their results to the engine.

A check that groups track runs all the time, and its changes become `CheckChanged` events. A check
of a service runs while the service starts or is up, and its failure becomes `ServiceChanged`.
One of a group's `status_checks` runs while the group is up, and is only displayed. The result of
a service's `pool_checks` goes to the load balancers instead of the engine.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.adapters.process.client import CommandRunner
from hamgr.drivers.checks.history import CheckHistory
from hamgr.drivers.checks.instances import CloneInstances
from hamgr.drivers.checks.node_search import NodeSearch
from hamgr.drivers.checks.sampler import CheckSampler
from hamgr.drivers.checks.settings import (
    Check,
    CheckedService,
    CheckSample,
    ChecksConfig,
    PrimaryRun,
    QueriedDatabase,
)
from hamgr.model.events import CheckChanged, ServiceChanged
from hamgr.model.types import SECOND, CheckState, GroupName, NodeName, ObservedState, ServiceName
from hamgr.ports import CheckStatus, Post

log = logging.getLogger(__name__)

READY_INTERVAL_S = 0.5
"""The longest time between two samples while a start waits for them."""
_WORST_FIRST = (CheckState.FAILING, CheckState.RECOVERING, CheckState.PENDING, CheckState.PASSING)


class Use(NamedTuple):
    """A check and the group or service for which it runs. Without a group, groups track it."""

    check: str
    group: GroupName = ""
    service: ServiceName = ""
    selects_backends: bool = False
    """It is one of the service's `pool_checks`."""
    selects_holder: bool = False
    """It is such a check, and the service runs on one node at a time."""


@dataclass
class _Entry:
    check: Check
    history: CheckHistory = field(default_factory=CheckHistory)
    task: asyncio.Task[None] | None = None
    """The loop that samples the check. None if the check only signals readiness."""
    starts: int = 0
    """Counts the service's starts, so that a sample from before a restart can be discarded."""
    is_awaited: bool = False
    primary: PrimaryRun | None = None
    """For a query: the primary that the scheduler has been able to use since `usable_since`."""
    usable_since: float = 0.0
    sampling_since: float | None = None
    """The monotonic time at which the running sample began."""

    @property
    def is_unanswered(self) -> bool:
        """Whether the check would have failed by now without its `busy_timeout`."""
        if self.sampling_since is None or not self.check.busy_timeout:
            return False
        waited_s = time.monotonic() - self.sampling_since
        return waited_s > self.check.fall * self.check.timeout / SECOND


class CheckManager:
    """Runs the checks of one node. Nothing runs before `start`."""

    def __init__(
        self,
        cluster: str,
        node: NodeName,
        post: Post,
        runner: CommandRunner | None = None,
        instances: CloneInstances | None = None,
        search: NodeSearch | None = None,
    ) -> None:
        """Without `instances` and `search`, the other nodes learn nothing of the results."""
        self._instances = instances
        self._search = search
        self._node = node
        self._post = post
        self._environment = {"HAMGR_CLUSTER": cluster, "HAMGR_NODE": node}
        self.sampler = CheckSampler(node, runner)
        self._wanted: dict[Use, tuple[Check, bool]] = {}
        """The settings of each use, and whether it is sampled continuously."""
        self._entries: dict[Use, _Entry] = {}
        self._is_started = False
        self.is_service_up: Callable[[GroupName, ServiceName], bool] = lambda group, service: False
        """Returns whether the engine considers a service to be working in its active role."""
        self.is_group_up: Callable[[GroupName], bool] = lambda group: False
        self.primary_of: Callable[[GroupName], PrimaryRun | None] = lambda group: None
        self._databases: Mapping[GroupName, QueriedDatabase] = {}
        self.is_excused: Callable[[GroupName, ServiceName], bool] = lambda group, service: False
        """Returns whether the outage of a database explains a failure of a service."""

    def configure(
        self, config: ChecksConfig, monitors: Iterable[Use], ready: Iterable[Use]
    ) -> None:
        """Replace the checks. One whose target is unchanged keeps its state.

        A service that is being removed may name a check that no longer exists. That use is ignored.
        """
        self._databases = config.databases
        continuous = [*map(Use, config.tracked.get(self._node, ())), *monitors]
        continuous += (
            Use(name, group) for group, names in config.reported.items() for name in names
        )
        uses = {**dict.fromkeys(ready, False), **dict.fromkeys(continuous, True)}
        self._wanted = {
            use: (config.checks[use.check], repeats)
            for use, repeats in uses.items()
            if use.check in config.checks
        }
        if self._is_started:
            self.start()

    def start(self) -> None:
        """Begin to run the configured checks."""
        self._is_started = True
        for use in [use for use in self._entries if use not in self._wanted]:
            self._drop(use)
            if use.selects_holder and self._search is not None:
                self._search.set_local_fault((use.group, use.service), is_set=False)
        self.sampler.prepare(check for check, _ in self._wanted.values())
        for use, (check, repeats) in self._wanted.items():
            if use in self._entries and _target(self._entries[use].check) != _target(check):
                self._drop(use)
            entry = self._entries.setdefault(use, _Entry(check))
            if entry.task is not None and (entry.check != check or not repeats):
                entry.task.cancel()
                entry.task = None
            entry.check = check
            if repeats and entry.task is None:
                entry.task = asyncio.create_task(self._repeat(use, entry))
                entry.task.add_done_callback(_raise_error)

    def repost_state(self) -> None:
        """Report the state of all tracked checks again, to a new engine."""
        for use, entry in self._entries.items():
            if not use.group:
                self._report(use, entry.history)

    async def wait_ready(self, uses: Iterable[Use], deadline: Callable[[], float]) -> str:
        """Wait until each check has succeeded `rise` times in a row. Return "", or the error.

        `deadline` returns the `time.monotonic` at which the wait ends. It may advance meanwhile.
        """
        entries = {use: self._entries[use] for use in uses if use in self._entries}
        tasks = {use: asyncio.create_task(self._await(use, entries[use])) for use in entries}
        try:
            pending = set(tasks.values())
            while pending and (remaining_s := deadline() - time.monotonic()) > 0:
                _, pending = await asyncio.wait(pending, timeout=remaining_s)
            return "; ".join(
                f"check {use.check} did not pass: {entries[use].history.last_error or 'no result'}"
                for use, task in tasks.items()
                if not task.done() or task.exception()
            )
        finally:
            for task in tasks.values():
                task.cancel()

    def begin_start(self, service: CheckedService) -> None:
        """Withdraw the results of a service's `pool_checks`, which describe its former process."""
        for entry in self._pool_entries(service).values():
            entry.starts += 1
            entry.history.reset()
        self._publish(service)

    async def sample_pool_checks(self, service: CheckedService, within_s: float) -> None:
        """Sample a started service's `pool_checks` once, so that it can get users once it is up.

        The start does not depend on the result. Otherwise a fault of the checked page alone would
        keep the servers of all nodes from starting.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                for use, entry in self._pool_entries(service).items():
                    sample = await self._sample(use, entry.check)
                    self._monitor(use, entry, sample)

    def end_start(self, service: CheckedService, *, has_failed: bool) -> None:
        """Record the end of a service's start. One that has failed cannot pass its checks."""
        if self._instances is not None:
            self._instances.end_turn(service)
            # The engine itself moves a holder's group after a failed start.
            if has_failed and any(not use.selects_holder for use in self._pool_entries(service)):
                self._instances.publish(service, CheckState.FAILING)

    def _pool_entries(self, service: CheckedService) -> dict[Use, _Entry]:
        return {
            use: entry
            for use, entry in self._entries.items()
            if use.selects_backends and (use.group, use.service) == service
        }

    def _publish(self, service: CheckedService) -> None:
        entries = self._pool_entries(service)
        states = {entry.history.state for entry in entries.values()}
        receiver = self._search if any(use.selects_holder for use in entries) else self._instances
        if states and receiver is not None:
            receiver.publish(service, min(states, key=_WORST_FIRST.index))

    def statuses(self) -> tuple[CheckStatus, ...]:
        """Return the state of every check that is being sampled here, or has made a group leave."""
        return tuple(
            self._status(use, entry)
            for use, entry in self._entries.items()
            if entry.is_awaited
            or (entry.task is not None and self._applies(use))
            or self._has_left(use)
        )

    def _has_left(self, use: Use) -> bool:
        search = self._search if use.selects_holder else None
        return search is not None and search.has_local_fault((use.group, use.service))

    def _status(self, use: Use, entry: _Entry) -> CheckStatus:
        status = replace(
            entry.history.status(use.check, entry.check, use.group, use.service),
            selects_backends=use.selects_backends,
            is_unanswered=entry.is_unanswered,
        )
        if status.state is CheckState.PENDING and self._has_left(use):
            error = "it failed when the service last ran there"
            return replace(status, state=CheckState.FAILING, last_error=error)
        return status

    async def close(self) -> None:
        """Stop all checks."""
        self._is_started = False
        for entry in self._entries.values():
            if entry.task is not None:
                entry.task.cancel()
        if self._instances is not None:
            self._instances.close()
        if self._search is not None:
            self._search.close()
        await self.sampler.close()

    def _drop(self, use: Use) -> None:
        entry = self._entries.pop(use)
        if entry.task is not None:
            entry.task.cancel()
        if not use.group:
            self._post(CheckChanged(name=use.check))

    def _applies(self, use: Use) -> bool:
        if use.service:
            return self.is_service_up(use.group, use.service)
        return not use.group or self.is_group_up(use.group)

    async def _repeat(self, use: Use, entry: _Entry) -> None:
        while True:
            began = time.monotonic()
            starts = entry.starts
            if entry.check.query:
                await self._query(use, entry)
            elif self._applies(use):
                entry.sampling_since = began
                sample = await self._sample(use, entry.check, use.group, use.service)
                entry.sampling_since = None
                if not use.group:
                    self._track(use, entry, sample)
                elif starts == entry.starts and self._applies(use):
                    self._monitor(use, entry, sample)
            elif use.selects_holder and self._search is not None:
                self._search.remove_old_marks((use.group, use.service))
            elif not (entry.is_awaited or use.selects_backends):
                entry.history.reset()
            await asyncio.sleep(began + entry.check.interval / SECOND - time.monotonic())

    async def _query(self, use: Use, entry: _Entry) -> None:
        """Sample a query. Only an old result fails a service, and only once it could have run.

        A failed check stays failed across a restart, until the query shows a run.
        """
        check = entry.check
        history = entry.history
        starts = entry.starts
        database = self._databases.get(check.database_group)
        primary = self.primary_of(check.database_group) if self._applies(use) else None
        if primary != entry.primary:
            entry.primary = primary
            entry.usable_since = time.monotonic()
        if primary is None or database is None:
            return
        sample = await self.sampler.query(check, database, primary.node)
        if starts != entry.starts or primary != self.primary_of(check.database_group):
            return
        is_early = time.monotonic() - entry.usable_since < check.max_age / SECOND
        if sample.is_overdue and not is_early:
            self._monitor(use, entry, sample)
        elif sample.is_overdue and history.state is not CheckState.FAILING:
            history.note(replace(sample, error=""))
        else:
            history.add(sample, check)

    def _track(self, use: Use, entry: _Entry, sample: CheckSample) -> None:
        """Record a sample of a tracked check, and report a change of its state.

        A sample that could not be taken is only displayed, because the target may well work.
        """
        history = entry.history
        before = entry.history.state
        if sample.latency_s is None:
            history.note(sample)
            return
        history.add(sample, entry.check)
        if history.state is before:
            return
        if history.state is CheckState.PASSING:
            log.info("check %s passes", use.check)
        elif before in (CheckState.PASSING, CheckState.PENDING):
            log.warning("check %s failed: %s", use.check, sample.error)
        self._report(use, history)

    def _monitor(self, use: Use, entry: _Entry, sample: CheckSample) -> None:
        """Record a sample of a service's check, and report the service if the check is failing.

        A sample that could not be taken, or that has failed while the service's database is
        unavailable, is only displayed, because a restart would not help.
        """
        if sample.latency_s is None or (sample.error and self.is_excused(use.group, use.service)):
            entry.history.note(sample)
            return
        entry.history.add(sample, entry.check)
        if use.selects_backends:
            self._publish((use.group, use.service))
        elif use.service and entry.history.state is CheckState.FAILING:
            # This is repeated with every sample, because the engine ignores it in maintenance.
            self._report_failure(use, entry, sample)

    def _report_failure(self, use: Use, entry: _Entry, sample: CheckSample) -> None:
        """Have the engine restart a service. Servers that hang do so one at a time (rule 12.26)."""

        def is_hung() -> bool:
            return entry.history.state is CheckState.FAILING and self._applies(use)

        def restart() -> None:
            self._post(
                ServiceChanged(
                    group=use.group,
                    service=use.service,
                    found=ObservedState.FAILED,
                    reason=f"check {use.check} failed: {sample.error}",
                )
            )

        if self._instances is not None and entry.check.shows_hang(sample):
            self._instances.restart_in_turn((use.group, use.service), is_hung, restart)
        else:
            restart()

    async def _await(self, use: Use, entry: _Entry) -> None:
        entry.starts += 1
        if entry.check.query:  # A scheduler need not run at once.
            entry.primary = None
            return
        entry.is_awaited = True
        entry.history.reset()
        try:
            while True:
                entry.history.add(await self._sample(use, entry.check), entry.check)
                if entry.history.successes >= entry.check.rise:
                    return
                await asyncio.sleep(min(entry.check.interval / SECOND, READY_INTERVAL_S))
        finally:
            entry.is_awaited = False

    async def _sample(self, use: Use, check: Check, *user: str) -> CheckSample:
        names: Mapping[str, str] = {
            "HAMGR_CHECK": use.check,
            "HAMGR_GROUP": use.group,
            "HAMGR_SERVICE": use.service,
        }
        return await self.sampler.sample(check, {**self._environment, **names}, *user)

    def _report(self, use: Use, history: CheckHistory) -> None:
        self._post(CheckChanged(name=use.check, state=history.state, reason=history.last_error))


def _target(check: Check) -> Check:
    """Return a check without the settings that do not affect what a sample means."""
    same = Check()
    return replace(
        check,
        interval=same.interval,
        timeout=same.timeout,
        busy_timeout=same.busy_timeout,
        rise=0,
        fall=0,
        weight=0,
    )


def _raise_error(task: "asyncio.Task[None]") -> None:
    """Pass a bug to the event loop's handler. A silent end would leave the check passing."""
    if not task.cancelled():
        task.result()
