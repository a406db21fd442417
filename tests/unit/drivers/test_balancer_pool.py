"""The desired backends of a load balancer, their weights, and the wait for draining (rule 11.6)."""

import asyncio
import random
from itertools import pairwise

import pytest

from hamgr.drivers import draining
from hamgr.drivers.balancer.pool import BackendGroupState, desired_backends, replica_lags
from hamgr.drivers.balancer.settings import Backends
from hamgr.drivers.balancer.weights import Weights
from hamgr.drivers.settings import BackendGroup, ServiceConfig
from hamgr.model.database.state import State
from hamgr.model.database.summary import MemberSummary, Summary
from hamgr.model.effects import RunService
from hamgr.model.topology import ClusterTopology, Instance
from hamgr.model.types import SECOND, ServiceAction
from tests.support.attributes import LocalAttributes

pytestmark = pytest.mark.quick


NODES = ("n1", "n2", "n3")
ADDRESSES = {name: (f"10.0.0.{name[1]}", f"10.1.0.{name[1]}") for name in NODES}
UP = {name: Instance(node=name, up=True) for name in NODES}
IDLE = {name: Instance(node=name) for name in NODES}


def desired(role, instances, previous=NODES, *, limit=None, quorate=True, **observed):
    group = BackendGroup(name="app", addresses=ADDRESSES, clone=role == "instances")
    backends = Backends(group="app", role=role, port=80, max_lag_bytes=limit)
    observation = BackendGroupState(is_quorate=quorate, instances=tuple(instances), **observed)
    return " ".join(
        each.desired for each in desired_backends(backends, group, observation, previous)
    )


def holder(node, epoch=1, up=True):
    return Instance(node=node, up=up, epoch=epoch)


def test_stopping_instance_is_drained_and_a_dead_one_is_closed():
    assert desired("instances", [UP["n1"], IDLE["n2"]]) == "active drain close"


def test_instance_that_fails_requests_leaves_unless_all_do():
    assert desired("instances", UP.values(), failing=("n2",)) == "active drain active"
    assert desired("instances", UP.values(), failing=NODES) == "active active active"
    assert desired("instances", [UP["n1"], IDLE["n2"]], failing=("n1",)) == "active drain close"


def test_fault_of_all_instances_does_not_readmit_a_broken_one():
    assert desired("instances", UP.values(), unverified=NODES) == "active active active"
    pool = desired("instances", UP.values(), unverified=("n2",), failing=NODES)
    assert pool == "active drain active"


def test_even_the_last_instance_is_not_used_without_its_files():
    assert desired("instances", UP.values(), forbidden=NODES) == "drain drain drain"
    assert desired("instances", [UP["n1"]], quorate=False, forbidden=("n1",)).startswith("drain")


@pytest.mark.parametrize("cause", [{"is_closed": True}, {"forbidden": ("n1",)}])
def test_only_server_finishes_its_requests_when_it_leaves_the_pool(cause):
    assert desired("primary", [holder("n1")], **cause) == "drain close close"


def test_instance_with_a_stale_configuration_is_used_only_if_it_is_the_last():
    stale = Instance(node="n2", up=True, is_stale=True)
    assert desired("instances", [UP["n1"], stale]) == "active drain close"
    assert desired("instances", [IDLE["n1"], stale]) == "drain active close"


@pytest.mark.parametrize("role", ["instances", "primary", "replicas"])
def test_missing_status_keeps_the_pool(role):
    assert desired(role, [], ["n2"], quorate=False) == "drain active drain"


@pytest.mark.parametrize("evidence", [{"quorate": False}, {"in_maintenance": True}])
def test_unreachable_node_stays_if_it_may_be_alive(evidence):
    assert desired("instances", [UP["n1"]], ["n2"], **evidence) == "active active drain"


@pytest.mark.parametrize("previous", [NODES, None])
def test_last_instances_stay_although_they_are_unreachable(previous):
    assert desired("instances", [IDLE["n1"]], previous) == "drain active active"


def test_dead_primary_leaves_the_pool_even_if_it_is_the_last():
    assert desired("primary", [IDLE["n2"], IDLE["n3"]], ["n1"]) == "close drain drain"


@pytest.mark.parametrize("quorate", [True, False])
@pytest.mark.parametrize("former", [[], [holder("n1")]])
def test_new_primary_replaces_the_former_one(quorate, former):
    instances = [*former, holder("n2", 2)]
    assert desired("primary", instances, ["n1"], quorate=quorate) == "close active close"


def test_former_primary_leaves_before_the_new_one_is_up():
    instances = [holder("n1"), holder("n2", 2, up=False)]
    assert "active" not in desired("primary", instances, ["n1"])


def test_primary_gets_no_traffic_before_it_is_up():
    assert desired("primary", [holder("n1", up=False)], None) == "drain close close"


def test_replicas_exclude_the_primary_and_leaving_or_broken_nodes():
    for other in (Instance(node="n3", leaving=True), Instance(node="n3", eligible=False)):
        assert desired("replicas", [holder("n1"), IDLE["n2"], other]) == "drain active drain"


@pytest.mark.parametrize(
    "lags, previous, expected",
    [
        ({"n2": 100, "n3": 101}, NODES, "drain active drain"),
        ({"n2": 50, "n3": 51}, (), "drain active drain"),
        ({"n2": 0}, NODES, "drain active drain"),
        ({"n2": 0, "n3": None}, NODES, "drain active drain"),
        ({"n2": None, "n3": None}, ["n3"], "drain drain active"),
        ({"n2": 999, "n3": 999}, NODES, "drain drain drain"),
    ],
)
def test_replicas_must_be_within_the_lag(lags, previous, expected):
    instances = [holder("n1"), IDLE["n2"], IDLE["n3"]]
    assert desired("replicas", instances, previous, limit=100, lags=lags) == expected


