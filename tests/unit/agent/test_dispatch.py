"""Tests that each effect reaches the correct port, using fake ports that record their calls."""

import asyncio
from collections.abc import Callable
from typing import Any, get_args

import pytest

from hamgr.agent.disk import DiskWorker
from hamgr.agent.dispatch import Dispatcher
from hamgr.model.effects import (
    AddAddresses,
    ArmDeadman,
    BeginNewIncarnation,
    CancelDevice,
    CancelService,
    DisarmDeadman,
    Effect,
    Exit,
    Log,
    NotifyReplicas,
    PinAddresses,
    Read,
    RemoveAddresses,
    RunDevice,
    RunService,
    SaveClusterState,
    SaveMaintenance,
    SendHeartbeat,
    SetDeadline,
    UnpinAddresses,
    Write,
)
from hamgr.model.events import DeadlineSet, Event, MaintenanceSaved, ServiceAnswered, WriteAnswered
from hamgr.model.reasons import Code
from hamgr.model.types import Outcome
from hamgr.ports import Ports
from tests.support.heartbeats import heartbeat

pytestmark = pytest.mark.quick


HEARTBEAT = heartbeat()
WRITE = Write(write=4, ops=())
POWER_OFF = RunDevice(run=5, device="ipmi", node="n2", action="off", timeout=1)
RUN = RunService(run=5, group="crm", service="app", action="promote", epoch=2, timeout=1)


class FakePort:
    def __init__(self, calls: list[tuple[Any, ...]], name: str) -> None:
        self._calls, self._name = calls, name

    def __getattr__(self, method: str) -> Callable[..., None]:
        return lambda *arguments: self._calls.append((f"{self._name}.{method}", *arguments))


class Harness:
    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self.posted: list[Event] = []
        self.ended: list[Effect] = []
        self.disk = DiskWorker()
        ports: Any = {name: FakePort(self.calls, name) for name in Ports.__dataclass_fields__}
        self.dispatch = Dispatcher(
            Ports(**ports), self.disk, self.posted.append, ended=self.ended.append
        )


NOTIFY = NotifyReplicas(group="crm", node="n2", action="promote", epoch=3)
TABLE: list[tuple[Effect, list[tuple[Any, ...]]]] = [
    (SendHeartbeat(to="n2", heartbeat=HEARTBEAT), [("transport.send", "n2", HEARTBEAT)]),
    (WRITE, [("coordinator.write", WRITE)]),
    (Read(paths=("plan",)), [("coordinator.read", ("plan",))]),
    (
        SetDeadline(deadline=9, serial=3, confirm=True),
        [
            ("deadman.set_deadline", 9, 3, True),
            ("watchdog.set_deadline", 9),
            ("addresses.hold_until", 9),
        ],
    ),
    (ArmDeadman(group="crm"), [("deadman.arm", "crm"), ("watchdog.arm", "crm")]),
    (DisarmDeadman(group="crm"), [("deadman.disarm", "crm"), ("watchdog.disarm", "crm")]),
    (
        AddAddresses(group="crm", epoch=2, probe="concurrent"),
        [("addresses.add", "crm", 2, "concurrent")],
    ),
    (RemoveAddresses(group="crm", epoch=2), [("addresses.remove", "crm", 2, False)]),
    (PinAddresses(group="crm"), [("addresses.pin", "crm")]),
    (UnpinAddresses(group="crm", epoch=2), [("addresses.unpin", "crm", 2)]),
    (RUN, [("services.run", RUN)]),
    (CancelService(run=5), [("services.cancel", 5)]),
    (NOTIFY, [("services.notify_replicas", NOTIFY)]),
    (SaveClusterState(cluster_id="5f3a", revision=7), [("store.save_revision", "5f3a", 7)]),
    (SaveMaintenance(group="crm", epoch=2, on=True), [("store.save_maintenance", "crm", 2, True)]),
    (Log(reason=Code.ZK_LEASE_ACQUIRED(generation=2), node="n1"), []),
    (POWER_OFF, [("devices.run", POWER_OFF)]),
    (CancelDevice(run=5), [("devices.cancel", 5)]),
    (BeginNewIncarnation(incarnation_above=3), []),
    (Exit(), []),
]


def perform_all(harness: Harness, *effects: Effect) -> None:
    async def scenario() -> None:
        harness.disk.start()
        for effect in effects:
            harness.dispatch.perform(effect)
        await harness.disk.call("wait for the rest", lambda: None)
        await harness.disk.close(1)

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("effect", "calls"), TABLE, ids=[type(effect).__name__ for effect, _ in TABLE]
)
def test_effect_calls_its_port(effect: Effect, calls: list[tuple[Any, ...]]) -> None:
    harness = Harness()
    perform_all(harness, effect)
    assert harness.calls == calls


def test_table_covers_every_effect() -> None:
    assert {type(effect) for effect, _ in TABLE} == set(get_args(Effect))


def test_maintenance_is_confirmed_when_it_is_on_disk() -> None:
    harness = Harness()
    perform_all(harness, SaveMaintenance(group="crm", epoch=2, on=True))
    assert harness.posted == [MaintenanceSaved(group="crm", on=True)]


def test_end_of_incarnation_is_forwarded() -> None:
    harness = Harness()
    perform_all(harness, BeginNewIncarnation(incarnation_above=3), Exit())
    assert harness.ended == [BeginNewIncarnation(incarnation_above=3), Exit()]


def test_outstanding_empties_when_all_results_have_arrived() -> None:
    harness = Harness()
    outstanding, emptied = harness.dispatch.outstanding, []
    outstanding.emptied = lambda: emptied.append(True)
    perform_all(
        harness,
        WRITE,
        RUN,
        POWER_OFF,
        SetDeadline(deadline=1, serial=6, confirm=True),
        SetDeadline(deadline=1, serial=7),
    )
    answers = (
        WriteAnswered(write=WRITE.write, outcome=Outcome.UNKNOWN),
        DeadlineSet(serial=6),
        ServiceAnswered(run=RUN.run, group="crm", service="app", action="promote", ok=False),
    )
    for answer in answers:
        assert outstanding and not emptied
        outstanding.note_result(answer)
    assert not outstanding and emptied == [True]


def test_log_effect_writes_one_line_with_structured_fields(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level("INFO"):
        perform_all(Harness(), Log(reason=Code.ACTIVE(epoch=3), group="crm", node="n1"))
    (line,) = caplog.records
    assert line.getMessage() == f"crm: n1: {Code.ACTIVE(epoch=3)}"
    assert (line.reason, line.facts) == ("ACTIVE", {"epoch": 3})  # type: ignore[attr-defined]
