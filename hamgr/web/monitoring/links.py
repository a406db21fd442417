"""Reads the quality of the network and of ZooKeeper from the agents' counters."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from hamgr.control import LINKS, AgentStatus
from hamgr.model.types import NodeName

Link = tuple[NodeName, str]
"""A peer and the number of a ring."""


class LinkCounts(NamedTuple):
    """The heartbeats from one peer on one ring, since the agent started."""

    received: int
    lost: int


def link_counts(agent: AgentStatus) -> dict[Link, LinkCounts]:
    """Return the counts of each link on which a heartbeat has arrived."""
    lost = dict(_by_link(agent, "heartbeats", "lost"))
    received = _by_link(agent, LINKS, "received")
    return {link: LinkCounts(count, lost.get(link, 0)) for link, count in received}


def round_trips_s(agent: AgentStatus, peers: Mapping[NodeName, AgentStatus]) -> dict[Link, float]:
    """Return the round-trip time of each link that works in both directions.

    Each node reports the transit time of the latest heartbeat, which includes the difference of
    the two clocks. That difference cancels out in the sum, as in NTP (RFC 5905, section 8).
    """
    times = {}
    for (peer, ring), inbound_us in _by_link(agent, LINKS, "transit_us"):
        theirs = peers[peer].counters.get(LINKS, {}) if peer in peers else {}
        if (outbound_us := theirs.get(f"transit_us.{agent.node}.{ring}")) is not None:
            times[peer, ring] = max(0, inbound_us + outbound_us) / 1e6
    return times


def zookeeper_latency_s(agent: AgentStatus) -> float | None:
    """Return how long ZooKeeper took to answer the latest ping, or None if that is unknown."""
    ping_us = agent.counters.get("zookeeper", {}).get("ping_us")
    return None if ping_us is None else ping_us / 1e6


def _by_link(agent: AgentStatus, family: str, kind: str) -> Iterator[tuple[Link, int]]:
    for name, value in agent.counters.get(family, {}).items():
        if name.startswith(f"{kind}."):
            peer, _, ring = name.removeprefix(f"{kind}.").rpartition(".")
            yield (peer, ring), value