def test_lags_are_known_only_for_streaming_replicas_of_a_primary():
    group = BackendGroup(name="app", addresses=ADDRESSES)
    other = next(state for state in State if state not in (State.PRIMARY, State.STREAMING))
    states = zip(NODES, (State.PRIMARY, State.STREAMING, other), strict=True)
    members = tuple(MemberSummary(node=node, state=state, lag=7) for node, state in states)
    assert replica_lags(Summary(members=members), group) == {"n2": 7}
    for summary in (None, Summary(members=members[1:])):
        assert replica_lags(summary, group) == dict.fromkeys(NODES)


def test_backends_use_the_chosen_ring_or_fixed_addresses():
    group = BackendGroup(name="app", addresses=ADDRESSES, clone=True)
    first, *_ = desired_backends(
        Backends(group="app", port=80, ring=2), group, BackendGroupState(), None
    )
    (fixed,) = desired_backends(
        Backends(addresses=("[fd00::1]:81",)), None, BackendGroupState(), ()
    )
    assert (first.endpoint, fixed.host, fixed.is_active) == ("10.1.0.1:80", "fd00::1", True)


def weight_history(latency_s, rounds=200):
    """Return the weights after each round. `latency_s` gets a backend and its share of traffic."""
    weights, history = Weights(), []
    for _ in range(rounds):
        total = sum(map(weights.of, NODES))
        weights.add({name: latency_s(name, weights.of(name) / total) for name in NODES})
        history.append(tuple(map(weights.of, NODES)))
    return history


def changes(history):
    return sum(before != after for before, after in pairwise(history))


def test_weights_settle_despite_noise_and_outliers():
    dice, delays = random.Random(1), {"n1": 0.005, "n2": 0.020, "n3": 0.080}

    def noisy(name, share):
        return delays[name] * dice.uniform(0.9, 1.1) + (dice.random() < 0.03)

    history = weight_history(noisy)
    mean = sum(w * d for w, d in zip(history[-1], delays.values(), strict=True)) / sum(history[-1])
    assert mean < 0.6 * sum(delays.values()) / 3
    assert changes(history[40:]) <= 2


def test_weights_do_not_oscillate_when_traffic_slows_a_backend():
    capacity = {"n1": 0.8, "n2": 0.5, "n3": 0.4}
    history = weight_history(lambda name, share: 0.01 / max(capacity[name] - share, 0.01))
    assert changes(history[100:]) == 0 and history[-1][0] > history[-1][2]


def test_tiny_differences_do_not_change_the_weights():
    delays = {"n1": 0.0002, "n2": 0.0004, "n3": 0.0006}
    assert set(weight_history(lambda name, share: delays[name])) == {(100, 100, 100)}


class Drain:
    """The node n1 with the group `app`, for which n2 runs a balancer that still uses n1."""

    def __init__(self):
        self.attributes, self.reachable, self.quorate = LocalAttributes(), NODES, True
        group = BackendGroup(name="app", addresses=ADDRESSES, drain_timeout=600 * SECOND)
        balancer = ServiceConfig(
            group="lb", name="web", driver="", settings=None, nodes=NODES, backend_group=group
        )
        self.draining = draining.Draining("n1", self.attributes, self.topology)
        self.draining.configure([balancer])
        self.use("n1", "n2")

    def use(self, *nodes):
        draining.publish(self.attributes, "n2", ("lb", "web"), nodes)

    def topology(self):
        return ClusterTopology(
            nodes=NODES,
            online=NODES,
            reachable=self.reachable,
            quorate=self.quorate,
            instances=lambda group: (),
        )


def effect(action="demote", epoch=1, planned=True, timeout=3600 * SECOND):
    return RunService(
        run=1,
        group="app",
        service="s",
        action=ServiceAction(action),
        epoch=epoch,
        planned=planned,
        timeout=timeout,
    )


@pytest.mark.parametrize(
    "release",
    [
        lambda drain: drain.use("n2"),
        lambda drain: setattr(drain, "reachable", ("n3",)),
        lambda drain: setattr(drain, "quorate", False),
    ],
    ids=["drained", "balancer is dead", "lease is lost"],
)
def test_stop_waits_for_the_balancer(release):
    async def scenario():
        drain = Drain()
        waiting = asyncio.create_task(drain.draining.wait(effect(), lambda: False))
        await asyncio.sleep(3 * draining.POLL_S)
        assert not waiting.done()
        release(drain)
        await waiting

    asyncio.run(scenario())


def test_stuck_balancer_leaves_time_for_the_stop():
    asyncio.run(Drain().draining.wait(effect(timeout=SECOND // 5), lambda: False))


@pytest.mark.parametrize(
    "kind, action, expected",
    [
        ({"promotable": True}, effect(), True),
        ({"promotable": True}, effect(planned=False), False),
        ({"promotable": True}, effect(epoch=0), False),
        ({"promotable": True}, effect("stop", epoch=0, planned=False), True),
        ({"clone": True}, effect("stop", epoch=0, planned=False), True),
        ({"clone": True}, effect("probe", epoch=0), False),
    ],
)
def test_only_orderly_stops_are_drained(kind, action, expected):
    service = ServiceConfig(group="app", name="s", driver="", settings=None, **kind)
    assert Drain().draining.applies(service, action) is expected
