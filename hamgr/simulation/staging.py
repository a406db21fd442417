"""Brings a simulated cluster into the state of a live cluster and reports any differences.

First all nodes join under a plan that has every node in standby. Then the live plan is written,
with its grants adjusted to the simulated lease ids. Finally, groups enter maintenance and the nodes
that are down are powered off.
"""

from collections.abc import Callable, Iterator

from msgspec.structs import replace

from hamgr.engine.inspect import Snapshot, snapshot
from hamgr.model.effects import Op
from hamgr.model.events import ConditionChanged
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
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    MILLISECOND,
    SECOND,
    Duration,
    GroupName,
    Maintenance,
    MemberState,
    NodeName,
    Outcome,
)
from hamgr.simulation.faults import KINDS
from hamgr.simulation.fixed_delays import Calm
from hamgr.simulation.initial_state import Present
from hamgr.simulation.scenario import Fault

JOINING_MAX: Duration = 15 * SECOND
"""The time allowed for all nodes to join."""
SETTLING_MAX: Duration = 60 * SECOND
STEP: Duration = 250 * MILLISECOND
UNFIT_FOR: Duration = 60 * SECOND
"""How long a node stays ineligible after service failures. The full default window is assumed."""
PRESENT = "setup"
"""The author name and cluster id in the records that this module writes."""


def stage(present: Present) -> tuple[Calm, tuple[str, ...]]:
    """Return a world in the initial state, and a message for each way in which it differs."""
    world = Calm(present)
    _seed(world)
    for name, host in world.hosts.items():
        if name in _joining(present):
            host.start_agent()
        elif not _only_stopped(present, name):
            host.crash()
    wait(world, lambda: _all_members(world), JOINING_MAX)
    _make_unfit(world)
    _write_plan(world)
    wait(world, lambda: _all_served(world), SETTLING_MAX)
    _enter_maintenance(world)
    strike(world, "" if present.zookeeper else "zk_down")
    for name in _joining(present):
        if name not in present.up:
            world.hosts[name].crash()
            world.turmoil.crashed.append(name)
    world.scheduler.run_until(world.now + 3 * present.plan.times.lease_ttl)
    return world, tuple(_differences(world))


def strike(world: Calm, kind: str, node: NodeName = "") -> None:
    """Inject a fault from `faults.KINDS` immediately. An empty kind does nothing."""
    if kind:
        KINDS[kind](world.turmoil, Fault(at=world.now, kind=kind, amount=1.0), node, "")


def seen(world: Calm) -> dict[NodeName, Snapshot]:
    """Return a snapshot of each running engine, by node."""
    return {
        name: snapshot(host.agent.engine, host.clock.now())
        for name, host in world.hosts.items()
        if host.powered and host.agent is not None and host.agent.engine is not None
    }


def wait(world: Calm, condition: Callable[[], bool], timeout: Duration) -> None:
    """Run the simulation until `condition` is true or the timeout has passed."""
    end = world.now + timeout
    while world.now < end and not condition():
        world.scheduler.run_until(world.now + STEP)


def _joining(present: Present) -> list[NodeName]:
    """Return the nodes that must join: those that are up, and those that have a grant."""
    named = [grant.node for group in present.plan.groups.values() for grant in group.grants]
    return [node.name for node in present.spec.nodes if node.name in (*present.up, *named)]


def _only_stopped(present: Present, node: NodeName) -> bool:
    """Return whether a node without an agent is assumed to be powered on.

    This is the case if it left cleanly, or if ZooKeeper is available and needs the servers on such
    nodes for its majority.
    """
    seat = present.members.get(node)
    if seat is not None and seat.state is MemberState.LEFT:
        return True
    servers_up = sum(1 for host in present.servers if not host or host in present.up)
    return present.zookeeper and servers_up <= len(present.servers) // 2


def _seed(world: Calm) -> None:
    present = world.present
    names = tuple(node.name for node in present.spec.nodes)
    empty = Plan(
        revision=1, by=PRESENT, voters=present.plan.voters, times=present.plan.times, standby=names
    )
    ops = [
        Op(kind="create", path=ROOT, record=Root(cluster_id=PRESENT)),
        Op(kind="create", path=PLAN, record=empty),
    ]
    ops += [
        Op(kind="create", path=member_path(node), record=seat)
        for node, seat in present.members.items()
        if node in names and node not in _joining(present)
    ]
    _put(world, *ops)


def _put(world: Calm, *ops: Op) -> None:
    leader = world.ensemble.leader
    assert leader is not None, "ZooKeeper must be available during setup"
    outcome, _ = world.ensemble.transact(leader, PRESENT, ops)
    assert outcome is Outcome.DONE, f"cannot write the initial state: {outcome}"


