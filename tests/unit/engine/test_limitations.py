"""Documented faults of the engine. Each test states the correct behaviour."""

import pytest
from msgspec.structs import replace

from hamgr.model.spec import GroupSpec, ServiceSpec
from hamgr.model.types import MILLISECOND, SECOND, Role
from tests.support.limitations import expect, known_limitation
from tests.unit.engine.cluster import NODES, SPEC, Cluster, active, settled
from tests.unit.engine.script_runner import ScriptRunner

pytestmark = pytest.mark.quick

MONITORED = ServiceSpec(name="s", actions=("start", "stop"), monitor_interval=SECOND)
MONITORED_CLONE = GroupSpec(name="app", nodes=NODES, clone=True, services=(MONITORED,))


def after(script: str) -> Cluster:
    """Run the commands of a scenario script, which are separated by semicolons."""
    runner = ScriptRunner()
    for command in script.split(";"):
        runner.run(command)
    assert runner.cluster is not None
    return runner.cluster


@pytest.mark.parametrize("latency", ["3s", pytest.param("8s", marks=known_limitation("L15"))])
def test_partition_during_a_fence_leaves_one_node_on(latency: str) -> None:
    cluster = after(
        f"cluster nodes=2 services=s fencing=required; device_latency {latency}; advance 3s;"
        "isolate n1; zookeeper down n1; advance 500ms; heal; zookeeper up n1; advance 200ms;"
        "isolate n2; zookeeper down n2; advance 15s"
    )
    expect(cluster.engines, "one node keeps its power")


@pytest.mark.parametrize("latency", ["2ms", pytest.param("300ms", marks=known_limitation("L33"))])
def test_crash_of_the_idle_one_of_two_voters_restarts_nothing(latency: str) -> None:
    cluster = after(
        f"cluster nodes=2 services=s; advance 3s; write_latency {latency}; crash n2; advance 5s"
    )
    assert active(cluster) == ["n1"]
    expect(not any("RUN demote" in line for line in cluster.lines), "the service keeps running")


@known_limitation("L48")
def test_monitor_that_fails_on_all_nodes_at_once_leaves_an_instance_running() -> None:
    cluster = settled(Cluster(replace(SPEC, groups=(MONITORED_CLONE,))))
    assert sum("RUN start" in line for line in cluster.lines) == len(NODES)
    cluster.lines.clear()
    cluster.failing |= {(node, "monitor"): 3 for node in NODES}
    cluster.advance(5 * SECOND)
    stopped = {line.split()[1] for line in cluster.lines if "RUN stop" in line}
    expect(stopped != {*NODES}, "the outage of a shared dependency does not restart everything")


@pytest.mark.parametrize("latency", ["5ms", pytest.param("25s", marks=known_limitation("L49"))])
def test_stop_of_a_removed_service_delays_no_recovery(latency: str) -> None:
    cluster = after(
        f"cluster services=a:unit,b:unit; advance 3s; action_latency {latency} stop;"
        "configure services=a:unit; advance 1s; action_latency 5ms stop; kill n1 crm a; advance 5s"
    )
    assert any("n1  RUN stop b" in line for line in cluster.lines)
    roles = [cluster.roles.get((node, "crm", "a")) for node in NODES]
    expect(Role.STARTED in roles, "the failed service runs again")


@known_limitation("L92")
def test_heartbeats_forget_a_removed_group() -> None:
    cluster = after("cluster groups=crm,web; advance 3s; configure groups=crm; advance 10s")
    assert active(cluster) == ["n1"]
    heartbeats = [peer.heartbeat for peer in cluster.engines["n3"].view.detector.peers.values()]
    assert all(heartbeats)
    names = {report.group for each in heartbeats if each for report in each.groups}
    names |= {name for each in heartbeats if each for name, _ in each.epochs}
    expect("web" not in names, "no heartbeat names the group")


@known_limitation("L50")
def test_frozen_node_does_not_start_a_group_whose_prerequisite_has_failed() -> None:
    service = ServiceSpec(name="s", actions=("start", "stop"))
    database = GroupSpec(name="db", nodes=("n1",), services=(service,))
    application = GroupSpec(name="app", nodes=("n2",), start_after=("db",))
    cluster = Cluster(replace(SPEC, groups=(application, database)))
    cluster.action_latency = 400 * MILLISECOND
    for node in NODES:
        cluster.boot(node)
    cluster.advance(700 * MILLISECOND)
    cluster.stall("n2", 1400 * MILLISECOND)
    cluster.advance(200 * MILLISECOND)
    assert cluster.engines["n1"].controller.groups["db"].local.is_up()
    assert "app" not in cluster.armed["n2"]
    cluster.crash("n1")
    cluster.advance(1210 * MILLISECOND)
    expect("app" not in cluster.armed["n2"], "the group waits for its prerequisite")


@known_limitation("S3")
def test_exact_copy_does_not_replace_the_fencing_of_a_holder_that_cannot_stop() -> None:
    group = replace(SPEC.groups[0], fencing_required=True, stop_within=SECOND)
    cluster = settled(Cluster(replace(SPEC, groups=(group,))))
    assert active(cluster) == ["n1"]
    cluster.failing["n1", "remove_vips"] = 99
    cluster.cuts |= {link for node in NODES for link in (("n1", node), (node, "n1"))}
    cluster.disconnect("n1")
    cluster.advance(2 * SECOND)
    assert "n2" not in active(cluster)
    cluster.hardware["copy"] = "n1"
    cluster.duplicate("n1", "copy", cluster.incarnations["n1"])
    cluster.advance(2 * SECOND)
    expect("n2" not in active(cluster), "the successor waits until the original is fenced")
