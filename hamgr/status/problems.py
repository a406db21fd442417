"""What plan, kernel, wire and configuration say against each other: pure functions.

What arrives on each ring, by the agent that was asked: a ring that is dark is no second way.

What keeps this node from a group, as an agent answers it, in words: pure functions.

A replica that only its own score keeps from being heir is no trouble by itself: PostgreSQL's agent
gives all but one replica such a score by design. Nor is a node without what a group needs of it
(`needs`): the file wants it so. It is one as soon as nobody else can take over.

Heartbeats that an agent dropped in the last minute, in words: pure functions.

When the fence devices of each node were last tested well, and what is to be said of that.

Pure functions. Wall clocks date tests: an age is a reminder, and nothing rests on it.

Which keys every node has, by what its heartbeats say, and what that allows: pure functions.

A key is named by its fingerprint. Of a node's keys the first signs, the others are accepted too.
"""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from ipaddress import ip_address, ip_interface
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.control import AgentStatus
from hamgr.engine.inspect import GroupView, PeerView, Snapshot
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import Plan
from hamgr.model.spec import ClusterSpec, GroupSpec
from hamgr.model.timing import Timing
from hamgr.model.types import MILLISECOND, NodeName
from hamgr.ports import FenceTestRecord
from hamgr.status.formatting import format_duration
from hamgr.status.model import GroupRow, NodeRow, ProbeReply, ProbeResult, Problem, VipRow


def degraded(text: str) -> Problem:
    """Return a problem with which the cluster still serves."""
    return Problem(severity="degraded", text=text)


def failed(text: str) -> Problem:
    """Return a problem for which somebody must get up."""
    return Problem(severity="failed", text=text)


def away(node: NodeRow) -> Problem:
    """Return the problem that a node is not alive."""
    return degraded(
        f"{node.name} has left: its agent was stopped in order"
        if node.state == "left"
        else f"{node.name} is {node.state}"
    )


def wire_problems(group: GroupRow, vip: VipRow, asker: NodeName) -> Iterator[Problem]:
    """Yield what is wrong with the answers on the wire, as asked from a node."""
    wire = vip.wire
    if not wire.asked:
        if vip.interface:
            yield degraded(f"nobody knows who answers for {vip.address}: {wire.reason}")
        return
    others = [one for one in wire.answers if not asker or one.node != asker]
    names = list(dict.fromkeys(one.node or one.mac for one in others))
    if vip.kernel and names:
        yield failed(f"{' and '.join(names)} answer{'s' * (len(names) == 1)} for {vip.address} too")
    elif len(names) > 1:
        yield failed(f"{' and '.join(names)} answer for {vip.address}: only one may")
    elif not names and not vip.kernel and group.active:
        yield failed(f"nobody answers for {vip.address} on the wire")
    if len(names) == 1 and not vip.kernel:
        yield from _single(group, vip, others[0])


def _single(group: GroupRow, vip: VipRow, answer: ProbeReply) -> Iterator[Problem]:
    where = f"active on {', '.join(group.active)}" if group.active else "active nowhere"
    if not answer.node:
        yield degraded(
            f"{answer.mac} answers for {vip.address}, and no node is known to have this "
            f"MAC ({group.name} is {where}): find that machine"
        )
    elif answer.node not in group.active and not (group.is_left and answer.node == group.holder):
        yield failed(f"{answer.node} answers for {vip.address}, but {group.name} is {where}")


_APPLY = "hamgr config apply changes it"


def differences(spec: ClusterSpec, plan: Plan | None) -> Iterator[Problem]:
    """Tell of what plan and configuration say otherwise: an apply that was not finished."""
    if plan is None or plan.voters.outgoing or plan.voters.pending:
        return
    if {*spec.voters} != {*plan.voters.names}:
        yield degraded(
            f"by the configuration {', '.join(spec.voters)} vote, by the plan "
            f"{', '.join(plan.voters.names)}, and the plan counts: {_APPLY}"
        )
    if spec.timing != plan.times:
        yield degraded(
            f"by the configuration the times are {_times(spec.timing)}, by the plan "
            f"{_times(plan.times)}, and the plan counts: {_APPLY}"
        )


def _times(times: Timing) -> str:
    named = (
        ("interval", times.interval),
        ("lease", times.lease),
        ("detection", times.failure_timeout),
        ("claim", times.lease_ttl),
    )
    return ", ".join(f"{name} {value / MILLISECOND:g} ms" for name, value in named)


