"""Tests when a primary that cannot flush moves, and that nothing waits for its disk (R12, R13)."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from hamgr.databases.promotion import scoring
from hamgr.databases.promotion.flush import FlushMonitor
from hamgr.databases.promotion.model import CommitMode, Policy
from hamgr.model.types import SECOND
from tests.simulator.database.adversary import Adversary
from tests.simulator.database.world import DatabaseWorld
from tests.simulator.scenario import Fault, Scenario
from tests.unit.databases.promotion.situations import (
    THREE,
    WITNESSED,
    commits_during,
    member,
    started,
)

pytestmark = pytest.mark.quick


def is_eligible(run: Adversary, name: str) -> bool:
    return scoring.score(member(run, name), run.now).value >= 0


def move_from_hung_disk(run: Adversary, source: str, target: str) -> None:
    run.hang_disk(source)
    run.wait(5)
    assert member(run, source).problem(run.now) and is_eligible(run, source)
    run.wait(3.5)
    assert not is_eligible(run, source)
    member(run, source).run_as_replica()
    run.tick()
    assert member(run, source).is_demoted
    run.promote(target)
    assert commits_during(run, 4)
    run.heal()
    assert run.recover() == ""


@pytest.mark.parametrize("policy", [THREE, WITNESSED, replace(THREE, mode=CommitMode.STRICT)])
def test_primary_moves_again_after_a_move_that_helped(policy: Policy) -> None:
    run = started(policy)
    move_from_hung_disk(run, "n1", "n2")
    run.wait(8)
    move_from_hung_disk(run, "n2", "n1")


def test_primary_stays_after_a_move_that_did_not_help() -> None:
    run = started()
    move_from_hung_disk(run, "n1", "n2")
    run.hang_disk("n2")
    run.wait(90)
    assert member(run, "n2").problem(run.now) and is_eligible(run, "n2")


@pytest.mark.parametrize("replicas", [("n2", "n3"), ("n2",)])
def test_shared_fault_moves_nothing_even_if_replicas_recover_first(
    replicas: tuple[str, ...],
) -> None:
    run = started()
    run.hang_disk("n1", run.now + 22 * SECOND)
    for name in replicas:
        run.hang_disk(name, run.now + 20 * SECOND)
    run.wait(5)
    assert not is_eligible(run, "n2")
    for _ in range(100):
        run.wait(0.2)
        assert is_eligible(run, "n1")
    assert commits_during(run, 2)


def test_wait_for_replicas_is_no_disk_fault() -> None:
    run = started(replace(WITNESSED, mode=CommitMode.STRICT))
    run.cut("log", "n1", "n2")
    run.wait(30)
    assert not member(run, "n1").flush.problem


def slow_disk(monitor: FlushMonitor, second: int) -> None:
    monitor.observed(second // 6, is_waiting=True)
    if second % 60 == 0:
        monitor.checked(None)


def blocked_log(monitor: FlushMonitor, second: int) -> None:
    monitor.observed(1, is_waiting=True)
    monitor.checked(None)


@pytest.mark.parametrize(
    ("evidence", "moves_at"),
    [
        (lambda monitor, second: None, 8),
        (lambda monitor, second: monitor.checked("I/O error"), 8),
        (blocked_log, 8),
        (lambda monitor, second: monitor.device_progressed(), 64),
        (slow_disk, None),
        # The log has its own volume, and the volume of the data hangs.
        (lambda monitor, second: monitor.observed(second, is_waiting=False), 71),
        (lambda monitor, second: monitor.checked(None), None),
    ],
)
def test_evidence(evidence: Callable[[FlushMonitor, int], None], moves_at: int | None) -> None:
    monitor = FlushMonitor()

    def moves(second: int) -> bool:
        monitor.advance(second * SECOND, 8 * SECOND, is_primary=True, has_successor=True)
        evidence(monitor, second)
        return monitor.should_move

    assert next(filter(moves, range(600)), None) == moves_at


def test_pause_of_the_machine_is_no_disk_fault() -> None:
    monitor = FlushMonitor()
    for now in (0, 100 * SECOND):
        monitor.advance(now, 8 * SECOND, is_primary=True, has_successor=True)
    assert not monitor.problem


@pytest.mark.ci
@pytest.mark.parametrize("mode", [CommitMode.SYNCHRONOUS, CommitMode.ASYNCHRONOUS])
def test_engine_replaces_a_primary_with_a_hung_disk_within_15_seconds(mode: CommitMode) -> None:
    later = Fault(at=32 * SECOND, kind="power_off", target="n3", duration=SECOND)
    scenario = Scenario(seed=1, groups=("replicas",), faults=(later,))
    world = DatabaseWorld(scenario, mode, SECOND if mode is CommitMode.ASYNCHRONOUS else 0)
    ledger, counts = world.site.ledger, []
    ledger.tolerates_loss = mode is CommitMode.ASYNCHRONOUS

    def set_disks(hang: bool) -> None:
        for server in world.site.servers.values():
            server.hangs = hang and server.primary

    world.scheduler.after(15 * SECOND, lambda: set_disks(True))
    for second in (17, 30):
        world.scheduler.after(second * SECOND, lambda: counts.append(len(ledger.acknowledged)))
    world.scheduler.after(31 * SECOND, lambda: set_disks(False))
    assert world.run().violations == ()
    assert 0 < counts[0] < counts[1]
