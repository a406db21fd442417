"""Members of a self-electing database, their reports and their choices."""

from typing import Any

from hamgr.databases.bootstrap.membership import (
    Choice,
    Observation,
    Phase,
    Report,
    SelfElectingMember,
    choose,
)
from hamgr.model.types import SECOND
from tests.simulator.following.membership import NODES


def report(node: str, phase: Phase = Phase.OUTSIDE, has: str = "", **fields: Any) -> Report:
    return Report(node=node, server=Observation(phase=phase, transactions=has, **fields))


def choice(own: Report, *peers: Report) -> Choice:
    return choose(NODES, own, {peer.node: peer for peer in peers})


def member(own: Report, *peers: Report) -> SelfElectingMember:
    result = SelfElectingMember(own.node, NODES, "run", -60 * SECOND)
    result.wanted = True
    result.observe(own.server)
    for peer in peers:
        result.receive(peer, 0)
    return result