def _all_members(world: Calm) -> bool:
    views = seen(world)
    return all(
        name in views and views[name].lease == "online" for name in _joining(world.present)
    ) and any(view.leading for view in views.values())


def _make_unfit(world: Calm) -> None:
    for unfit in world.present.unfit:
        host = world.hosts.get(unfit.node)
        if host is None or host.agent is None or host.agent.engine is None:
            continue
        if unfit.failed:
            rights = host.agent.engine.controller.groups.get(unfit.group)
            if rights is not None:
                rights.backoff_until = host.clock.now() + UNFIT_FOR
                rights.backoff_reason = unfit.reason or "a service exceeded its restart limit"
        else:
            host.agent.post(ConditionChanged(group=unfit.group, ok=False, reason=unfit.reason))
    world.scheduler.run_until(world.now + SECOND)


def _write_plan(world: Calm) -> None:
    """Write the live plan and leader record, adjusted to the simulated lease ids.

    The standby list follows in a second write. A standby node may keep a group that no other node
    can run, but would not start it.
    """
    present, views = world.present, seen(world)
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
        for name, group in present.plan.groups.items()
    }
    fences = {
        # lease ids differ from the live ones
        node: FenceRecord(incarnation=0, generation=0, count=fenced.count)
        for node, fenced in present.plan.fences.items()
    }
    plan = replace(
        present.plan,
        revision=before.revision + 1,
        groups=groups,
        fences=fences,
        generation_bump="",
        standby=(),
    )
    stored = world.ensemble.tree
    ops = [Op(kind="set", path=PLAN, version=stored[PLAN].version, record=plan)]
    leader = stored.get(LEADER)
    if present.leader in views and leader is not None and isinstance(leader.record, Leader):
        record = replace(
            leader.record,
            node=present.leader,
            term=leader.record.term + 1,
            incarnation=views[present.leader].incarnation,
        )
        ops.append(Op(kind="set", path=LEADER, version=leader.version, record=record))
    _put(world, *ops)
    _put(
        world,
        Op(
            kind="set",
            path=PLAN,
            version=world.ensemble.tree[PLAN].version,
            record=replace(plan, revision=plan.revision + 1, standby=present.plan.standby),
        ),
    )


def _all_served(world: Calm) -> bool:
    return all(
        world.watch.served.get(group.name)
        for group in world.spec.groups
        if _holder(world.present.plan, group.name) in _joining(world.present)
    )


def _holder(plan: Plan, group: GroupName) -> NodeName:
    planned = plan.groups.get(group)
    return planned.holder.node if planned is not None and planned.holder is not None else ""


def _enter_maintenance(world: Calm) -> None:
    plan = world.present.plan
    wanted = [
        name
        for name, group in plan.groups.items()
        if group.maintenance in (Maintenance.ON, Maintenance.ENTERING)
    ]
    for name in wanted:
        world.turmoil.submit(Request(id="", kind="maintenance-on", group=name))
    wait(
        world,
        lambda: all(_maintenance(world, name) is Maintenance.ON for name in wanted),
        JOINING_MAX,
    )


def _maintenance(world: Calm, group: GroupName) -> Maintenance:
    plan = world.plan()
    return plan.groups[group].maintenance if plan is not None else Maintenance.OFF


def _differences(world: Calm) -> Iterator[str]:
    """Yield a message for each difference between the simulated and the live state."""
    present, plan = world.present, world.plan()
    assert plan is not None
    views = seen(world)
    for name in (node.name for node in present.spec.nodes):
        lease = views[name].lease if name in views else "down"
        if (name in present.up) != (lease in ("online", "zk-lease", "settling")):
            yield _difference(f"the state of {name}", "up" if name in present.up else "down", lease)
    for spec in present.spec.groups:
        yield from _differing(
            world,
            spec,
            present.plan.groups.get(spec.name, UNPLANNED),
            plan.groups.get(spec.name, UNPLANNED),
        )
    if {*plan.standby} != {*present.plan.standby}:
        yield _difference("the standby list", _names(present.plan.standby), _names(plan.standby))
    leader = next((name for name, view in views.items() if view.leading), "")
    if present.zookeeper and present.leader in present.up and leader != present.leader:
        yield _difference("the leader", present.leader, leader)


def _differing(world: Calm, spec: GroupSpec, live: GroupPlan, here: GroupPlan) -> Iterator[str]:
    name, nodes = spec.name, world.present.active.get(spec.name, ())
    active, served = " and ".join(nodes), world.watch.served.get(name, "")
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
