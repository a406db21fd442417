"""Test the parts of the lab that need no root: gaps, VIP tenures, timelines and validation."""

import json
import socket
import struct
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest
from msgspec import to_builtins

from hamgr.model.reasons import Code
from hamgr.model.types import MILLISECOND, NEVER
from tests.lab import demo, probe, probe_client, readiness, vip_history, vip_watcher
from tests.lab.cleanup import abandoned
from tests.lab.lab import Lab
from tests.lab.network import HEARTBEATS, ruleset
from tests.lab.outage import Acknowledged, Gap, ProbeResult
from tests.lab.spec import GROUP, Faults, LabError, LabSpec, LabState, OwnerProcess, load, save
from tests.lab.timeline import analyze_failover, format_timeline

pytestmark = pytest.mark.quick


def record(*replies: tuple[int, str]) -> ProbeResult:
    """Return a probe record from pairs of reply time in milliseconds and node."""
    writes = [
        Acknowledged(number, at * MILLISECOND, at * MILLISECOND, node)
        for number, (at, node) in enumerate(replies)
    ]
    return ProbeResult(len(writes), writes)


def test_gap_is_long_pause_or_change_of_node() -> None:
    result = record((1, "n1"), (2, "n1"), (302, "n2"), (303, "n2"), (320, "n2"), (321, "n1"))
    assert [(gap.before, gap.after, gap.ms) for gap in result.gaps()] == [
        ("n1", "n2", 300),
        ("n2", "n2", 17),
        ("n2", "n1", 1),
    ]
    assert result.outage() == Gap(2 * MILLISECOND, 302 * MILLISECOND, "n1", "n2")
    assert result.outage(since=303 * MILLISECOND).ms == 17
    assert result.nodes == ["n1", "n2", "n1"]
    with pytest.raises(ValueError):
        record().outage()


def test_late_acknowledgement_does_not_change_serving_node(
    capsys: pytest.CaptureFixture[str],
) -> None:
    client = probe_client.Prober("127.0.0.1")
    client.sock.close()
    for instants in (client.sent, client.answered, client.by):
        instants.extend([0] * 4)
    replies = [(0, "n1", 5), (2, "n2", 30), (1, "n1", 1000), (3, "n2", 1001)]
    for number, node, at in replies:
        client.note(number, node, at)
    served = [json.loads(line)["served"] for line in capsys.readouterr().out.splitlines()]
    assert served == ["n1", "n2"]
    result = ProbeResult(4, [Acknowledged(number, 0, at, node) for number, node, at in replies])
    assert result.nodes == ["n1", "n2"]
    assert result.gaps(longer_than=100) == [Gap(5, 30, "n1", "n2"), Gap(30, 1001, "n2", "n2")]


def test_probe_record_round_trips_through_file(tmp_path: Path) -> None:
    client = probe_client.Prober("127.0.0.1")
    client.sock.close()
    client.nodes += ["n1", "n2"]
    for sent, answered, by in ((10, 30, 1), (20, 0, 0), (25, 28, 0)):
        client.sent.append(sent)
        client.answered.append(answered)
        client.by.append(by)
    client.save(tmp_path / "record")
    assert probe.read(tmp_path / "record") == ProbeResult(
        3, [Acknowledged(2, 25, 28, "n1"), Acknowledged(0, 10, 30, "n2")]
    )


def event(at: int, node: str, present: bool, after: int | None = None) -> dict[str, object]:
    return {
        "at": at,
        "after": at if after is None else after,
        "node": node,
        "address": "10.77.1.100",
        "here": present,
    }


def test_tenures_and_overlap_are_computed_from_events() -> None:
    tenures = vip_history.tenures(
        [
            event(10, "n1", True),
            event(50, "n2", True),
            event(70, "n1", False),
            event(90, "n2", False),
            event(95, "n3", True),
        ]
    )
    assert [(tenure.node, tenure.begin, tenure.end) for tenure in tenures] == [
        ("n1", 10, 70),
        ("n2", 50, 90),
        ("n3", 95, NEVER),
    ]
    assert vip_history.max_owners(tenures) == 2
    assert vip_history.overlap_duration(tenures, now=1000) == 20
    sequential = vip_history.tenures(
        [event(10, "n1", True), event(50, "n1", False), event(50, "n2", True)]
    )
    assert vip_history.max_owners(sequential) == 1
    assert vip_history.overlap_duration(sequential, now=1000) == 0
    assert vip_history.max_owners([]) == 0


