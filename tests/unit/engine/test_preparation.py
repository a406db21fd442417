"""The preparation for a planned handover (rule 33), from each entry point."""

from collections.abc import Callable
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from hamgr.engine.leader.preparation import Preparations
from hamgr.engine.preparation import RETRY_PAUSE
from hamgr.model.events import StopRequested
from hamgr.model.records import REQUESTS, Request
from hamgr.model.spec import ConstraintSpec, GroupSpec, ServiceSpec
from hamgr.model.types import MILLISECOND, SECOND, RequestKind, RequestState
from tests.support.limitations import expect, known_limitation
from tests.unit.engine.cluster import NODES, SPEC, Cluster, settled

pytestmark = pytest.mark.ci


DATABASE = GroupSpec(
    name="crm", nodes=NODES, services=(ServiceSpec(name="db", prepare_timeout=3 * SECOND),)
)
APPLICATION = GroupSpec(name="app", nodes=NODES, colocate_with=(ConstraintSpec("crm"),))
Step = Callable[[Cluster], None]


def start(*groups: GroupSpec) -> Cluster:
    cluster = settled(Cluster(replace(SPEC, groups=groups or (DATABASE, APPLICATION))))
    cluster.latency_by_action["prepare"] = 2 * SECOND
    cluster.lines.clear()
    return cluster


def serving(cluster: Cluster) -> list[str]:
    """Return the nodes on which all groups are up."""
    return [
        node
        for node, engine in cluster.engines.items()
        if all(group.local.is_up() for group in engine.controller.groups.values())
    ]


def count(cluster: Cluster, action: str) -> int:
    return sum(action in line for line in cluster.lines)


def answer(cluster: Cluster) -> Request:
    request = cluster.tree[f"{REQUESTS}/r"][0]
    assert isinstance(request, Request)
    return request


def switchover(cluster: Cluster, name: str = "r") -> None:
    cluster.submit(Request(id=name, kind=RequestKind.SWITCHOVER, group="crm", node="n3"))


def standby(cluster: Cluster) -> None:
    cluster.submit(Request(id="r", kind=RequestKind.STANDBY, node="n1"))


def failback(cluster: Cluster) -> None:
    database = replace(DATABASE, nodes=("n2", "n1", "n3"), prefer={"n2": 1000}, failback=0)
    application = replace(APPLICATION, nodes=database.nodes, failback=0)
    cluster.configure(replace(SPEC, groups=(database, application)), NODES)
    while not count(cluster, "RUN prepare"):
        assert cluster.now < 20 * SECOND
        cluster.advance(10 * MILLISECOND)


def shutdown(cluster: Cluster) -> None:
    cluster.stop("n1")


@pytest.mark.parametrize("move", [switchover, standby, failback, shutdown])
def test_groups_serve_until_the_holder_has_prepared(move: Step) -> None:
    cluster = start()
    move(cluster)
    cluster.advance(1900 * MILLISECOND)
    assert not count(cluster, "VIP remove")
    cluster.advance(2 * SECOND)
    assert serving(cluster) == ["n3" if move is switchover else "n2"]
    assert (count(cluster, "RUN prepare"), count(cluster, "RUN unprepare")) == (1, 0)


@pytest.mark.parametrize(
    "groups",
    [
        (DATABASE, APPLICATION),
        (replace(DATABASE, priority=1), replace(APPLICATION, nodes=("n1", "n2"))),
        (replace(DATABASE, services=()), replace(APPLICATION, services=DATABASE.services)),
    ],
)
def test_refused_switchover_stops_nothing(groups: tuple[GroupSpec, ...]) -> None:
    cluster = start(*groups)
    cluster.failing["n1", "prepare"] = 1
    switchover(cluster)
    cluster.advance(RETRY_PAUSE + 5 * SECOND)
    assert answer(cluster).state == RequestState.REFUSED
    assert "exit status 1" in answer(cluster).reason
    assert (count(cluster, "VIP remove"), count(cluster, "RUN unprepare")) == (0, 1)


@pytest.mark.parametrize("move", [standby, failback])
def test_other_moves_are_tried_again(move: Step) -> None:
    cluster = start()
    cluster.failing["n1", "prepare"] = 1
    move(cluster)
    cluster.advance(RETRY_PAUSE)
    assert not count(cluster, "VIP remove")
    if move is standby:
        assert set(answer(cluster).remaining_groups) == {"crm", "app"}
    cluster.advance(6 * SECOND)
    assert serving(cluster) == ["n2"]


def test_new_request_is_not_answered_with_an_old_refusal() -> None:
    cluster = start()
    cluster.failing["n1", "prepare"] = 1
    standby(cluster)
    cluster.advance(3 * SECOND)
    switchover(cluster, "s")
    cluster.advance(4 * SECOND)
    assert serving(cluster) == ["n3"]


def test_shutdown_continues_if_the_preparation_hangs() -> None:
    cluster = start()
    cluster.latency_by_action["prepare"] = 3600 * SECOND
    shutdown(cluster)
    cluster.advance(11 * SECOND)
    assert serving(cluster) == ["n2"]
    assert "n1" not in cluster.engines


