"""Checks of the heartbeats that the agent receives on each ring."""

from collections.abc import Iterator

from hamgr.admin.doctor.finding import DoctorFinding, fault, note, ok, warning
from hamgr.control import AgentStatus
from hamgr.model.types import NodeName
from hamgr.status import peers

RINGS = "rings_last_minute"

# Thresholds for the fraction of lost heartbeats. A node is suspected after three consecutive losses
# on all rings. With one ring and a 100 ms interval, that happens by chance about once a day at 1%
# loss, and every 15 minutes at 5%.
LOSS_NOTE = 0.001
LOSS_WARNING = 0.01
LOSS_FAULT = 0.05

SAMPLE_MIN = 50
"""The minimum number of heartbeats for a meaningful loss rate."""


def reachable_peers(agent: AgentStatus) -> tuple[NodeName, ...]:
    """Return the other nodes that are currently reachable."""
    return tuple(peer.node for peer in peers.reachable_peers(agent))


def rings(agent: AgentStatus) -> Iterator[DoctorFinding]:
    """Check that the heartbeats have a redundant path."""
    if len(agent.rings.get(agent.node, ())) > 1:
        yield ok("cluster", "has more than one ring")
    else:
        yield note(
            "cluster",
            "there is only one ring, so one failed switch or cable can isolate a node",
            "give every node a second address, on a separate network and switch",
        )


def loss(agent: AgentStatus) -> Iterator[DoctorFinding]:
    """Check the heartbeat loss rate of the last minute on each ring."""
    counted = agent.counters.get(RINGS, {})
    for peer in peers.reachable_peers(agent):
        node = peer.node
        for ring in range(len(agent.rings.get(agent.node, ()))):
            if ring + 1 in peers.failed_rings(agent, peer):
                continue  # `requirements` reports this case.
            lost = counted.get(f"lost.{node}.{ring}", 0)
            sent = lost + counted.get(f"heard.{node}.{ring}", 0)
            if sent >= SAMPLE_MIN:
                yield _lost(f"{node}, ring {ring + 1}", lost, sent)


def _lost(where: str, lost: int, sent: int) -> DoctorFinding:
    share = lost / sent
    summary = f"{lost} of its {sent} heartbeats were lost in the last minute ({share:.1%})"
    remedy = (
        "look for errors, drops and a full queue on both interfaces (`ip -s link`) and at "
        "the switch, for a duplex mismatch, and for a firewall that limits rates"
    )
    if share >= LOSS_FAULT:
        return fault(where, summary, remedy)
    if share >= LOSS_WARNING:
        return warning(where, summary, remedy)
    return note(where, summary, remedy) if share >= LOSS_NOTE else ok(where, summary)
