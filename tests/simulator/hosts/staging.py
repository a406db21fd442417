"""Brings a simulated cluster into the state of a live cluster and reports any differences.

First all nodes join under a plan that has every node in standby. Then the live plan is written,
with its grants adjusted to the simulated lease ids. Finally, groups enter maintenance and the nodes
that are down are powered off.
"""

from collections.abc import Callable, Iterator

from msgspec.structs import replace

from hamgr.engine.inspect import snapshot
from hamgr.model.effects import Op
from hamgr.model.events import ConditionChanged
from hamgr.model.reasons import Code
from hamgr.model.records import (
    LEADER,
    PLAN,
    ROOT,
    UNPLANNED,
    FenceRecord,
    Grant,
    GroupPlan,
    Leader,
    Plan,
    Request,
    Root,
    member_path,
)
from hamgr.model.snapshot import Snapshot
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    MILLISECOND,
    SECOND,
    Duration,
    GroupName,
    LeaseState,
    Maintenance,
    MemberState,
    NodeName,
    OpKind,
    Outcome,
    RequestKind,
)
from tests.simulator.hosts.initial_state import InitialState
from tests.simulator.hosts.prediction_world import PredictionWorld

JOINING_MAX: Duration = 15 * SECOND
"""The time allowed for all nodes to join."""
SETTLING_MAX: Duration = 60 * SECOND
STEP: Duration = 250 * MILLISECOND
INELIGIBLE_FOR: Duration = 60 * SECOND
"""How long a node stays ineligible after service failures. The full default window is assumed."""
SETUP = "setup"
"""The author name and cluster id in the records that this module writes."""


def build_world(state: InitialState) -> tuple[PredictionWorld, tuple[str, ...]]:
    """Build a simulated cluster that mirrors a real cluster's state.

    Returns the simulation and a message for each way in which it differs from that state.
    """
    world = PredictionWorld(state)
    _seed(world)
    for name, host in world.hosts.items():
        if name in _joining(state):
            host.start_agent()
        elif not _is_powered_on(state, name):
            host.crash()
    wait(world, lambda: _all_members(world), JOINING_MAX)
    _apply_ineligibility(world)
    _write_plan(world)
    wait(world, lambda: _all_served(world), SETTLING_MAX)
    _enter_maintenance(world)
    if not state.zookeeper:
        world.stop_zookeeper()
    for name in _joining(state):
        if name not in state.up:
            world.hosts[name].crash()
    world.scheduler.run_until(world.now + 3 * state.plan.times.lease_ttl)
    return world, tuple(_differences(world))


def snapshots(world: PredictionWorld) -> dict[NodeName, Snapshot]:
    """Return a snapshot of each running engine, by node."""
    return {
        name: snapshot(host.agent.engine, host.clock.now())
        for name, host in world.hosts.items()
        if host.powered and host.agent is not None and host.agent.engine is not None
    }


def wait(world: PredictionWorld, condition: Callable[[], bool], timeout: Duration) -> None:
    """Run the simulation until `condition` is true or the timeout has passed."""
    end = world.now + timeout
    while world.now < end and not condition():
        world.scheduler.run_until(world.now + STEP)


def _joining(state: InitialState) -> list[NodeName]:
    """Return the nodes whose agents the simulation must start to mirror the real cluster.

    These are the nodes that are up, and those that still have permission to run a group.
    """
    named = [grant.node for group in state.plan.groups.values() for grant in group.grants]
    return [node.name for node in state.spec.nodes if node.name in (*state.up, *named)]


def _is_powered_on(state: InitialState, node: NodeName) -> bool:
    """Return whether a node without an agent is assumed to be powered on.

    This is the case if it left cleanly, or if ZooKeeper is available and needs the servers on such
    nodes for its majority.
    """
    member = state.members.get(node)
    if member is not None and member.state is MemberState.LEFT:
        return True
    servers_up = sum(1 for host in state.servers if not host or host in state.up)
    return state.zookeeper and servers_up <= len(state.servers) // 2


def _seed(world: PredictionWorld) -> None:
    state = world.state
    names = tuple(node.name for node in state.spec.nodes)
    empty = Plan(
        revision=1, by=SETUP, voters=state.plan.voters, times=state.plan.times, standby=names
    )
    ops = [
        Op(kind=OpKind.CREATE, path=ROOT, record=Root(cluster_id=SETUP)),
        Op(kind=OpKind.CREATE, path=PLAN, record=empty),
    ]
    ops += [
        Op(kind=OpKind.CREATE, path=member_path(node), record=member)
        for node, member in state.members.items()
        if node in names and node not in _joining(state)
    ]
    _put(world, *ops)


def _put(world: PredictionWorld, *ops: Op) -> None:
    leader = world.ensemble.leader
    assert leader is not None, "ZooKeeper must be available during setup"
    outcome, _ = world.ensemble.transact(leader, SETUP, ops)
    assert outcome is Outcome.DONE, f"cannot write the initial state: {outcome}"


def _all_members(world: PredictionWorld) -> bool:
    views = snapshots(world)
    return all(
        name in views and views[name].lease == LeaseState.ONLINE for name in _joining(world.state)
    ) and any(view.leading for view in views.values())


def _apply_ineligibility(world: PredictionWorld) -> None:
    for entry in world.state.ineligible:
        host = world.hosts.get(entry.node)
        if host is None or host.agent is None or host.agent.engine is None:
            continue
        if entry.failed:
            managed = host.agent.engine.controller.groups.get(entry.group)
            if managed is not None:
                now = host.clock.now()
                reason = Code.TEXT(detail=entry.reason) if entry.reason else Code.RECENT_FAILURE()
                managed.backoff.start(reason, now, is_constrained=False)
                managed.backoff.extend(now + INELIGIBLE_FOR)
        else:
            host.agent.post(ConditionChanged(group=entry.group, ok=False, reason=entry.reason))
    world.scheduler.run_until(world.now + SECOND)


