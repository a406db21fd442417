"""Handwritten fault sequences that random generation is unlikely to produce.

Most incidents target one protocol rule; mutants.py lists the incidents that detect each mutant.
Step times are in milliseconds from the start of the incident and vary randomly in every run.
"""

import random
from typing import NamedTuple

from hamgr.model.types import MILLISECOND, Instant
from tests.simulator.scenario import Fault


class Step(NamedTuple):
    """One fault of an incident."""

    at_ms: int
    kind: str
    target: str = ""
    peer: str = ""
    for_ms: int = 0
    amount: float = 0.0
    when: str = ""


class Incident(NamedTuple):
    """A sequence of faults and the kind of cluster that it needs."""

    steps: tuple[Step, ...]
    nodes: int = 3
    nodes_max: int = 5
    rings: int = 0
    """With 0, the number is chosen at random."""
    groups: tuple[str, ...] = ()
    """If empty, the groups are chosen at random."""
    inside: bool | None = None
    """Whether ZooKeeper runs on the nodes. With None, this is chosen at random."""
    constraint: str | None = None
    """See `Scenario.constraint`. With None, it is chosen at random."""
    drift_ppm: int = 0


BIND_ROLES = Step(0, "bind_roles")
HOLDER, SUCCESSOR, VOTER = "@holder", "@successor", "@voter"

