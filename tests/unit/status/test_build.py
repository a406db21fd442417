"""The fields of the cluster status, from each combination of inputs."""

from typing import Any
from unittest.mock import ANY

import msgspec
import pytest
from msgspec.structs import replace

from hamgr.model.records import Voters
from hamgr.model.spec import NodeSpec
from hamgr.model.types import SECOND
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ProblemCode
from tests.unit.status import cluster
from tests.unit.status.cluster import codes, from_agent, member, peer, plan, snapshot

pytestmark = pytest.mark.quick


def test_json_schema() -> None:
    node = {
        "state": "online",
        "alive": True,
        "voter": True,
        "witness": False,
        "standby": False,
        "is_leader": False,
        "last_seen_ms": 31.0,
        "incarnation": 4,
        "generation": 1,
        "suspected_by": [],
        "version": "0.2.0",
        "keys": ["5f0c1a2b"],
        "note": "",
        "checks": [],
        "probes": [],
        "fence_devices": [],
        "fence_tested": None,
        "fence_test": None,
        "fence_test_age_s": None,
    }
    vip = {
        "present": False,
        "interface": "eth0",
        "lifetime_s": None,
        "probe": {
            "sent": True,
            "reason": "",
            "needs_root": False,
            "replies": [{"mac": "02:00:00:00:00:01", "node": "n1"}],
        },
    }
    assert msgspec.json.decode(msgspec.json.encode(from_agent(cluster.status()))) == {
        "schema": 2,
        "source": "agent",
        "source_detail": "agent on n2 (pid 812, SCHED_RR 40, memory locked, max delay 6 ms)",
        "cluster": "crm",
        "cluster_id": "5f3a",
        "node": "n2",
        "leader": "n1",
        "term": 3,
        "plan_revision": 31,
        "zookeeper": "connected",
        "zookeeper_connected": True,
        "voters_reachable": 3,
        "voters": 3,
        "failure_tolerance": 1,
        "requests": [],
        "recent_logs": [],
        "last_failover": None,
        "met": [
            {
                "code": "node_status_missing",
                "subject": name,
                "state": "met",
                "severity": "healthy",
                "text": "",
                "remedy": "",
                "age_s": 0,
                "violated_for_s": None,
                "is_outage": False,
                "is_planned": False,
                "cause": "",
            }
            for name in ("n1", "n2", "n3")
        ],
        "problems": [],
        "jobs": [],
        "applications": [],
        "health": "healthy",
        "notes": [],
        "counters": {},
        "nodes": [
            node | {"name": "n1", "is_leader": True},
            node
            | {
                "name": "n2",
                "last_seen_ms": None,
                "incarnation": 2,
                "note": "this node",
                "probes": [ANY, ANY],
            },
            node | {"name": "n3", "witness": True, "note": "witness"},
        ],
        "groups": [
            {
                "name": "crm",
                "holder": "n1",
                "successor": "n2",
                "epoch": 7,
                "active": ["n1"],
                "moving": [],
                "phase": "inactive",
                "active_for_s": None,
                "maintenance": "off",
                "handover": False,
                "clone": False,
                "guarded_by": ["deadman"],
                "reason": "n2 is the successor",
                "services": [],
                "vips": [vip | {"address": entry.address} for entry in cluster.VIPS],
            },
        ],
    }


def test_values_that_need_heartbeats_are_null_without_an_agent() -> None:
    status = cluster.without_agent()
    assert (status.voters, status.voters_reachable, status.failure_tolerance) == (3, None, None)
    assert {(node.suspected_by, node.version, node.keys) for node in status.nodes} == {(None,) * 3}
    [group] = status.groups
    assert (group.phase, group.moving, group.guarded_by, group.vips[0].present) == (None,) * 4


def test_agent_and_zookeeper_agree_on_the_values_that_both_know() -> None:
    full, partial = from_agent(cluster.status()), cluster.without_agent()
    for field in ("cluster", "cluster_id", "leader", "term", "plan_revision", "voters"):
        assert getattr(full, field) == getattr(partial, field), field
    for field in ("holder", "successor", "epoch", "active", "maintenance"):
        assert getattr(full.groups[0], field) == getattr(partial.groups[0], field), field
    assert [node.state for node in full.nodes] == [node.state for node in partial.nodes]


def test_all_values_are_null_without_any_source() -> None:
    status = build_status(StatusInputs(agent_error="down", zookeeper_error="down"))
    assert (status.source, status.health) == ("nothing", "unknown")
    assert {status.cluster, status.leader, status.term, status.voters, status.zookeeper} == {None}


def test_node_shows_that_it_is_suspected_itself() -> None:
    status = from_agent(cluster.status(snapshot(suspected_by=("n3",))))
    n2 = status.nodes[1]
    assert (n2.suspected_by, n2.note) == (("n3",), "this node, suspected by n3")
    assert codes(status) == [ProblemCode.NODE_SUSPECTED]


def test_reports_of_a_node_with_an_expired_lease_are_ignored() -> None:
    status = from_agent(cluster.status(snapshot(peers=(peer("n1", expired=True), peer("n3")))))
    assert status.groups[0].active == ()


def test_voter_with_an_expired_lease_does_not_add_failure_tolerance() -> None:
    status = from_agent(cluster.status(snapshot(peers=(peer("n1"), peer("n3", expired=True)))))
    assert (status.voters_reachable, status.failure_tolerance) == (3, 0)


@pytest.mark.parametrize(
    ("changes", "state"),
    [
        ({"last_seen_ago": None, "lease_state": ""}, "never seen"),
        ({"last_seen_ago": 9 * SECOND}, "unreachable"),
        ({"last_seen_ago": 9 * SECOND, "suspected": True}, "down"),
        ({"expired": True}, "expired"),
        ({"lease_state": "zk-lease"}, "zk-lease"),
    ],
)
def test_node_state(changes: dict[str, Any], state: str) -> None:
    members = {} if state == "never seen" else {"n3": member()}
    view = snapshot(peers=(peer("n1"), peer("n3", **changes)), members=members)
    assert from_agent(cluster.status(view)).nodes[2].state == state


@pytest.mark.parametrize(
    ("changes", "state", "health"),
    [({}, "online", "healthy"), ({"suspected": True, "evicted": True}, "down", "degraded")],
)
def test_non_voters_in_a_large_cluster_expect_no_heartbeats_from_each_other(
    changes: dict[str, Any], state: str, health: str
) -> None:
    names = [f"n{number}" for number in range(1, 10)]
    voters = tuple(name for name in names if name not in ("n2", "n9"))
    spec = replace(
        cluster.SPEC, nodes=tuple(NodeSpec(name=name, voter=name in voters) for name in names)
    )
    view = snapshot(
        peers=(*map(peer, voters), peer("n9", last_seen_ago=None, rings_ago=(), **changes)),
        voters=voters,
        members=dict.fromkeys(names, member()),
        plan=replace(plan(), voters=Voters(number=1, names=voters)),
    )
    status = from_agent(cluster.status(view, spec=spec))
    n9 = status.nodes[-1]
    assert (n9.state, n9.note, status.health) == (state, "non-voter, no direct heartbeats", health)
