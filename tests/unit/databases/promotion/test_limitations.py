"""Documented faults of the replication protocol. Each test states the correct behaviour."""

import pytest

from hamgr.databases.promotion import scoring
from hamgr.engine.inspect import snapshot
from hamgr.model.database.state import State
from hamgr.model.types import MILLISECOND, SECOND
from tests.simulator.database.world import GROUP, DatabaseWorld
from tests.simulator.scenario import Fault, Scenario
from tests.support.limitations import expect, known_limitation
from tests.unit.databases.promotion.situations import commits_during, member, started

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("opens", [True, pytest.param(False, marks=known_limitation("L38"))])
def test_member_catches_up_for_its_promotion_after_a_cold_start(opens: bool) -> None:
    run = started()
    run.cut("log", "n1", "n3")
    assert commits_during(run, 1)
    for name, each in run.site.servers.items():
        run.site.power_off(name)
        each.data.opens_at = 0 if opens else len(run.site.servers["n1"].data.log) + 1
    run.heal()
    run.wait(10)
    run.promote("n3")
    expect(commits_during(run, 20), "the member gets the missing log from another one")


@pytest.mark.parametrize("works", [True, pytest.param(False, marks=known_limitation("L165"))])
def test_restarted_replica_rejoins_whether_or_not_the_primarys_worker_works(works: bool) -> None:
    run = started()
    run.wait(2)
    if not works:
        run.remove_worker("n1")
    run.site.power_off("n2")
    assert commits_during(run, 20)
    expect(member(run, "n2").state() is State.STREAMING, "the replica streams again")


@pytest.mark.parametrize("waited_s", [3, pytest.param(0, marks=known_limitation("L64"))])
def test_promotions_use_different_timelines(waited_s: int) -> None:
    run = started()
    servers = run.site.servers
    run.promote("n2")
    while not servers["n2"].primary:
        assert run.now < 60 * SECOND
        run.tick()
    run.wait(waited_s)
    run.switch_off("n2")
    run.wait(3)
    run.promote("n3")
    assert commits_during(run, 20) and servers["n3"].primary
    expect(servers["n3"].data.timeline > servers["n2"].data.timeline, "the number is new")


@known_limitation("L70")
def test_candidate_that_gives_way_has_not_failed() -> None:
    cut = Fault(at=14 * SECOND, kind="crash", target="holder", duration=20 * SECOND)
    scenario = Scenario(seed=1, groups=("replicas",), faults=(cut,), fault_period=30 * SECOND)
    world = DatabaseWorld(scenario)
    slow, failures = [], []

    def stop_replay() -> None:
        """The lag begins so late that the successor's score does not show it yet."""
        slow.append(world.plan().groups[GROUP].successor.node)
        world.site.servers[slow[0]].replays = False

    def continue_replay() -> None:
        assert world.site.ledger.promotions == 2 and not world.site.servers[slow[0]].primary
        world.site.servers[slow[0]].replays = True

    def examine() -> None:
        assert scoring.score(world.site.nodes[slow[0]].member, world.now).value > 0
        (group,) = snapshot(world.hosts[slow[0]].agent.engine, world.now).groups
        failures.append(group.services[0].failures)

    world.scheduler.after(cut.at - 300 * MILLISECOND, stop_replay)
    world.scheduler.after(cut.at + 6 * SECOND, continue_replay)
    world.scheduler.after(cut.at + 18 * SECOND, examine)
    assert world.run().violations == () and failures
    expect(failures == [0], "no failure counts against the member")
