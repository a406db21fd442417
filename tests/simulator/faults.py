"""The functions that inject and undo each kind of fault, listed by name in `KINDS`."""

from hamgr.model.events import AttributeChanged, ServiceChanged, ServiceScored
from hamgr.model.records import UNPLANNED
from hamgr.model.types import MILLISECOND, SECOND, Maintenance, NodeName, ObservedState
from tests.simulator.duplicates import start_duplicate
from tests.simulator.fault_context import FaultContext, Inject, Undo
from tests.simulator.hosts.disk import Disk
from tests.simulator.hosts.host import Host
from tests.simulator.hosts.network import LinkProfile
from tests.simulator.operators import (
    change_timing,
    change_voters,
    configure,
    confirm_down,
    drain,
    remove_node,
    request_fault,
    stop_group,
    upgrade,
)
from tests.simulator.scenario import Fault

RESTART = 100 * MILLISECOND
"""systemd's RestartSec for the agent. Applies when `kill_agent` has no duration."""
STOP_TIMEOUT = 8 * SECOND
"""systemd's TimeoutStopSec, after which an agent that is shutting down gets SIGKILL."""
DEADMAN_RESTART = 20 * MILLISECOND
"""The time that an agent takes to replace a deadman that has died."""


def _host(context: FaultContext, node: NodeName) -> Host:
    return context.world.hosts[node]


