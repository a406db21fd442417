"""With many groups and long names, heartbeats are fragmented and no report is lost."""

from functools import cache
from itertools import permutations

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from hamgr.engine.engine import BATCH_DELAY_PER_GROUP, Engine
from hamgr.engine.inspect import snapshot
from hamgr.model.effects import AddAddresses, Effect, SendHeartbeat
from hamgr.model.events import ConditionChanged, ConfigurationApplied, HeartbeatReceived, Tick
from hamgr.model.heartbeat import (
    BODY_MAX,
    ROOM_MIN,
    Fragmenter,
    GroupReport,
    Heartbeat,
    Reassembler,
    fixed_bytes,
)
from hamgr.model.records import Request
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec
from hamgr.model.types import MILLISECOND, SECOND
from tests.unit.engine.cluster import Cluster, active, copied

pytestmark = pytest.mark.quick


NODES = tuple(f"a-node-whose-name-is-as-long-as-{number}"[-32:] for number in range(1, 8))
GROUPS = tuple(f"a-group-whose-name-is-as-long-{number:02}"[-32:] for number in range(1, 41))


class RecordingCluster(Cluster):
    """Records all heartbeats, and can drop one fragment index on one link."""

    def __init__(self, spec: ClusterSpec) -> None:
        super().__init__(spec)
        self.sent: list[tuple[str, Heartbeat]] = []
        self.lost_fragment: tuple[str, str, int] | None = None
        """The sender, receiver and index of the fragment to drop."""

    def _carry_out(self, node: str, engine: Engine, effect: Effect) -> None:
        if isinstance(effect, SendHeartbeat):
            self.sent.append((effect.to, effect.heartbeat))
            if self.lost_fragment == (node, effect.to, effect.heartbeat.fragment):
                return
        super()._carry_out(node, engine, effect)


def _cluster(
    nodes: int, groups: int, holders: int = 1, voters: int = len(NODES)
) -> RecordingCluster:
    return copied(_settled(nodes, groups, holders, voters))


@cache
def _settled(nodes: int, groups: int, holders: int, voters: int) -> RecordingCluster:
    names = NODES[:nodes]
    cluster = RecordingCluster(
        ClusterSpec(
            name="t",
            nodes=tuple(NodeSpec(name=name, voter=at < voters) for at, name in enumerate(names)),
            groups=tuple(
                GroupSpec(name=group, nodes=_starting_at(names, at % holders))
                for at, group in enumerate(GROUPS[:groups])
            ),
        )
    )
    for name in names:
        cluster.boot(name)
    cluster.advance(4 * SECOND)
    return cluster


def _starting_at(names: tuple[str, ...], at: int) -> tuple[str, ...]:
    return (*names[at:], *names[:at])


def _active_on(cluster: Cluster, node: str) -> set[str]:
    return {
        item.name
        for item in snapshot(cluster.engines[node], cluster.now).groups
        if item.phase == "active"
    }


@pytest.mark.ci
def test_many_groups_move_at_once() -> None:
    cluster = _cluster(5, 24)
    groups = set(GROUPS[:24])
    assert _active_on(cluster, NODES[0]) == groups
    cluster.stop(NODES[0])
    cluster.advance(SECOND)
    cluster.crash(NODES[2])
    cluster.advance(SECOND)
    moved = [_active_on(cluster, node) for node in cluster.engines]
    assert set().union(*moved) == groups
    assert sum(len(item) for item in moved) == len(groups)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("nodes", "groups", "holders", "voters"),
    [(3, 16, 1, 3), (3, 24, 2, 3), (5, 24, 2, 5), (4, 24, 2, 3)],
)
def test_every_voter_reports_all_epochs_to_every_other_in_each_interval(
    nodes: int, groups: int, holders: int, voters: int
) -> None:
    """A restarted voter must be able to learn the epochs in use from any other voter (rule 2.5)."""
    cluster = _cluster(nodes, groups, holders, voters)
    cluster.sent.clear()
    cluster.advance(100 * MILLISECOND)
    for sender, receiver in permutations(NODES[:voters], 2):
        received = [
            heartbeat
            for to, heartbeat in cluster.sent
            if (heartbeat.sender, to) == (sender, receiver)
        ]
        reported = {group for heartbeat in received for group, _ in heartbeat.epochs}
        reported |= {
            report.group for heartbeat in received for report in heartbeat.groups if report.epoch
        }
        assert reported == set(GROUPS[:groups]), f"{sender} omits epochs for {receiver}"


def test_non_voter_neither_sends_nor_receives_epochs() -> None:
    cluster = _cluster(4, 24, 2, 3)
    cluster.sent.clear()
    cluster.advance(200 * MILLISECOND)
    to_non_voter = [heartbeat for to, heartbeat in cluster.sent if to == NODES[3]]
    from_non_voter = [heartbeat for _, heartbeat in cluster.sent if heartbeat.sender == NODES[3]]
    assert to_non_voter and from_non_voter
    assert not any(heartbeat.epochs for heartbeat in (*to_non_voter, *from_non_voter))


