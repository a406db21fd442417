"""Attribute replication through heartbeats while ZooKeeper is unavailable."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hamgr.adapters.attributes.gossip import AttributeGossip
from hamgr.adapters.attributes.store import INFINITY
from hamgr.model import heartbeat
from hamgr.model.events import HeartbeatReceived
from hamgr.model.types import SECOND
from tests.unit.adapters.attributes.fakes import FOREVER, REBOOT, Node
from tests.unit.adapters.attributes.gossip_cluster import SOON, Cluster

pytestmark = pytest.mark.quick


SCORE, STATUS = "master-crm-db", "crm-db-data-status"


@pytest.mark.parametrize("cut", [("n1", "n2", "n3"), ("n1",), ("n2",), ("n1", "n2")], ids="-".join)
def test_negative_score_reaches_the_replica_without_zookeeper(
    cut: tuple[str, ...],
) -> None:
    cluster = Cluster()
    cluster["n1"].set("n2", SCORE, "100", REBOOT)
    cluster.beat()
    for name in cut:
        cluster.connect(name, False)
    cluster["n1"].set("n2", SCORE, f"-{INFINITY}", REBOOT)
    cluster["n1"].set("n2", STATUS, "DISCONNECT", FOREVER)
    cluster.beat(SOON)
    assert cluster["n2"].get("n2", SCORE, REBOOT) == f"-{INFINITY}"
    assert {*cluster["n2"].local_changes[-2:]} == {(SCORE, f"-{INFINITY}"), (STATUS, "DISCONNECT")}


@pytest.mark.parametrize("cut", [("n1", "n2", "n3"), ("n1",), ("n2",)], ids="-".join)
def test_update_is_sent_at_once_if_zookeeper_is_known_to_be_down(cut: tuple[str, ...]) -> None:
    """Regression: the primary acknowledged commits and died before the replica got its score."""
    cluster = Cluster(*cut)
    cluster.beat(SOON)
    cluster["n1"].set("n2", SCORE, f"-{INFINITY}", REBOOT)
    cluster.beat(2)
    assert cluster["n2"].get("n2", SCORE, REBOOT) == f"-{INFINITY}"


def test_primary_receives_the_score_that_a_replica_sets_for_itself() -> None:
    """A restarted replica lowers its score. The primary can raise it only if it sees that."""
    cluster = Cluster("n1", "n2", "n3")
    cluster["n1"].set("n2", SCORE, "100", REBOOT)
    cluster.beat(SOON)
    cluster["n2"].set("n2", SCORE, f"-{INFINITY}", REBOOT)
    cluster.beat(SOON)
    assert cluster["n1"].get("n2", SCORE, REBOOT) == f"-{INFINITY}"
    cluster["n1"].set("n2", SCORE, "100", REBOOT)
    cluster.beat(SOON)
    assert cluster["n2"].get("n2", SCORE, REBOOT) == "100"


def test_receiver_writes_an_update_to_zookeeper_after_its_author_died() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster["n1"].set("n2", STATUS, "DISCONNECT", FOREVER)
    cluster.beat(SOON)
    del cluster.members["n1"]
    cluster.members["n2"].restart()
    for name in cluster.members:
        cluster.connect(name, True)
    cluster.beat()
    assert cluster["n3"].get("n2", STATUS, FOREVER) == "DISCONNECT"


@pytest.mark.parametrize(
    "mute",
    [{("n1", "n2"), ("n2", "n1")}, {("n1", "n2")}, {("n2", "n1")}],
    ids=["both ways", "to the replica", "from the replica"],
)
def test_update_made_during_a_link_failure_arrives_afterwards(
    mute: set[tuple[str, str]],
) -> None:
    """Regression: the first heartbeat after the failure is ignored, but its echo was counted."""
    cluster = Cluster("n1", "n2", "n3")
    cluster["n1"].set("n2", SCORE, "100", REBOOT)
    cluster.beat(SOON)
    cluster.mute = mute
    cluster.beat(20)
    cluster["n1"].set("n2", SCORE, "-9", REBOOT)
    cluster.beat(20)
    cluster.mute = set()
    cluster.beat(SOON)
    assert cluster["n2"].get("n2", SCORE, REBOOT) == "-9"
    assert not cluster.sent[-1].attribute_updates


@pytest.mark.parametrize("cut", [("n1", "n2", "n3"), ("n2",)], ids="-".join)
def test_newest_update_wins_even_if_its_author_saw_the_same_value_before(
    cut: tuple[str, ...],
) -> None:
    """Regression: only the replica knew that the former primary had changed the value."""
    cluster = Cluster()
    cluster["n1"].set("n3", SCORE, "-5", REBOOT)
    cluster.beat()
    for name in cut:
        cluster.connect(name, False)
    cluster.mute = {("n1", "n2")}
    cluster.beat(SOON)
    cluster["n1"].set("n3", SCORE, "50", REBOOT)
    cluster.beat(SOON)
    assert cluster["n3"].get("n3", SCORE, REBOOT) == "50"
    cluster["n2"].set("n3", SCORE, "-5", REBOOT)
    cluster.beat(SOON)
    assert cluster["n3"].get("n3", SCORE, REBOOT) == "-5"
    for name in cut:
        cluster.connect(name, True)
    cluster.beat(SOON)
    assert {cluster[name].get("n3", SCORE, REBOOT) for name in cluster.members} == {"-5"}


@pytest.mark.nightly
@pytest.mark.parametrize("by", ["n1", "n3"])
@pytest.mark.parametrize("meanwhile", ["restart", "boot", ""])
def test_deleted_attribute_does_not_reappear(by: str, meanwhile: str) -> None:
    """Regression: a node that had lacked ZooKeeper for a long time restored the old value."""
    cluster = Cluster("n1")
    cluster["n1"].set("n2", "#health-disk", "red", FOREVER)
    cluster.beat(SOON)
    cluster["n3" if by == "n3" else "n2"].set("n2", "#health-disk", None, FOREVER)
    cluster.beat(6000)
    if meanwhile:
        getattr(cluster.members["n2"], meanwhile)()
        cluster.beat(SOON)
    cluster.connect("n1", True)
    cluster.beat(SOON)
    assert {cluster[name].get("n2", "#health-disk", FOREVER) for name in cluster.members} == {None}


@pytest.mark.ci
def test_update_after_a_restart_wins_over_a_repeated_older_update() -> None:
    for beats in range(5):
        cluster = Cluster("n1")
        cluster["n1"].set("n2", SCORE, "100", REBOOT)
        cluster.beat(SOON)
        cluster.members["n2"].restart()
        cluster.beat(beats)
        cluster["n2"].set("n2", SCORE, f"-{INFINITY}", REBOOT)
        cluster.beat(300)
        assert cluster["n2"].get("n2", SCORE, REBOOT) == f"-{INFINITY}"


def test_update_without_zookeeper_wins_over_an_earlier_one() -> None:
    """Regression: the replica sent its own older value back to the node without ZooKeeper."""
    for beats in range(15, 25):
        cluster = Cluster()
        cluster["n2"].set("n2", SCORE, "5", REBOOT)
        cluster.beat(20)
        cluster.connect("n1", False)
        cluster.beat(beats)
        cluster["n1"].set("n2", SCORE, "-9", REBOOT)
        cluster.beat(SOON)
        assert cluster["n2"].get("n2", SCORE, REBOOT) == "-9"


def test_heartbeats_carry_no_updates_while_zookeeper_works() -> None:
    cluster = Cluster()
    for value in range(20):
        cluster["n1"].set("n2", SCORE, str(value), REBOOT)
        cluster.beat(2)
    cluster.beat(SOON)
    assert not any(message.attribute_updates for message in cluster.sent)


def test_acknowledged_update_is_not_resent() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster["n1"].set("n2", SCORE, "100", REBOOT)
    cluster.beat(SOON)
    cluster["n2"].set("n2", SCORE, "-1", REBOOT)
    for restarted in ("n2", "n1", "n3"):
        cluster.beat(SOON)
        assert not cluster.sent[-1].attribute_updates
        cluster.members[restarted].restart()
    cluster.beat(SOON)
    assert cluster["n2"].get("n2", SCORE, REBOOT) == "-1"


def test_older_value_does_not_overwrite_a_newer_one_in_zookeeper() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster["n1"].set("n2", "#health-disk", "green", FOREVER)
    cluster.beat(SOON)
    cluster.connect("n1", True)
    cluster.carry()
    cluster["n1"].set("n2", "#health-disk", "red", FOREVER)
    cluster.carry()
    for name in ("n2", "n3"):
        cluster.connect(name, True)
        cluster.carry()
    assert {cluster[name].get("n2", "#health-disk", FOREVER) for name in cluster.members} == {"red"}


def test_pending_peer_scores_are_dropped_when_the_lease_expires() -> None:
    """Regression: the successor received a negative score and handed the group over."""
    cluster = Cluster("n1", "n2", "n3")
    cluster["n2"].set("n2", SCORE, "100", REBOOT)
    cluster.beat(SOON)
    cluster["n1"].set("n2", SCORE, f"-{INFINITY}", REBOOT)
    cluster.expired = "n1"
    cluster.beat()
    cluster.expired = ""
    cluster.beat(SOON)
    for name in cluster.members:
        cluster.connect(name, True)
    cluster.beat(SOON)
    assert {cluster[name].get("n2", SCORE, REBOOT) for name in cluster.members} == {"100"}
    assert cluster["n2"].local_changes == [(SCORE, "100")]


def test_node_that_never_had_a_lease_can_set_peer_scores() -> None:
    """Regression: an agent that was restarted without ZooKeeper dropped its updates at once."""
    cluster = Cluster("n1", "n2", "n3")
    cluster.expired = "n3"
    cluster.members["n3"].restart()
    cluster.beat(SOON)
    cluster["n3"].set("n2", SCORE, "-9", REBOOT)
    cluster.beat(SOON)
    assert cluster["n3"].get("n2", SCORE, REBOOT) == cluster["n2"].get("n2", SCORE, REBOOT) == "-9"


def test_superseded_update_is_not_sent() -> None:
    cluster = Cluster("n2")
    cluster["n3"].set("n2", "#health-disk", "green", FOREVER)
    cluster.carry()
    cluster["n1"].set("n2", "#health-disk", "red", FOREVER)
    cluster.carry()
    cluster.beat(SOON)
    assert cluster["n2"].get("n2", "#health-disk", FOREVER) == "red"


@pytest.mark.parametrize("later", [0, 3600 * SECOND], ids=["after a restart", "held back"])
def test_replayed_heartbeat_is_ignored(later: int) -> None:
    """An attacker without the key can still replay a captured datagram."""
    cluster = Cluster("n1", "n2", "n3")
    cluster["n1"].set("n2", SCORE, "100", REBOOT)
    while not any(message.attribute_updates for message in cluster.sent):
        cluster.beat()
    old = next(message for message in cluster.sent if message.attribute_updates)
    cluster["n2"].set("n2", SCORE, "-1", REBOOT)
    if later:
        cluster.now += later
    else:
        cluster.members["n2"].restart()
    cluster.members["n1"].gossip = AttributeGossip("n1", Node("n1"))
    cluster.beat()
    cluster.members["n2"].post(HeartbeatReceived(heartbeat=old))
    assert cluster["n2"].get("n2", SCORE, REBOOT) == "-1"


def test_many_updates_are_spread_over_heartbeats_within_the_size_limit() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster["n1"].set("n2", "long", "x" * 4000, FOREVER)
    names = [f"name-{number}" for number in range(100)]
    for name in names:
        cluster["n1"].set("n2", name, "y" * 50, FOREVER)
    cluster.beat(SOON + 30)
    assert [name for name in names if cluster["n2"].get("n2", name, FOREVER) != "y" * 50] == []
    assert max(map(heartbeat.size, cluster.sent)) <= heartbeat.BODY_MAX


moves = st.lists(
    st.one_of(
        st.tuples(st.just("set"), st.sampled_from(("n1 n2", "n2 n2", "n3 n1")), st.none()),
        st.tuples(st.just("connect"), st.sampled_from(("n1", "n2", "n3")), st.booleans()),
        st.tuples(st.just("restart"), st.sampled_from(("n1", "n2", "n3")), st.none()),
        st.tuples(st.just("beat"), st.none(), st.integers(1, 40)),
    ),
    max_size=25,
)


@pytest.mark.nightly
@settings(max_examples=100, deadline=None)
@given(moves, st.sampled_from((0.0, 0.2)), st.integers(0, 2**16))
def test_nodes_converge_on_the_last_value_of_a_single_writer(
    history: list[tuple[str, str, int]], loss: float, seed: int
) -> None:
    """Holds for any sequence of ZooKeeper outages, packet loss and restarts."""
    cluster, last = Cluster(loss=loss, seed=seed), dict[str, str]()
    for number, (operation, node, value) in enumerate(history):
        if operation == "set":
            setter, owner = node.split()
            cluster[setter].set(owner, f"by-{setter}", str(number), REBOOT)
            last[node] = str(number)
        elif operation == "connect":
            cluster.connect(node, bool(value))
        elif operation == "restart":
            cluster.members[node].restart()
            # A restart may lose the node's most recent updates for other nodes.
            last = {
                key: value
                for key, value in last.items()
                if not key.startswith(node) or key.endswith(node)
            }
        else:
            cluster.beat(value)
    for name in cluster.members:
        cluster.connect(name, True)
    cluster.beat(SOON)
    for name in cluster.members:
        for node, value in last.items():
            setter, owner = node.split()
            assert cluster[name].get(owner, f"by-{setter}", REBOOT) == value


turns = st.lists(
    st.tuples(
        st.sampled_from(("set", "set", "connect", "cut", "restart", "boot")),
        st.sampled_from(("n1", "n2", "n3")),
        st.sampled_from(("n1", "n2", "n3")),
    ),
    max_size=15,
)


@pytest.mark.nightly
@settings(max_examples=100, deadline=None)
@given(turns)
def test_last_writer_wins(history: list[tuple[str, str, str]]) -> None:
    """Each update is made after the previous one has reached all nodes."""
    cluster, last = Cluster(), dict[str, str | None]()
    for number, (operation, node, owner) in enumerate(history):
        member = cluster.members[node]
        if operation == "set":
            last[owner] = None if number % 3 == 0 else str(number % 3)
            member.attributes.set(owner, SCORE, last[owner], REBOOT)
        elif operation == "restart":
            member.restart()
        elif operation == "boot":
            member.boot()
            last.pop(node, None)
        else:
            cluster.connect(node, operation == "connect")
        cluster.beat(SOON)
    for name in cluster.members:
        cluster.connect(name, True)
    cluster.beat(SOON)
    for owner in cluster.members:
        assert {
            member.attributes.get(owner, SCORE, REBOOT) for member in cluster.members.values()
        } == {last.get(owner)}
