"""Generates a scenario from a seed. Three generators take turns, as each finds different bugs.

`swarm` picks a random subset of the fault kinds and then random faults from it (swarm testing).
`bursts` injects clusters of short faults. `incidents` repeats a handwritten sequence of faults with
random variations in timing.
"""

import random

from hamgr.model.types import MILLISECOND, SECOND, Duration
from tests.simulator.incidents import INCIDENTS, Incident, faults_of
from tests.simulator.scenario import Fault, Scenario

TARGETS = ("holder", "successor", "leader", "voter", "random")
NEEDS_PEER = ("cut", "cut_both")
UNTARGETED = ("zk_down", "zk_leaderless", "zk_slow", "ring_down", "stop_group")
GROUP_KIND_WEIGHTS = (
    ("address", 8),
    ("service", 6),
    ("fenced", 2),
    ("units", 3),
    ("replicas", 4),
    ("clone", 2),
    ("blocking", 2),
)
TAKES_PROBABILITY = (
    "loss",
    "late",
    "reordered",
    "duplicated",
    "start_fails",
    "promote_fails",
    "demote_fails",
    "stop_fails",
    "monitor_fails",
    "services_hang",
    "demote_hangs",
    "services_slow",
    "services_false_success",
)
TAKES_INDEX = (
    "stop_group",
    "duplicate",
    "partition",
    "ring_down",
    "switchover",
    "maintenance_on",
    "maintenance_off",
    "times",
    "configure",
    "service_dies",
)
HAS_SEVERE_VARIANT = ("isolate", "drop_inbound", "drop_outbound", "crash")

WIDE = 0.02
"""The probability of a cluster with more than seven nodes, some of which do not vote."""

STOPPED = 0.15
"""The probability that an operator stops a group at about the time of another fault."""

QUIESCED = 0.25
"""The probability of clients to hold back, and of planned moves shortly before other faults."""

QUICK = 0.04
"""The probability of a 20 ms heartbeat interval, which produces five times as many events."""

SWARM_KINDS: dict[str, float] = {
    **dict.fromkeys(
        (
            "crash",
            "duplicate",
            "ring_cut",
            "kill_agent",
            "stop_agent",
            "stall",
            "stall_agent",
            "stall_deadman",
            "pause",
            "deadman_crash",
            "cut",
            "cut_both",
            "isolate",
            "drop_inbound",
            "drop_outbound",
            "partition",
            "ring_down",
            "loss",
            "late",
            "zk_cut",
            "zk_replies_lost",
            "zk_down",
            "zk_leaderless",
            "zk_isolate",
            "zk_slow",
            "slew",
            "switchover",
            "standby",
            "resume",
            "maintenance_on",
            "maintenance_off",
            "clear",
            "promote_fails",
            "monitor_fails",
            "services_hang",
            "service_dies",
            "carrier_lost",
            "address_removed",
        ),
        0.25,
    ),
    **dict.fromkeys(
        (
            "restart_agent",
            "pause_jump",
            "reordered",
            "duplicated",
            "zk_requests_lost",
            "drain",
            "configure",
            "demote_fails",
            "demote_hangs",
            "services_slow",
            "start_fails",
            "stop_fails",
            "services_false_success",
            "disk_full",
            "address_fails",
        ),
        0.15,
    ),
    **dict.fromkeys(
        (
            "voters",
            "times",
            "remove_node",
            "upgrade",
            "fence",
            "confirm_down",
            "fence_fails",
            "fence_hangs",
            "fence_false_success",
            "fence_false_failure",
        ),
        0.1,
    ),
}
"""For each fault kind, the probability that a swarm run uses it."""
BURSTS: tuple[str, ...] = (
    "crash",
    "duplicate",
    "kill_agent",
    "stall",
    "stall_agent",
    "cut",
    "cut_both",
    "isolate",
    "drop_inbound",
    "drop_outbound",
    "zk_cut",
    "zk_replies_lost",
    "zk_isolate",
    "switchover",
)


def scenario_for(
    seed: int, *, nodes: int = 0, fault_period: Duration = 14 * SECOND, incident: str = ""
) -> Scenario:
    """Return the scenario for a seed, with a random cluster and random faults.

    If `incident` is given, the faults come from that incident. Raises KeyError if it is unknown.
    """
    rng = random.Random(f"{seed}/scenario")
    generator = "incidents" if incident else ("swarm", "bursts", "incidents")[seed % 3]
    if generator == "incidents":
        incident = incident or rng.choice(sorted(INCIDENTS))
    base = _cluster(seed, rng, nodes, fault_period)
    if generator == "incidents":
        return incident_scenario(INCIDENTS[incident], incident, base, rng)
    faults = _swarm(base, rng) if generator == "swarm" else _bursts(base, rng)
    orders = random.Random(f"{seed}/stop")
    if orders.random() < STOPPED:
        at = max(base.settle, orders.choice(faults).at + orders.randint(-400, 400) * MILLISECOND)
        faults.append(_fault(base, orders, "stop_group", at, _random_duration(orders)))
    moves = random.Random(f"{seed}/quiescing")
    if moves.random() < QUIESCED:
        faults += [_planned_move(base, moves, each.at) for each in moves.sample(faults, 3)]
        first = moves.choice(("replicas", base.groups[0]))  # Only this kind has a `prepare` action.
        base = _with(base, quiesced=True, groups=(first, *base.groups[1:]))
    return _with(base, name=generator, faults=tuple(sorted(faults, key=lambda fault: fault.at)))


