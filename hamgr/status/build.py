"""From what an agent answers to what `hamgr status` says: pure functions.

From ZooKeeper's records, or from nothing, to what `hamgr status` says: pure functions.
"""

from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from hamgr.control import DEADMAN, DEADMAN_CHILD, AgentStatus
from hamgr.engine.detector import majority
from hamgr.engine.inspect import GroupView, PeerView, Snapshot
from hamgr.model.heartbeat import VOTERS_MAX
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import GroupPlan, Leader, MemberRecord, Plan, Request, Root
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec
from hamgr.model.types import MILLISECOND, SECOND, GroupName, MemberState, NodeName
from hamgr.ports import FenceTestRecord, WatchdogStatus
from hamgr.status.model import (
    ClusterStatus,
    GroupRow,
    NodeRow,
    ProbeReply,
    ProbeResult,
    Problem,
    VipRow,
    verdict,
)
from hamgr.status.problems import (
    away,
    dark_rings,
    degraded,
    differences,
    drop_notes,
    drop_problems,
    due_notes,
    due_problems,
    failed,
    fit_notes,
    fit_problems,
    gone_problems,
    heard_elsewhere,
    heard_problems,
    is_silent,
    key_problems,
    makes_room,
    owner_problems,
    ring_problems,
    seen_from_here,
    wire_problems,
    with_tests,
)

NOT_ASKED = ProbeResult(asked=False, reason="not asked")

BACKING = ("online", "zk-lease")
"""The states of voters that credit others."""