def test_overlap_is_upper_bound_when_watcher_is_late() -> None:
    """The event order decides whether there was an overlap. Lateness affects only its length."""
    overlapping = vip_history.tenures(
        [event(10, "n1", True), event(150, "n2", True, after=50), event(151, "n1", False, after=50)]
    )
    assert vip_history.max_owners(overlapping) == 2
    assert vip_history.overlap_duration(overlapping, now=1000) == 101
    sequential = vip_history.tenures(
        [event(10, "n1", True), event(150, "n1", False, after=50), event(151, "n2", True, after=50)]
    )
    assert vip_history.max_owners(sequential) == 1
    assert vip_history.overlap_duration(sequential, now=1000) == 0


@pytest.mark.parametrize("address", ["10.77.1.100", "fd77:1::100"])
def test_netlink_messages_are_parsed(address: str) -> None:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    raw = socket.inet_pton(family, address)
    flags = struct.pack("=HHI", 8, 8, 0x80)
    body = struct.pack("=BBBBI", family, 24, 0, 0, 2) + flags
    body += struct.pack("=HH", 4 + len(raw), 1 if ":" in address else 2) + raw
    message = struct.pack("=IHHII", 16 + len(body), 20, 0, 0, 0) + body
    link = struct.pack("=IHHII", 32, 16, 0, 0, 0) + bytes(16)
    done = struct.pack("=IHHII", 20, 3, 0, 0, 0) + bytes(4)
    assert list(vip_watcher.messages(link + message + done)) == [(20, address), (3, "")]


def snapshot(*, deadman_alive: bool = True, **changes: object) -> dict[str, object]:
    group = {
        "holder": {"node": "n1"},
        "successor": {"node": "n2"},
        "revoked": [],
        "handover": False,
    }
    defaults: dict[str, object] = {
        "zookeeper": True,
        "zookeeper_reason": "",
        "lease": "online",
        "voters": ["n1"],
        "peers": [],
        "plan": {"revision": 3, "groups": {"app": group | dict(changes.pop("app", {}))}},
        "groups": [{"name": "app", "phase": "active"}],
    }
    return {
        "process": {"reason": "", "deadman_alive": deadman_alive},
        "snapshot": defaults | changes,
    }


@pytest.mark.parametrize(
    "statuses, obstacle",
    [
        ({"n1": snapshot(), "n2": snapshot()}, ""),
        ({"n1": None, "n2": snapshot()}, "n1: the agent does not respond"),
        ({"n1": snapshot(deadman_alive=False)}, "n1: the deadman is not running"),
        ({"n1": snapshot(lease="zk-lease")}, "n1: the lease is zk-lease, not online"),
        (
            {"n1": snapshot(zookeeper=False, zookeeper_reason="refused")},
            "n1: not connected to ZooKeeper: refused",
        ),
        (
            {"n1": snapshot(peers=[{"node": "n3", "acked": True, "suspected_by": ["n2"]}])},
            "n1: n3 is suspected by n2",
        ),
        (
            {"n1": snapshot(peers=[{"node": "n3", "acked": False, "suspected_by": []}])},
            "n1: does not acknowledge n3",
        ),
        (
            {
                "n1": snapshot(
                    voters=["n3"], peers=[{"node": "n3", "acked": False, "suspected_by": []}]
                )
            },
            "",
        ),
        ({"n1": snapshot(app={"successor": None})}, "n1: app has no successor"),
        ({"n1": snapshot(app={"holder": None})}, "n1: app has no holder"),
        ({"n1": snapshot(app={"revoked": [{}]})}, "n1: app is moving"),
        ({"n1": snapshot(plan=None)}, "n1: there is no plan for app"),
        (
            {"n1": snapshot(), "n2": snapshot(plan={"revision": 2, "groups": {}})},
            "the nodes have read different plans",
        ),
        (
            {"n1": snapshot(groups=[{"name": "app", "phase": "starting"}])},
            "n1: holds app but is not active",
        ),
    ],
)
def test_first_obstacle_to_settling_is_reported(
    statuses: dict[str, readiness.Status | None], obstacle: str
) -> None:
    assert readiness.obstacle(statuses, [GROUP]) == obstacle


