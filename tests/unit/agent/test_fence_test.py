"""Tests of `hamgr fence --test` with real engines in virtual time and fake fence devices."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from hamgr.agent.calls import PendingCalls
from hamgr.agent.fence_test import FenceTester
from hamgr.control import CommandError, ErrorCode, FenceTestResult
from hamgr.model.effects import RunDevice
from hamgr.model.events import DeviceAnswered
from hamgr.model.records import REQUESTS
from hamgr.model.spec import DeviceSpec, GroupSpec
from hamgr.model.types import MILLISECOND, SECOND, Power
from hamgr.ports import FenceTestRecord
from tests.unit.engine.cluster import SPEC, Cluster, settled

pytestmark = pytest.mark.quick


IPMI = DeviceSpec(name="ipmi", nodes=("n1", "n2", "n3"), timeout=10 * SECOND)
PDU = DeviceSpec(name="pdu", nodes=("n1",), level=2, has_status=False)
ON = DeviceAnswered(run=0, ok=True, power=Power.ON)


class Harness:
    """A fence tester on n2 in a cluster of three nodes, where n1 holds the group."""

    def __init__(
        self,
        *devices: DeviceSpec,
        groups: tuple[GroupSpec, ...] = SPEC.groups,
        **answers: DeviceAnswered | None,
    ) -> None:
        """`answers` overrides results by "device_action". None means that the device hangs."""
        self.cluster = settled(Cluster(replace(SPEC, devices=devices, groups=groups)))
        self.results: dict[str, DeviceAnswered | None] = dict(answers)
        self.actions: list[str] = []
        self.progress: list[str] = []
        self.tests: dict[str, FenceTestRecord] = {}
        self._calls = PendingCalls()
        self._adapter: Any = self
        self.tester = FenceTester(
            lambda: self.cluster.engines.get("n2"),
            self._adapter,
            self._calls,
            self._adapter,
            lambda: self.cluster.now,
        )

    def run(self, effect: RunDevice) -> None:
        """Act as the fence device adapter."""
        self.actions.append(f"{effect.device} {effect.action} {effect.node}")
        answer = self.results.get(
            f"{effect.device}_{effect.action}",
            replace(ON, power=Power.ON if effect.action == "status" else Power.UNKNOWN),
        )
        if answer is not None:
            self._calls.resolve(replace(answer, run=effect.run))

    async def passed(self, node: str, test: FenceTestRecord) -> bool:
        self.tests[node] = test
        return True

    def test(self, node: str = "n1", within_s: float = 60.0) -> FenceTestResult:
        """Run a test while advancing the virtual time."""

        async def scenario() -> FenceTestResult:
            testing = asyncio.ensure_future(self.tester.test(node, within_s, self.progress.append))
            while not testing.done():
                self.cluster.advance(MILLISECOND)
                await asyncio.sleep(0)
            return testing.result()

        cluster = self.cluster

        class VirtualTimeLoop(asyncio.SelectorEventLoop):
            def time(self) -> float:
                return cluster.now / SECOND

        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            return runner.run(scenario())


def test_all_devices_of_the_node_are_queried_without_switching() -> None:
    harness = Harness(IPMI, PDU, replace(IPMI, name="other", nodes=("n3",)))
    result = harness.test()
    assert (result.state, result.reason, result.by) == ("passed", "", "n2")
    assert result.recorded
    assert sorted(harness.actions) == ["ipmi monitor n1", "ipmi status n1", "pdu monitor n1"]
    assert [
        (entry.device, entry.level, entry.state, entry.power, entry.detail)
        for entry in result.devices
    ] == [
        ("ipmi", 1, "passed", "on", "n1 is on"),
        ("pdu", 2, "passed", "", "responds; the power state was not queried (status = false)"),
    ]
    assert harness.progress == [
        "ipmi: n1 is on (0.00 s)",
        "pdu: responds; the power state was not queried (status = false) (0.00 s)",
    ]


def test_passed_test_is_recorded() -> None:
    harness = Harness(IPMI, PDU)
    harness.test()
    test = harness.tests["n1"]
    assert (test.by, test.devices) == ("n2", ("ipmi", "pdu"))
    assert test.at.endswith("+00:00")


@pytest.mark.parametrize(
    ("answers", "state", "reason"),
    [
        (
            {"ipmi_monitor": DeviceAnswered(run=0, ok=False, reason="no answer in 3 s")},
            "failed",
            "ipmi: no answer in 3 s",
        ),
        (
            {"ipmi_status": DeviceAnswered(run=0, ok=False, reason="exit status 1")},
            "failed",
            "ipmi: exit status 1",
        ),
        (
            {"ipmi_status": DeviceAnswered(run=0, ok=True, power=Power.OFF)},
            "failed",
            "ipmi: reports n1 as off although n1 sends heartbeats; the device controls "
            "another machine and would fence that machine instead",
        ),
        ({"ipmi_monitor": None}, "unknown", "ipmi: no response within 0.05 s"),
        (
            {
                "ipmi_monitor": None,
                "pdu_monitor": DeviceAnswered(run=0, ok=False, reason="refused"),
            },
            "failed",
            "pdu: refused",
        ),
    ],
)
def test_faulty_device_is_reported_and_not_recorded(
    answers: dict[str, DeviceAnswered | None], state: str, reason: str
) -> None:
    harness = Harness(IPMI, PDU, **answers)
    result = harness.test(within_s=0.05)
    assert (result.state, result.reason) == (state, reason)
    assert harness.tests == {}
    assert f"{REQUESTS}/7" not in harness.cluster.tree, "no fence request may be submitted"


def test_power_state_off_is_accepted_for_an_unreachable_node() -> None:
    harness = Harness(IPMI, ipmi_status=DeviceAnswered(run=0, ok=True, power=Power.OFF))
    harness.cluster.crash("n1")
    harness.cluster.advance(SECOND)
    result = harness.test()
    assert (result.state, result.devices[0].detail) == ("passed", "n1 is off")


def test_both_device_actions_fit_into_the_timeout() -> None:
    harness, timeouts = Harness(IPMI), list[int]()
    answer = harness.run
    harness.run = lambda effect: (timeouts.append(effect.timeout), answer(effect))  # type: ignore
    harness.test(within_s=60)
    harness.test(within_s=4)
    assert timeouts[:2] == [10 * SECOND, 10 * SECOND]
    assert all(2 * timeout < 4 * SECOND for timeout in timeouts[2:]) and len(timeouts) == 4


@pytest.mark.parametrize(
    ("node", "reason"),
    [
        ("n2", "run this on n1 or n3"),
        ("n3", "no fence device is configured for n3"),
        ("n9", "there is no node 'n9'"),
    ],
)
def test_invalid_target_is_refused(node: str, reason: str) -> None:
    harness = Harness(replace(IPMI, nodes=("n1", "n2")))
    with pytest.raises(CommandError, match=reason) as caught:
        harness.test(node)
    assert (caught.value.code, harness.actions) == (ErrorCode.INVALID_ARGUMENT, [])


def test_fence_test_is_refused_between_incarnations() -> None:
    harness = Harness(IPMI)
    harness.cluster.crash("n2")
    with pytest.raises(CommandError, match="the agent is starting"):
        harness.test()