def incident_scenario(
    incident: Incident, name: str, base: Scenario, rng: random.Random
) -> Scenario:
    """Return a scenario that repeats one incident throughout the fault period."""
    faults: list[Fault] = []
    at = base.settle
    while at < base.faults_end - 3 * SECOND:
        played = faults_of(incident, rng, at)
        faults += played
        last = max(fault.at for fault in played)
        at = last + int((2 + 4 * rng.random()) * SECOND)
    nodes = min(max(base.nodes, incident.nodes), incident.nodes_max)
    witnesses = base.witnesses if nodes > 2 else 0
    drift = max(base.drift_ppm, incident.drift_ppm)
    rings = incident.rings or base.rings
    inside = base.ensemble_inside if incident.inside is None else incident.inside
    constraint = base.constraint if incident.constraint is None else incident.constraint
    return _with(
        base,
        name=name,
        nodes=nodes,
        witnesses=witnesses,
        rings=rings,
        groups=incident.groups or base.groups,
        drift_ppm=drift,
        ensemble_inside=inside,
        constraint=constraint,
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
    )


def _cluster(seed: int, rng: random.Random, nodes: int, fault_period: Duration) -> Scenario:
    wide = random.Random(f"{seed}/wide").random() < WIDE and not nodes
    nodes = nodes or rng.choices((2, 3, 4, 5), (1, 6, 1, 2))[0]
    kinds = rng.choices(*zip(*GROUP_KIND_WEIGHTS, strict=True), k=rng.choice((1, 1, 2, 3)))
    policies = random.Random(f"{seed}/policies")
    return Scenario(
        constraint=policies.choice(("", "", "", "colocate", "anti_colocate", "start_after")),
        devices=random.Random(f"{seed}/devices").random() < 0.25,
        failback=policies.choice((0, 0, 0, 2)) * SECOND,
        restart_primary=random.Random(f"{seed}/restart").random() < 0.3,
        seed=seed,
        nodes=8 + seed % 2 if wide else nodes,
        voters=3 + 2 * (seed % 3) if wide else 0,
        rings=rng.choice((1, 1, 2)),
        groups=tuple(kinds),
        witnesses=1 if nodes > 2 and rng.random() < 0.15 and not wide else 0,
        ensemble_inside=rng.random() < 0.6,
        drift_ppm=rng.choice((0, 100, 80_000)),
        fault_period=fault_period,
        stay_dead=rng.choice((0, 1, 1)),
        small_datagrams=random.Random(f"{seed}/narrow").random() < 0.08,
        interval=(20 if random.Random(f"{seed}/quick").random() < QUICK else 100) * MILLISECOND,
    )


def _swarm(base: Scenario, rng: random.Random) -> list[Fault]:
    kinds = [kind for kind, chance in SWARM_KINDS.items() if rng.random() < chance] or ["crash"]
    return [
        _fault(base, rng, rng.choice(kinds), _random_time(base, rng), _random_duration(rng))
        for _ in range(rng.randint(3, 14))
    ]


def _bursts(base: Scenario, rng: random.Random) -> list[Fault]:
    faults: list[Fault] = []
    for _ in range(rng.randint(2, 5)):
        start = _random_time(base, rng)
        for _ in range(rng.randint(2, 4)):
            at = start + int(rng.random() * 900) * MILLISECOND
            length = int(rng.choice((150, 320, 380, 600, 1500)) * (0.7 + 0.6 * rng.random()))
            faults.append(_fault(base, rng, rng.choice(BURSTS), at, length * MILLISECOND))
    return faults


def _planned_move(base: Scenario, rng: random.Random, before: int) -> Fault:
    """Return a move that may still be in preparation at a time. A short drain is withdrawn."""
    return Fault(
        at=max(base.settle, before - rng.randint(0, 150) * MILLISECOND),
        kind=rng.choice(("switchover", "drain", "drain", "stop_agent")),
        target="holder",
        duration=rng.choice((20, 50, 1500)) * MILLISECOND,
    )


def _fault(base: Scenario, rng: random.Random, kind: str, at: int, length: Duration) -> Fault:
    target = "" if kind in UNTARGETED else rng.choice(TARGETS)
    peer = rng.choice(TARGETS) if kind in NEEDS_PEER else ""
    amount = 0.0
    if kind in TAKES_PROBABILITY:
        amount = round(rng.choice((0.05, 0.2, 0.5)) * (0.5 + rng.random()), 3)
    elif kind == "zk_slow":
        amount = round(rng.random() * 1.5, 2)
    elif kind == "slew":
        amount = round((2 * rng.random() - 1) * base.drift_ppm)
    elif kind in TAKES_INDEX:
        amount = rng.randint(0, 7 if kind == "configure" else 2)
    elif kind in HAS_SEVERE_VARIANT:
        amount = 1.0 if rng.random() < 0.15 else 0.0
    return Fault(at=at, kind=kind, target=target, peer=peer, duration=length, amount=amount)


def _random_time(base: Scenario, rng: random.Random) -> int:
    return base.settle + int(rng.random() * (base.fault_period - SECOND))


def _random_duration(rng: random.Random) -> Duration:
    low, high = rng.choice(((50, 450), (50, 450), (300, 3000), (3000, 10000)))
    return rng.randint(low, high) * MILLISECOND


def _with(base: Scenario, **changes: object) -> Scenario:
    fields = {name: getattr(base, name) for name in base.__struct_fields__}
    return Scenario(**{**fields, **changes})