def test_nftables_rules_follow_from_faults() -> None:
    healthy = ruleset(Faults()).count("drop")
    assert healthy == 0
    faulty = ruleset(
        Faults(inbound_dropped=["n1"], outbound_dropped=["n2"], blocked=[("n1", "n3")], loss=20)
    )
    assert 'oifname "n1-r*" drop' in faulty
    assert 'iifname "n2-r*" drop' in faulty
    assert 'iifname "n1-r*" oifname "n3-r*" drop' in faulty
    assert "numgen random mod 100 < 20 drop" in faulty
    heartbeat_rules = ruleset(Faults(heartbeat_loss=7)).splitlines()
    loss_rules = [line for line in heartbeat_rules if "numgen random mod 100 < 7 drop" in line]
    assert all(any(match in line for match in HEARTBEATS) for line in loss_rules)
    assert any("udp dport 7410" in line for line in loss_rules)


@pytest.mark.parametrize(
    "spec, expected",
    [
        (LabSpec(name="Up"), "lower-case"),
        (LabSpec(name="a-b"), "lower-case"),
        (LabSpec(nodes=2), "nodes"),
        (LabSpec(rings=0), "rings"),
        (LabSpec(zookeeper=False), "ZooKeeper"),
        (LabSpec(groups=0), "groups"),
        (LabSpec(zookeeper=False, agents=False, secure=True), "requires ZooKeeper"),
    ],
)
def test_invalid_lab_spec_is_rejected(spec: LabSpec, expected: str) -> None:
    assert len(spec.validate()) == 1 and expected in spec.validate()[0]
    assert LabSpec().validate() == []


def test_lab_is_abandoned_when_its_owning_process_is_gone(tmp_path: Path) -> None:
    living, dead = OwnerProcess.current(), OwnerProcess(OwnerProcess.current().pid, 1)
    spec = LabSpec()
    assert abandoned(None) and abandoned(LabState(spec=spec))
    assert abandoned(LabState(spec=spec, owner=dead, ready=True))
    assert not abandoned(LabState(spec=spec, owner=living))
    assert not abandoned(LabState(spec=spec, ready=True))
    state = LabState(spec=spec, owner=living, faults=Faults(cut=[("n1", 2)], off=["n3"]))
    save(tmp_path, state)
    assert load(tmp_path) == state
    assert load(tmp_path / "missing") is None


