"""Problems and notes about the UDP ports of an agent and of its database workers."""

from collections.abc import Collection, Iterator, Mapping

from hamgr.control import AgentStatus
from hamgr.model.database.summary import Traffic
from hamgr.model.types import NodeName
from hamgr.status.formatting import plural
from hamgr.status.model import (
    Problem,
    ProblemCode,
    degraded,
)

RECENT_DROPS = "dropped_last_minute"
"""The agent's counters of dropped datagrams, keyed by "cause.peer"."""
_SETTLED_S = 75.0
"""How long after an agent's start its counters include the drops of that start."""
_MISMATCH_DROPS = {
    "key": "signed with a key that {node} does not have",
    "cluster": "addressed to a cluster with another name",
    "format": "in a wire format that version {version} does not support",
    "malformed": "authentic, but not a message that version {version} can decode",
}
"""Causes that persist until an operator corrects a node. They are reported as problems."""
_TRANSIENT_DROPS = {
    "foreign": "not in hamgr's format",
    "mac": "corrupted, forged, or addressed to another node",
    "repeated": "duplicated, reordered or replayed on the same ring",
    "stale": "outdated, which is normal after a restart and otherwise means a delay or replay",
}
"""Causes in the network or in other hosts. They are reported as notes."""


def heartbeat_port_problems(agent: AgentStatus) -> Iterator[Problem]:
    """Yield a problem for each peer whose agent does not match this one."""
    for is_problem, text in _drops(agent, agent.node, agent.counters.get(RECENT_DROPS, {})):
        if is_problem:
            yield degraded(ProblemCode.HEARTBEATS_DROPPED, agent.node, text)


def report_port_problems(agent: AgentStatus) -> Iterator[Problem]:
    """Yield a problem for each port that a worker cannot bind, and each peer that it refuses."""
    for worker, traffic in _workers(agent):
        if traffic.bind_error:
            yield degraded(
                ProblemCode.REPORT_PORT_UNAVAILABLE, agent.node, f"{worker} {traffic.bind_error}"
            )
        for is_problem, text in _drops(agent, worker, traffic.dropped, traffic.connected):
            if is_problem:
                yield degraded(ProblemCode.REPORTS_DROPPED, agent.node, text)


def drop_notes(agent: AgentStatus) -> Iterator[str]:
    """Yield a note for each count of dropped datagrams that is not a problem."""
    drops = [*_drops(agent, agent.node, agent.counters.get(RECENT_DROPS, {}))]
    for worker, traffic in _workers(agent):
        drops += _drops(agent, worker, traffic.dropped, traffic.connected)
    return (text for is_problem, text in drops if not is_problem)


def _workers(agent: AgentStatus) -> Iterator[tuple[str, Traffic]]:
    for group, services in agent.databases.items():
        for service, summary in services.items():
            yield f"the worker of {group}/{service} on {agent.node}", summary.traffic


def _drops(
    agent: AgentStatus,
    receiver: str,
    counters: Mapping[str, int],
    connected: Collection[NodeName] = (),
) -> Iterator[tuple[bool, str]]:
    """Yield for each counter whether it is a problem, and its description.

    A mismatch with a `connected` peer has been corrected, or the datagrams were forged.
    """
    for key, count in sorted(counters.items()):
        cause, _, peer = key.partition(".")
        datagrams = f"{plural(count, 'datagram')} from {peer or 'unknown addresses'}"
        summary = f"{receiver} dropped {datagrams} in the last minute"
        if cause == "stale" and agent.process.started_ago_s < _SETTLED_S:
            continue  # The peers send to the former process until they learn of this one.
        if cause == "source":
            yield False, f"{summary}, including any that overflowed the receive buffer"
        elif cause in _MISMATCH_DROPS:
            detail = _MISMATCH_DROPS[cause].format(node=agent.node, version=agent.process.version)
            yield peer not in connected, f"{summary}: {detail}"
        else:
            yield False, f"{summary}: {_TRANSIENT_DROPS.get(cause, cause)}"