def _bind_roles(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> None:
    """Remember which nodes now run the group, would take it over, lead and vote.

    Later faults refer to these nodes with a target like `@holder`.
    """
    roles = context.bound_roles
    for role in ("holder", "successor", "leader", "voter"):
        roles[role] = context.find(role)
    known = (roles["holder"], roles["successor"], roles["voter"])
    others = [name for name in context.world.hosts if name not in known]
    for number, name in enumerate(others, 2):
        roles[f"voter{number}"] = name


def _crash(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    """Cut the target node's power. If `fault.amount` is nonzero, it reboots with an empty disk."""
    host = _host(context, target)
    host.crash()
    context.crashed.append(target)
    if fault.amount:
        host.disk = Disk()
    return host.boot


def _kill_agent(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    host = _host(context, target)
    host.kill_agent()
    if not fault.duration:
        context.world.scheduler.after(RESTART, host.start_agent)
    return host.start_agent


def _restart_agent(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> None:
    host = _host(context, target)
    host.kill_agent()
    host.start_agent()


def _stop_agent(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    host = _host(context, target)
    agent = host.agent
    if agent is not None:
        agent.stop()

    def kill_if_still_there() -> None:
        if host.agent is agent:
            host.kill_agent()
            host.start_agent()

    def start_when_gone() -> None:
        context.world.scheduler.after(STOP_TIMEOUT, kill_if_still_there)
        host.start_after_stop()

    return start_when_gone


def _stall(agent: bool, deadman: bool) -> Inject:
    def inject(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
        host = _host(context, target)
        host.stall(agent, deadman)
        return host.thaw

    return inject


def _pause(jump: bool) -> Inject:
    def inject(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
        host = _host(context, target)
        host.pause()
        return lambda: host.wake(jump)

    return inject


def _wake(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> None:
    _host(context, target).wake()


def _deadman_crash(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> None:
    host = _host(context, target)
    if host.deadman is None or not host.deadman.alive:
        return
    host.end_deadman(act=False)
    agent = host.agent
    if agent is not None:

        def restart() -> None:
            if host.agent is agent and host.deadman is None:
                agent.in_process(agent.deadman_died)

        context.world.scheduler.after(DEADMAN_RESTART, restart)


def _cut_links(
    context: FaultContext, links: list[tuple[NodeName, NodeName]], ring: int | None = None
) -> Undo:
    world = context.world
    for sender, receiver in links:
        world.network.cut(sender, receiver, ring)
    world.ensemble.update_quorum()

    def undo() -> None:
        for sender, receiver in links:
            world.network.restore(sender, receiver, ring)
        world.ensemble.update_quorum()

    return undo


def _cut(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    return _cut_links(context, [(target, peer)])


def _cut_both(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    return _cut_links(context, [(target, peer), (peer, target)])


def _isolate(inbound: bool, outbound: bool) -> Inject:
    """Cut the target node's links to all peers, and to ZooKeeper if `fault.amount` is nonzero."""

    def inject(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
        others = [name for name in context.world.hosts if name != target]
        links = [(name, target) for name in others] if inbound else []
        links += [(target, name) for name in others] if outbound else []
        undo = _cut_links(context, links)
        if not fault.amount:
            return undo
        undo_zookeeper = _cut_zookeeper(context, [target], True, True)

        def undo_both() -> None:
            undo()
            undo_zookeeper()

        return undo_both

    return inject


def _partition(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    """Split the network so that the target's side has `fault.amount` nodes."""
    names = list(context.world.hosts)
    context.world.rng(f"partition/{fault.at}").shuffle(names)
    names.remove(target)
    side = [target, *names[: max(0, int(fault.amount) - 1)]]
    rest = [name for name in context.world.hosts if name not in side]
    return _cut_links(context, [link for a in side for b in rest for link in ((a, b), (b, a))])


def _ring_down(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    names = list(context.world.hosts)
    ring = int(fault.amount) % context.world.scenario.rings
    return _cut_links(context, [(a, b) for a in names for b in names if a != b], ring)


def _ring_cut(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    """Cut the target node off from the first ring, which carries the VIPs."""
    others = [name for name in context.world.hosts if name != target]
    links = [link for name in others for link in ((name, target), (target, name))]
    return _cut_links(context, links, 0)


def _apply_profile(context: FaultContext, profile: LinkProfile) -> Undo:
    context.world.network.add_profile(profile)
    return lambda: context.world.network.remove_profile(profile)


def _loss(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    return _apply_profile(context, LinkProfile(target, loss=fault.amount))


def _late(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    return _apply_profile(
        context, LinkProfile(target, late=fault.amount, lateness=600 * MILLISECOND)
    )


def _reordered(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    return _apply_profile(
        context, LinkProfile(target, late=fault.amount, lateness=120 * MILLISECOND)
    )


def _duplicated(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    return _apply_profile(context, LinkProfile(target, duplicate=fault.amount))


def _cut_zookeeper(
    context: FaultContext, nodes: list[NodeName], requests: bool, replies: bool
) -> Undo:
    cuts = context.world.zookeeper_cuts
    keys = [
        (node, direction)
        for node in nodes
        for direction, chosen in ((True, requests), (False, replies))
        if chosen
    ]
    for key in keys:
        cuts[key] = cuts.get(key, 0) + 1

    def undo() -> None:
        for key in keys:
            left = cuts.pop(key, 0) - 1
            if left > 0:
                cuts[key] = left

    return undo


def _zk_cut(requests: bool, replies: bool) -> Inject:
    def inject(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
        nodes = [target] if target else list(context.world.hosts)
        return _cut_zookeeper(context, nodes, requests, replies)

    return inject


def _zk_down(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    world = context.world
    for server in world.ensemble.servers:
        world.ensemble.set_up(server, False)

    def start() -> None:
        for server in world.ensemble.servers:
            up = not server.host or world.hosts[server.host].powered
            world.ensemble.set_up(server, up)

    return start


def _zk_leaderless(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    context.world.ensemble.lose_leader(fault.duration)
    return context.world.ensemble.shorten_election


def _zk_isolate(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    ensemble = context.world.ensemble
    number = (list(context.world.hosts).index(target) if target else int(fault.amount)) % 3
    server = ensemble.servers[number]
    server.isolated += 1
    ensemble.update_quorum()

    def undo() -> None:
        server.isolated -= 1
        ensemble.update_quorum()

    return undo


def _zk_slow(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    hosts = context.world.hosts
    nodes = [target] if target else list(hosts)

    def set_to(slowness: int) -> None:
        for node in nodes:
            context.world.zookeeper_slowness[node] = slowness
            agent = hosts[node].agent
            if agent is not None:
                agent.set_slowness(slowness)

    set_to(int(fault.amount * SECOND))
    return lambda: set_to(0)


def _slew(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> None:
    _host(context, target).clock.slew(int(fault.amount))


def _service_failure(name: str) -> Inject:
    def inject(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
        return _set_probability(_host(context, target).services.failure_rates, name, fault.amount)

    return inject


def _service_dies(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> None:
    """Crash one service of each group."""
    for group in context.world.spec.groups:
        if group.services:
            service = group.services[int(fault.amount) % len(group.services)]
            _host(context, target).crash_service(group.name, service.name)


def _manual_start(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    """Start the first group's last service by hand, unless the group is active on the target."""
    host, group = _host(context, target), context.world.spec.groups[0]
    service = group.services[-1]
    key = group.name, service.name
    plan = context.world.plan()
    planned = plan.groups.get(group.name, UNPLANNED) if plan is not None else UNPLANNED
    # Outside maintenance, hamgr learns of the instance only if the driver can report it.
    is_detectable = service.has_status or planned.maintenance is Maintenance.ON
    is_idle_member = target in group.nodes and not host.active(group.name)
    if host.agent is not None and is_detectable and is_idle_member:
        host.services.manual[key] = context.world.now
        if service.has_status:
            event = ServiceChanged(
                group=group.name, service=service.name, found=ObservedState.STARTED
            )
            host.agent.in_process(host.agent.post, event)

    def undo() -> None:
        host.services.manual.pop(key, None)

    return undo


def _new_hardware(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    """Cut the target's power. It boots with another hardware ID."""
    _host(context, target).hardware_id = f"{target}@{context.world.now}"
    return _crash(context, fault, target, peer)


def _device_failure(name: str) -> Inject:
    def inject(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
        return _set_probability(_host(context, target).device, name, fault.amount or 1.0)

    return inject


def _set_probability(owner: object, name: str, amount: float) -> Undo:
    usual = 0.2 if name == "fails" else 0.0
    setattr(owner, name, amount)
    return lambda: setattr(owner, name, usual)


def _disk_full(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    host = _host(context, target)
    host.disk.full = True

    def undo() -> None:
        host.disk.full = False

    return undo


def _carrier_lost(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    host = _host(context, target)

    def set_carrier(ok: bool) -> None:
        host.kernel.has_carrier = ok
        if host.agent is not None:
            host.agent.in_process(host.agent.report_conditions)

    set_carrier(False)
    return lambda: set_carrier(True)


def _report(host: Host, key: object, event: AttributeChanged | ServiceScored) -> None:
    host.services.reports[key] = event
    if host.agent is not None:
        host.agent.in_process(host.agent.post, event)


def _replica_lags(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    """Make the node's promotable services report a negative promotion score."""
    host = _host(context, target)

    def set_score(score: int) -> None:
        for group in context.world.spec.groups:
            for name in (service.name for service in group.services if service.promotable):
                event = ServiceScored(group=group.name, service=name, score=score)
                _report(host, (group.name, name), event)

    set_score(-1)
    return lambda: set_score(0)


def _unhealthy(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    """Set a health attribute of the node to red."""
    host, name = _host(context, target), "#health-simulated"
    _report(host, name, AttributeChanged(name=name, value="red"))
    return lambda: _report(host, name, AttributeChanged(name=name, value=None))


def _address_fails(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    """Make the kernel refuse to add or renew VIPs, so that those that it has expire."""
    kernel = _host(context, target).kernel
    context.world.observer.on_resources_lost(target)
    kernel.refuses_addresses = True
    return lambda: setattr(kernel, "refuses_addresses", False)


def _address_removed(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> None:
    host = _host(context, target)
    context.world.observer.on_resources_lost(target)
    for group in host.kernel.groups():
        host.kernel.remove(group)


KINDS: dict[str, Inject] = {
    "bind_roles": _bind_roles,
    "crash": _crash,
    "new_hardware": _new_hardware,
    "duplicate": start_duplicate,
    "kill_agent": _kill_agent,
    "restart_agent": _restart_agent,
    "stop_agent": _stop_agent,
    "stall": _stall(agent=True, deadman=True),
    "stall_agent": _stall(agent=True, deadman=False),
    "stall_deadman": _stall(agent=False, deadman=True),
    "pause": _pause(jump=False),
    "pause_jump": _pause(jump=True),
    "wake": _wake,
    "deadman_crash": _deadman_crash,
    "cut": _cut,
    "cut_both": _cut_both,
    "isolate": _isolate(inbound=True, outbound=True),
    "drop_inbound": _isolate(inbound=True, outbound=False),
    "drop_outbound": _isolate(inbound=False, outbound=True),
    "partition": _partition,
    "ring_down": _ring_down,
    "ring_cut": _ring_cut,
    "loss": _loss,
    "late": _late,
    "reordered": _reordered,
    "duplicated": _duplicated,
    "zk_cut": _zk_cut(requests=True, replies=True),
    "zk_replies_lost": _zk_cut(requests=False, replies=True),
    "zk_requests_lost": _zk_cut(requests=True, replies=False),
    "zk_down": _zk_down,
    "zk_leaderless": _zk_leaderless,
    "zk_isolate": _zk_isolate,
    "zk_slow": _zk_slow,
    "slew": _slew,
    "switchover": request_fault("switchover"),
    "standby": request_fault("standby"),
    "resume": request_fault("resume"),
    "maintenance_on": request_fault("maintenance-on"),
    "maintenance_off": request_fault("maintenance-off"),
    "clear": request_fault("clear"),
    "drain": drain,
    "stop_group": stop_group,
    "voters": change_voters,
    "times": change_timing,
    "fence": request_fault("fence"),
    "confirm_down": confirm_down,
    "configure": configure,
    "remove_node": remove_node,
    "upgrade": upgrade,
    "start_fails": _service_failure("start_fails"),
    "stop_fails": _service_failure("stop_fails"),
    "services_false_success": _service_failure("false_success"),
    "service_dies": _service_dies,
    "manual_start": _manual_start,
    "probe_fails": _service_failure("probe_fails"),
    "promote_fails": _service_failure("promote_fails"),
    "demote_fails": _service_failure("demote_fails"),
    "monitor_fails": _service_failure("monitor_fails"),
    "services_hang": _service_failure("hangs"),
    "demote_hangs": _service_failure("demote_hangs"),
    "services_slow": _service_failure("slow"),
    "fence_fails": _device_failure("fails"),
    "fence_hangs": _device_failure("hangs"),
    "fence_false_success": _device_failure("false_success"),
    "fence_false_failure": _device_failure("false_failure"),
    "disk_full": _disk_full,
    "carrier_lost": _carrier_lost,
    "replica_lags": _replica_lags,
    "unhealthy": _unhealthy,
    "address_fails": _address_fails,
    "address_removed": _address_removed,
}
"""The injection function for each value of `Fault.kind`."""