@pytest.mark.ci
def test_voter_does_not_ack_while_a_fragment_is_missing() -> None:
    """The missing fragment may report an outdated epoch (rules 2.4, 2.5)."""
    cluster = _cluster(3, 40)
    first, second, _ = NODES[:3]
    cluster.lost_fragment = (first, second, 1)
    cluster.crash(second)
    cluster.advance(10 * MILLISECOND)
    cluster.boot(second)
    cluster.advance(3 * SECOND)
    assert not _acks(cluster, second, first)
    cluster.lost_fragment = None
    cluster.advance(200 * MILLISECOND)
    assert _acks(cluster, second, first)


def test_successor_acts_when_an_unchanged_fragment_completes_the_payload() -> None:
    """The holder's lease has expired. Its stopped groups count as released only once all fragments
    have arrived.
    """
    cluster = _cluster(3, 40)
    first, second, _ = NODES[:3]
    cluster.sent.clear()
    cluster.advance(110 * MILLISECOND)
    fragments = {
        heartbeat.fragment: heartbeat
        for to, heartbeat in cluster.sent
        if (heartbeat.sender, to) == (first, second)
    }
    assert len(fragments) > 1
    stopped = tuple(
        replace(report, epoch=0, armed=False, up=False) for report in fragments[0].groups
    )
    started = []
    for number, fragment in sorted(fragments.items()):
        changed = replace(
            fragment,
            expired=True,
            payload_id=fragment.payload_id + 1,
            sequence=fragment.sequence + 1,
            groups=fragment.groups if number else stopped,
        )
        at = cluster.now + (number + 1) * len(GROUPS) * BATCH_DELAY_PER_GROUP
        effects = cluster.engines[second].handle(HeartbeatReceived(heartbeat=changed), at)
        started.append([item.group for item in effects if isinstance(item, AddAddresses)])
    assert started[:-1] == [[]] * (len(fragments) - 1)
    assert started[-1] == [report.group for report in stopped]


def test_rule_27_a_burst_of_events_is_evaluated_together() -> None:
    """Each evaluation would announce one more ineligible group with a complete heartbeat."""
    cluster = _cluster(3, 40)
    engine = cluster.engines[NODES[2]]

    def announced(effects: list[Effect]) -> set[str]:
        sent = (effect.heartbeat for effect in effects if isinstance(effect, SendHeartbeat))
        return {report.group for each in sent for report in each.groups if not report.eligible}

    burst = (ConditionChanged(group=group, ok=False) for group in GROUPS)
    effects = [effect for event in burst for effect in engine.handle(event, cluster.now)]
    assert 1 < len(announced(effects)) < len(GROUPS)
    end = cluster.now + len(GROUPS) * BATCH_DELAY_PER_GROUP
    while (due := engine.deadline()) <= end:
        effects += engine.handle(Tick(), due)
    assert announced(effects) == set(GROUPS)


def test_rule_27_removed_groups_are_released_together() -> None:
    """One heartbeat for each release would overflow the peers' receive buffers."""
    cluster = _cluster(3, 40)
    cluster.sent.clear()
    cluster.configure(replace(cluster.spec, groups=cluster.spec.groups[:1]), NODES[:3])
    cluster.advance(SECOND)
    assert _active_on(cluster, NODES[0]) == {GROUPS[0]}
    payloads = {sent.payload_id for to, sent in cluster.sent if (sent.sender, to) == NODES[:2]}
    assert len(payloads) < len(GROUPS) / 2


@pytest.mark.ci
def test_rule_27_a_single_switchover_is_not_delayed() -> None:
    def duration_ms(groups: int) -> int:
        cluster = _cluster(3, groups)
        cluster.submit(Request(id="r1", kind="switchover", group=GROUPS[0], node=NODES[1]))
        holders = []
        for _ in range(300):
            cluster.advance(MILLISECOND)
            holders.append(active(cluster))
        assert holders[-1] == [NODES[1]]
        return holders.index([NODES[1]])

    assert duration_ms(40) - duration_ms(2) < len(GROUPS) * BATCH_DELAY_PER_GROUP / MILLISECOND / 2


def _acks(cluster: Cluster, voter: str, node: str) -> bool:
    peers = snapshot(cluster.engines[voter], cluster.now).peers
    return next(peer.acked for peer in peers if peer.node == node)


