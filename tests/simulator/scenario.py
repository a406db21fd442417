"""The input of a run as plain data: the shape of the cluster and a schedule of faults."""

from msgspec import Struct
from msgspec.structs import replace

from hamgr.model.spec import (
    ClusterSpec,
    ConstraintSpec,
    DeviceSpec,
    GroupSpec,
    NodeSpec,
    ServiceSpec,
)
from hamgr.model.timing import timing_for_interval
from hamgr.model.types import MILLISECOND, SECOND, Duration, Instant, OnFailure


class Fault(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A failure or operator action at a given simulated time."""

    at: Instant
    kind: str
    """A name in faults.KINDS."""
    target: str = ""
    """A node name or a role: holder, successor, leader, voter (neither of the first two) or random.

    A role with the prefix `@`, such as `@holder`, means the node that had the role at the last
    `bind_roles` fault.
    """
    peer: str = ""
    """The other end of a link, in the same format as `target`."""
    duration: Duration = 0
    """The time until the fault is undone. With 0, it lasts until the end of the fault period."""
    when: str = ""
    """If set, the fault waits from `at` for a matching ZooKeeper write.

    The value is a record path ("plan", "leader") or the state of a member record, optionally
    followed by a space and a role.
    """
    amount: float = 0.0
    """A parameter that depends on the kind: a probability, ppm, an index, or 1 for a worse variant.
    """


class Scenario(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The complete description of a run. The same scenario always produces the same result."""

    seed: int
    name: str = "no-faults"
    """The generator or incident that produced the scenario."""
    nodes: int = 3
    voters: int = 0
    """The number of voters, counted from the first node. With 0, all nodes vote."""
    witnesses: int = 0
    """The number of witnesses, counted from the last node."""
    rings: int = 1
    small_datagrams: bool = False
    """Use tiny datagrams, so that heartbeats are fragmented as in a cluster with many groups."""
    groups: tuple[str, ...] = ("address",)
    """The kind of each group. See `group_of_kind`."""
    constraint: str = ""
    """The second group's constraint on the first: colocate, anti_colocate, start_after or ""."""
    devices: bool = False
    """Whether every node has a fence device. A `fenced` group implies this."""
    failback: Duration = 0
    """The failback delay of the first group to its first node. With 0, it does not fail back."""
    ensemble_inside: bool = True
    """Whether ZooKeeper runs on the first three nodes instead of on dedicated machines."""
    drift_ppm: int = 0
    """The maximum deviation of each clock's rate from world time."""
    interval: Duration = 100 * MILLISECOND
    settle: Duration = 4 * SECOND
    """The time from the start of the agents to the first fault."""
    fault_period: Duration = 14 * SECOND
    """The length of the period in which faults are injected. All are undone at its end."""
    recovery_period: Duration = 35 * SECOND
    """The maximum length of the period after the faults. See `convergence.SETTLED`."""
    stay_dead: int = 0
    """The number of crashed hosts that stay down, as long as a majority of voters remains."""
    restart_primary: bool = False
    """Whether a failed primary is restarted in place instead of being replaced."""
    quiesced: bool = False
    """Whether the clients of each group are held back for a planned move (rule 33.7)."""
    faults: tuple[Fault, ...] = ()

    @property
    def faults_end(self) -> Instant:
        """The simulated time at which fault injection ends."""
        return self.settle + self.fault_period

    @property
    def end(self) -> Instant:
        """The simulated time at which the run ends at the latest."""
        return self.faults_end + self.recovery_period


def cluster_spec(scenario: Scenario) -> ClusterSpec:
    """Return the initial cluster configuration of a scenario."""
    names = tuple(f"n{number}" for number in range(1, scenario.nodes + 1))
    first_witness = scenario.nodes - scenario.witnesses
    nodes = tuple(
        NodeSpec(
            name=name,
            witness=index >= first_witness,
            voter=index < (scenario.voters or scenario.nodes),
        )
        for index, name in enumerate(names)
    )
    groups = tuple(
        group_of_kind(f"g{number}", kind, _rotated(names[:first_witness], number - 1))
        for number, kind in enumerate(scenario.groups, 1)
    )
    if scenario.rings > 1:
        groups = tuple(replace(group, rings=(0,) * group.has_addresses) for group in groups)
    fenced = scenario.devices or "fenced" in scenario.groups
    return ClusterSpec(
        name="simulated",
        nodes=nodes,
        groups=_with_policies(scenario, groups),
        timing=timing_for_interval(scenario.interval),
        fences_per_hour=1000,
        servers=tuple(
            names[i] if scenario.ensemble_inside and i < len(names) else "" for i in range(3)
        ),
        devices=tuple(_device(name) for name in names) if fenced else (),
    )


def _device(name: str) -> DeviceSpec:
    """Return a node's fence device. Fencing n1 is delayed, so n1 wins a fence race."""
    return DeviceSpec(
        name=f"pdu-{name}", nodes=(name,), timeout=20 * SECOND, delay=SECOND if name == "n1" else 0
    )


def _with_policies(scenario: Scenario, groups: tuple[GroupSpec, ...]) -> tuple[GroupSpec, ...]:
    first, *others = (
        replace(
            group,
            quiesce_timeout=SECOND if scenario.quiesced and not group.clone else 0,
            services=tuple(
                replace(service, restart_primary=scenario.restart_primary)
                for service in group.services
            ),
        )
        for group in groups
    )
    if scenario.failback and not first.clone:
        first = replace(first, failback=scenario.failback, prefer={first.nodes[0]: 100})
    if others and scenario.constraint == "start_after":
        others[0] = replace(others[0], start_after=(first.name,))
    elif others and scenario.constraint == "colocate":
        others[0] = replace(others[0], colocate_with=(ConstraintSpec(first.name),))
    elif others and scenario.constraint:
        assert scenario.constraint == "anti_colocate", f"unknown constraint: {scenario.constraint}"
        others[0] = replace(others[0], anti_colocate_with=(ConstraintSpec(first.name),))
    return (first, *others)


def group_of_kind(name: str, kind: str, nodes: tuple[str, ...]) -> GroupSpec:
    """Return a group of the given kind.

    The kinds are `address` (VIPs only), `service` (one promoted service), `fenced` (the same, with
    fencing required), `units` (three systemd units), `blocking` (the same, with `on_failure =
    "block"` on one), `replicas` (a promotable service and a unit) and `clone`.
    """
    if kind == "address":
        return GroupSpec(name=name, nodes=nodes)
    if kind == "clone":
        return GroupSpec(
            name=name,
            nodes=nodes,
            services=(_unit("cache"), _unit("lb")),
            clone=True,
            has_addresses=False,
        )
    if kind == "blocking":
        return GroupSpec(
            name=name,
            nodes=nodes,
            stop_within=150 * MILLISECOND,
            services=(
                _unit("db"),
                replace(_unit("app"), on_failure=OnFailure.BLOCK, max_restarts=1),
                _unit("web"),
            ),
        )
    if kind == "units":
        return GroupSpec(
            name=name,
            nodes=nodes,
            stop_within=150 * MILLISECOND,
            services=(_unit("db"), _unit("app"), _unit("web")),
        )
    if kind == "replicas":
        return GroupSpec(
            name=name,
            nodes=nodes,
            stop_within=150 * MILLISECOND,
            services=(_REPLICATED, _unit("app")),
        )
    assert kind in ("service", "fenced"), f"unknown group kind: {kind}"
    service = ServiceSpec(
        name="db",
        promote_timeout=2 * SECOND,
        demote_timeout=2 * SECOND,
        monitor_interval=SECOND,
        monitor_timeout=SECOND,
    )
    return GroupSpec(
        name=name,
        nodes=nodes,
        services=(service,),
        stop_within=150 * MILLISECOND,
        fencing_required=kind == "fenced",
    )


def _unit(name: str) -> ServiceSpec:
    """Return a service like a systemd unit: it has no monitor, and its driver reports exits."""
    return ServiceSpec(
        name=name,
        actions=("start", "stop"),
        has_status=True,
        start_timeout=2 * SECOND,
        stop_timeout=2 * SECOND,
        restart_window=10 * SECOND,
    )


_REPLICATED = ServiceSpec(
    name="pg",
    actions=("start", "promote", "demote", "stop"),
    promotable=True,
    has_status=True,
    start_timeout=2 * SECOND,
    stop_timeout=2 * SECOND,
    promote_timeout=2 * SECOND,
    demote_timeout=2 * SECOND,
    prepare_timeout=SECOND,
    monitor_interval=SECOND,
    monitor_timeout=SECOND,
    restart_window=10 * SECOND,
)


def _rotated(names: tuple[str, ...], by: int) -> tuple[str, ...]:
    by %= len(names)
    return names[by:] + names[:by]