def _waits(group: GroupRow, troubles: dict[NodeName, Reason]) -> str:
    """Return what the next owner says that it waits for, or whoever says so while there is none,
    with the remedy if there is one."""
    for owner in (group.holder, group.successor) if group.holder else troubles:
        problem = troubles.get(owner)
        if problem is not None and problem.code is Code.WAITS and (reason := problem.cause):
            node = reason.fields.get("node")
            remedy = (
                f"; if {node} is switched off, say so: hamgr fence --confirm {node}"
                if reason.code is Code.UNFENCED and node not in group.moving
                else ""
            )
            return f": {owner if group.moving else 'it'} waits, {reason}{remedy}"
    return ""


def owner_problems(
    group: GroupRow, troubles: dict[NodeName, Reason], *, speaks: bool, planned: bool
) -> Iterator[Problem]:
    """Yield what is wrong with where a group is. `speaks`: the agent of its holder answers.
    `planned`: the plan was read. `troubles`: what keeps each node from going on with it."""
    if group.everywhere:
        if not group.active:
            yield failed(f"{group.name} runs nowhere")
    elif len(group.active + group.moving) > 1:
        yield failed(f"{group.name} is active on {' and '.join(group.active + group.moving)}")
    elif group.is_left and speaks:
        yield failed(
            f"{group.name} does not run on {group.holder} any more, and nothing starts it "
            f"before `hamgr maintenance off --group {group.name}`"
        )
    elif group.is_left:
        yield degraded(f"{group.name} is left to {group.holder}, where no agent answers")
    elif not group.active:
        moving = [
            f"{node} ({troubles[node]})" if node in troubles else node for node in group.moving
        ]
        where = (
            f": it is on its way up or down on {' and '.join(moving)}"
            if moving
            else f" (the plan has it on {group.holder})"
            if group.holder
            else ""
        )
        yield failed(f"{group.name} is active nowhere{where}{_waits(group, troubles)}")
    elif planned and group.active[0] not in (group.holder, group.successor):
        yield failed(
            f"{group.name} is active on {group.active[0]}, but the plan has it on "
            f"{group.holder or 'no node'}"
        )


def is_silent(peer: PeerView, status: AgentStatus) -> bool:
    """Tell whether nothing is heard of a node, on any ring."""
    return peer.last_seen_ago is None or peer.last_seen_ago > status.spec.timing.failure_timeout


def dark_rings(peer: PeerView, status: AgentStatus) -> list[int]:
    """Return the rings, from 1, on which nothing is heard of a node, those never heard on too."""
    count = max(len(status.rings.get(peer.node, ())), len(peer.rings_ago))
    agos = peer.rings_ago + (None,) * (count - len(peer.rings_ago))
    return [
        number
        for number, ago in enumerate(agos, 1)
        if ago is None or ago > status.spec.timing.failure_timeout
    ]


def ring_problems(status: AgentStatus) -> Iterator[Problem]:
    """Yield the rings on which nodes are silent that are heard on others."""
    dark = _dark(status)
    for ring in sorted({ring for rings in dark.values() for ring in rings}):
        names = [node for node, rings in dark.items() if ring in rings]
        is_ours = len(names) == len(dark) > 1
        first = f"the link of {status.node} itself," if is_ours else "links,"
        yield degraded(
            f"nothing is heard on ring {ring} of {' and '.join(names)}, which "
            f"{'is' if len(names) == 1 else 'are'} up: look at {first} switches and "
            "firewalls, since what is left must not fail too"
        )


def heard_elsewhere(status: AgentStatus, snapshot: Snapshot) -> dict[NodeName, NodeName]:
    """Return the nodes that are silent here, each with one that we hear, and that has its credits:
    those two hear each other."""
    silent = [peer.node for peer in snapshot.peers if is_silent(peer, status)]
    return {
        node: peer.node
        for peer in snapshot.peers
        if not is_silent(peer, status)
        for node in peer.ackers
        if node in silent
    }


def seen_from_here(status: AgentStatus, wires: Mapping[str, ProbeResult]) -> dict[str, ProbeResult]:
    """Return the answers on the wire, but for a silence that only says that this node is deaf.

    Where nobody is heard on the ring in whose network an address is, no answer could arrive.
    """
    return {address: _from_here(status, address, wire) for address, wire in wires.items()}


