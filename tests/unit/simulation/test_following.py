"""Tests that a group follows a database that elects its primary itself (rule 30)."""

from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from hamgr.model.records import REQUESTS, Request
from hamgr.model.types import MILLISECOND, SECOND, RequestKind, RequestState
from tests.simulator.following import mutants
from tests.simulator.following.world import (
    GROUP,
    SERVICE,
    FollowingWorld,
    following_scenario,
    scripted,
)
from tests.simulator.hosts.operator_client import OperatorClient
from tests.simulator.hosts.session import SimulatedSession
from tests.simulator.scenario import Fault

pytestmark = pytest.mark.ci


def quiet_world(
    *faults: Fault, seconds: int = 5, nodes: int = 3, ensemble_inside: bool = True
) -> FollowingWorld:
    """Return a world whose primary is on n1 and on a network of its own."""
    scenario = replace(scripted(1, *faults, nodes=nodes), fault_period=seconds * SECOND)
    world = FollowingWorld(replace(scenario, ensemble_inside=ensemble_inside))
    world.database.spontaneous_elections, world.database.shares_network = 0, False
    world.at(3, lambda: world.database.elect("n1"))
    return world


def fault(kind: str, target: str, seconds: float = 0) -> Fault:
    return Fault(at=6 * SECOND + 1, kind=kind, target=target, duration=int(seconds * SECOND))


def run(world: FollowingWorld) -> list[tuple[int, str]]:
    """Run without violations, and return the additions of the VIP after the first fault."""
    assert world.run().violations == ()
    return [(at, node) for at, node in world.vip_additions if at > 6 * SECOND]


@pytest.mark.ci
def test_vip_follows_the_later_of_two_primaries_to_a_node_that_is_not_the_successor():
    world = quiet_world(nodes=4)

    def elect():
        successor = world.injector.find("successor")
        world.database.elect(next(n for n in ("n2", "n3") if n != successor), 4 * SECOND)

    world.at(6, elect)
    [(at, node)] = run(world)
    assert node == world.database.primary
    assert at < 6 * SECOND + 500 * MILLISECOND
    assert world.database.switchovers == []


def test_former_primary_loses_the_vip_at_once():
    world, holders = quiet_world(fault("zk_down", "")), []
    world.at(7, lambda: world.database.elect("n3", 4 * SECOND))
    world.at(7.5, lambda: holders.extend(world.vip_nodes()))
    run(world)
    assert holders == []


@pytest.mark.ci
def test_short_loss_of_the_lease_leaves_the_primary_where_it_is():
    # An election in a co-located ensemble can keep the node from rejoining for several seconds.
    world = quiet_world(fault("isolate", "n1", 1), ensemble_inside=False)
    assert [node for _, node in run(world)] == ["n1"]
    assert world.database.switchovers == []


@pytest.mark.ci
def test_lasting_loss_of_the_lease_moves_the_primary():
    world = quiet_world(fault("stall_agent", "n1"), seconds=8)
    [(at, node)] = run(world)
    assert [target for _, target in world.database.switchovers] == [node]
    assert at < 13 * SECOND


class RequestedWorld(FollowingWorld):
    """A world whose driver declares that the database elects only on request (30.10)."""

    def configuration(self):
        spec = super().configuration()
        services = tuple(replace(s, elects_on_request=True) for s in spec.groups[0].services)
        return replace(spec, groups=(replace(spec.groups[0], services=services),))


@pytest.mark.ci
@pytest.mark.parametrize(("kind", "is_quick"), [(RequestedWorld, True), (FollowingWorld, False)])
def test_holder_waits_for_no_election_that_the_database_does_not_hold(kind, is_quick):
    world = kind(replace(scripted(1, fault("crash", "holder")), fault_period=6 * SECOND))
    database, elect = world.database, world.database.elect

    def promote(node, switchover):
        if switchover and database.has_majority(node):
            elect(node)
            database._report()
        return node in database.terms

    database.elect, database.promote = lambda *_: None, promote
    assert (run(world)[0][0] < 9 * SECOND) == is_quick


def test_primary_comes_to_the_holder_without_zookeeper():
    world = quiet_world(fault("zk_down", ""), seconds=8)
    world.at(7, lambda: world.database.elect("n3"))
    [(at, node)] = run(world)
    assert (node, at < 13 * SECOND) == ("n1", True)