def status_from_agent(status: AgentStatus, wire: Mapping[str, ProbeResult]) -> ClusterStatus:
    """Return the survey; wire says who answers for each address, by its text."""
    me = status.process
    asked = (
        f"the agent on {status.node} (process {me.pid}, {me.realtime}, "
        f"memory {'' if me.memory_locked else 'not '}locked, {_watchdog(status.watchdog)}"
        f"at worst {me.worst_lateness_ms:.0f} ms late)"
    )
    snapshot = status.snapshot
    if snapshot is None:
        reason = status.process.reason or f"the agent on {status.node} is {status.process.phase}"
        return ClusterStatus(
            source="agent",
            asked=asked,
            cluster=status.spec.name,
            node=status.node,
            problems=(Problem(severity="unknown", text=reason),),
            verdict="unknown",
        )
    nodes = with_tests(
        [_node(status, snapshot, spec) for spec in status.spec.nodes],
        status.spec,
        status.fence_tests,
        status.wall_clock,
    )
    wire = seen_from_here(status, wire)
    groups = tuple(_group(status, snapshot, spec, wire) for spec in status.spec.groups)
    problems = tuple(_problems(status, snapshot, nodes, groups))
    alive = {node.name for node in nodes if node.alive}
    heard = sum(1 for voter in snapshot.voters if voter in alive)
    backing = sum(node.state in BACKING for node in nodes if node.name in snapshot.voters)
    leader = snapshot.leader
    return ClusterStatus(
        source="agent",
        asked=asked,
        cluster=snapshot.cluster,
        cluster_id=snapshot.cluster_id,
        node=snapshot.node,
        leader=leader.node if leader else "",
        term=leader.term if leader else 0,
        plan_revision=snapshot.plan.revision if snapshot.plan else 0,
        zookeeper=_zookeeper(status, snapshot),
        voters_heard=heard,
        voters=len(snapshot.voters),
        survives=max(0, backing - (len(snapshot.voters) // 2 + 1)),
        nodes=nodes,
        groups=groups,
        requests=tuple(
            f"{request.kind} {request.group or request.node}".strip()
            for request in snapshot.requests
            if request.state == "open"
        ),
        notes=(
            *_switch_notes(status),
            *fit_notes(status, groups),
            *drop_notes(status),
            *due_notes(nodes, status.spec, status.fence_test_interval_s),
        ),
        counters=status.counters,
        problems=problems,
        verdict=verdict(problems),
    )


def _watchdog(watchdog: WatchdogStatus) -> str:
    """Return what there is of a watchdog, for the line on the agent."""
    if not watchdog.device:
        return ""
    if not watchdog.identity:
        return f"watchdog {watchdog.device} {'refused' if watchdog.error else 'not in use'}, "
    return (
        f"watchdog {watchdog.identity} {watchdog.timeout_s} s{'' if watchdog.held else ' closed'}, "
    )


def _node(status: AgentStatus, snapshot: Snapshot, spec: NodeSpec) -> NodeRow:
    plan, leader = snapshot.plan, snapshot.leader
    standby = plan is not None and spec.name in plan.standby
    leads = leader is not None and leader.node == spec.name
    if spec.name == snapshot.node:
        return NodeRow(
            name=spec.name,
            state=snapshot.lease,
            alive=True,
            voter=spec.voter,
            witness=spec.witness,
            standby=standby,
            leads=leads,
            incarnation=snapshot.incarnation,
            generation=snapshot.generation,
            suspected_by=_accusers_of_us(snapshot),
            version=status.process.version,
            keys=status.keys.get(spec.name, ()),
            note=_joined(["this node", *_marks(spec, standby)]),
        )
    peer = next((peer for peer in snapshot.peers if peer.node == spec.name), None)
    seat = snapshot.members.get(spec.name)
    peer = peer or PeerView(node=spec.name)
    unheard = _is_out_of_earshot(status, snapshot, peer)
    state, alive = _state(status, peer, seat, unheard)
    return NodeRow(
        name=spec.name,
        state=state,
        alive=alive,
        voter=spec.voter,
        witness=spec.witness,
        standby=standby,
        leads=leads,
        heard_ms=None if peer.last_seen_ago is None else round(peer.last_seen_ago / MILLISECOND, 1),
        incarnation=peer.incarnation or (seat.incarnation if seat else 0),
        generation=peer.generation or (seat.generation if seat else 0),
        suspected_by=peer.suspected_by,
        version=peer.version,
        keys=status.keys.get(spec.name, ()),
        note=_joined(
            [
                *_marks(spec, standby),
                *(["not heard from here"] if unheard else _peer_marks(status, peer, alive)),
            ]
        ),
    )


def _is_out_of_earshot(status: AgentStatus, snapshot: Snapshot, peer: PeerView) -> bool:
    """Tell whether a silence from this node means nothing: beyond seven nodes, those that do not
    vote exchange heartbeats with voters, and with partners in a group only (rule 1)."""
    return (
        len(status.spec.nodes) > VOTERS_MAX
        and is_silent(peer, status)
        and not {snapshot.node, peer.node} & {*snapshot.voters}
    )


def _state(
    status: AgentStatus, peer: PeerView, seat: MemberRecord | None, unheard: bool
) -> tuple[str, bool]:
    """Return a word for another node's state, and whether it is alive as seen from here."""
    if not is_silent(peer, status):
        return "expired" if peer.expired else peer.lease_state or "joining", True
    if seat is not None and seat.state is MemberState.LEFT:
        return "left", False
    if seat is None and peer.last_seen_ago is None:
        return "never seen", False
    if peer.suspected or peer.evicted or (seat is not None and seat.state is MemberState.DEAD):
        return "down", False
    if unheard and seat is not None:
        return seat.state.value, True
    return "silent", False


def _accusers_of_us(snapshot: Snapshot) -> tuple[NodeName, ...]:
    mine = next((peer for peer in snapshot.peers if peer.node == snapshot.node), None)
    return mine.suspected_by if mine else ()


def _marks(spec: NodeSpec, standby: bool) -> list[str]:
    marks = ["witness"] if spec.witness else [] if spec.voter else ["no vote"]
    return [*marks, *(["standby"] if standby else [])]


def _peer_marks(status: AgentStatus, peer: PeerView, alive: bool) -> Iterator[str]:
    if peer.suspected_by:
        yield f"accused by {', '.join(peer.suspected_by)}"
    if alive and (dark := dark_rings(peer, status)):
        yield f"silent on ring {', '.join(map(str, dark))}"
    if alive and peer.config and peer.config != status.process.config_digest:
        yield "its configuration differs from this node's"
    if alive and peer.version and peer.version != status.process.version:
        yield f"runs version {peer.version}"


def _group(
    status: AgentStatus, snapshot: Snapshot, spec: GroupSpec, wire: Mapping[str, ProbeResult]
) -> GroupRow:
    plan = _plan_of(snapshot.plan, spec.name)
    view = next((group for group in snapshot.groups if group.name == spec.name), None)
    holder = plan.holder.node if plan.holder else ""
    active = _active(status, snapshot, spec, view)
    vips = tuple(
        VipRow(
            address=vip.address,
            plan=holder,
            kernel=vip.present,
            interface=vip.interface,
            lifetime_s=vip.lifetime_s,
            wire=wire.get(vip.address, NOT_ASKED),
        )
        for vip in status.addresses
        if vip.group == spec.name
    )
    here = view is not None and view.phase == "active"
    told = view.reason if view is not None and view.phase != "inactive" else ""
    return GroupRow(
        name=spec.name,
        holder=holder,
        successor=plan.successor.node if plan.successor else "",
        epoch=plan.holder.epoch if plan.holder else 0,
        active=active,
        moving=_moving(status, snapshot, spec, view),
        phase=view.phase if view else "inactive",
        active_for_s=(
            round(view.active_for / SECOND, 1) if view and view.active_for is not None else None
        ),
        maintenance=plan.maintenance.value,
        handover=plan.handover,
        guarded_by=(
            status.layers.get(spec.name, ()) if here else _guard_heard(status, snapshot, spec)
        ),
        vips=vips,
        reason=told or plan.reason or ("wherever it can" if spec.clone else ""),
        everywhere=spec.clone,
    )


def _plan_of(plan: Plan | None, group: str) -> GroupPlan:
    return (plan.groups.get(group) if plan else None) or GroupPlan()


def _active(
    status: AgentStatus, snapshot: Snapshot, spec: GroupSpec, view: GroupView | None
) -> tuple[NodeName, ...]:
    """Return the nodes that say of themselves that all of it runs there, this one included."""
    if spec.clone:  # a lease is nothing to it
        active = [
            peer.node
            for peer in snapshot.peers
            if not is_silent(peer, status)
            and any(word.group == spec.name and word.up for word in peer.reports)
        ]
    else:
        active = _with_epoch(status, snapshot, spec, up=True)
    if view is not None and view.up:
        active.append(snapshot.node)
    return _in_order(active, spec)


def _moving(
    status: AgentStatus, snapshot: Snapshot, spec: GroupSpec, view: GroupView | None
) -> tuple[NodeName, ...]:
    """Return the nodes on which it is on its way up or down, this one included."""
    moving = _with_epoch(status, snapshot, spec, up=False)
    if view is not None and view.phase in ("starting", "stopping"):
        moving.append(snapshot.node)
    return _in_order(moving, spec)


def _with_epoch(
    status: AgentStatus, snapshot: Snapshot, spec: GroupSpec, *, up: bool
) -> list[NodeName]:
    return [
        peer.node
        for peer in _speaking(status, snapshot)
        if any(word.group == spec.name and word.epoch and word.up == up for word in peer.reports)
    ]


def _in_order(nodes: list[NodeName], spec: GroupSpec) -> tuple[NodeName, ...]:
    return tuple(sorted(nodes, key=lambda node: (node not in spec.nodes, node)))


def _speaking(status: AgentStatus, snapshot: Snapshot) -> list[PeerView]:
    """Return the peers whose word counts: heard just now, and with a lease."""
    return [
        peer
        for peer in snapshot.peers
        if not is_silent(peer, status) and not peer.expired and not peer.evicted
    ]


def _guard_heard(status: AgentStatus, snapshot: Snapshot, spec: GroupSpec) -> tuple[str, ...]:
    """Return what heartbeats tell of the active node's layers: its switch."""
    armed = any(
        word.group == spec.name and word.epoch and word.armed
        for peer in _speaking(status, snapshot)
        for word in peer.reports
    )
    return (DEADMAN,) if armed else ()


def _switch_notes(status: AgentStatus) -> Iterator[str]:
    if status.process.deadman_alive and status.process.deadman_shares_cgroup:
        yield (
            f"the dead-man's switch of {status.node} is a child of the agent, and is killed "
            "with its control group: enable hamgr-deadman.socket, and restart the agent"
        )


def _joined(marks: list[str]) -> str:
    return ", ".join(mark for mark in marks if mark)


def _problems(
    status: AgentStatus,
    snapshot: Snapshot,
    nodes: tuple[NodeRow, ...],
    groups: tuple[GroupRow, ...],
) -> Iterator[Problem]:
    yield from _cut_off(status, snapshot, nodes)
    elsewhere = heard_elsewhere(status, snapshot)
    for group in groups:
        spec = status.spec.group(group.name)
        assert spec is not None, "groups are those of the configuration"
        if group.active or group.holder not in elsewhere:
            yield from _group_problems(status, snapshot, spec, group)
    yield from gone_problems(status, snapshot)
    yield from _node_problems(status, nodes, elsewhere)
    yield from ring_problems(status)
    if not snapshot.zookeeper:
        then = (
            "and a fit heir can take over once, but nothing can be planned"
            if len(snapshot.voters) > 2
            else "but of two voters none can take over without"
        )
        yield degraded(
            f"{_zookeeper_trouble(status, snapshot)}: nothing stops for that, {then}"
            + _until_rebuilt(snapshot)
        )
    elif snapshot.leader is None or not snapshot.leader.node:
        yield degraded("no node leads: nothing can be planned until one does")
    if status.process.config_refused:
        yield degraded(
            f"{status.node} cannot use the configuration that is applied, and goes on "
            f"with the one before: {status.process.config_refused}"
        )
    yield from differences(status.spec, snapshot.plan)
    yield from drop_problems(status)
    yield from key_problems(status)
    yield from due_problems(nodes, status.spec, status.fence_test_interval_s)
    if not status.process.deadman_alive:
        yield degraded(f"no dead-man's switch runs on {status.node}")


def _node_problems(
    status: AgentStatus, nodes: tuple[NodeRow, ...], elsewhere: dict[NodeName, NodeName]
) -> Iterator[Problem]:
    for node in nodes:
        if not node.alive and node.name in elsewhere and node.state != "left":
            yield degraded(
                f"{node.name} is not heard from {status.node}, and "
                f"{elsewhere[node.name]} hears it: look at the links between them"
            )
        elif not node.alive:
            yield away(node)
        elif node.suspected_by:
            yield degraded(
                f"{node.name} is heard, but accused by {', '.join(node.suspected_by)}: "
                "one more accuser ends its lease"
            )
        if node.alive and node.state == "expired":
            yield degraded(f"{node.name} has no lease")
        if "differs" in node.note:
            yield degraded(f"{node.name} runs with another configuration")


def _cut_off(
    status: AgentStatus, snapshot: Snapshot, nodes: tuple[NodeRow, ...]
) -> Iterator[Problem]:
    """Warn whoever asks a node without a majority: it takes for down whom it does not hear."""
    heard = [node.name for node in nodes if node.alive and node.name in snapshot.voters]
    if len(heard) < majority(snapshot.voters):
        yield failed(
            f"{status.node} hears {len(heard)} of {len(snapshot.voters)} voters: unless "
            f"the others are down, {status.node} is cut off, and does not know what runs "
            "elsewhere; look at its network first"
        )


_AWAY, _UNREAD = Code.ZK_DISCONNECTED(), Code.ZK_NOT_READ()
"""Why an engine has no ZooKeeper, where that is no fault of what it holds."""


def _zookeeper_trouble(status: AgentStatus, snapshot: Snapshot) -> str:
    if status.zookeeper_error:
        return f"ZooKeeper refuses this node ({status.zookeeper_error})"
    if _until_rebuilt(snapshot):
        return f"ZooKeeper's data cannot be built on ({snapshot.zookeeper_reason})"
    if snapshot.zookeeper_reason == _UNREAD:
        return "ZooKeeper is not read yet"
    return "no ZooKeeper server answers this node"


def _until_rebuilt(snapshot: Snapshot) -> str:
    """Name the remedy for data that was read, and is not believed (rule 25)."""
    if snapshot.zookeeper_reason in (None, _AWAY, _UNREAD):
        return ""
    return (
        " until `hamgr rebuild`, on one node, writes it anew, or a server that lags has caught up"
    )


def _zookeeper(status: AgentStatus, snapshot: Snapshot) -> str:
    reason = status.zookeeper_error or snapshot.zookeeper_reason
    reason = "no server answers" if reason == _AWAY else reason
    return "connected" if snapshot.zookeeper else f"down ({reason})" if reason else "down"


def _group_problems(
    status: AgentStatus, snapshot: Snapshot, spec: GroupSpec, group: GroupRow
) -> Iterator[Problem]:
    speaking = {snapshot.node, *(peer.node for peer in _speaking(status, snapshot))}
    yield from owner_problems(
        group,
        _troubles(status, snapshot, group),
        speaks=group.holder in speaking,
        planned=snapshot.plan is not None,
    )
    here = group.phase == "active"
    for vip in group.vips:
        if vip.kernel and group.phase == "inactive" and group.maintenance == "off":
            yield failed(f"{vip.address} is on {status.node}, where {group.name} is not active")
        if here and not vip.kernel:
            yield failed(f"{group.name} is active on {status.node}, but {vip.address} is not there")
        if vip.kernel and vip.lifetime_s is not None and here and group.maintenance == "on":
            yield degraded(
                f"{vip.address} still expires, although {group.name} is in "
                "maintenance: the journal says why"
            )
        yield from wire_problems(group, vip, status.node)
    if group.maintenance != "off":
        yield degraded(f"{group.name} is in maintenance ({group.maintenance}): nothing takes over")
    elif (
        not group.successor
        and len(spec.nodes) > 1
        and not spec.clone
        and not makes_room(status, snapshot, spec)
    ):
        yield degraded(f"{group.name} has no heir: nobody can take over at once")
    if here and group.maintenance == "off" and not {DEADMAN, DEADMAN_CHILD} & {*group.guarded_by}:
        yield degraded(f"{group.name} is not guarded by the dead-man's switch")
    if here and group.maintenance == "off" and status.watchdog.error:
        yield degraded(
            f"{group.name} is not guarded by the watchdog: {status.watchdog.device} "
            f"{status.watchdog.error}"
        )
    view = next((view for view in snapshot.groups if view.name == group.name), None)
    if view is not None and (view.phase != "inactive" or spec.clone):
        yield from _service_problems(status.node, view)
    if view is not None:
        yield from fit_problems(snapshot, spec, group, view)
    yield from heard_problems(status, snapshot, spec, group)


def _service_problems(node: NodeName, view: GroupView) -> Iterator[Problem]:
    for service in view.services:
        works = service.state in ("started", "promoted")
        # A failure that is ignored is forgotten when it has aged.
        if (
            service.reason
            if works and service.failures
            else (not works and (service.reason or service.failures))
        ):
            count = service.failures
            times = f", failed {count} time{'s'[count == 1 :]}" if count else ""
            reason = f": {service.reason}" if service.reason else ""
            remedy = f"; `hamgr clear {view.name}` ends that" * (service.state == "blocked")
            yield degraded(
                f"{service.name} of {view.name} is {service.state} on {node}{times}{reason}{remedy}"
            )


def _troubles(status: AgentStatus, snapshot: Snapshot, group: GroupRow) -> dict[NodeName, Reason]:
    """Return what does not go on by itself, or takes its time, by the word of each node."""
    said = [
        (peer.node, word.reason)
        for peer in _speaking(status, snapshot)
        for word in peer.reports
        if word.group == group.name
    ]
    said += [(snapshot.node, view.problem) for view in snapshot.groups if view.name == group.name]
    return {node: reason for node, reason in said if reason}


AGENT_NOT_ASKED = ProbeResult(asked=False, reason="no agent was asked")


def named(
    wires: Mapping[str, ProbeResult], owners: Mapping[str, NodeName]
) -> dict[str, ProbeResult]:
    """Return the same answers with the names of those whose MACs are known."""
    return {address: _named(wire, owners) for address, wire in wires.items()}


def _named(wire: ProbeResult, owners: Mapping[str, NodeName]) -> ProbeResult:
    heard = tuple(ProbeReply(mac=one.mac, node=owners.get(one.mac, "")) for one in wire.answers)
    return replace(wire, answers=heard, node=heard[0].node if heard else "")


class Here(Struct, frozen=True, kw_only=True):
    """The node on which the command runs, as far as it can be looked at without an agent."""

    node: NodeName = ""
    """Empty: this machine is none of the nodes."""
    deserted: bool = False
    """No agent answers here: nothing guards what is left. False as well if that is not known."""
    vips: dict[str, VipRow] = field(default_factory=dict)
    """By address. Where the plan has them is not known here."""
    macs: dict[str, NodeName] = field(default_factory=dict)
    """Whose each MAC is, as far as this kernel knows."""

    def row(self, address: str, plan: NodeName) -> VipRow:
        """Return what is known of one address."""
        found = self.vips.get(address)
        if found is None:
            return VipRow(address=address, plan=plan, kernel=None, wire=AGENT_NOT_ASKED)
        return replace(found, plan=plan)

    def told(self, macs: Mapping[str, NodeName]) -> "Here":
        """Return the same with the names of those who answer, `macs` being what others know."""
        wires = named(
            {address: row.wire for address, row in self.vips.items()}, {**macs, **self.macs}
        )
        return replace(
            self,
            vips={address: replace(row, wire=wires[address]) for address, row in self.vips.items()},
        )


NOWHERE = Here()


class Tests(Struct, frozen=True, kw_only=True):
    """What is known of tests of fence devices."""

    last: Mapping[NodeName, FenceTestRecord | None] = field(default_factory=dict)
    """The last success of each node, None: never; missing: not known."""
    every_s: float = 0.0
    """How old it may become; 0: it does not matter."""
    now: str = ""
    """The time of day, as tests are dated."""


NO_TESTS = Tests()


def status_from_records(
    spec: ClusterSpec,
    vips: dict[GroupName, tuple[str, ...]],
    *,
    root: Root | None,
    leader: Leader | None,
    plan: Plan | None,
    members: dict[NodeName, MemberRecord],
    requests: Sequence[Request],
    sessions: Sequence[NodeName],
    reason: str,
    here: Here = NOWHERE,
    unreadable: Sequence[str] = (),
    tests: Tests = NO_TESTS,
) -> ClusterStatus:
    """Return what ZooKeeper says; why is why the agent was not asked."""
    nodes = with_tests(
        [
            _node_from_records(node, members.get(node.name), plan, leader, node.name in sessions)
            for node in spec.nodes
        ],
        spec,
        tests.last,
        tests.now,
    )
    groups = tuple(
        _group_from_records(group, plan, vips.get(group.name, ()), nodes, here)
        for group in spec.groups
    )
    problems = (
        degraded(reason),
        *map(failed, unreadable),
        *_left_behind(groups, here),
        *_problems_from_records(nodes, groups, leader, here),
        *due_problems(nodes, spec, tests.every_s),
    )
    return ClusterStatus(
        source="zookeeper",
        asked=f"ZooKeeper, since {reason}",
        cluster=spec.name,
        cluster_id=root.cluster_id if root else "",
        node=here.node,
        leader=leader.node if leader else "",
        term=leader.term if leader else 0,
        plan_revision=plan.revision if plan else 0,
        zookeeper="connected",
        voters=len(spec.voters),
        nodes=nodes,
        groups=groups,
        requests=tuple(
            f"{request.kind} {request.group or request.node}".strip()
            for request in requests
            if request.state == "open"
        ),
        notes=tuple(due_notes(nodes, spec, tests.every_s)),
        problems=problems,
        verdict=verdict(problems),
    )


def nothing(
    cluster: str,
    whys: Sequence[str],
    vips: Mapping[GroupName, Sequence[str]] | None = None,
    here: Here = NOWHERE,
) -> ClusterStatus:
    """Return the survey when neither an agent nor ZooKeeper can be asked."""
    groups = tuple(
        GroupRow(
            name=name,
            holder="",
            successor="",
            epoch=0,
            active=(),
            phase="",
            vips=tuple(here.row(address, "") for address in addresses),
        )
        for name, addresses in (vips or {}).items()
        if here.node
    )
    wrong = (
        *_left_behind(groups, here),
        *(
            problem
            for group in groups
            for vip in group.vips
            if len(vip.wire.answers) > 1
            for problem in wire_problems(group, vip, here.node)
        ),
    )
    return ClusterStatus(
        source="nothing",
        asked="nobody answers",
        cluster=cluster,
        node=here.node,
        groups=groups,
        problems=(*wrong, *(Problem(severity="unknown", text=reason) for reason in whys)),
        verdict="failed" if any(one.severity == "failed" for one in wrong) else "unknown",
    )


def _left_behind(groups: Sequence[GroupRow], here: Here) -> Iterator[Problem]:
    for group in groups:
        for vip in group.vips:
            if not vip.kernel or not here.deserted:
                continue
            where = f"{vip.address} is on {here.node}, where no agent answers"
            if group.maintenance != "off":
                yield degraded(f"{where}: left there for {group.name}'s maintenance")
            elif vip.lifetime_s is None:
                yield failed(
                    f"{where}: nothing guards it, and it does not expire; unless this is "
                    "maintenance, start the agent, or run hamgr agent --cleanup"
                )
            else:
                yield failed(
                    f"{where}: nothing guards it; it expires in {vip.lifetime_s} s unless "
                    "something renews it"
                )


def _node_from_records(
    spec: NodeSpec,
    seat: MemberRecord | None,
    plan: Plan | None,
    leader: Leader | None,
    session: bool,
) -> NodeRow:
    alive = (
        session and seat is not None and seat.state in (MemberState.ONLINE, MemberState.ZK_LEASE)
    )
    if seat is None:
        state = "joining" if session else "never seen"
    elif seat.state is MemberState.DEAD:
        state = "down"
    else:
        state = seat.state.value if alive or seat.state is MemberState.LEFT else "silent"
    standby = plan is not None and spec.name in plan.standby
    marks = [
        "witness" if spec.witness else "" if spec.voter else "no vote",
        "standby" if standby else "",
        "has a session" if session else "no session",
    ]
    return NodeRow(
        name=spec.name,
        state=state,
        alive=alive,
        voter=spec.voter,
        witness=spec.witness,
        standby=standby,
        leads=leader is not None and leader.node == spec.name,
        incarnation=seat.incarnation if seat else 0,
        generation=seat.generation if seat else 0,
        note=", ".join(mark for mark in marks if mark),
    )


def _group_from_records(
    spec: GroupSpec,
    plan: Plan | None,
    vips: tuple[str, ...],
    nodes: tuple[NodeRow, ...],
    here: Here,
) -> GroupRow:
    group = (plan.groups.get(spec.name) if plan else None) or GroupPlan()
    holder = group.holder.node if group.holder else ""
    alive = {node.name for node in nodes if node.alive}
    return GroupRow(
        name=spec.name,
        holder=holder,
        successor=group.successor.node if group.successor else "",
        epoch=group.holder.epoch if group.holder else 0,
        active=(holder,) if holder in alive else (),
        phase="",
        maintenance=group.maintenance.value,
        handover=group.handover,
        reason=group.reason,
        everywhere=spec.clone,
        vips=tuple(here.row(vip, holder) for vip in vips),
    )


def _problems_from_records(
    nodes: tuple[NodeRow, ...], groups: tuple[GroupRow, ...], leader: Leader | None, here: Here
) -> Iterator[Problem]:
    for group in groups:
        for vip in group.vips:
            yield from wire_problems(group, vip, here.node)
        if group.everywhere:  # nobody who is asked knows
            continue
        if not group.holder:
            yield failed(f"the plan has {group.name} nowhere")
        elif not group.active:
            yield failed(
                f"{group.name} is planned on {group.holder}, which does not look alive "
                "from ZooKeeper"
            )
    for node in nodes:
        if not node.alive:
            yield away(node)
    if leader is None or not leader.node:
        yield degraded("no node leads")