INCIDENTS: dict[str, Incident] = {
    # The voter suspects the holder, restarts, and has forgotten the suspicion.
    "voter-restarts": Incident(
        (
            BIND_ROLES,
            Step(5, "cut", HOLDER, VOTER, 440),
            Step(300, "cut", HOLDER, SUCCESSOR, 2500),
            Step(400, "kill_agent", VOTER, "", 20),
            Step(400, "cut", VOTER, SUCCESSOR, 500),
        ),
        inside=False,
    ),
    # The successor misses the plans while a voter leaves and returns on its side of a partition.
    "voter-returns-during-fallback": Incident(
        (
            BIND_ROLES,
            Step(5, "stop_agent", VOTER, for_ms=1500),
            Step(500, "cut_both", HOLDER, VOTER, 8000),
            Step(1000, "zk_cut", SUCCESSOR, "", 8000),
            Step(1000, "zk_cut", HOLDER, "", 3000),
            Step(4500, "cut_both", HOLDER, SUCCESSOR, 3000),
        ),
        nodes_max=3,
        inside=False,
    ),
    # The holder of two remaining voters loses its last acker, in either direction and for good.
    "last-acker-fails": Incident(
        (
            BIND_ROLES,
            Step(5, "crash", VOTER, "", 7000),
            Step(1500, "cut", SUCCESSOR, HOLDER, 250),
            Step(3500, "cut", HOLDER, SUCCESSOR, 900),
            Step(6500, "crash", SUCCESSOR, "", 1500),
        ),
        nodes_max=3,
        inside=False,
    ),
    # The same, but with enough delay for the old suspicion to stop counting.
    "voter-restarts-later": Incident(
        (
            BIND_ROLES,
            Step(10, "cut", HOLDER, VOTER, 480),
            Step(430, "kill_agent", VOTER),
            Step(430, "cut", VOTER, SUCCESSOR, 6000),
            Step(2600, "cut", HOLDER, SUCCESSOR, 2500),
        ),
        inside=False,
    ),
    # Five nodes, of which some have crashed or left and count as suspecting the holder.
    "successor-isolated-with-dead-voters": Incident(
        (
            BIND_ROLES,
            Step(5, "stop_agent", "@voter", for_ms=9000),
            Step(900, "crash", "@voter2", "", 9000),
            Step(1000, "zk_cut", SUCCESSOR, "", 6000),
            Step(3500, "cut_both", SUCCESSOR, VOTER, 4000),
            Step(3500, "cut_both", SUCCESSOR, "@voter3", 4000),
            Step(3520, "cut_both", SUCCESSOR, HOLDER, 4000),
            Step(3800, "cut_both", HOLDER, "@voter3", 3000),
        ),
        nodes=5,
        inside=False,
    ),
    "successor-cut-from-three": Incident(
        (
            BIND_ROLES,
            Step(5, "zk_cut", SUCCESSOR, "", 6000),
            Step(1500, "cut_both", SUCCESSOR, HOLDER, 4000),
            Step(1510, "cut_both", SUCCESSOR, VOTER, 4000),
            Step(1520, "cut_both", SUCCESSOR, "@voter2", 4000),
            Step(1900, "cut_both", HOLDER, "@voter3", 3000),
            Step(1910, "cut_both", HOLDER, VOTER, 3000),
            Step(2600, "stop_agent", VOTER, "", 5000),
        ),
        nodes=5,
        inside=False,
    ),
    # The voter suspects the holder and reaches it again, but the successor does not learn that.
    "suspected-holder-reachable-again": Incident(
        (
            BIND_ROLES,
            Step(5, "cut", HOLDER, VOTER, 380),
            Step(150, "cut", HOLDER, SUCCESSOR, 2500),
            Step(395, "cut", VOTER, SUCCESSOR, 350),
        ),
        inside=False,
    ),
    # The successor is replaced while it cannot read the plan. Then the holder is isolated.
    "successor-misses-its-replacement": Incident(
        (
            BIND_ROLES,
            Step(5, "zk_cut", SUCCESSOR, "", 7000),
            Step(60, "standby", SUCCESSOR),
            Step(2500, "isolate", HOLDER, "", 2500),
            Step(7500, "resume", SUCCESSOR),
        ),
        inside=False,
    ),
    # The agent stalls just after it goes online. The deadman must have the shorter deadline.
    "stall-after-going-online": Incident(
        (
            BIND_ROLES,
            Step(5, "isolate", HOLDER, "", 900),
            Step(700, "stall_agent", HOLDER, "", 3000, when="online"),
            Step(700, "drop_outbound", HOLDER, "", 3000, when="online"),
        ),
        inside=False,
    ),
    "agents-stall-after-going-online": Incident(
        (
            BIND_ROLES,
            Step(5, "isolate", SUCCESSOR, "", 600),
            Step(20, "isolate", HOLDER, "", 900),
            Step(500, "stall_agent", HOLDER, "", 4000, when="online"),
            Step(900, "stall_agent", SUCCESSOR, "", 2000, when="online"),
        ),
        inside=False,
    ),
    # Interruptions that are longer than the lease but shorter than the failure timeout.
    "expiry-without-suspicion": Incident(
        (
            BIND_ROLES,
            Step(5, "isolate", HOLDER, "", 330),
            Step(900, "drop_inbound", HOLDER, "", 310),
            Step(1800, "drop_inbound", SUCCESSOR, "", 320),
            Step(2600, "drop_outbound", HOLDER, "", 340),
        )
    ),
    # The reply to one ZooKeeper lease write arrives while the next write is in flight.
    "late-replies-to-zk-lease-writes": Incident(
        (
            BIND_ROLES,
            Step(0, "zk_slow", "", "", 6000, 1.6),
            Step(20, "isolate", HOLDER, "", 500),
            Step(1400, "isolate", SUCCESSOR, "", 500),
            Step(2300, "zk_replies_lost", HOLDER, "", 900),
            Step(2400, "isolate", HOLDER, "", 600),
        )
    ),
    # Two nodes on ZooKeeper leases. The holder's renewals are first delayed and then lost.
    "zk-lease-renewals-delayed": Incident(
        (
            BIND_ROLES,
            Step(5, "cut_both", HOLDER, SUCCESSOR, 7000),
            Step(1800, "bind_roles"),
            Step(1850, "zk_slow", HOLDER, "", 1500, 0.9),
            Step(3200, "zk_requests_lost", HOLDER, "", 3500),
        ),
        nodes=2,
        nodes_max=2,
        inside=False,
    ),
    # All nodes fall back to ZooKeeper leases, some reconnect, and then the holder is isolated.
    "all-on-zk-leases": Incident(
        (
            BIND_ROLES,
            Step(5, "partition", HOLDER, "", 3500, 1),
            Step(10, "cut_both", SUCCESSOR, VOTER, 1500),
            Step(2400, "zk_cut", HOLDER, "", 1500),
            Step(3600, "isolate", HOLDER, "", 1500, 1.0),
        ),
        inside=False,
    ),
    # A ZooKeeper lease is renewed through a server that has lost its quorum but serves reads.
    "zk-lease-through-stale-server": Incident(
        (
            BIND_ROLES,
            Step(5, "isolate", HOLDER, "", 5000),
            Step(1600, "zk_isolate", HOLDER, "", 5000),
            Step(1700, "zk_isolate", "", "", 3000, 1),
        ),
        inside=False,
    ),
    # Services stop slowly during a handover.
    "switchover-with-slow-stop": Incident(
        (
            BIND_ROLES,
            Step(5, "services_hang", HOLDER, "", 2500, 0.5),
            Step(100, "switchover"),
            Step(400, "switchover"),
        ),
        groups=("service",),
    ),
    "switchover-and-crash": Incident(
        (
            BIND_ROLES,
            Step(5, "switchover"),
            Step(20, "crash", HOLDER, "", 3000),
            Step(4200, "bind_roles"),
            Step(4300, "switchover"),
            Step(4310, "crash", SUCCESSOR, "", 2500),
        ),
        groups=("service", "address"),
    ),
    # A voter has a stale suspicion of a node that holds several groups.
    "stale-suspicion-with-two-groups": Incident(
        (
            BIND_ROLES,
            Step(5, "switchover", HOLDER, amount=1),
            Step(1200, "bind_roles"),
            Step(1210, "cut", HOLDER, VOTER, 420),
            Step(5700, "cut", HOLDER, SUCCESSOR, 450),
            Step(6400, "cut", HOLDER, VOTER, 1500),
        ),
        groups=("address", "service"),
    ),
    # The holder misses its generation bump and is then suspected in the new generation.
    "holder-misses-generation-bump": Incident(
        (
            BIND_ROLES,
            Step(5, "cut", HOLDER, VOTER, 430),
            Step(300, "zk_replies_lost", HOLDER, "", 9000, when="zk-lease"),
            Step(1500, "cut", HOLDER, VOTER, 430),
            Step(2300, "cut", HOLDER, SUCCESSOR, 6000),
        ),
        inside=False,
    ),
    # Suspicions of an earlier generation arrive while the node acquires a new one.
    "suspected-while-rejoining": Incident(
        (
            BIND_ROLES,
            Step(5, "isolate", SUCCESSOR, "", 400),
            Step(380, "zk_slow", "", "", 2500, 0.9),
            Step(420, "cut", SUCCESSOR, VOTER, 900),
            Step(900, "crash", HOLDER, "", 2500),
        )
    ),
    # The agent and the deadman both die and leave VIPs behind.
    "leftovers": Incident(
        (
            BIND_ROLES,
            Step(5, "deadman_crash", HOLDER),
            Step(6, "kill_agent", HOLDER, "", 1200),
            Step(2600, "kill_agent", "holder"),
            Step(2601, "stall_deadman", "holder", "", 600),
        )
    ),
    # Clocks run at the fastest and slowest rates that slewing can produce.
    "maximum-clock-drift": Incident(
        (
            BIND_ROLES,
            Step(0, "slew", HOLDER, amount=-80_000),
            Step(0, "slew", SUCCESSOR, amount=80_000),
            Step(0, "slew", VOTER, amount=80_000),
            Step(50, "isolate", HOLDER, "", 1500),
            Step(3000, "bind_roles"),
            Step(3000, "slew", HOLDER, amount=-80_000),
            Step(3000, "slew", SUCCESSOR, amount=80_000),
            Step(3010, "drop_outbound", HOLDER, "", 1500),
        ),
        drift_ppm=80_000,
    ),
    # The hypervisor pauses the holder and resumes it later.
    "holder-paused": Incident(
        (
            BIND_ROLES,
            Step(5, "pause", HOLDER, "", 1800),
            Step(3500, "pause", SUCCESSOR, "", 700),
            Step(3600, "crash", HOLDER, "", 2000),
        )
    ),
    # The holder fails while the successor's request for a ZooKeeper lease is unanswered.
    "successor-rejoins-as-holder-fails": Incident(
        (
            BIND_ROLES,
            Step(5, "cut", SUCCESSOR, VOTER, 430),
            Step(100, "zk_slow", SUCCESSOR, "", 1500, 0.3),
            Step(850, "isolate", HOLDER, "", 1800),
            Step(900, "zk_cut", SUCCESSOR, "", 1500),
        ),
        inside=False,
    ),
    # The holder resumes just as the voter returns from a restart without its suspicion.
    "holder-resumes-as-voter-restarts": Incident(
        (
            BIND_ROLES,
            Step(5, "standby", VOTER),
            Step(900, "pause", HOLDER, "", 7000),
            Step(950, "cut_both", HOLDER, SUCCESSOR, 8000),
            Step(950, "zk_cut", HOLDER, "", 8000),
            Step(2100, "zk_cut", VOTER, "", 1500),
            Step(2200, "cut_both", VOTER, SUCCESSOR, 6000),
            Step(2205, "kill_agent", VOTER),
            Step(2300, "wake", HOLDER, when="zk-lease @voter"),
            Step(9000, "resume", VOTER),
        ),
        nodes_max=3,
        inside=False,
    ),
    # A stalled node finds all its failure timeouts expired when it resumes.
    "stalled-nodes-resume": Incident(
        (
            BIND_ROLES,
            Step(5, "stall", VOTER, "", 900),
            Step(1500, "stall", SUCCESSOR, "", 900),
            Step(3000, "stall_agent", HOLDER, "", 500),
        )
    ),
    # The third voter restarts as the holder crashes.
    "voter-restarts-as-holder-crashes": Incident(
        (BIND_ROLES, Step(5, "crash", VOTER, "", 800), Step(300, "crash", HOLDER))
    ),
    # The leader receives no heartbeats. Later, a single link is cut.
    "leader-drops-inbound": Incident(
        (
            BIND_ROLES,
            Step(5, "drop_inbound", "@leader", "", 4000),
            Step(4500, "cut_both", "leader", SUCCESSOR, 3000),
        )
    ),
    "lost-reply-to-online-write": Incident(
        (
            BIND_ROLES,
            Step(5, "isolate", SUCCESSOR, "", 600),
            Step(500, "zk_replies_lost", SUCCESSOR, "", 1500, when="zk-lease"),
            Step(2500, "zk_replies_lost", "holder", "", 1500, when="online"),
        )
    ),
    # The holder crashes together with the ZooKeeper leader, so no plan can be written.
    "holder-crashes-with-zookeeper-leader": Incident(
        (BIND_ROLES, Step(0, "zk_leaderless", "", "", 500), Step(0, "crash", HOLDER, "", 4000)),
        inside=True,
    ),
    "zookeeper-down-then-crash": Incident(
        (BIND_ROLES, Step(0, "zk_down", "", "", 6000), Step(1500, "crash", HOLDER, "", 7000))
    ),
    "rolling-crashes": Incident(
        (
            BIND_ROLES,
            Step(5, "crash", HOLDER, "", 1500),
            Step(600, "crash", SUCCESSOR, "", 1500),
            Step(1800, "crash", VOTER, "", 900),
        )
    ),
    "ring-by-ring": Incident(
        (
            BIND_ROLES,
            Step(0, "ring_down", "", "", 900, 0),
            Step(700, "ring_down", "", "", 900, 1),
            Step(2500, "isolate", HOLDER, "", 700),
        ),
        rings=2,
    ),
    "maintenance-and-restart": Incident(
        (
            BIND_ROLES,
            Step(5, "maintenance_on"),
            Step(1800, "kill_agent", HOLDER),
            Step(4000, "maintenance_off"),
            Step(4400, "kill_agent", HOLDER),
        )
    ),
    "holder-goes-to-standby": Incident(
        (
            BIND_ROLES,
            Step(5, "standby", HOLDER),
            Step(30, "stall_agent", HOLDER, "", 250),
            Step(3000, "resume", HOLDER),
            Step(3100, "standby", SUCCESSOR),
            Step(5000, "resume", SUCCESSOR),
        )
    ),
    "stop-orders": Incident(
        (
            BIND_ROLES,
            Step(5, "stop_group", for_ms=1500),
            Step(3500, "stop_group", for_ms=1500, amount=1),
            Step(3505, "stop_group", for_ms=1500),
            Step(3510, "crash", "holder", for_ms=2000),
        ),
        groups=("replicas", "clone"),
    ),
    # The group may start again before the holder has learned of the order.
    "holder-misses-stop-order": Incident(
        (
            BIND_ROLES,
            Step(5, "zk_cut", HOLDER, for_ms=4000),
            Step(1500, "stop_group", for_ms=600),
            Step(1550, "switchover", VOTER),
            Step(2600, "isolate", HOLDER, for_ms=600),
        )
    ),
    "holder-loses-carrier": Incident(
        (
            BIND_ROLES,
            Step(5, "carrier_lost", HOLDER, "", 1500),
            Step(900, "crash", SUCCESSOR, "", 2000),
        )
    ),
    # Only an attempt shows that a node cannot add the VIP, so the group must pass two nodes.
    "address-operations-fail": Incident(
        (
            BIND_ROLES,
            Step(5, "address_fails", SUCCESSOR, "", 13000),
            Step(10, "address_fails", HOLDER, "", 13000),
        ),
        nodes=5,
        groups=("address",),
    ),
    # A voter that does not know it was declared dead still reaches the holder.
    "dead-voter-acks": Incident(
        (
            BIND_ROLES,
            Step(5, "drop_outbound", VOTER, "", 900),
            Step(6, "zk_cut", VOTER, "", 6500),
            Step(1800, "zk_cut", HOLDER, "", 3500),
            Step(1850, "cut_both", HOLDER, SUCCESSOR, 3000),
        ),
        nodes_max=3,
        inside=False,
    ),
    # Acks arrive after the lease has expired.
    "late-acks": Incident(
        (
            BIND_ROLES,
            Step(5, "reordered", HOLDER, "", 3000, 0.8),
            Step(900, "late", HOLDER, "", 2500, 0.7),
            Step(4500, "drop_inbound", HOLDER, "", 250),
            Step(4500, "late", HOLDER, "", 1500, 0.9),
        ),
        inside=False,
    ),
    # The leader knows that a voter left but not that it returned, and loses the holder.
    "leader-misses-a-return": Incident(
        (
            BIND_ROLES,
            Step(5, "switchover"),
            Step(1500, "bind_roles"),
            Step(1600, "stop_agent", VOTER, "", 1500),
            Step(3130, "zk_replies_lost", SUCCESSOR, "", 1500),
            Step(3700, "zk_cut", HOLDER, "", 3000),
            Step(4060, "cut_both", HOLDER, SUCCESSOR, 2500),
            Step(4060, "cut_both", HOLDER, "@voter2", 2500),
        ),
        nodes=5,
        inside=False,
    ),
    # A leader without groups receives no heartbeats. The successor restarts; the holder crashes.
    "leader-drops-inbound-for-long": Incident(
        (
            BIND_ROLES,
            Step(5, "standby", "leader"),
            Step(1500, "bind_roles"),
            Step(1550, "drop_inbound", "@leader", "", 14000),
            Step(1900, "kill_agent", SUCCESSOR, "", 300),
            Step(2600, "crash", HOLDER, "", 14000),
            Step(9500, "bind_roles"),
        ),
        nodes=5,
        inside=False,
    ),
    "leader-behind-one-cut-link": Incident(
        (
            BIND_ROLES,
            Step(5, "cut_both", "@leader", VOTER, 3500),
            Step(4000, "cut_both", "@leader", SUCCESSOR, 3500),
        )
    ),
    # Operators change the configuration during faults.
    "reconfigured-as-holder-crashes": Incident(
        (
            BIND_ROLES,
            Step(5, "configure", HOLDER, amount=3),
            Step(30, "crash", HOLDER, "", 2500),
            Step(2000, "configure", SUCCESSOR, "", 2500, 4),
            Step(2100, "zk_cut", SUCCESSOR, "", 1500),
        )
    ),
    "group-removed-and-added": Incident(
        (
            BIND_ROLES,
            Step(5, "configure", amount=1, for_ms=900),
            Step(20, "stall_agent", HOLDER, "", 1500),
            Step(3000, "configure", amount=1, for_ms=1500),
            Step(3050, "disk_full", HOLDER, "", 800),
            Step(3600, "zk_cut", HOLDER, "", 2500),
        ),
        groups=("service", "address"),
    ),
    "replica-is-renamed": Incident(
        (
            BIND_ROLES,
            Step(5, "configure", amount=6, for_ms=2500),
            Step(30, "start_fails", SUCCESSOR, amount=0.3, for_ms=1500),
            Step(40, "kill_agent", HOLDER, "", 1500),
        ),
        groups=("replicas", "service"),
    ),
    "voters-change-as-holder-is-isolated": Incident(
        (
            BIND_ROLES,
            Step(5, "voters", "@voter2", "", 3000),
            Step(500, "cut_both", HOLDER, SUCCESSOR, 2000),
            Step(900, "isolate", HOLDER, "", 1500),
            Step(3100, "crash", HOLDER, "", 1500),
        ),
        nodes=4,
    ),
    # The holder relies on a voter whose removal neither of them can read.
    "voter-removal-not-read": Incident(
        (
            BIND_ROLES,
            Step(5, "zk_cut", HOLDER, "", 3000),
            Step(5, "zk_cut", VOTER, "", 3000),
            Step(100, "voters", VOTER, "", 3000),
            Step(800, "cut_both", HOLDER, SUCCESSOR, 2000),
        ),
        nodes_max=3,
        inside=False,
    ),
    "timing-change-not-read": Incident(
        (
            BIND_ROLES,
            Step(5, "times"),
            Step(2000, "zk_cut", SUCCESSOR, "", 3000),
            Step(2000, "zk_cut", VOTER, "", 3000),
            Step(2100, "times", amount=1),
            Step(2900, "isolate", HOLDER, "", 900),
            Step(5500, "times", amount=2),
        ),
        nodes_max=3,
        inside=False,
    ),
    "node-removed": Incident(
        (BIND_ROLES, Step(5, "remove_node", VOTER, "", 6000), Step(3500, "crash", HOLDER, "", 1500))
    ),
    "rolling-upgrade": Incident(
        (
            Step(0, "upgrade", "n3"),
            Step(1500, "upgrade", "n2"),
            Step(2000, "switchover"),
            Step(3000, "crash", "holder", "", 900),
            Step(5000, "upgrade", "n1"),
            Step(6000, "switchover"),
        )
    ),
    "disk-full-in-maintenance": Incident(
        (
            BIND_ROLES,
            Step(5, "disk_full", HOLDER, "", 1500),
            Step(40, "maintenance_on"),
            Step(900, "restart_agent", HOLDER),
            Step(2600, "maintenance_on"),
            Step(3500, "isolate", HOLDER, "", 900),
            Step(5500, "maintenance_off"),
            Step(5510, "disk_full", HOLDER, "", 600),
        )
    ),
    "isolated-in-maintenance": Incident(
        (
            BIND_ROLES,
            Step(5, "maintenance_on"),
            Step(1500, "isolate", HOLDER, "", 900),
            Step(2900, "kill_agent", HOLDER, "", 600),
            Step(4500, "maintenance_off"),
        )
    ),
    # A new agent arms its deadman at the moment when it acquires its first lease.
    "starts-as-maintenance-ends": Incident(
        (
            BIND_ROLES,
            Step(5, "maintenance_on"),
            Step(1500, "kill_agent", HOLDER, "", 1500),
            Step(2000, "maintenance_off"),
        )
    ),
    "drained-and-drained-again": Incident(
        (
            BIND_ROLES,
            Step(5, "drain", SUCCESSOR, "", 3000),
            Step(600, "crash", HOLDER, "", 1500),
            Step(4000, "bind_roles"),
            Step(4010, "drain", HOLDER, "", 2500),
            Step(4300, "drain", SUCCESSOR, "", 900),
        )
    ),
    # Fencing: services that outlive the lease, and devices that report wrong results.
    "holder-stalls-with-service": Incident(
        (
            BIND_ROLES,
            Step(5, "stall_agent", HOLDER, "", 2000),
            Step(4500, "bind_roles"),
            Step(4510, "stall_agent", HOLDER, "", 1500),
        ),
        groups=("service",),
        inside=False,
    ),
    # A partitioned holder cannot stop its services, and only its agent can kill them.
    "deadman-stalls-with-service": Incident(
        (
            BIND_ROLES,
            Step(5, "stall_deadman", HOLDER, "", 2000),
            Step(10, "services_hang", HOLDER, "", 2000, 1),
            Step(20, "isolate", HOLDER, "", 2000),
        ),
        groups=("units",),
        inside=False,
    ),
    "holder-stalls-until-fenced": Incident(
        (
            BIND_ROLES,
            Step(5, "stall_agent", HOLDER, "", 2500),
            Step(6000, "bind_roles"),
            Step(6010, "stall_agent", HOLDER, "", 1500),
        ),
        groups=("fenced",),
        inside=False,
    ),
    "successor-cut-from-holder": Incident(
        (
            BIND_ROLES,
            Step(5, "cut_both", HOLDER, SUCCESSOR, 900),
            Step(3500, "restart_agent", HOLDER),
            Step(3510, "fence_fails", HOLDER, "", 900, 1.0),
        ),
        groups=("fenced",),
        inside=False,
    ),
    "device-reports-wrong-result": Incident(
        (
            BIND_ROLES,
            Step(0, "fence_false_success", HOLDER, "", 6000, 1.0),
            Step(5, "isolate", HOLDER, "", 1500),
            Step(5000, "fence_false_failure", SUCCESSOR, "", 5000, 1.0),
            Step(5100, "crash", "holder", "", 4000),
        ),
        groups=("fenced", "service"),
    ),
    # Two groups end up on one node with different successors, which both need the same fence.
    "two-wait-for-one-fence": Incident(
        (Step(0, "crash", "n1", "", 2000), Step(8500, "crash", "n2", "", 3000)),
        nodes_max=3,
        groups=("fenced", "fenced"),
        constraint="",
        inside=False,
    ),
    # Two nodes fail to stop their groups, and each needs the other to be fenced.
    "two-failed-stops": Incident(
        (
            Step(0, "demote_fails", "n1", "", 6000, 1.0),
            Step(0, "demote_fails", "n2", "", 6000, 1.0),
            Step(5, "service_dies", "n1"),
            Step(5, "service_dies", "n2"),
        ),
        nodes_max=3,
        groups=("fenced", "fenced"),
        constraint="",
        inside=False,
    ),
    "device-hangs": Incident(
        (
            BIND_ROLES,
            Step(0, "fence_hangs", HOLDER, "", 3000, 1.0),
            Step(5, "crash", HOLDER, "", 2500),
        ),
        groups=("fenced",),
    ),
    "back-before-it-is-fenced": Incident(
        (Step(0, "isolate", "n1", "", 900), Step(5000, "switchover")),
        groups=("fenced",),
        inside=False,
    ),
    "stop-fails-in-a-handover": Incident(
        (
            BIND_ROLES,
            Step(0, "demote_fails", HOLDER, "", 2500, 0.9),
            Step(5, "switchover"),
            Step(3500, "demote_hangs", SUCCESSOR, "", 2500, 0.7),
            Step(3600, "drain", SUCCESSOR, "", 3000),
        ),
        groups=("service",),
    ),
    "replica-does-not-demote": Incident(
        (
            BIND_ROLES,
            Step(0, "demote_fails", HOLDER, "", 2500, 1.0),
            Step(5, "isolate", HOLDER, "", 2000),
        ),
        groups=("replicas",),
    ),
    "replica-breaks": Incident(
        (
            BIND_ROLES,
            Step(0, "start_fails", VOTER, "", 9000, 1.0),
            Step(5, "service_dies", VOTER),
            Step(5500, "restart_agent", SUCCESSOR),
        ),
        nodes_max=3,
        groups=("replicas",),
    ),
    "service-exits": Incident(
        (BIND_ROLES, Step(5, "service_dies", HOLDER, "", 0, 1.0), Step(3000, "switchover")),
        groups=("units",),
    ),
    "expiry-with-replicas-and-clone": Incident(
        (
            BIND_ROLES,
            Step(5, "isolate", SUCCESSOR, "", 1500),
            Step(4000, "restart_agent", HOLDER),
            Step(4500, "service_dies", SUCCESSOR),
        ),
        groups=("replicas", "clone"),
    ),
    # One node is the successor of two anti-colocated groups whose holders both crash.
    "one-successor-for-anti-colocated-groups": Incident(
        (Step(0, "crash", "n1", "", 4000), Step(20, "crash", "n2", "", 4000)),
        nodes=5,
        groups=("units", "service"),
        constraint="anti_colocate",
        inside=False,
    ),
    "prerequisite-fails-over": Incident(
        (BIND_ROLES, Step(5, "crash", HOLDER, "", 2500), Step(3000, "drain", SUCCESSOR, "", 2500)),
        groups=("service", "units"),
        constraint="start_after",
    ),
    # Copies of the holder, the successor and the leader start next to their originals.
    "nodes-are-cloned": Incident(
        (
            BIND_ROLES,
            Step(5, "duplicate", HOLDER, "", 3000),
            Step(300, "duplicate", SUCCESSOR, "", 3000, 1),
            Step(600, "duplicate", "@leader", "", 3000, 2),
        )
    ),
    # The holder is partitioned and stops slowly, and a replacement machine takes its name.
    "partitioned-holder-is-replaced": Incident(
        (
            BIND_ROLES,
            Step(5, "services_hang", HOLDER, "", 1500, 1),
            Step(10, "isolate", HOLDER, "", 2500, 1),
            Step(60, "duplicate", HOLDER, "", 2000),
        ),
        groups=("service",),
        inside=False,
    ),
    # The same, but the second machine also has the holder's hardware ID.
    "partitioned-holder-is-copied": Incident(
        (
            BIND_ROLES,
            Step(5, "services_hang", HOLDER, "", 1500, 1),
            Step(10, "isolate", HOLDER, "", 2500, 1),
            Step(60, "duplicate", HOLDER, "", 2000, 3),
        ),
        groups=("service",),
        inside=False,
    ),
    # All nodes lose power, and boot before their second ring is ready.
    "site-returns-with-late-links": Incident(
        tuple(Step(0, "crash", node, "", 300) for node in ("n1", "n2", "n3")),
        nodes_max=3,
        groups=("fenced", "units"),
    ),
    # All nodes lose power, and none is recognized when it returns.
    "site-returns-with-new-hardware": Incident(
        (
            *(Step(0, "new_hardware", node, "", 300) for node in ("n1", "n2", "n3")),
            Step(12000, "bind_roles"),
        ),
        nodes=2,
        nodes_max=3,
        groups=("fenced", "fenced", "fenced"),
        constraint="",
    ),
    # A manually started instance cannot be stopped, and then the holder gives up the group.
    "stray-instance-does-not-stop": Incident(
        (
            BIND_ROLES,
            Step(5, "stop_fails", VOTER, "", 5000, 1),
            Step(10, "manual_start", VOTER, "", 5000),
            Step(1200, "restart_agent", HOLDER),
            Step(5000, "bind_roles"),
        ),
        groups=("units",),
    ),
    # The same, but the node with that instance becomes unreachable first. Both agents that have
    # its report restart, so that only the plan remembers the instance.
    "stray-instance-is-partitioned": Incident(
        (
            BIND_ROLES,
            Step(5, "stop_fails", VOTER, "", 5000, 1),
            Step(10, "manual_start", VOTER, "", 5000),
            Step(1000, "isolate", VOTER, "", 3000),
            Step(2000, "restart_agent", SUCCESSOR),
            Step(2000, "restart_agent", HOLDER),
            Step(5000, "bind_roles"),
        ),
        groups=("units",),
        inside=False,
    ),
    # The leader cannot write the plan until the node with that instance is unreachable.
    "stray-instance-is-partitioned-unrecorded": Incident(
        (
            BIND_ROLES,
            Step(5, "stop_fails", VOTER, "", 7000, 1),
            Step(5, "zk_leaderless", "", "", 2000),
            Step(300, "manual_start", VOTER, "", 6700),
            Step(1200, "isolate", VOTER, "", 5000),
            Step(4000, "restart_agent", HOLDER),
            Step(7000, "bind_roles"),
        ),
        groups=("units",),
        inside=False,
    ),
    # An operator leaves an instance running after maintenance, and no probe reveals it.
    **{
        f"manual-start-{name}": Incident(
            (
                BIND_ROLES,
                Step(5, "maintenance_on"),
                Step(1000, "manual_start", VOTER, "", 2500),
                Step(1100, fault, VOTER, "", 3500, 1),
                Step(2200, "maintenance_off"),
                Step(5500, "maintenance_off"),
            ),
            groups=(group,),
            inside=False,
        )
        for name, fault, group in (
            ("with-failing-probe", "probe_fails", "units"),
            ("on-isolated-node", "isolate", "units"),
            ("of-hook", "services_slow", "service"),
        )
    },
    # The links of one node fail one after another and recover in a different order.
    "links-fail-in-turn": Incident(
        (
            BIND_ROLES,
            Step(0, "cut_both", HOLDER, VOTER, 2600),
            Step(700, "cut_both", HOLDER, SUCCESSOR, 900),
            Step(1100, "cut_both", SUCCESSOR, VOTER, 2500),
            Step(2000, "zk_cut", HOLDER, "", 900),
        )
    ),
}


def faults_of(incident: Incident, rng: random.Random, start: Instant) -> list[Fault]:
    """Return the faults of one repetition, scaled by a random factor and with 40 ms of jitter."""
    stretch = 0.85 + 0.4 * rng.random()
    faults: list[Fault] = []
    for step in incident.steps:
        jitter = rng.uniform(-40, 40) if step.at_ms >= 40 else 0
        at = start + int((step.at_ms * stretch + jitter) * MILLISECOND)
        length = int(step.for_ms * stretch * rng.uniform(0.95, 1.1) * MILLISECOND)
        faults.append(
            Fault(
                at=at,
                kind=step.kind,
                target=step.target,
                peer=step.peer,
                duration=length,
                amount=step.amount,
                when=step.when,
            )
        )
    return faults
