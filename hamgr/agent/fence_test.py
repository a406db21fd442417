"""Executes `hamgr fence --test`.

The basic test runs the `monitor` and `status` actions of a node's fence devices and does not
change the power state. A test with a power cycle then submits an ordinary fence request. It
measures the time until a device confirms that the node is off, until the node's groups are active
again, and until the node has rejoined.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime

from msgspec.structs import replace

from hamgr.agent.calls import PendingCalls
from hamgr.control import (
    CommandError,
    DeviceTestResult,
    ErrorCode,
    FenceCycle,
    FenceTestCommand,
    FenceTestResult,
    FenceTestState,
    GroupRecovery,
)
from hamgr.engine import inspect
from hamgr.engine.engine import Engine
from hamgr.model.effects import RunDevice
from hamgr.model.events import DeviceAnswered
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.records import Request
from hamgr.model.spec import ClusterSpec, DeviceSpec
from hamgr.model.types import (
    SECOND,
    DeviceAction,
    GroupName,
    Instant,
    Maintenance,
    MemberState,
    NodeName,
    Power,
    RequestState,
)
from hamgr.ports import FenceDevices, FenceTestHistory, FenceTestRecord

Progress = Callable[[str], None]
Submit = Callable[[Request, Progress, float], Awaitable[Request | None]]

ACTION_TIME_SHARE = 0.45
"""Share of the test's timeout that one device action may use. Both actions then fit into the
timeout, so a device that does not respond is reported as failed and not as unknown."""

_PROGRESS_PREFIX = {"passed": "", "failed": "FAILED: ", "unknown": "UNKNOWN: "}


class FenceTester:
    """Handles the `fence-test` command of the control socket."""

    def __init__(
        self,
        engine: Callable[[], Engine | None],
        devices: FenceDevices,
        calls: PendingCalls,
        submit: Submit,
        history: FenceTestHistory,
        clock: Callable[[], Instant] = time.monotonic_ns,
    ) -> None:
        """Create the tester.

        `engine` returns the running engine or None. `submit` sends a request to the leader.
        `clock` must be the clock whose readings are passed to `update`.
        """
        self._engine, self._devices, self._calls = engine, devices, calls
        self._submit, self._history, self._clock = submit, history, clock
        self._cycles: list[_PowerCycle] = []

    def update(self, now: Instant) -> None:
        """Advance the fence tests that are power-cycling a node. Call this after every event."""
        for cycle in self._cycles:
            if (engine := self._engine()) is not None:
                cycle.update(engine, now)

    async def test(
        self, command: FenceTestCommand, within_s: float, progress: Progress
    ) -> FenceTestResult:
        """Test the fence devices of a node, and record the test if it passes.

        The device queries and the power cycle may each take `within_s` seconds. Raises
        CommandError if this node cannot run the test, or if a power cycle is not allowed now.
        """
        node, engine = command.node, self._engine()
        if engine is None:
            raise _not_ready()
        local_node, spec = inspect.node_and_spec(engine)
        devices = _devices_to_test(spec, local_node, node)
        if command.cycle is not None:
            _check_cycle_allowed(engine, node, self._clock())
        results = await asyncio.gather(
            *(self._test_device(node, device, within_s, progress) for device in devices)
        )
        states = {result.state for result in results}
        state: FenceTestState = (
            "failed" if "failed" in states else "unknown" if "unknown" in states else "passed"
        )
        details = [
            f"{result.device}: {result.detail}" for result in results if result.state == state
        ]
        result = FenceTestResult(
            node=node,
            by=local_node,
            state=state,
            devices=tuple(results),
            reason="" if state == "passed" else "; ".join(details),
        )
        if state == "passed" and command.cycle is not None:
            result = await self._power_cycle(result, command.cycle, within_s, progress)
        return await self._record(result) if result.state == "passed" else result

    async def _test_device(
        self, node: NodeName, device: DeviceSpec, within_s: float, progress: Progress
    ) -> DeviceTestResult:
        started_at, was_reachable = self._clock(), self._is_reachable(node)
        # These values stand if the device is busy with other actions until the timeout.
        state: FenceTestState = "unknown"
        power, detail = Power.UNKNOWN, f"no response within {within_s:g} s"
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                result = await self._run_action(node, device, DeviceAction.MONITOR, within_s)
                if result.ok and device.has_status:
                    result = await self._run_action(node, device, DeviceAction.STATUS, within_s)
                power = result.power
                is_reachable = was_reachable and self._is_reachable(node)
                state, detail = _evaluate(node, device, result, is_reachable)
        took_s = (self._clock() - started_at) / SECOND
        progress(f"{device.name}: {_PROGRESS_PREFIX[state]}{detail} ({took_s:.2f} s)")
        return DeviceTestResult(
            device=device.name,
            level=device.level,
            state=state,
            detail=detail,
            power="" if power is Power.UNKNOWN else power.value,
            took_s=round(took_s, 3),
        )

    async def _run_action(
        self, node: NodeName, device: DeviceSpec, action: DeviceAction, within_s: float
    ) -> DeviceAnswered:
        number, result = self._calls.register()
        self._devices.run(
            RunDevice(
                run=number,
                device=device.name,
                node=node,
                action=action,
                timeout=min(device.timeout, int(within_s * SECOND * ACTION_TIME_SHARE)),
            )
        )
        event = await result
        assert isinstance(event, DeviceAnswered), "unexpected result type for a device action"
        return event

    def _is_reachable(self, node: NodeName) -> bool:
        engine = self._engine()
        return (
            engine is not None
            and inspect.is_peer(engine, node)
            and inspect.fence_target(engine, node, self._clock()).is_reachable
        )

    async def _power_cycle(
        self, result: FenceTestResult, request: Request, within_s: float, progress: Progress
    ) -> FenceTestResult:
        if (engine := self._engine()) is None:
            raise _not_ready()
        cycle = _PowerCycle(engine, result.node, self._clock(), progress)
        self._cycles.append(cycle)
        submission = asyncio.ensure_future(self._submit(request, lambda _: None, within_s))
        submission.add_done_callback(
            lambda task: cycle.on_request_done(
                None if task.cancelled() or task.exception() else task.result()
            )
        )
        try:
            with contextlib.suppress(TimeoutError):  # `outcome` reports the missing steps.
                async with asyncio.timeout(within_s):
                    await cycle.finished.wait()
        finally:
            self._cycles.remove(cycle)
            submission.cancel()
        if (
            not cycle.is_confirmed_off
            and submission.done()
            and not submission.cancelled()
            and (error := submission.exception())
        ):
            raise error
        state, reason = cycle.outcome(within_s)
        return replace(result, state=state, reason=reason, cycle=cycle.timeline())

    async def _record(self, result: FenceTestResult) -> FenceTestResult:
        tested_at, has_cycle = wall_clock(), result.cycle is not None
        record = FenceTestRecord(
            at=tested_at,
            by=result.by,
            devices=tuple(device.device for device in result.devices),
            cycle=has_cycle,
            cycle_at=tested_at if has_cycle else "",
        )
        return replace(result, recorded=await self._history.passed(result.node, record))


class _PowerCycle:
    """Observes one node from the fence request until it has rejoined the cluster."""

    def __init__(
        self, engine: Engine, node: NodeName, started_at: Instant, progress: Progress
    ) -> None:
        target = inspect.fence_target(engine, node, started_at)
        self._node, self._started_at, self._progress = node, started_at, progress
        self._lease_id = target.lease_id
        self._groups = {name: GroupRecovery(group=name) for name in target.groups}
        self._off_s: float | None = None
        self._back_s: float | None = None
        self._failure = ""
        self._last_seen_at = started_at
        """When the last heartbeat of the fenced incarnation arrived."""
        self.finished = asyncio.Event()

    @property
    def is_confirmed_off(self) -> bool:
        """Whether a device has confirmed that the node was powered off."""
        return self._off_s is not None

    def update(self, engine: Engine, now: Instant) -> None:
        """Record and report the power-cycle test's progress since the last call."""
        node, elapsed_s = self._node, (now - self._started_at) / SECOND
        if not self.is_confirmed_off and inspect.is_fenced(engine, node, self._lease_id):
            self._off_s = round(elapsed_s, 3)
            self._progress(f"{node} is confirmed off after {elapsed_s:.2f} s")
        target, incarnation = inspect.fence_target(engine, node, now), self._lease_id.incarnation
        if target.lease_id.incarnation == incarnation and target.last_seen_at is not None:
            self._last_seen_at = target.last_seen_at
        for heartbeat in inspect.current_heartbeats(engine, now):
            if heartbeat.sender != node or heartbeat.incarnation > incarnation:
                self._record_recovery(heartbeat, now)
            elif self.is_confirmed_off and heartbeat.lease_id > self._lease_id:
                self._failure = (
                    f"{node} is still running although a device reports it as off; the device "
                    "controls another machine or does not switch the power"
                )
                self.finished.set()
        if self.is_confirmed_off and self._back_s is not None and not self._inactive_groups():
            self.finished.set()

    def _record_recovery(self, heartbeat: Heartbeat, now: Instant) -> None:
        """Note from a heartbeat which groups have recovered on its sender, and whether the fenced
        node is online again.
        """
        elapsed_s = (now - self._started_at) / SECOND
        for name in self._inactive_groups():
            if _is_active(heartbeat, name):
                outage_s = (now - self._last_seen_at) / SECOND
                self._groups[name] = GroupRecovery(
                    group=name,
                    node=heartbeat.sender,
                    after_s=round(elapsed_s, 3),
                    outage_s=round(outage_s, 3),
                )
                self._progress(
                    f"{name} is active on {heartbeat.sender} after {elapsed_s:.2f} s; it was down "
                    f"for {outage_s:.2f} s"
                )
        if self._back_s is None and heartbeat.sender == self._node and _is_online(heartbeat):
            self._back_s = round(elapsed_s, 3)
            self._progress(f"{self._node} is online again after {elapsed_s:.2f} s")

    def on_request_done(self, request: Request | None) -> None:
        """Fail the fence test unless the leader completed the request. None means no result."""
        if not self.is_confirmed_off and (request is None or request.state != RequestState.DONE):
            self._failure = (
                request.reason if request is not None else "the leader did not answer the request"
            )
            self.finished.set()

    def timeline(self) -> FenceCycle:
        """Return how long each phase of the power-cycle test has taken so far."""
        return FenceCycle(
            off_s=self._off_s, groups=tuple(self._groups.values()), back_s=self._back_s
        )

    def outcome(self, within_s: float) -> tuple[FenceTestState, str]:
        """Return the state of the test and, unless it passed, the reason."""
        if self._failure:
            return "failed", self._failure
        if not self.is_confirmed_off:
            return "failed", (
                f"no device confirmed within {within_s:g} s that {self._node} is off; "
                "see `hamgr status`"
            )
        missing = [f"{name} is not active on any node" for name in self._inactive_groups()]
        if self._back_s is None:
            missing.append(f"{self._node} has not rejoined")
        if missing:
            return "unknown", f"fencing succeeded, but {' and '.join(missing)} after {within_s:g} s"
        return "passed", ""

    def _inactive_groups(self) -> list[GroupName]:
        return [name for name, recovery in self._groups.items() if recovery.after_s is None]


