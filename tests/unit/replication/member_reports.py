"""Members of a self-electing database, their reports and their choices."""

from hamgr.model.types import SECOND
from hamgr.replication.membership import Member, Observation, Phase, Report, choose
from tests.simulator.following.membership import NODES


def report(node, phase=Phase.OUTSIDE, has="", **fields):
    return Report(node=node, server=Observation(phase=phase, transactions=has, **fields))


def choice(own, *peers):
    return choose(NODES, own, {peer.node: peer for peer in peers})


def member(own, *peers):
    result = Member(own.node, NODES, "run", -60 * SECOND)
    result.wanted = True
    result.observe(own.server)
    for peer in peers:
        result.receive(peer, 0)
    return result