def _write_plan(world: PredictionWorld) -> None:
    """Copy the real cluster's group assignments and leader into the simulated ZooKeeper.

    The assignments are adjusted to refer to the simulated nodes' leases. The standby list follows
    in a second write. A standby node may keep a group that no other node can run, but would not
    start it.
    """
    state, views = world.state, snapshots(world)
    before = world.plan()
    assert before is not None

    def adjusted(grant: Grant | None) -> Grant | None:
        view = views.get(grant.node) if grant is not None else None
        return (
            grant
            if grant is None or view is None
            else replace(grant, incarnation=view.incarnation, generation=view.generation)
        )

    groups: dict[GroupName, GroupPlan] = {
        name: replace(
            group,
            holder=adjusted(group.holder),
            successor=adjusted(group.successor),
            revoked=tuple(grant for revoked in group.revoked if (grant := adjusted(revoked))),
            unclean=(),
            maintenance=Maintenance.OFF,
        )
        for name, group in state.plan.groups.items()
    }
    fences = {
        # lease ids differ from the live ones
        node: FenceRecord(incarnation=0, generation=0, count=fenced.count)
        for node, fenced in state.plan.fences.items()
    }
    plan = replace(
        state.plan,
        revision=before.revision + 1,
        groups=groups,
        fences=fences,
        generation_bump="",
        standby=(),
    )
    stored = world.ensemble.tree
    ops = [Op(kind=OpKind.SET, path=PLAN, version=stored[PLAN].version, record=plan)]
    leader = stored.get(LEADER)
    if state.leader in views and leader is not None and isinstance(leader.record, Leader):
        record = replace(
            leader.record,
            node=state.leader,
            term=leader.record.term + 1,
            incarnation=views[state.leader].incarnation,
        )
        ops.append(Op(kind=OpKind.SET, path=LEADER, version=leader.version, record=record))
    _put(world, *ops)
    _put(
        world,
        Op(
            kind=OpKind.SET,
            path=PLAN,
            version=world.ensemble.tree[PLAN].version,
            record=replace(plan, revision=plan.revision + 1, standby=state.plan.standby),
        ),
    )


def _all_served(world: PredictionWorld) -> bool:
    return all(
        world.tracker.served.get(group.name)
        for group in world.spec.groups
        if _holder(world.state.plan, group.name) in _joining(world.state)
    )


def _holder(plan: Plan, group: GroupName) -> NodeName:
    planned = plan.groups.get(group)
    return planned.holder.node if planned is not None and planned.holder is not None else ""


def _enter_maintenance(world: PredictionWorld) -> None:
    plan = world.state.plan
    wanted = [
        name
        for name, group in plan.groups.items()
        if group.maintenance in (Maintenance.ON, Maintenance.ENTERING)
    ]
    for name in wanted:
        world.operator.submit(Request(id="", kind=RequestKind.MAINTENANCE_ON, group=name))
    wait(
        world,
        lambda: all(_maintenance(world, name) is Maintenance.ON for name in wanted),
        JOINING_MAX,
    )


def _maintenance(world: PredictionWorld, group: GroupName) -> Maintenance:
    plan = world.plan()
    return plan.groups[group].maintenance if plan is not None else Maintenance.OFF


def _differences(world: PredictionWorld) -> Iterator[str]:
    """Yield a message for each difference between the simulated and the live state."""
    state, plan = world.state, world.plan()
    assert plan is not None
    views = snapshots(world)
    for name in (node.name for node in state.spec.nodes):
        lease = views[name].lease if name in views else "down"
        if (name in state.up) != (
            lease in (LeaseState.ONLINE, LeaseState.ZK_LEASE, LeaseState.SETTLING)
        ):
            yield _difference(f"the state of {name}", "up" if name in state.up else "down", lease)
    for spec in state.spec.groups:
        yield from _group_differences(
            world,
            spec,
            state.plan.groups.get(spec.name, UNPLANNED),
            plan.groups.get(spec.name, UNPLANNED),
        )
    if {*plan.standby} != {*state.plan.standby}:
        yield _difference("the standby list", _names(state.plan.standby), _names(plan.standby))
    leader = next((name for name, view in views.items() if view.leading), "")
    if state.zookeeper and state.leader in state.up and leader != state.leader:
        yield _difference("the leader", state.leader, leader)


def _group_differences(
    world: PredictionWorld, spec: GroupSpec, live: GroupPlan, here: GroupPlan
) -> Iterator[str]:
    name, nodes = spec.name, world.state.active.get(spec.name, ())
    active, served = " and ".join(nodes), world.tracker.served.get(name, "")
    if not (served in nodes if spec.clone and nodes else active == served):
        yield _difference(f"the active node of {name}", active, served)
    for role, real, simulated in (
        ("holder", live.holder, here.holder),
        ("successor", live.successor, here.successor),
    ):
        real_node, simulated_node = real.node if real else "", simulated.node if simulated else ""
        if real_node != simulated_node:
            yield _difference(f"the {role} of {name}", real_node, simulated_node)
    if live.maintenance is not here.maintenance:
        yield _difference(f"maintenance of {name}", live.maintenance.value, here.maintenance.value)


def _difference(subject: str, live: str, simulated: str) -> str:
    return (
        f"{subject} is {live or 'none'} in the cluster but {simulated or 'none'} in the simulation"
    )


def _names(nodes: tuple[NodeName, ...]) -> str:
    return ", ".join(nodes) or "none"