def _not_ready() -> CommandError:
    return CommandError(ErrorCode.NOT_READY, "the agent is starting; try again shortly")


def _devices_to_test(spec: ClusterSpec, local_node: NodeName, node: NodeName) -> list[DeviceSpec]:
    """Return the fence devices of `node`, sorted by fencing level.

    Raises CommandError if they cannot be tested from this node.
    """
    if spec.node(node) is None:
        raise CommandError(ErrorCode.INVALID_ARGUMENT, f"there is no node {node!r}")
    if node == local_node:
        others = [other.name for other in spec.nodes if other.name != node]
        raise CommandError(
            ErrorCode.INVALID_ARGUMENT,
            f"{node} cannot test its own fence devices, because only other nodes fence it; "
            f"run this on {_join_with_or(others)}",
        )
    devices = [device for device in spec.devices if node in device.nodes]
    if not devices:
        raise CommandError(ErrorCode.INVALID_ARGUMENT, f"no fence device is configured for {node}")
    return sorted(devices, key=lambda device: device.level)


def _check_cycle_allowed(engine: Engine, node: NodeName, now: Instant) -> None:
    """Raise CommandError if a power cycle would cause an outage or could not be observed."""
    target = inspect.fence_target(engine, node, now)
    if target.heartbeat is None or not _is_online(target.heartbeat):
        raise CommandError(
            ErrorCode.NOT_ALLOWED,
            f"{node} is not online, so the test could not observe it going down and rejoining",
        )
    if inspect.fencing_halts_cluster(engine, node, now):
        raise CommandError(
            ErrorCode.NOT_ALLOWED,
            f"the cluster would lose its quorum without {node}, and all groups would stop; "
            "wait until the other nodes are online",
        )
    for name, group in target.groups.items():
        if group.maintenance is not Maintenance.OFF:
            raise CommandError(
                ErrorCode.NOT_ALLOWED,
                f"{name} is in maintenance on {node} and would not fail over; "
                "end the maintenance first",
            )