def _from_here(status: AgentStatus, address: str, wire: ProbeResult) -> ProbeResult:
    network, dark = ip_interface(address).network, _dark(status)
    for ring, own in enumerate(status.rings.get(status.node, ()), 1):
        if (
            wire.asked
            and not wire.answers
            and ip_address(own.partition("%")[0]) in network
            and dark
            and all(ring in rings for rings in dark.values())
        ):
            return ProbeResult(
                asked=False,
                reason=f"cannot tell from {status.node}, which hears nobody on "
                f"ring {ring}, in that network",
            )
    return wire


def _dark(status: AgentStatus) -> dict[NodeName, list[int]]:
    """Return, for each node that is heard at all, the rings on which it is not."""
    peers = status.snapshot.peers if status.snapshot is not None else ()
    return {
        peer.node: dark_rings(peer, status)
        for peer in peers
        if peer.node != status.node and not is_silent(peer, status)
    }


_LACKS = (Code.ATTRIBUTE, Code.ATTRIBUTE_UNSET)
"""How it begins to say what this node has not, and a group needs."""


def fit_problems(
    snapshot: Snapshot, spec: GroupSpec, group: GroupRow, view: GroupView
) -> Iterator[Problem]:
    """Yield why this node cannot have a group, unless it is a replica and another one is heir, or
    operators want it so."""
    node, plan = snapshot.node, snapshot.plan
    rests = plan is not None and node in plan.standby and view.phase == "inactive"
    if not view.eligible and node in spec.nodes and not rests and not _is_spared(node, group, view):
        yield degraded(f"{node} cannot run {group.name}: {view.ineligible_reason or 'unfit'}")


def fit_notes(status: AgentStatus, groups: tuple[GroupRow, ...]) -> Iterator[str]:
    """Yield a line for each group of which this node is no heir by its replica's score alone."""
    rows = {group.name: group for group in groups}
    for view in status.snapshot.groups if status.snapshot else ():
        if (
            view.name in rows
            and not view.eligible
            and _is_spared(status.node, rows[view.name], view)
        ):
            yield f"{status.node} is not fit to be heir of {view.name}: {view.ineligible_reason}"


def makes_room(status: AgentStatus, snapshot: Snapshot, spec: GroupSpec) -> bool:
    """Tell whether a less important group, which must be apart, would leave its node for this one:
    the plan has no heir there before it does, as the file wants it."""
    groups = snapshot.plan.groups if snapshot.plan is not None else {}
    beside = status.spec.colocation_targets(spec)
    nodes = [node for node in spec.nodes if all(node in one.nodes for one in beside)]
    for foe in map(status.spec.group, status.spec.anti_colocated.get(spec.name, ())):
        holder = groups[foe.name].holder if foe is not None and foe.name in groups else None
        if (
            foe is not None
            and foe.priority < spec.priority
            and holder is not None
            and (holder.node in nodes)
        ):
            return True
    return False


def heard_problems(
    status: AgentStatus, snapshot: Snapshot, spec: GroupSpec, group: GroupRow
) -> Iterator[Problem]:
    """Yield what other nodes say that keeps a group from them, or does not go on there. Where it is
    on its way, or waits to be started, that is told with its owner; who is in standby has to be
    unfit."""
    standby = snapshot.plan.standby if snapshot.plan is not None else ()
    for peer in snapshot.peers if group.maintenance == "off" else ():
        for word in peer.reports if peer.node in spec.nodes and not is_silent(peer, status) else ():
            if word.group != spec.name or not word.reason or peer.node in group.moving:
                continue
            if word.reason.code is Code.WAITS or (peer.node in standby and not word.epoch):
                continue
            if not word.eligible and not _is_kept_back(peer.node, group, word.reason, spec):
                yield degraded(f"{peer.node} cannot run {spec.name}: {word.reason}")
            elif word.eligible:
                yield degraded(f"{spec.name} on {peer.node}: {word.reason}")


def gone_problems(status: AgentStatus, snapshot: Snapshot) -> Iterator[Problem]:
    """Yield what still runs of groups that the configuration has no more."""
    known = {group.name for group in status.spec.groups}
    said = [
        (peer.node, word.group, word.reason)
        for peer in snapshot.peers
        if not is_silent(peer, status)
        for word in peer.reports
        if word.epoch
    ]
    said += [(snapshot.node, view.name, view.problem) for view in snapshot.groups if view.epoch]
    gone = [one for one in said if one[1] not in known]
    for node, group, reason in gone:
        yield degraded(
            f"{group} is in the configuration no more, and still runs on {node}: "
            f"{reason or 'it is being stopped'}"
        )
    clearing = [
        peer.node for peer in snapshot.peers if peer.has_orphans and not is_silent(peer, status)
    ]
    for node in (*([snapshot.node] if snapshot.has_orphans else ()), *clearing):
        if node not in [one[0] for one in gone]:
            yield degraded(f"{node} still stops services that are in the configuration no more")


