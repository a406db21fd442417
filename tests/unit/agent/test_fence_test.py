"""Tests of `hamgr fence --test` with real engines in virtual time and fake fence devices."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from hamgr.agent.calls import PendingCalls
from hamgr.agent.fence_test import FenceTester
from hamgr.control import CommandError, ErrorCode, FenceTestCommand, FenceTestResult
from hamgr.model.effects import RunDevice
from hamgr.model.events import DeviceAnswered
from hamgr.model.records import REQUESTS, Request
from hamgr.model.spec import DeviceSpec, GroupSpec, ServiceSpec
from hamgr.model.types import MILLISECOND, SECOND, Power
from hamgr.ports import FenceTestRecord
from tests.unit.engine.cluster import SPEC, Cluster, settled

pytestmark = pytest.mark.quick


IPMI = DeviceSpec(name="ipmi", nodes=("n1", "n2", "n3"), timeout=10 * SECOND)
PDU = DeviceSpec(name="pdu", nodes=("n1",), level=2, has_status=False)
REQUEST = Request(id="7", kind="fence", node="n1")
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
            self._submit,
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

    async def _submit(self, request: Request, progress: object, within_s: float) -> Request | None:
        self.cluster.submit(request)
        while True:
            record, _ = self.cluster.tree[f"{REQUESTS}/{request.id}"]
            assert isinstance(record, Request)
            if record.state != "open":
                return record
            await asyncio.sleep(0)

    def test(
        self,
        node: str = "n1",
        cycle: Request | None = None,
        within_s: float = 60.0,
        meanwhile: Callable[[Cluster], None] = lambda _: None,
    ) -> FenceTestResult:
        """Run a test while advancing the virtual time."""

        async def scenario() -> FenceTestResult:
            testing = asyncio.ensure_future(
                self.tester.test(
                    FenceTestCommand(node=node, cycle=cycle), within_s, self.progress.append
                )
            )
            while not testing.done():
                self.cluster.advance(MILLISECOND)
                meanwhile(self.cluster)
                self.tester.update(self.cluster.now)
                await asyncio.sleep(0)
            return testing.result()

        cluster = self.cluster

        class VirtualTimeLoop(asyncio.SelectorEventLoop):
            def time(self) -> float:
                return cluster.now / SECOND

        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            return runner.run(scenario())


def reboot_n1(cluster: Cluster) -> None:
    """Boot n1 again about one second after it was fenced."""
    if "n1" not in cluster.engines and cluster.now > 4500 * MILLISECOND:
        cluster.boot("n1")


def test_all_devices_of_the_node_are_queried_without_switching() -> None:
    harness = Harness(IPMI, PDU, replace(IPMI, name="other", nodes=("n3",)))
    result = harness.test()
    assert (result.state, result.reason, result.by, result.cycle) == ("passed", "", "n2", None)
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
    assert (test.by, test.devices, test.cycle, test.cycle_at) == ("n2", ("ipmi", "pdu"), False, "")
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
def test_faulty_device_is_reported_and_prevents_the_power_cycle(
    answers: dict[str, DeviceAnswered | None], state: str, reason: str
) -> None:
    harness = Harness(IPMI, PDU, **answers)
    result = harness.test(within_s=0.05, cycle=REQUEST)
    assert (result.state, result.reason) == (state, reason)
    assert (harness.tests, result.cycle) == ({}, None)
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


def test_power_cycle_is_observed_until_the_node_rejoins() -> None:
    harness = Harness(IPMI)
    result = harness.test(cycle=REQUEST, meanwhile=reboot_n1)
    cycle = result.cycle
    assert result.state == "passed" and cycle is not None
    (crm,) = cycle.groups
    assert (crm.group, crm.node) == ("crm", "n2")
    assert cycle.off_s is not None and crm.after_s is not None and cycle.back_s is not None
    assert 0 < cycle.off_s < crm.after_s < cycle.back_s
    assert crm.outage_s is not None and 0 < crm.outage_s < crm.after_s + 0.1
    # The virtual time for one heartbeat interval plus the `off` and `status` actions.
    assert cycle.off_s == pytest.approx(0.115, abs=0.01)
    assert harness.progress[1:] == [
        f"n1 is confirmed off after {cycle.off_s:.2f} s",
        f"crm is active on n2 after {crm.after_s:.2f} s; it was down for {crm.outage_s:.2f} s",
        f"n1 is online again after {cycle.back_s:.2f} s",
    ]
    assert harness.tests["n1"].cycle and harness.tests["n1"].cycle_at == harness.tests["n1"].at


def test_takeover_by_a_third_node_is_observed() -> None:
    harness = Harness(IPMI)
    harness.cluster.submit(Request(id="1", kind="standby", node="n2"))
    harness.cluster.advance(SECOND)
    result = harness.test(cycle=REQUEST, meanwhile=reboot_n1)
    assert result.cycle is not None and [entry.node for entry in result.cycle.groups] == ["n3"]


def test_heartbeats_of_the_fenced_incarnation_are_ignored() -> None:
    harness = Harness(IPMI, groups=(GroupSpec(name="crm", nodes=("n1",)),))
    cycle = harness.test(cycle=REQUEST, meanwhile=reboot_n1).cycle
    assert cycle is not None
    (crm,) = cycle.groups
    assert crm.node == "n1" and crm.after_s is not None and crm.after_s > 1


def test_a_group_that_starts_slowly_is_waited_for() -> None:
    group = GroupSpec(name="crm", nodes=("n1", "n2"), services=(ServiceSpec(name="db"),))
    harness = Harness(IPMI, groups=(group,))
    harness.cluster.action_latency = 5 * SECOND
    cycle = harness.test(cycle=REQUEST, meanwhile=reboot_n1).cycle
    assert cycle is not None and cycle.back_s is not None
    (crm,) = cycle.groups
    assert crm.node == "n2" and crm.after_s is not None and crm.after_s > cycle.back_s


def test_result_is_unknown_if_the_node_does_not_rejoin() -> None:
    harness = Harness(IPMI)
    result = harness.test(cycle=REQUEST, within_s=3)
    assert result.state == "unknown" and "n1 has not rejoined" in result.reason
    assert result.cycle is not None and result.cycle.off_s and result.cycle.back_s is None
    assert harness.tests == {}


def test_request_refused_by_the_leader_fails_the_test() -> None:
    harness = Harness(IPMI)
    result = harness.test(cycle=replace(REQUEST, node="n9"))
    assert result.state == "failed" and "n9" in result.reason
    assert harness.tests == {}


def test_device_that_never_confirms_fails_the_test() -> None:
    harness = Harness(IPMI)
    harness.cluster.devices.faults.add(("ipmi", "ignores_off"))
    result = harness.test(cycle=REQUEST, within_s=0.2)
    assert (result.state, result.reason) == (
        "failed",
        "no device confirmed within 0.2 s that n1 is off; see `hamgr status`",
    )


def test_device_wired_to_another_machine_fails_the_test() -> None:
    harness = Harness(IPMI)
    harness.cluster.devices.faults.add(("ipmi", "fakes_off"))
    result = harness.test(cycle=REQUEST)
    assert result.state == "failed" and result.reason.startswith("n1 is still running")
    assert harness.tests == {}


@pytest.mark.parametrize(
    ("before", "reason"),
    [
        (
            lambda cluster: cluster.crash("n1"),
            "n1 is not online",
        ),
        (
            lambda cluster: cluster.submit(Request(id="1", kind="maintenance-on")),
            "crm is in maintenance on n1",
        ),
    ],
)
def test_power_cycle_is_refused_for_an_offline_node_or_during_maintenance(
    before: Callable[[Cluster], None], reason: str
) -> None:
    harness = Harness(IPMI)
    before(harness.cluster)
    harness.cluster.advance(SECOND)
    with pytest.raises(CommandError, match=reason):
        harness.test(cycle=REQUEST)
    assert harness.actions == []


def test_failure_to_submit_the_request_is_raised() -> None:
    harness = Harness(IPMI)

    async def unavailable(*_: Any) -> Request | None:
        raise CommandError(ErrorCode.ZOOKEEPER_UNAVAILABLE, "not connected")

    harness.tester._submit = unavailable
    with pytest.raises(CommandError, match="not connected"):
        harness.test(cycle=REQUEST)


def test_fence_test_is_refused_between_incarnations() -> None:
    harness = Harness(IPMI)
    harness.cluster.crash("n2")
    with pytest.raises(CommandError, match="the agent is starting"):
        harness.test()
