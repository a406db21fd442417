"""Tests the crash guard on a model of a service that loses its data in a crash."""

import random
from unittest.mock import patch

import pytest

from hamgr.drivers.ocf.agent import OcfSettings
from hamgr.drivers.ocf.crashes import CrashGuard, is_guarded
from hamgr.drivers.settings import ServiceConfig
from hamgr.model.database.requests import RequestRefusedError
from hamgr.model.topology import ClusterTopology, ServiceLocations
from hamgr.model.types import ObservedState, ServiceAction
from tests.support.attributes import LocalAttributes

pytestmark = pytest.mark.quick


NODES = ("n1", "n2", "n3")


class DataLost(Exception):
    pass


def service(agent="redis", parameters=(), nodes=NODES, **fields):
    settings = OcfSettings(agent=f"ocf:heartbeat:{agent}", parameters=dict(parameters))
    return ServiceConfig(
        group="g", name="s", driver="ocf", settings=settings, nodes=nodes, promotable=True, **fields
    )


def simulate(seed):
    """Crash, demote and promote at random. Any action may be the first to notice a crash."""
    rng, guard = random.Random(seed), CrashGuard(service(), LocalAttributes())
    primary, intact = "", set()
    for _ in range(100):
        node, event = rng.choice(NODES), rng.choice(("crash", "follow", "follow", "change role"))
        if event == "crash":
            if action := rng.choice(("monitor", "probe", "demote", "")):
                ok = action != "monitor"
                guard.record_action(node, ServiceAction(action), ok, ObservedState.STOPPED)
                guard.record_action(node, ServiceAction.STOP, True, ObservedState.STOPPED)
            guard.record_action(node, ServiceAction.START, True, ObservedState.STARTED)
            intact.discard(node)
            primary = "" if node == primary else primary
        elif event == "follow" and primary not in ("", node):
            guard.record_following(node)
            intact.add(node)
        elif node == primary:
            guard.record_action(node, ServiceAction.DEMOTE, True, ObservedState.STARTED)
            primary = ""
        elif not primary and not guard.obstacle(node, NODES):
            if intact and node not in intact:
                raise DataLost
            guard.record_action(node, ServiceAction.PROMOTE, True, ObservedState.PROMOTED)
            primary = node
            intact.add(node)
        assert not all(guard.obstacle(each, NODES) for each in NODES)


def test_empty_instance_is_never_promoted_over_an_intact_one():
    for seed in range(50):
        simulate(seed)


@pytest.mark.parametrize("method", ["obstacle", "record_following"])
def test_mutant_is_detected(method):
    with patch.object(CrashGuard, method, lambda *_: ""), pytest.raises(DataLost):
        for seed in range(50):
            simulate(seed)


def test_only_the_crashed_primary_waits_for_an_absent_node_until_the_loss_is_accepted():
    guard = CrashGuard(service(), LocalAttributes())
    for node in NODES:
        guard.record_following(node)
    guard.record_action("n1", ServiceAction.PROMOTE, True, ObservedState.PROMOTED)
    online, locations = ("n1", "n2"), ServiceLocations(promoted=("n1",))
    topology = ClusterTopology(nodes=NODES, online=online, locate=lambda *_: locations)
    with pytest.raises(RequestRefusedError):
        guard.accept_loss("n2", topology)
    assert guard.locate(topology).promoted
    for node in online:
        guard.record_action(node, ServiceAction.PROBE, True, ObservedState.STOPPED)
    assert guard.obstacle("n1", online) and not guard.obstacle("n2", online)
    assert not guard.locate(topology).promoted
    guard.accept_loss("n1", topology)
    assert not guard.obstacle("n1", online)


def test_durable_and_unreplicated_services_are_not_guarded():
    assert is_guarded(service())
    assert not is_guarded(service("drbd"))
    assert not is_guarded(service(restart_primary=True))
    assert not is_guarded(service(nodes=("n1",)))
    assert not is_guarded(service(parameters={"wait_last_known_master": True}))