@pytest.mark.parametrize("move", [switchover, standby, failback, shutdown])
@pytest.mark.parametrize("failed", ["node", "crm"])
def test_failure_does_not_wait_for_the_preparation(move: Step, failed: str) -> None:
    cluster = start()
    move(cluster)
    cluster.advance(500 * MILLISECOND)
    assert count(cluster, "RUN prepare")
    if failed == "node":
        cluster.crash("n1")
    else:
        cluster.condition("n1", failed, "no carrier")
    cluster.advance(450 * MILLISECOND)
    assert serving(cluster) == ["n2"]
    cluster.advance(4 * SECOND)
    assert serving(cluster) == ["n2"]


def test_failure_of_a_colocated_group_does_not_wait() -> None:
    cluster = start()
    cluster.condition("n1", "app", "no carrier")
    cluster.advance(450 * MILLISECOND)
    assert serving(cluster) == ["n2"]
    assert not count(cluster, "RUN prepare")


PROXIED = replace(APPLICATION, quiesce_timeout=3 * SECOND)
HOLD, RELEASE = "RUN prepare (clients)", "RUN unprepare (clients)"


@pytest.mark.parametrize("move", [switchover, standby, shutdown])
def test_clients_are_held_back_after_all_other_preparations(move: Step) -> None:
    cluster = start(replace(DATABASE, quiesce_timeout=3 * SECOND), PROXIED)
    move(cluster)
    cluster.advance(1900 * MILLISECOND)
    assert not count(cluster, HOLD)
    cluster.advance(2 * SECOND)
    assert (count(cluster, HOLD), count(cluster, "VIP remove")) == (2, 0)
    cluster.advance(2 * SECOND)
    assert serving(cluster) == ["n3" if move is switchover else "n2"]
    assert not count(cluster, RELEASE)


@pytest.mark.parametrize("move", [switchover, standby, shutdown])
def test_clients_are_not_held_back_for_a_refused_move(move: Step) -> None:
    cluster = start(DATABASE, PROXIED)
    cluster.failing["n1", "prepare:db"] = 1
    move(cluster)
    cluster.advance(6 * SECOND)
    expected = (1, ["n2"]) if move is shutdown else (0, ["n1"])
    assert (count(cluster, HOLD), serving(cluster)) == expected


def test_clients_are_released_if_the_move_is_withdrawn() -> None:
    cluster = start(replace(DATABASE, services=(), quiesce_timeout=3 * SECOND))
    standby(cluster)
    cluster.advance(SECOND)
    cluster.submit(Request(id="s", kind=RequestKind.RESUME, node="n1"))
    cluster.advance(3 * SECOND)
    assert (count(cluster, HOLD), count(cluster, RELEASE), serving(cluster)) == (1, 1, ["n1"])


def test_clients_wait_for_no_indirectly_colocated_group() -> None:
    web = replace(PROXIED, name="web", colocate_with=(ConstraintSpec("app"),))
    cluster = start(DATABASE, APPLICATION, web)
    cluster.failing["n1", "prepare:db"] = 1
    standby(cluster)
    cluster.advance(RETRY_PAUSE)
    assert not count(cluster, HOLD)
    cluster.advance(8 * SECOND)
    assert (count(cluster, HOLD), serving(cluster)) == (1, ["n2"])


@pytest.mark.parametrize("offline, holds", [(NODES, 0), ((), 1)])
def test_move_that_cannot_begin_does_not_keep_holding_clients(
    offline: tuple[str, ...], holds: int
) -> None:
    cluster = start(replace(DATABASE, quiesce_timeout=3 * SECOND))
    standby(cluster)
    cluster.advance(SECOND)
    for node in offline:
        cluster.disconnect(node)
    # The leader neither begins the move nor withdraws its order.
    with patch.multiple(Preparations, _prepare=Mock(return_value=False), withdraw_unwanted=Mock()):
        cluster.advance(RETRY_PAUSE + 8 * SECOND)
    assert (count(cluster, "RUN prepare db"), serving(cluster)) == (2, ["n1"])
    assert (count(cluster, HOLD), count(cluster, RELEASE)) == (holds, holds)
    for node in offline:
        cluster.connect(node)
    cluster.advance(6 * SECOND)
    assert (count(cluster, HOLD), serving(cluster)) == (1, ["n2"])


@known_limitation("L117")
def test_clients_are_held_back_again_after_a_zookeeper_outage() -> None:
    cluster = start(replace(DATABASE, services=(), quiesce_timeout=3 * SECOND))
    standby(cluster)
    cluster.advance(SECOND)
    for node in NODES:
        cluster.disconnect(node)
    cluster.advance(RETRY_PAUSE + 8 * SECOND)
    assert (count(cluster, HOLD), count(cluster, RELEASE), serving(cluster)) == (1, 1, ["n1"])
    for node in NODES:
        cluster.connect(node)
    cluster.advance(8 * SECOND)
    assert serving(cluster) == ["n2"]
    expect(count(cluster, HOLD) == 2, "the clients wait while the group moves")


@pytest.mark.parametrize("ends_lease", [False, True])
def test_retired_nodes_stop_serving_without_a_preparation(ends_lease: bool) -> None:
    cluster = start()
    for node in NODES:
        cluster.deliver(node, StopRequested(ends_lease=ends_lease))
    cluster.advance(10 * MILLISECOND)
    assert serving(cluster) == ([] if ends_lease else ["n1"])
    cluster.advance(10 * SECOND)
    assert not cluster.engines
