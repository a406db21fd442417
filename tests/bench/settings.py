"""The systems, heartbeat intervals and lab topologies that the benchmark compares."""

import os

from msgspec import Struct

from hamgr.lab.spec import LabSpec
from hamgr.model.types import MILLISECOND, SECOND, Duration

HAMGR, KEEPALIVED = "hamgr", "keepalived"
HIGHEST, SECOND_RING = "keepalived-254", "keepalived-ring2"
"""Keepalived variants that are reported but not used for limits. The first has the priorities that
give the fastest failover. The second advertises on ring 2 and tracks the VIP's interface.
"""


class Topology(Struct, frozen=True, kw_only=True):
    """The lab topology that a scenario needs."""

    nodes: int = 3
    rings: int = 1
    witnesses: int = 0
    non_members: int = 0
    """Nodes that only run a ZooKeeper server."""


class Setting(Struct, frozen=True, kw_only=True):
    """A system under test and its configuration."""

    system: str
    interval: Duration
    """Time between heartbeats, or Keepalived's advert_int."""
    priorities: tuple[int, ...] = (110, 100, 90)
    """VRRP priorities, in node order."""
    advert_ring: int = 1
    """The ring for VRRP advertisements. hamgr sends heartbeats on all rings."""

    @property
    def interval_ms(self) -> float:
        """The interval in milliseconds."""
        return self.interval / MILLISECOND

    def __str__(self) -> str:
        return f"{self.system} at {self.interval_ms:g} ms"

    def spec(self, topology: Topology) -> LabSpec:
        """Return the lab specification. Labs for Keepalived run no agents and no ZooKeeper."""
        is_hamgr = self.system == HAMGR
        return LabSpec(
            name=f"bench{os.getpid()}",
            nodes=topology.nodes,
            rings=topology.rings,
            witnesses=topology.witnesses,
            non_members=topology.non_members,
            interval=self.interval,
            agents=is_hamgr,
            zookeeper=is_hamgr,
            secure=is_hamgr,
            durable=is_hamgr,
        )


SHORT, DEFAULT, LONG = 20 * MILLISECOND, 100 * MILLISECOND, SECOND
"""The default interval is 100 ms for hamgr and 1 s for Keepalived."""

SETTINGS = (
    Setting(system=HAMGR, interval=DEFAULT),
    Setting(system=KEEPALIVED, interval=DEFAULT),
    Setting(system=HAMGR, interval=SHORT),
    Setting(system=KEEPALIVED, interval=SHORT),
    Setting(system=KEEPALIVED, interval=LONG),
    *(
        Setting(system=HIGHEST, interval=interval, priorities=(254, 253, 252))
        for interval in (DEFAULT, SHORT)
    ),
    Setting(system=SECOND_RING, interval=DEFAULT, advert_ring=2),
)
"""In execution order. Settings that are compared run consecutively, under similar load."""
