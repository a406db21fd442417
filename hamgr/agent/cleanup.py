"""Removes the VIPs and services that an earlier incarnation left behind (rule 21).

The decisions are in `hamgr.engine.cleanup`.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Protocol

from hamgr.agent.calls import PendingCalls
from hamgr.agent.housekeeping import EXTEND_TIMEOUT, TIMEOUT_EXTENSION
from hamgr.engine.cleanup import ANSWER_GRACE, cleanup_actions, is_clean, kill_delay, target_role
from hamgr.model.effects import RunService
from hamgr.model.events import ServiceAnswered
from hamgr.model.spec import ClusterSpec, GroupSpec, ServiceSpec
from hamgr.model.types import (
    SECOND,
    Duration,
    GroupName,
    Instant,
    NodeName,
    ObservedState,
    Role,
    ServiceAction,
)
from hamgr.ports import Addresses, Services, Store

FEED_INTERVAL_S = 0.2
"""Interval at which a running cleanup reports progress to the kernel watchdog."""
REASON = "cleanup after the previous incarnation"
"""The reason that service actions are given."""


class Cleanup:
    """Removes this node's VIPs and stops or demotes services that must be active on only one node.

    Groups in maintenance are left alone.
    """

    def __init__(
        self,
        node: NodeName,
        spec: ClusterSpec,
        merged_spec: ClusterSpec,
        *,
        addresses: Addresses,
        services: Services,
        store: Store,
        calls: PendingCalls,
        exempt: frozenset[GroupName] = frozenset(),
    ) -> None:
        """Prepare a cleanup of `node`.

        `merged_spec` is `spec` plus the groups and services of former configurations. The groups
        in `exempt` are skipped like groups in maintenance.
        """
        self._node = node
        self._groups = [group for group in merged_spec.groups if node in group.nodes]
        self._configured = {
            (group.name, service.name)
            for group in spec.groups
            if node in group.nodes
            for service in group.services
        }
        self._addresses = addresses
        self._services = services
        self._store = store
        self._calls = calls
        self._exempt = exempt

    async def run(self) -> None:
        """Remove the VIPs, then stop the services. Raises OSError if anything remains.

        A service that cannot report its state is stopped unconditionally. Its stop action must
        therefore succeed when the service is not running, as the OCF standard also requires.
        """
        keep = self._exempt.union(self._store.maintenance())
        failures = []
        try:
            await self._addresses.clean(keep)
        except OSError as error:  # The services must stop before a successor starts regardless.
            failures.append(str(error))
        groups = [group for group in self._groups if group.name not in keep]
        results = await asyncio.gather(*(self._stop_group(group) for group in groups))
        if stop_failures := [failure for result in results for failure in result]:
            failures.append(
                f"{'; '.join(stop_failures)} ({self._node} cannot join the cluster until this is "
                "fixed; stop and demote must succeed even if the service is not running)"
            )
        if failures:
            raise OSError("; ".join(failures))

    async def run_under_systemd(self, notify: Callable[[str], None], limit: Duration) -> None:
        """Like `run`, but extend systemd's stop timeout for up to `limit`.

        ExecStopPost= is limited by TimeoutStopSec=, which may be less than the services need.
        """
        cleanup = asyncio.ensure_future(self.run())
        interval = TIMEOUT_EXTENSION // 2
        for _ in range(0, limit, interval):
            notify(EXTEND_TIMEOUT)
            done, _pending = await asyncio.wait((cleanup,), timeout=interval / SECOND)
            if done:
                break
        await cleanup

    async def _stop_group(self, group: GroupSpec) -> list[str]:
        """Stop a group's services within its `stop_within` time limit. Returns a message per
        failure.
        """
        if not group.stop_within:
            return await self._stop_services(group)
        # Another node starts the group after stop_within, and the previous deadman, which would
        # have killed the services by then, is gone.
        timer = asyncio.get_running_loop().call_later(
            kill_delay(group.stop_within) / SECOND, self._services.kill, group.name
        )
        try:
            if not await self._stop_services(group):
                return []
            self._services.kill(group.name)
            return await self._stop_services(group)
        finally:
            timer.cancel()

    async def _stop_services(self, group: GroupSpec) -> list[str]:
        """Stop the services in reverse order, continuing after failures. Returns the failures."""
        failures = []
        for service in reversed(group.services):
            is_orphan = (group.name, service.name) not in self._configured
            target = target_role(group, service, is_orphan=is_orphan)
            if target is not None and (error := await self._lower(group.name, service, target)):
                failures.append(f"{group.name}/{service.name} failed to stop: {error}")
        return failures

    async def _lower(self, group: GroupName, service: ServiceSpec, target: Role) -> str:
        """Demote or stop a service until its role is at most `target`. Returns the error, or ""."""
        if service.has_status:
            # Probe first, because some resource agents stop a replica when asked to demote it.
            probe = await self._run_action(group, service, ServiceAction.PROBE)
            if probe.ok and is_clean(probe.found, target):
                return ""
        error = ""  # Only the last action counts: a stop makes up for a failed demote.
        for action in cleanup_actions(service, target):
            result = await self._run_action(group, service, action)
            error = "" if result.ok else result.reason
            if result.found is ObservedState.ABSENT and not service.has_status:
                # The command is not installed. Kill its processes in case it was removed after
                # it had started the service.
                self._services.kill(group)
                error = ""
        return error

    async def _run_action(
        self, group: GroupName, service: ServiceSpec, action: ServiceAction
    ) -> ServiceAnswered:
        """Run an action. It fails if the driver does not answer in time (rule 27)."""
        number, result = self._calls.register()
        self._services.run(
            RunService(
                run=number,
                group=group,
                service=service.name,
                action=action,
                epoch=0,
                timeout=service.timeout(action),
                reason=REASON,
            )
        )
        limit_s = (service.timeout(action) + ANSWER_GRACE) / SECOND
        try:
            event = await asyncio.wait_for(result, limit_s)
        except TimeoutError:
            self._services.cancel(number)
            return ServiceAnswered(
                run=number,
                group=group,
                service=service.name,
                action=action,
                ok=False,
                reason=f"the driver did not answer within {limit_s:g} s",
            )
        assert isinstance(event, ServiceAnswered), "unexpected result type for a service action"
        return event


class Feedable(Protocol):
    """The part of a watchdog that a cleanup uses."""

    def progress(self, now: Instant) -> None:
        """Feed the watchdog, unless the deadline for feeding has passed."""


async def feed_watchdog_during(cleanup: Awaitable[None], watchdog: Feedable) -> None:
    """Await `cleanup` and feed the watchdog meanwhile. Exceptions from `cleanup` propagate."""
    task = asyncio.ensure_future(cleanup)
    try:
        while not (await asyncio.wait((task,), timeout=FEED_INTERVAL_S))[0]:
            watchdog.progress(time.monotonic_ns())
        task.result()
    finally:
        task.cancel()