def _evaluate(
    node: NodeName, device: DeviceSpec, result: DeviceAnswered, is_reachable: bool
) -> tuple[FenceTestState, str]:
    """Return "passed" or "failed" for a device's result, and a description for the operator."""
    if not result.ok:
        return "failed", result.reason or "the action failed without an error message"
    if not device.has_status:
        return "passed", "responds; the power state was not queried (status = false)"
    if result.power is Power.OFF and is_reachable:
        return "failed", (
            f"reports {node} as off although {node} sends heartbeats; the device controls "
            "another machine and would fence that machine instead"
        )
    return "passed", f"{node} is {result.power.value}"


def _is_online(heartbeat: Heartbeat) -> bool:
    return not heartbeat.expired and heartbeat.lease_state == MemberState.ONLINE.value


def _is_active(heartbeat: Heartbeat, group: GroupName) -> bool:
    report = heartbeat.report(group)
    return report is not None and bool(report.epoch) and report.up and not heartbeat.expired


def _join_with_or(names: Sequence[NodeName]) -> str:
    """Return "a", "a or b", "a, b or c", and so on."""
    return " or ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def wall_clock() -> str:
    """Return the current UTC time in ISO 8601 format. For display only, never for decisions."""
    return datetime.now(UTC).isoformat(timespec="seconds")
