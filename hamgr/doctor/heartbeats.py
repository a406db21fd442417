"""Checks of the heartbeats that the agent receives on each ring, and of the workers' reports."""

from collections.abc import Iterator

from hamgr.control import AgentStatus
from hamgr.doctor.finding import Finding, fault, note, ok, warning
from hamgr.model.snapshot import PeerView
from hamgr.model.types import SECOND, Duration, NodeName
from hamgr.status.datagrams import report_port_problems
from hamgr.status.model import ProblemCode

RINGS = "rings_last_minute"
LOSS_NOTE, LOSS_WARNING, LOSS_FAULT = 0.001, 0.01, 0.05
"""Thresholds for the fraction of lost heartbeats. A node is suspected after three consecutive
losses on all rings. With one ring and a 100 ms interval, that happens by chance about once a day at
1% loss, and every 15 minutes at 5%.
"""
SAMPLE_MIN = 50
"""The minimum number of heartbeats for a meaningful loss rate."""
FULL_MESH_MAX = 7
"""In a larger cluster, non-voters exchange heartbeats only with voters."""


def reachable_peers(agent: AgentStatus) -> tuple[NodeName, ...]:
    """Return the other nodes that are currently reachable."""
    peers = agent.snapshot.peers if agent.snapshot else ()
    return tuple(peer.node for peer in peers if _fresh(agent, peer.last_seen_ago))


def rings(agent: AgentStatus) -> Iterator[Finding]:
    """Check that heartbeats arrive from every other node on every ring."""
    count = len(agent.rings.get(agent.node, ()))
    for node in (spec.name for spec in agent.spec.nodes if spec.name != agent.node):
        if node not in reachable_peers(agent):
            yield _unreachable(agent, node)
            continue
        failed = _failed_rings(agent, node)
        for ring, ago in failed.items():
            yield fault(
                f"{node}, ring {ring + 1}",
                f"{_since(ago)} on this ring, although another ring works",
                f"check the interfaces, cables and switch between "
                f"{agent.rings[agent.node][ring]} and {agent.rings[node][ring]}, and that "
                "firewalls allow the UDP heartbeat port in both directions",
            )
        if not failed:
            yield ok(node, f"reachable on {'every ring' if count > 1 else 'the ring'}")
    if count == 1:
        yield note(
            "cluster",
            "there is only one ring, so one failed switch or cable can isolate a node",
            "give every node a second address, on a separate network and switch",
        )


def loss(agent: AgentStatus) -> Iterator[Finding]:
    """Check the heartbeat loss rate of the last minute on each ring."""
    counted = agent.counters.get(RINGS, {})
    for node in reachable_peers(agent):
        for ring in range(len(agent.rings.get(agent.node, ()))):
            if ring in _failed_rings(agent, node):
                continue  # `rings` reports this case.
            lost = counted.get(f"lost.{node}.{ring}", 0)
            sent = lost + counted.get(f"heard.{node}.{ring}", 0)
            if sent >= SAMPLE_MIN:
                yield _lost(f"{node}, ring {ring + 1}", lost, sent)


def database_reports(agent: AgentStatus) -> Iterator[Finding]:
    """Check that the database workers have their ports and accept their peers' datagrams."""
    for problem in report_port_problems(agent):
        yield fault(
            agent.node,
            problem.text,
            "stop the process that occupies the port, which `ss -uapn` shows"
            if problem.code is ProblemCode.REPORT_PORT_UNAVAILABLE
            else "give both nodes the same version of hamgr and the same key file",
        )


def _lost(where: str, lost: int, sent: int) -> Finding:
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


def _failed_rings(agent: AgentStatus, node: NodeName) -> dict[int, Duration | None]:
    """Return the rings (from 0) on which a node is unreachable, with its last heartbeat's age."""
    count = len(agent.rings.get(agent.node, ()))
    ago = _peer(agent, node).rings_ago + (None,) * count
    return {ring: ago[ring] for ring in range(count) if not _fresh(agent, ago[ring])}


def _peer(agent: AgentStatus, node: NodeName) -> PeerView:
    peers = agent.snapshot.peers if agent.snapshot else ()
    return next((peer for peer in peers if peer.node == node), PeerView(node=node))


def _unreachable(agent: AgentStatus, node: NodeName) -> Finding:
    plan = agent.snapshot.plan if agent.snapshot else None
    voting = plan.voters.voting if plan else agent.spec.voters
    both_non_voters = len(agent.spec.nodes) > FULL_MESH_MAX and not ({node, agent.node} & {*voting})
    if both_non_voters:
        return note(node, "sends no heartbeats to this node, which is normal between non-voters")
    return fault(
        node,
        f"{_since(_peer(agent, node).last_seen_ago)} on any ring",
        f"run `hamgr status` on {node} to see whether its agent is running, and here to see "
        f"dropped heartbeats; check that UDP reaches {', '.join(agent.rings.get(node, ()))}",
    )


def _fresh(agent: AgentStatus, ago: Duration | None) -> bool:
    return ago is not None and ago <= agent.spec.timing.failure_timeout


def _since(ago: Duration | None) -> str:
    return "no heartbeat ever arrived" if ago is None else f"no heartbeat for {ago / SECOND:.1f} s"
