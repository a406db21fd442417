"""When an unreachable VIP moves its group, in a simulation of three nodes."""

import pytest

from hamgr.drivers.checks.reachability import ProbedGroup, Reachability
from hamgr.model.probes import ProbeKind, Target

pytestmark = pytest.mark.quick


NODES = ("n1", "n2", "n3")


def moves(answers, linked=lambda a, b: True, kind=ProbeKind.ARP, probing=NODES):
    """Return the times of the moves within five minutes. Each goes to the next node."""
    target = Target(kind=kind, group="app", host="10.0.0.100")
    nodes, times = {node: Reachability(node) for node in NODES}, []
    for now in range(300):
        holder, epoch = NODES[len(times) % 3], len(times) + 1
        placement = ProbedGroup(holder, epoch, tuple(node for node in NODES if node != holder))
        for node in (node for node in placement.observers if node in probing):
            own = nodes[node]
            if answers(node, holder, now):
                own.passed([target])
                continue
            reaches = tuple(peer for peer, _ in own.complaints(epoch, now) if linked(node, peer))
            complaint = own.failed(target, placement, "10.0.0.1", reaches, 10, now)
            for peer in set(NODES) - {node}:
                nodes[peer].receive(node, complaint, now)
        if nodes[holder].exclusion(placement, NODES, now):
            times.append(now)
    return times


@pytest.mark.parametrize("kind", [ProbeKind.ARP, ProbeKind.PING])
def test_fault_that_follows_the_vip_moves_it_once(kind):
    assert moves(lambda node, holder, now: now < 20, kind=kind) == [31]


def test_later_fault_moves_the_group_again():
    assert moves(lambda node, holder, now: holder != ("n1" if now < 100 else "n2")) == [11, 111]


def test_inconclusive_failures_move_nothing():
    assert not moves(lambda node, holder, now: now % 9 == 0), "not sustained"
    assert not moves(lambda node, holder, now: node == "n2"), "one observer is partitioned"
    assert not moves(lambda *_: False, linked=lambda a, b: False), "the whole network is down"
    assert not moves(lambda *_: False, linked=lambda a, b: a < b), "a link works one way"
    assert not moves(lambda *_: False, probing=["n2"]), "a result is unknown"
    assert not moves(lambda *_: False, kind=ProbeKind.PING), "a firewall forbids pings"


@pytest.mark.parametrize(
    ("kind", "members", "peer_complains", "excluded"),
    [
        (ProbeKind.ARP, NODES, False, range(10, 29)),
        (ProbeKind.ARP, NODES, True, ()),
        (ProbeKind.ARP, ("n1", "n2"), False, ()),
        (ProbeKind.PING, NODES, False, ()),
    ],
)
def test_observer_that_alone_is_partitioned_cannot_take_over(
    kind, members, peer_complains, excluded
):
    own, target = Reachability("n2"), Target(kind=kind, group="app", host="10.0.0.100")
    placement = ProbedGroup("n1", 1, ("n2", "n3"))
    for now in range(60):
        if now < 20:
            complaint = own.failed(target, placement, "10.0.0.2", (), 10, now)
            if peer_complains:
                own.receive("n3", complaint, now)
        assert bool(own.exclusion(placement, members, now)) == (now in excluded), now
