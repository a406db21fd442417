"""Attribute replication across agent restarts, reboots and outages."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hamgr.model.events import HeartbeatReceived
from tests.unit.adapters.attributes.fakes import FOREVER, REBOOT
from tests.unit.adapters.attributes.gossip_cluster import SOON, Cluster

pytestmark = pytest.mark.quick


SCORE = "master-crm-db"


@pytest.mark.parametrize("setter", ["n2", "n3"])
def test_setting_an_unchanged_value_does_not_refresh_its_stamp(
    setter: str,
) -> None:
    """Regression: a primary's repeated old score overrode a newer one."""
    for beats in (1, 5, 15, 25):
        cluster = Cluster()
        cluster["n1"].set("n2", SCORE, "100", REBOOT)
        cluster.beat(20)
        cluster["n1"].set("n2", SCORE, "100", REBOOT)
        cluster.connect("n1", False)
        cluster.beat(beats)
        cluster[setter].set("n2", SCORE, "-9", REBOOT)
        cluster.beat(SOON)
        assert cluster["n2"].get("n2", SCORE, REBOOT) == "-9"


@pytest.mark.parametrize("order", [("n1", "n2", "n3"), ("n3", "n1", "n2"), ("n2", "n3", "n1")])
def test_newest_value_wins_even_if_it_equals_the_value_in_zookeeper(
    order: tuple[str, ...],
) -> None:
    """Regression: ZooKeeper accepted the intermediate value as the newest."""
    cluster = Cluster()
    for setter, score in (("n1", "-9"), ("n1", "100"), ("n3", "-9")):
        cluster[setter].set("n2", SCORE, score, REBOOT)
        cluster.beat(SOON)
        for name in cluster.members:
            cluster.connect(name, False)
        cluster.beat(SOON)
    for name in order:
        cluster.connect(name, True)
        cluster.beat()
    cluster.beat(SOON)
    assert {cluster[name].get("n2", SCORE, REBOOT) for name in order} == {"-9"}


def test_replica_without_zookeeper_gets_a_value_that_the_next_primary_repeats() -> None:
    """Regression: the replica had missed the only update that changed the value."""
    cluster = Cluster()
    cluster["n1"].set("n2", SCORE, "100", REBOOT)
    cluster.beat(SOON)
    cluster.connect("n2", False)
    cluster["n1"].set("n2", SCORE, "-9", REBOOT)
    cluster.beat(10)
    cluster.mute = {("n1", "n2"), ("n1", "n3")}
    cluster.beat(20)
    cluster["n3"].set("n2", SCORE, "-9", REBOOT)
    cluster.beat(SOON)
    assert cluster["n2"].get("n2", SCORE, REBOOT) == "-9"


def test_update_of_a_restarted_agent_is_accepted() -> None:
    """Regression: its stamps restarted at values that the peers had already seen."""
    cluster = Cluster("n1", "n2", "n3")
    for _ in range(2):
        for _ in range(100):
            cluster["n1"].set("n2", SCORE, "100", REBOOT)
            cluster.beat()
        cluster.members["n1"].restart()
        cluster.beat(SOON)
    cluster["n1"].set("n2", SCORE, "-9", REBOOT)
    cluster.beat(SOON)
    assert cluster["n2"].get("n2", SCORE, REBOOT) == "-9"


def test_node_that_missed_a_reboot_does_not_restore_old_values() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster["n2"].set("n1", "ready", "yes", REBOOT)
    cluster.beat(SOON)
    cluster.mute = {("n1", "n2"), ("n2", "n1")}
    cluster["n2"].up.discard("n1")
    cluster.members["n1"].boot()
    cluster["n1"].set("n1", "other", "1", REBOOT)
    for name in ("n1", "n3", "n2"):
        cluster.connect(name, True)
        cluster.beat(SOON)
    assert {cluster[name].get("n1", "ready", REBOOT) for name in ("n1", "n3")} == {None}


def test_replayed_heartbeat_of_an_old_boot_is_not_a_reboot() -> None:
    """The receiver has just been restarted and has no heartbeat history."""
    cluster = Cluster()
    old = next(message for message in cluster.sent if message.sender == "n1")
    cluster.members["n1"].boot()
    cluster.beat(SOON)
    for name in cluster.members:
        cluster.connect(name, False)
    cluster["n2"].set("n1", SCORE, "-9", REBOOT)
    cluster.members["n2"].restart()
    cluster.members["n2"].post(HeartbeatReceived(heartbeat=old))
    assert cluster["n2"].get("n1", SCORE, REBOOT) == "-9"


