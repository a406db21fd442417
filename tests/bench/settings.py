"""The systems, heartbeat intervals and lab topologies that the benchmark compares."""

import os
from collections.abc import Collection

from msgspec import Struct

from hamgr.model.types import MILLISECOND, SECOND, Duration
from tests.lab.spec import LabSpec

HAMGR, KEEPALIVED = "hamgr", "keepalived"
TUNED, SECOND_RING = "keepalived-tuned", "keepalived-ring2"
"""Keepalived variants. The first has priorities that make its skew time negligible. The second
advertises on ring 2 and tracks the VIP's interface. All variants run at real-time priority.
"""
PACEMAKER, PACEMAKER_TUNED = "pacemaker", "pacemaker-tuned"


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
    """Time between heartbeats, Keepalived's advert_int, or Corosync's token timeout."""
    priorities: tuple[int, ...] = (110, 100, 90)
    """VRRP priorities, in node order."""
    advert_ring: int = 1
    """The ring for VRRP advertisements. hamgr sends heartbeats on all rings."""

    @property
    def interval_ms(self) -> float:
        """The interval in milliseconds."""
        return self.interval / MILLISECOND

    @property
    def is_pacemaker(self) -> bool:
        """Whether the system is a variant of Pacemaker."""
        return self.system in (PACEMAKER, PACEMAKER_TUNED)

    @property
    def name(self) -> str:
        """The name that selects this setting in `--systems`, as in "hamgr@100"."""
        return f"{self.system}@{self.interval_ms:g}"

    def __str__(self) -> str:
        return f"{self.system} at {self.interval_ms:g} ms"

    def spec(self, topology: Topology) -> LabSpec:
        """Return the lab specification. Labs for the peers run no agents and no ZooKeeper."""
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
HALF = DEFAULT // 2
"""hamgr's interval in the comparison with tuned Keepalived at DEFAULT."""
SHORTEST = 10 * MILLISECOND
"""The shortest interval that VRRPv3 can express."""
DEFAULT_TOKEN, TUNED_TOKEN = 3 * SECOND, 300 * MILLISECOND
TUNED_PRIORITIES = (254, 244, 234)
HAMGR_HALF = Setting(system=HAMGR, interval=HALF)
TUNED_DEFAULT = Setting(system=TUNED, interval=DEFAULT, priorities=TUNED_PRIORITIES)

SETTINGS = (
    Setting(system=HAMGR, interval=DEFAULT),
    Setting(system=KEEPALIVED, interval=DEFAULT),
    TUNED_DEFAULT,
    HAMGR_HALF,
    Setting(system=HAMGR, interval=SHORT),
    Setting(system=KEEPALIVED, interval=SHORT),
    Setting(system=KEEPALIVED, interval=LONG),
    Setting(system=HAMGR, interval=SHORTEST),
    Setting(system=TUNED, interval=SHORTEST, priorities=TUNED_PRIORITIES),
    Setting(system=SECOND_RING, interval=DEFAULT, advert_ring=2),
    Setting(system=PACEMAKER, interval=DEFAULT_TOKEN),
    Setting(system=PACEMAKER_TUNED, interval=TUNED_TOKEN),
)
"""In execution order. Settings that are compared run consecutively, under similar load."""


def select_settings(names: Collection[str]) -> tuple[Setting, ...]:
    """Return the named settings in execution order, or all settings if `names` is empty.

    A name without an interval selects all settings of that system. Raises ValueError if a name is
    unknown.
    """
    known = {name for setting in SETTINGS for name in (setting.name, setting.system)}
    if unknown := set(names) - known:
        raise ValueError(
            f"unknown system {', '.join(sorted(unknown))}; "
            f"choose from {', '.join(setting.name for setting in SETTINGS)}"
        )
    return tuple(
        setting
        for setting in SETTINGS
        if not names or setting.name in names or setting.system in names
    )
