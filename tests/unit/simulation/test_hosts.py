"""Tests of the simulated host: which state survives the agent, the deadman and a power loss."""

import pytest
from msgspec.structs import replace

from hamgr.model.effects import (
    BeginNewIncarnation,
    RemoveAddresses,
    SaveClusterState,
    SaveMaintenance,
)
from hamgr.model.events import (
    AddressesAdded,
    AddressesRemoved,
    DeadlineSet,
    HeartbeatReceived,
    LoopDelayed,
    MaintenanceSaved,
    ServiceAnswered,
    Tick,
    WriteAnswered,
)
from hamgr.model.types import MILLISECOND, SECOND, Role
from tests.simulator.hosts.deadman import LATENESS_MAX
from tests.simulator.hosts.kernel import REAPER_LATENESS, VALID_LFT
from tests.support.heartbeats import heartbeat
from tests.unit.simulation.stub import emit, make_active, promote, world_of_stubs

pytestmark = pytest.mark.quick


HEARTBEAT = heartbeat("n2", lease_state="", revision=0, voters=0)


def test_vip_outlives_agent_until_deadman_fires() -> None:
    world = world_of_stubs()
    make_active(world, "n1", lease=SECOND)
    host = world.hosts["n1"]
    host.kill_agent()
    world.scheduler.run_until(world.now + 900 * MILLISECOND)
    assert host.kernel.has("g1")
    world.scheduler.run_until(world.now + 100 * MILLISECOND + LATENESS_MAX)
    assert not host.kernel.has("g1")


def test_vip_expires_when_agent_and_deadman_are_frozen() -> None:
    world = world_of_stubs()
    make_active(world, "n1", lease=100 * SECOND)
    host = world.hosts["n1"]
    host.stall()
    world.scheduler.run_until(world.now + VALID_LFT - 500 * MILLISECOND)
    assert host.kernel.has("g1")
    world.scheduler.run_until(world.now + 500 * MILLISECOND + REAPER_LATENESS)
    assert not host.kernel.has("g1")


def test_renewed_vip_does_not_expire() -> None:
    world = world_of_stubs()
    make_active(world, "n1", lease=100 * SECOND)
    world.scheduler.run_until(world.now + 20 * SECOND)
    assert world.hosts["n1"].kernel.has("g1")


def test_new_agent_ends_old_deadman_and_cleans_up_before_starting_engine() -> None:
    world = world_of_stubs()
    make_active(world, "n1", lease=100 * SECOND)
    host = world.hosts["n1"]
    first = host.deadman
    assert first is not None
    host.kill_agent()
    host.start_agent()
    assert not first.alive
    world.scheduler.run_until(world.now + SECOND)
    assert host.agent is not None
    assert not host.kernel.has("g1")
    assert host.agent.engine.incarnation == 2


def test_maintenance_state_survives_agent_restart() -> None:
    world = world_of_stubs()
    make_active(world, "n1", lease=100 * SECOND)
    host = world.hosts["n1"]
    emit(
        world,
        "n1",
        SaveMaintenance(group="g1", epoch=1, on=True),
        SaveClusterState(cluster_id="c", revision=7),
    )
    world.scheduler.run_until(world.now + 10 * MILLISECOND)
    assert host.deadman is not None
    host.deadman.disarm("g1")
    host.kill_agent()
    host.start_agent()
    world.scheduler.run_until(world.now + SECOND)
    assert host.agent is not None
    kept = host.agent.engine.kept
    assert (kept["in_place"], kept["known_cluster"], kept["known_revision"]) == ({"g1": 1}, "c", 7)