def test_demo_fails_if_agents_do_not_notice_zookeeper_outage(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def time_out(lab: Lab, condition: object, within_s: float, reason: Callable[[], str]) -> None:
        raise LabError(reason())

    monkeypatch.setattr("tests.lab.cgroup.mount", lambda: tmp_path)  # A container may have none.
    monkeypatch.setattr(Lab, "_wait", time_out)
    monkeypatch.setattr(Lab, "wait_settled", lambda lab: None)
    monkeypatch.setattr(Lab, "zookeeper_down", lambda lab: None)
    with pytest.raises(LabError, match="^agents still report ZooKeeper as up$"):
        demo._crash_without_zookeeper(Lab(LabSpec()), mock.create_autospec(probe.Probe), print)


def log_entry(at: int, reason: Code, **facts: object) -> dict[str, object]:
    return {
        "at": at * MILLISECOND,
        "event": "Tick",
        "fields": {},
        "effects": [
            ["SendHeartbeat", {}],
            ["Log", {"reason": to_builtins(reason(**facts)), "group": ""}],
        ],
    }


def test_failover_phases_add_up_to_outage() -> None:
    gap = Gap(1000 * MILLISECOND, 1300 * MILLISECOND, "n1", "n2")
    tenure = vip_history.Tenure("n2", "10.77.1.100", 1298 * MILLISECOND, NEVER)
    recorders = {
        "n2": [
            log_entry(500, Code.SUSPECTED, peer="n1", silence_ms=350),
            log_entry(1290, Code.SUSPECTED, peer="n1", incarnation=1, generation=1, silence_ms=350),
            log_entry(
                1294, Code.PEER_SUSPECTS, peer="n3", suspect="n1", incarnation=1, generation=1
            ),
            log_entry(1296, Code.STARTING, epoch=2, cause="n1 was evicted"),
        ],
        "n3": [
            log_entry(1285, Code.SUSPECTED, peer="n1", incarnation=1, generation=1, silence_ms=350)
        ],
    }
    failover = analyze_failover(gap, [tenure], recorders, (990 * MILLISECOND, "power cut"))
    assert failover.phases == {
        "detection": 285,
        "quorum": 9,
        "decision": 2,
        "address": 2,
        "first reply": 2,
    }
    assert sum(failover.phases.values()) == failover.outage_ms == 300
    assert [(entry.ms, entry.node) for entry in failover.timeline] == [
        (-10, ""),
        (0, "n1"),
        (285, "n3"),
        (290, "n2"),
        (294, "n2"),
        (296, "n2"),
        (298, "n2"),
        (300, "n2"),
    ]
    assert "n1 was evicted" in failover.timeline[5].what
    assert any("detection 285.0" in line for line in format_timeline(failover))


def test_switchover_has_its_own_phases() -> None:
    gap = Gap(1000 * MILLISECOND, 1004 * MILLISECOND, "n1", "n2")
    tenure = vip_history.Tenure("n2", "10.77.1.100", 1003 * MILLISECOND, NEVER)
    stopping = [log_entry(1001, Code.STOPPING, epoch=1, cause="handover")]
    trigger = (995 * MILLISECOND, "asked for")
    failover = analyze_failover(gap, [], {"n1": stopping}, trigger)
    assert failover.phases == {}
    assert [entry.ms for entry in failover.timeline] == [-5, 0, 1, 4]
    failover = analyze_failover(
        gap,
        [tenure],
        {
            "n1": [*stopping, log_entry(1001, Code.STOPPED, epoch=1)],
            "n2": [log_entry(1002, Code.STARTING, epoch=2, cause="n1 released the group")],
        },
        trigger,
    )
    assert failover.phases == {"stop": 1, "handover": 1, "address": 1, "first reply": 1}


@pytest.mark.parametrize(
    "received, after, address_ms, late",
    [(1310, 1250, 4, 4), (1310, 1299, 4, 1), (1302, 1297.5, 4, 2.5), (1299, 1298, 3, 1)],
)
def test_late_watcher_does_not_distort_phases(
    received: float, after: float, address_ms: float, late: float
) -> None:
    """The VIP was added after the successor started, at 1296 ms, and before its first reply."""
    gap = Gap(1000 * MILLISECOND, 1300 * MILLISECOND, "n1", "n2")
    at = int(received * MILLISECOND)
    tenure = vip_history.Tenure("n2", "10.77.1.100", at, NEVER, at - int(after * MILLISECOND))
    recorders = {
        "n2": [
            log_entry(1290, Code.SUSPECTED, peer="n1", silence_ms=350),
            log_entry(1296, Code.STARTING, epoch=2, cause="n1 was evicted"),
        ]
    }
    failover = analyze_failover(gap, [tenure], recorders, (990 * MILLISECOND, "power cut"))
    assert failover.phases == {
        "detection": 290,
        "quorum": 0,
        "decision": 6,
        "address": address_ms,
        "first reply": 4 - address_ms,
    }
    assert [entry.what for entry in failover.timeline][-2:] == [
        "VIP 10.77.1.100 added",
        "first reply",
    ]
    assert failover.address_late_ms == late
    assert (
        format_timeline(failover)[-1]
        == f"  the VIP may have been added up to {late:.1f} ms earlier; "
        "machine load delayed the measurement"
    ) == (late > 2)
