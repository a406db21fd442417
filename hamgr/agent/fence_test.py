"""Executes `hamgr fence --test`.

The test runs the `monitor` and `status` actions of a node's fence devices, and does not change the
power state. `hamgr drill fence` tests a real power cycle.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime

from hamgr.agent.calls import PendingCalls
from hamgr.control import (
    CommandError,
    DeviceTestResult,
    ErrorCode,
    FenceTestResult,
    FenceTestState,
)
from hamgr.engine import inspect
from hamgr.engine.engine import Engine
from hamgr.model.effects import RunDevice
from hamgr.model.events import DeviceAnswered
from hamgr.model.spec import ClusterSpec, DeviceSpec
from hamgr.model.types import (
    SECOND,
    DeviceAction,
    Instant,
    NodeName,
    Power,
)
from hamgr.ports import FenceDevices, FenceTestHistory, FenceTestRecord

Progress = Callable[[str], None]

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
        history: FenceTestHistory,
        clock: Callable[[], Instant] = time.monotonic_ns,
    ) -> None:
        """`engine` returns the running engine or None. `clock` must be that of the engine."""
        self._engine = engine
        self._devices = devices
        self._calls = calls
        self._history = history
        self._clock = clock

    async def test(self, node: NodeName, within_s: float, progress: Progress) -> FenceTestResult:
        """Test the fence devices of a node, and record the test if it passes.

        Raises CommandError if this node cannot run the test.
        """
        if (engine := self._engine()) is None:
            raise CommandError(ErrorCode.NOT_READY, "the agent is starting; try again shortly")
        local_node, spec = inspect.node_and_spec(engine)
        devices = _devices_to_test(spec, local_node, node)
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
        names = tuple(device.name for device in devices)
        record = FenceTestRecord(at=wall_clock(), by=local_node, devices=names)
        return FenceTestResult(
            node=node,
            by=local_node,
            state=state,
            devices=tuple(results),
            reason="" if state == "passed" else "; ".join(details),
            recorded=state == "passed" and await self._history.passed(node, record),
        )

    async def _test_device(
        self, node: NodeName, device: DeviceSpec, within_s: float, progress: Progress
    ) -> DeviceTestResult:
        started_at = self._clock()
        was_reachable = self._is_reachable(node)
        # These values stand if the device is busy with other actions until the timeout.
        state: FenceTestState = "unknown"
        power = Power.UNKNOWN
        detail = f"no response within {within_s:g} s"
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
        return engine is not None and inspect.is_reachable_peer(engine, node, self._clock())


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


def _join_with_or(names: Sequence[NodeName]) -> str:
    """Return "a", "a or b", "a, b or c", and so on."""
    return " or ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def wall_clock() -> str:
    """Return the current UTC time in ISO 8601 format. For display only, never for decisions."""
    return datetime.now(UTC).isoformat(timespec="seconds")