def test_thawed_agent_reports_delay_and_ticks_before_queued_input() -> None:
    world = world_of_stubs()
    host = world.hosts["n1"]
    agent = host.agent
    assert agent is not None
    agent.engine.next_deadline = host.clock.now() + 10 * MILLISECOND
    agent.post(Tick())
    agent.engine.events.clear()
    agent.engine.next_deadline = 2**62
    host.stall(deadman=False)
    world.scheduler.after(20 * MILLISECOND, host.receive, world.wire.encode(HEARTBEAT, "n1"), 0)
    world.scheduler.run_until(world.now + 500 * MILLISECOND)
    assert agent.engine.events == []
    host.thaw()
    kinds = [type(event) for _, event in agent.engine.events]
    assert kinds == [LoopDelayed, Tick, HeartbeatReceived]
    late = agent.engine.received(LoopDelayed)[0]
    assert late.lateness == 490 * MILLISECOND


def test_paused_host_does_not_notice_the_pause() -> None:
    world = world_of_stubs()
    host = world.hosts["n1"]
    make_active(world, "n1", lease=SECOND)
    before = host.clock.now()
    host.pause()
    world.scheduler.run_until(world.now + 60 * SECOND)
    assert host.clock.now() == before
    assert host.kernel.has("g1"), "the kernel was paused too"
    host.wake()
    assert host.agent is not None
    assert host.agent.engine.received(LoopDelayed) == []
    world.scheduler.run_until(world.now + 900 * MILLISECOND)
    assert host.kernel.has("g1")
    host.kill_agent()
    world.scheduler.run_until(world.now + 100 * MILLISECOND + LATENESS_MAX)
    assert not host.kernel.has("g1"), "the deadman uses the clock that was stopped"


def test_only_the_disk_survives_a_power_loss() -> None:
    world = world_of_stubs(groups=("service",))
    emit(world, "n1", promote())
    host = world.hosts["n1"]
    assert host.active("g1")
    host.crash()
    assert not host.active("g1")
    assert not host.kernel.groups()
    host.boot()
    world.scheduler.run_until(world.now + SECOND)
    assert host.agent is not None
    assert host.agent.engine.incarnation == 2
    assert host.clock.now() < 5 * SECOND, "CLOCK_MONOTONIC restarts at boot"


def test_incarnation_restarts_at_one_on_a_new_disk() -> None:
    from tests.simulator.hosts.disk import Disk

    world = world_of_stubs()
    host = world.hosts["n1"]
    host.crash()
    host.disk = Disk()
    host.boot()
    world.scheduler.run_until(world.now + SECOND)
    assert host.agent is not None
    assert host.agent.engine.incarnation == 1
    emit(world, "n1", BeginNewIncarnation(incarnation_above=9, reason="test"))
    world.scheduler.run_until(world.now + SECOND)
    assert host.agent.engine.incarnation == 10


def test_service_outlives_agent_until_deadman_kills_it() -> None:
    world = world_of_stubs(groups=("service",))
    make_active(world, "n1", lease=SECOND)
    emit(world, "n1", promote())
    host = world.hosts["n1"]
    world.scheduler.run_until(world.now + 500 * MILLISECOND)
    assert host.serving("g1")
    host.kill_agent()
    world.scheduler.run_until(world.now + 400 * MILLISECOND)
    assert host.services.is_in("g1", "db", Role.PROMOTED)
    world.scheduler.run_until(world.now + 100 * MILLISECOND + 150 * MILLISECOND + LATENESS_MAX)
    assert not host.active("g1")


def test_vip_removal_fails_a_pending_add() -> None:
    world = world_of_stubs()
    make_active(world, "n1")
    host = world.hosts["n1"]
    from hamgr.model.effects import AddAddresses

    emit(world, "n1", RemoveAddresses(group="g1", epoch=1))
    world.scheduler.run_until(world.now + 10 * MILLISECOND)
    emit(
        world,
        "n1",
        AddAddresses(group="g1", epoch=2, probe="before"),
        RemoveAddresses(group="g1", epoch=2),
    )
    assert not host.active("g1")
    world.scheduler.run_until(world.now + 100 * MILLISECOND)
    assert host.agent is not None
    engine = host.agent.engine
    assert [(event.epoch, event.ok) for event in engine.received(AddressesAdded)] == [
        (1, True),
        (2, False),
    ]
    assert [(event.epoch, event.ok) for event in engine.received(AddressesRemoved)] == [
        (1, True),
        (2, True),
    ]