def test_fragments_are_joined_per_payload() -> None:
    body = replace(_cluster(3, 1).sent[-1][1], echo=None, sequence=0)
    fragmenter, reassembler = Fragmenter(NODES[:3]), Reassembler()
    before, after = (
        replace(body, groups=tuple(GroupReport(name, epoch, 0, True, True) for name in GROUPS))
        for epoch in (1, 2)
    )
    first = fragmenter.split(before)
    assert len(first) > 1
    assert [reassembler.add_fragment(fragment).groups for fragment in first][-1] == before.groups
    assert reassembler.is_complete
    again = fragmenter.split(before)
    reassembler.add_fragment(again[1])
    assert reassembler.is_complete, "the payload is unchanged, so no fragment is missing"
    later = fragmenter.split(after)
    assert reassembler.add_fragment(later[0]).groups[-1].epoch == 1
    assert not reassembler.is_complete
    assert reassembler.add_fragment(later[-1]).groups[-1].epoch == 2
    assert reassembler.is_complete == (len(later) == 2)


def test_rule_2_payloads_for_voters_and_non_voters_have_different_ids() -> None:
    """A node that becomes a voter receives both kinds from the same sender."""
    body = replace(
        _cluster(3, 1).sent[-1][1],
        echo=None,
        sequence=0,
        groups=tuple(GroupReport(name, 1, 0, True, True) for name in GROUPS),
    )
    with_epochs, without = Fragmenter(NODES[:3]), Fragmenter(NODES[:3], odd_ids=True)
    for _ in range(3):
        body = replace(body, groups=body.groups[::-1])
        reassembler, short, complete = Reassembler(), without.split(body), with_epochs.split(body)
        assert len(short) == len(complete) > 1
        for fragment in (*short[:-1], complete[-1]):
            reassembler.add_fragment(fragment)
        assert not reassembler.is_complete


@pytest.mark.ci
def test_fixed_fields_never_exceed_the_computed_worst_case() -> None:
    """Configuration validation relies on `fixed_bytes`."""
    cluster = _cluster(7, 2)
    cluster.cuts |= set(permutations(NODES[:2], 2))
    cluster.advance(SECOND)
    cluster.cuts.clear()
    cluster.advance(SECOND)
    headers = [replace(heartbeat, groups=(), epochs=(), relays=()) for _, heartbeat in cluster.sent]
    assert any(header.stale_suspicions for header in headers)
    assert not any(header.sender in header.ackers for header in headers)
    assert max(len(msgpack.encode(header)) for header in headers) <= fixed_bytes(NODES)
    assert fixed_bytes(NODES) + ROOM_MIN <= BODY_MAX


def test_fragments_may_be_reordered_and_outdated_ones_are_ignored() -> None:
    cluster = _cluster(3, 40)
    first, second, _ = NODES[:3]
    regular = [
        heartbeat
        for to, heartbeat in cluster.sent
        if (heartbeat.sender, to, heartbeat.is_reply) == (first, second, False)
    ]
    old = [fragment for fragment in regular if fragment.sequence == regular[-1].sequence]
    assert [fragment.fragment for fragment in old] == list(range(old[0].fragment_count)) != [0]
    new = [
        replace(fragment, sequence=fragment.sequence + 1, payload_id=fragment.payload_id + 1)
        for fragment in old
    ]
    for fragment, complete in (
        (new[-1], False),
        (old[0], False),
        *((fragment, False) for fragment in new[1:]),
        (new[0], True),
        (new[-1], True),
    ):
        cluster.engines[second].handle(HeartbeatReceived(heartbeat=fragment), cluster.now)
        assert _acks(cluster, second, first) is complete


def test_report_missing_from_a_complete_payload_is_forgotten() -> None:
    """A node stops reporting a group for which it has no grant once it is eligible again."""
    body = replace(_cluster(3, 1).sent[-1][1], echo=None, sequence=0)
    fragmenter, reassembler = Fragmenter(NODES[:3]), Reassembler()
    ineligible = tuple(GroupReport(name, 0, 0, False, False) for name in GROUPS)
    for fragment in fragmenter.split(replace(body, groups=ineligible)):
        reassembler.add_fragment(fragment)
    for fragment in fragmenter.split(replace(body, groups=ineligible[:-1])):
        received = reassembler.add_fragment(fragment)
    assert received.groups == ineligible[:-1]


def test_rule_2_payload_ids_are_not_reused_after_a_configuration_change() -> None:
    """Otherwise an old fragment could take the place of a lost new one."""
    cluster = _cluster(nodes=3, groups=40)
    sender = cluster.engines[NODES[0]]

    def payload_ids() -> set[int]:
        cluster.sent.clear()
        cluster.advance(SECOND)
        return {sent.payload_id for _, sent in cluster.sent if sent.sender == NODES[0]}

    before = payload_ids()
    assert 0 not in before, "the heartbeats must be fragmented"
    sender.handle(ConfigurationApplied(spec=cluster.spec, digest="another"), cluster.now)
    assert min(payload_ids()) > max(before)