def _is_kept_back(node: NodeName, group: GroupRow, reason: Reason, spec: GroupSpec) -> bool:
    """Tell whether another node is kept back by the score of its replica, or by what the group
    needs, and a third is heir."""
    return (
        group.successor not in ("", node)
        and node not in group.active
        and reason.code in (*_LACKS, Code.SCORE)
    )


def _is_spared(node: NodeName, group: GroupRow, view: GroupView) -> bool:
    """Tell whether a replica that works here is kept back by its score, or this node by what the
    group needs, and another one is heir."""
    if view.phase != "inactive" or group.successor in ("", node):
        return False
    reason = view.ineligible_reason
    if reason is None:
        return False
    return reason.code in _LACKS or (
        any(
            one.state == "started"
            and reason.code is Code.SCORE
            and reason.fields["service"] == one.name
            for one in view.services
        )
        and all(one.state in ("started", "stopped") and not one.reason for one in view.services)
    )


LATELY = "dropped_last_minute"
_WRONG: Mapping[str, str] = {
    "key": "signed with a key that {here} does not have",
    "cluster": "meant for a cluster of another name",
    "format": "in a format that version {version} does not understand",
    "malformed": "authentic, but no heartbeats that version {version} understands",
}
"""What one of two nodes does wrong, and goes on doing."""
_STRANGE: Mapping[str, str] = {
    "foreign": "not in hamgr's format",
    "mac": "damaged, forged, or meant for another node",
    "repeated": "came again, or late, on the same ring: duplicated on the way, or replayed",
}
"""What happens, or what somebody else does."""


def drop_problems(status: AgentStatus) -> Iterator[Problem]:
    """Yield a problem for each node whose heartbeats are dropped for what a node does wrong."""
    for reason, peer, count in _lately(status):
        if reason in _WRONG:
            words = _WRONG[reason].format(here=status.node, version=status.process.version)
            yield degraded(
                f"{peer}: {_datagrams(count)} dropped by {status.node} in the last minute: {words}"
            )


def drop_notes(status: AgentStatus) -> Iterator[str]:
    """Yield a line for everything else that was dropped."""
    for reason, peer, count in _lately(status):
        if not peer:
            yield (
                f"{_datagrams(count)} from addresses of no node dropped by {status.node} in the "
                "last minute"
            )
        elif reason not in _WRONG:
            yield (
                f"{peer}: {_datagrams(count)} dropped by {status.node} in the last minute: "
                f"{_STRANGE.get(reason, reason)}"
            )


def _lately(status: AgentStatus) -> Iterator[tuple[str, NodeName, int]]:
    for key, count in sorted(status.counters.get(LATELY, {}).items()):
        reason, _, peer = key.partition(".")
        yield reason, peer, count


def _datagrams(count: int) -> str:
    return f"{count} datagram{'' if count == 1 else 's'}"


_REMEDY = "`hamgr fence NODE --test`, on another node, does that"


def with_tests(
    nodes: Sequence[NodeRow],
    spec: ClusterSpec,
    tests: Mapping[NodeName, FenceTestRecord | None],
    now: str,
) -> tuple[NodeRow, ...]:
    """Return the nodes with what is known of tests; in those, None is never, missing not known.

    `now`: the time of day, as tests are dated.
    """
    return tuple(_with_test(node, spec, tests, now) for node in nodes)


def due_problems(nodes: Sequence[NodeRow], spec: ClusterSpec, every_s: float) -> Iterator[Problem]:
    """Yield what is to be tested where a group rests on it; every_s of 0: nothing is."""
    for text in _due(nodes, spec, every_s, relied_on=True):
        yield degraded(text)


def due_notes(nodes: Sequence[NodeRow], spec: ClusterSpec, every_s: float) -> Iterator[str]:
    """Yield what is to be tested elsewhere."""
    return _due(nodes, spec, every_s, relied_on=False)