@pytest.mark.parametrize("kind", ["switchover", "drain", "carrier_lost"])
def test_deliberate_move_switches_over_at_once(kind):
    world = quiet_world(fault(kind, "n3" if kind == "switchover" else "n1"))
    for host in world.hosts.values():
        host.services.takes[GROUP, SERVICE, "promote"] = 300 * MILLISECOND
        host.services.takes[GROUP, SERVICE, "stop"] = SECOND  # A primary waits for the switchover.
    [(at, node)] = run(world)
    assert node == "n3" if kind == "switchover" else node != "n1"
    assert at < 7 * SECOND


@pytest.mark.parametrize("request_ms, plan_ms", [(0, 300), (250, 100), (900, 900)])
def test_switchover_succeeds_if_the_release_arrives_first(monkeypatch, request_ms, plan_ms):
    configuration = FollowingWorld.configuration

    def without_preparation(world):
        spec = configuration(world)
        services = tuple(replace(each, prepare_timeout=0) for each in spec.groups[0].services)
        return replace(spec, groups=(replace(spec.groups[0], services=services),))

    monkeypatch.setattr(FollowingWorld, "configuration", without_preparation)
    world = quiet_world()

    def delay(watch, role, duration):
        deliver, node = getattr(SimulatedSession, watch), world.injector.find(role)

        def delayed(session, *event):
            world.scheduler.after(duration * (session._node == node), deliver, session, *event)

        monkeypatch.setattr(SimulatedSession, watch, delayed)

    def request():
        # The successor reads the request either before the leader names the target, or late.
        delay("folder_changed", "leader", 50 * MILLISECOND)
        delay("record_changed", "successor", plan_ms * MILLISECOND)
        delay("folder_changed", "successor", request_ms * MILLISECOND)
        OperatorClient(world).submit(Request(id="", kind=RequestKind.SWITCHOVER, group=GROUP))

    world.at(4, lambda: world.database.elect(world.injector.find("leader")))
    world.at(6, request)
    [(at, node)] = run(world)
    assert node != world.injector.find("leader") and at < 8 * SECOND


def test_switchover_that_the_database_refuses_is_refused_and_the_vip_returns():
    world, states = quiet_world(fault("switchover", "n3")), []
    world.database.refuses_switchover = True
    world.at(7, lambda: states.append(world.ensemble.tree[f"{REQUESTS}/r1"].record.state))
    [(at, node)] = run(world)
    assert (node, at < 7 * SECOND, states) == ("n1", True, [RequestState.REFUSED])


def test_member_that_is_elected_during_a_failing_switchover_is_not_restarted():
    world = quiet_world(fault("switchover", "n3"))
    world.hosts["n3"].services.takes[GROUP, SERVICE, "promote"] = SECOND
    rates = world.hosts["n3"].services.failure_rates
    world.at(5, lambda: setattr(rates, "promote_fails", 1))
    world.at(6.5, lambda: (world.database.elect("n3"), setattr(rates, "promote_fails", 0)))
    assert [node for _, node in run(world)] == ["n3"]


@pytest.mark.parametrize(
    "seed", [5, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(6, 30))]
)
def test_random_faults_violate_nothing(seed):
    assert FollowingWorld(following_scenario(seed)).run().violations == ()


TWO_PRIMARIES = test_vip_follows_the_later_of_two_primaries_to_a_node_that_is_not_the_successor
DETECTED_BY = {
    mutants.former_primary_keeps_vip: test_primary_comes_to_the_holder_without_zookeeper,
    mutants.former_primary_is_restarted: test_former_primary_loses_the_vip_at_once,
    mutants.higher_term_ignored: test_former_primary_loses_the_vip_at_once,
    mutants.leader_does_not_follow: TWO_PRIMARIES,
    mutants.leader_undoes_switchover: lambda: test_deliberate_move_switches_over_at_once(
        "switchover"
    ),
    mutants.no_switchover_without_lease: test_lasting_loss_of_the_lease_moves_the_primary,
    mutants.switchover_without_delay: test_short_loss_of_the_lease_leaves_the_primary_where_it_is,
}


@pytest.mark.parametrize("mutant", DETECTED_BY, ids=lambda mutant: mutant.__name__)
def test_mutant_is_detected(mutant):
    with ExitStack() as stack:
        mutant(stack)
        with pytest.raises((AssertionError, ValueError)):
            DETECTED_BY[mutant]()
