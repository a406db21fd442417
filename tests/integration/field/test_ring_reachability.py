"""A holder that keeps carrier but loses the VIP's network gives up the group."""

import time
from collections.abc import Iterator

import pytest

from hamgr.model.types import SECOND
from tests.integration.field.support import INTERVAL, WAIT_S, active_nodes, field_lab, wait_until
from tests.lab import netns, network
from tests.lab.lab import Lab
from tests.lab.spec import SWITCH, namespace

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with field_lab("ring") as lab:
        yield lab


def set_forwarding(lab: Lab, on: bool, *nodes: str) -> None:
    """Attach the nodes' ports on ring 1 to the switch, or detach them. Carrier is not affected."""
    master = "master br1" if on else "nomaster"
    script = "\n".join(f"link set {network.port(node, 1)} {master}" for node in nodes)
    netns.run("ip", "-n", namespace(lab.spec.name, SWITCH), "-batch", "-", script=script)


def is_eligible(lab: Lab, node: str) -> bool:
    return bool(lab.nodes[node].status()["snapshot"]["groups"][0]["eligible"])


def test_holder_that_is_isolated_on_the_ring_of_the_vip_steps_down(lab: Lab):
    (holder,) = active_nodes(lab, "app")
    with lab.probe() as client:
        client.wait_served(WAIT_S)
        set_forwarding(lab, False, holder)
        try:
            client.wait_served(WAIT_S, other_than=[holder])
            assert not is_eligible(lab, holder)
        finally:
            set_forwarding(lab, True, holder)
    wait_until(lambda: is_eligible(lab, holder), "the former holder is eligible again")
    lab.wait_settled()


def test_ring_that_fails_for_all_nodes_moves_nothing(lab: Lab):
    holders = active_nodes(lab, "app")
    set_forwarding(lab, False, *lab.spec.members)
    try:
        until = time.monotonic() + 20 * INTERVAL / SECOND
        while time.monotonic() < until:
            assert all(is_eligible(lab, node) for node in lab.spec.members)
            time.sleep(0.2)
    finally:
        set_forwarding(lab, True, *lab.spec.members)
    lab.wait_settled()
    assert active_nodes(lab, "app") == holders


def test_brief_loss_of_reception_moves_the_group_once(lab: Lab):
    (holder,) = active_nodes(lab, "app")
    with lab.watch() as watcher:
        lab.drop_inbound(holder)
        wait_until(
            lambda: all(
                peer["suspected"] for peer in lab.nodes[holder].status()["snapshot"]["peers"]
            ),
            "the holder suspects all peers",
        )
        lab.heal()
        tenures = watcher.tenures(lab.spec.vips_of("app")[0])
    assert len(tenures) == 2