def _with_test(
    node: NodeRow, spec: ClusterSpec, tests: Mapping[NodeName, FenceTestRecord | None], now: str
) -> NodeRow:
    devices = tuple(
        one.name
        for one in sorted(spec.devices, key=lambda one: one.level)
        if node.name in one.nodes
    )
    if not devices or node.name not in tests:
        return replace(node, fence_devices=devices)
    test = tests[node.name]
    return replace(
        node,
        fence_devices=devices,
        fence_tested=test is not None,
        fence_test=test,
        fence_test_age_s=None if test is None else _age(test.at, now),
    )


def _age(at: str, now: str) -> float | None:
    """Return seconds between two times of day, 0 if it is the other way round; None: no times."""
    try:
        return max(0.0, (datetime.fromisoformat(now) - datetime.fromisoformat(at)).total_seconds())
    except (ValueError, TypeError):
        return None


def _due(
    nodes: Sequence[NodeRow], spec: ClusterSpec, every_s: float, *, relied_on: bool
) -> Iterator[str]:
    if not every_s:
        return
    concerned = [
        node
        for node in nodes
        if node.fence_devices and relied_on == bool(_relying(node.name, spec))
    ]
    never = [node.name for node in concerned if node.fence_tested is False]
    if never:
        relying = dict.fromkeys(group for name in never for group in _relying(name, spec))
        for_whom = f", and {', '.join(relying)} would wait for it" if relying else ""
        yield (
            f"whether {', '.join(never)} can be fenced was never tested with "
            f"the present devices{for_whom}: {_REMEDY}"
        )
    for node in concerned:
        if node.fence_test_age_s is not None and node.fence_test_age_s > every_s:
            yield (
                f"whether {node.name} can be fenced was tested {format_duration(node.fence_test_age_s)} "
                f"ago, longer than test_every ({format_duration(every_s)}): {_REMEDY}"
            )


def _relying(node: NodeName, spec: ClusterSpec) -> list[str]:
    return [group.name for group in spec.groups if group.fencing_required and node in group.nodes]


class Others(NamedTuple):
    """The other nodes, by whether they are as a step needs them."""

    ready: tuple[NodeName, ...]
    behind: tuple[NodeName, ...]
    """Heard, and not so far yet."""
    unheard: tuple[NodeName, ...]
    """Not heard now: nobody can tell."""


def accepting(status: AgentStatus, key: str) -> Others:
    """Return which other nodes have a key."""
    return _others(status, {node for node, keys in _heard(status).items() if key in keys})


def done_with(status: AgentStatus, key: str) -> Others:
    """Return which other nodes do not sign with a key any more."""
    return _others(status, {node for node, keys in _heard(status).items() if keys[0] != key})


def key_problems(status: AgentStatus) -> Iterator[Problem]:
    """Yield a problem for each key with which nodes sign, and which another node does not have."""
    heard = {status.node: status.keys.get(status.node, ()), **_heard(status)}
    signed: dict[str, list[NodeName]] = {}
    for node, keys in heard.items():
        if keys:
            signed.setdefault(keys[0], []).append(node)
    for key, signers in signed.items():
        without = sorted(node for node, keys in heard.items() if keys and key not in keys)
        if without:
            lacks, drops = ("lacks", "drops") if len(without) == 1 else ("lack", "drop")
            yield degraded(
                f"{_and(without)} {lacks} key {key}, with which {_and(sorted(signers))} "
                f"sign{'s' * (len(signers) == 1)}, and {drops} what comes from there: "
                f"run `hamgr key add` on {_and(without)}"
            )


def _heard(status: AgentStatus) -> dict[NodeName, tuple[str, ...]]:
    """Return the keys of each other node that is heard now."""
    if status.snapshot is None:
        return {}
    detection = status.spec.timing.failure_timeout
    return {
        peer.node: status.keys[peer.node]
        for peer in status.snapshot.peers
        if peer.last_seen_ago is not None
        and peer.last_seen_ago <= detection
        and status.keys.get(peer.node)
    }


def _others(status: AgentStatus, ready: set[NodeName]) -> Others:
    heard = _heard(status)
    others = [node.name for node in status.spec.nodes if node.name != status.node]
    return Others(
        ready=tuple(node for node in others if node in ready),
        behind=tuple(node for node in others if node in heard and node not in ready),
        unheard=tuple(node for node in others if node not in heard),
    )


def _and(nodes: list[NodeName]) -> str:
    return " and ".join(nodes)
