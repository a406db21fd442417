"""Members of a self-electing database, their reports and their choices."""

from typing import Any

from hamgr.databases.bootstrap.membership import (
    BootstrapObservation,
    BootstrapReport,
    Choice,
    SelfElectingMember,
    ServerPhase,
    choose,
)
from hamgr.model.types import SECOND
from tests.simulator.following.membership import NODES


def report(
    node: str, phase: ServerPhase = ServerPhase.OUTSIDE, has: str = "", **fields: Any
) -> BootstrapReport:
    return BootstrapReport(
        node=node, server=BootstrapObservation(phase=phase, transactions=has, **fields)
    )


def choice(own: BootstrapReport, *peers: BootstrapReport) -> Choice:
    return choose(NODES, own, {peer.node: peer for peer in peers})


def member(own: BootstrapReport, *peers: BootstrapReport) -> SelfElectingMember:
    result = SelfElectingMember(own.node, NODES, "run", -60 * SECOND)
    result.wanted = True
    result.observe(own.server)
    for peer in peers:
        result.receive(peer, 0)
    return result