@pytest.mark.parametrize("set_before", ["the outage", "the boot", "its first heartbeat"])
def test_reboot_drops_reboot_values_without_zookeeper(set_before: str) -> None:
    cluster = Cluster()
    for name in cluster.members:
        if set_before == "the outage":
            cluster["n1"].set("n3", "ready", "yes", REBOOT)
            cluster.beat()
        cluster.connect(name, False)
    cluster.beat(SOON)
    if set_before == "the boot":
        cluster["n1"].set("n3", "ready", "yes", REBOOT)
        cluster.beat(SOON)
    cluster.members["n3"].boot()
    if set_before == "its first heartbeat":
        cluster["n1"].set("n3", "ready", "yes", REBOOT)
    cluster["n1"].set("n3", "disk", "ssd", FOREVER)
    for _ in range(2):
        cluster.beat(SOON)
        assert {cluster[name].get("n3", "ready", REBOOT) for name in cluster.members} == {None}
        assert cluster["n3"].get("n3", "disk", FOREVER) == "ssd"
        for name in cluster.members:
            cluster.connect(name, True)
    cluster["n1"].set("n3", "ready", "yes", REBOOT)
    cluster.beat(SOON)
    cluster.members["n1"].restart()
    cluster.beat(SOON)
    assert {cluster[name].get("n3", "ready", REBOOT) for name in cluster.members} == {"yes"}


@pytest.mark.parametrize("without", [("n2",), ("n2", "n3"), ("n1", "n2", "n3")], ids="-".join)
def test_update_is_relayed_around_a_broken_link(without: tuple[str, ...]) -> None:
    """Regression: a lagging successor without ZooKeeper missed its score and was promoted."""
    cluster = Cluster()
    cluster["n1"].set("n2", SCORE, "100", REBOOT)
    cluster.beat(SOON)
    for name in without:
        cluster.connect(name, False)
    cluster.mute = {("n1", "n2"), ("n2", "n1")}
    cluster.beat(SOON)
    cluster["n1"].set("n2", SCORE, "-9", REBOOT)
    cluster.beat(2 * SOON)
    assert cluster["n2"].get("n2", SCORE, REBOOT) == "-9"


def test_update_is_repeated_as_long_as_its_node_lacks_zookeeper() -> None:
    """Regression: it was dropped after ten seconds if the node's outage was unknown."""
    cluster = Cluster()
    cluster["n1"].set("n2", SCORE, "100", REBOOT)
    cluster.beat(SOON)
    cluster.connect("n2", False)
    cluster.beat(3)
    cluster.mute = {("n2", "n1"), ("n2", "n3")}
    cluster["n1"].set("n2", SCORE, "-9", REBOOT)
    cluster.beat(1000)
    cluster.mute = set()
    cluster.beat(SOON)
    assert cluster["n2"].get("n2", SCORE, REBOOT) == "-9"


def test_old_boot_id_in_zookeeper_does_not_undo_a_reboot() -> None:
    """Regression: reading the old boot ID repeatedly removed all newer values."""
    cluster = Cluster()
    cluster["n2"].set("n2", SCORE, "1", REBOOT)
    cluster.beat(SOON)
    for name in cluster.members:
        cluster.connect(name, False)
    cluster.beat(SOON)
    cluster.members["n2"].boot()
    cluster.beat(5)
    cluster.mute, cluster["n1"].up = {("n2", "n1")}, {"n1", "n3"}
    cluster.connect("n1", True)
    cluster.beat()
    cluster.mute, cluster["n1"].up = set(), set(cluster.members)
    for name in cluster.members:
        cluster.connect(name, True)
    cluster["n2"].set("n2", SCORE, "2", REBOOT)
    cluster.beat(SOON)
    assert {cluster[name].get("n2", SCORE, REBOOT) for name in cluster.members} == {"2"}


steps = st.lists(
    st.tuples(
        st.sampled_from(("set", "set", "connect", "cut", "mute", "unmute", "restart")),
        st.sampled_from(("n1", "n2", "n3")),
        st.sampled_from(("n1", "n2", "n3")),
        st.integers(1, 60),
    ),
    max_size=20,
)


@pytest.mark.nightly
@settings(max_examples=100, deadline=None)
@given(steps, st.permutations(("n1", "n2", "n3")))
def test_last_writer_wins_in_any_order_of_reconnection(
    history: list[tuple[str, str, str, int]], order: list[str]
) -> None:
    cluster, last = Cluster(), dict[str, str]()
    for number, (operation, node, owner, beats) in enumerate(history):
        if operation == "set":
            last[owner] = str(number)
            cluster[node].set(owner, "status", last[owner], FOREVER)
        elif operation in ("mute", "unmute"):
            change = set.add if operation == "mute" else set.discard
            change(cluster.mute, (node, owner))
        elif operation == "restart":
            cluster.members[node].restart()
        else:
            cluster.connect(node, operation == "connect")
        cluster.beat(beats)
    for name in order:
        cluster.mute = {link for link in cluster.mute if name not in link}
        cluster.beat()
        cluster.connect(name, True)
        cluster.beat()
    cluster.beat(SOON)
    for owner in cluster.members:
        assert {
            member.attributes.get(owner, "status", FOREVER) for member in cluster.members.values()
        } == {last.get(owner)}