def test_replacement_deadman_inherits_the_deadline() -> None:
    world = world_of_stubs()
    make_active(world, "n1", lease=SECOND)
    host = world.hosts["n1"]
    first = host.deadman
    host.end_deadman(act=False)
    assert host.agent is not None
    host.agent.deadman_died()
    assert host.deadman is not first
    host.kill_agent()
    world.scheduler.run_until(world.now + 1100 * MILLISECOND)
    assert not host.kernel.has("g1")


def test_deadman_confirms_the_deadline() -> None:
    world = world_of_stubs()
    make_active(world, "n1")
    agent = world.hosts["n1"].agent
    assert agent is not None
    assert agent.engine.received(DeadlineSet) == [DeadlineSet(serial=1)]


def test_deadlines_reach_the_deadman_in_order() -> None:
    """An older deadline that arrived last would make the deadman fire during a valid lease."""
    world = world_of_stubs()
    host = world.hosts["n1"]
    assert host.deadman is not None
    deadlines = [host.clock.now() + number * SECOND for number in range(1, 50)]
    for deadline in deadlines:
        host.deadman.set_deadline(deadline, lambda: None)
    world.scheduler.run_until(world.now + MILLISECOND)
    assert host.deadman.deadline == deadlines[-1]


def test_monitor_detects_a_killed_service() -> None:
    world = world_of_stubs(groups=("service",))
    host = world.hosts["n1"]
    assert host.agent is not None
    for run, (action, ok) in enumerate((("promote", True), ("monitor", True), ("monitor", False))):
        if not ok:
            host.services.kill("g1")
        emit(world, "n1", replace(promote(run), action=action))
        world.scheduler.run_until(world.now + SECOND)
        assert host.agent.engine.received(ServiceAnswered)[-1].ok == ok


def test_new_incarnation_receives_no_replies_for_the_previous_one() -> None:
    world = world_of_stubs(groups=("service",))
    emit(world, "n1", promote(run=1))
    emit(world, "n1", BeginNewIncarnation(incarnation_above=1, reason="test"))
    world.scheduler.run_until(world.now + 5 * SECOND)
    agent = world.hosts["n1"].agent
    assert agent is not None
    assert agent.engine.incarnation == 2
    assert agent.engine.received(ServiceAnswered) == []
    assert agent.engine.received(WriteAnswered) == []


def test_write_to_full_disk_is_retried() -> None:
    world = world_of_stubs()
    make_active(world, "n1", lease=100 * SECOND)
    host = world.hosts["n1"]
    host.disk.full = True
    emit(world, "n1", SaveMaintenance(group="g1", epoch=1, on=True))
    world.scheduler.run_until(world.now + SECOND)
    assert host.agent is not None
    assert host.disk.maintenance == {}
    assert not host.agent.engine.received(MaintenanceSaved)
    host.disk.full = False
    world.scheduler.run_until(world.now + 2 * SECOND)
    assert host.disk.maintenance == {"g1": 1}
    assert len(host.agent.engine.received(MaintenanceSaved)) == 1


def test_engine_does_not_start_while_disk_is_full() -> None:
    world = world_of_stubs()
    host = world.hosts["n1"]
    host.disk.full = True
    host.kill_agent()
    host.start_agent()
    world.scheduler.run_until(world.now + 3 * SECOND)
    assert host.agent is not None and host.agent.engine is None
    host.disk.full = False
    world.scheduler.run_until(world.now + 2 * SECOND)
    assert host.agent.engine.incarnation == 2


def test_clock_stops_or_jumps_across_a_pause() -> None:
    for jump, shows in ((False, 0), (True, SECOND)):
        world = world_of_stubs()
        host = world.hosts["n1"]
        before = host.clock.now()
        host.pause()
        world.scheduler.run_until(world.now + SECOND)
        host.wake(jump)
        assert host.clock.now() - before == shows
