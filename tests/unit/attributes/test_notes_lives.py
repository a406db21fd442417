"""What nodes set for each other, through restarts, boots and outages: the last word counts."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hamgr.model.events import HeartbeatReceived
from tests.unit.attributes.noting import SOON, Cluster
from tests.unit.attributes.sharing import FOREVER, REBOOT

SCORE = "master-crm-db"


@pytest.mark.parametrize("setter", ["n2", "n3"])
def test_what_was_said_again_before_an_outage_is_older_than_what_was_said_in_it(
    setter: str,
) -> None:
    """A primary repeats its verdicts (bug: by that an old one became the newest)."""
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
def test_the_last_verdict_outlives_an_outage_also_if_it_was_the_first_one_again(
    order: tuple[str, ...],
) -> None:
    """ZooKeeper had that already, and took the one in between for news (bug)."""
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


def test_a_replica_without_zookeeper_hears_what_the_next_primary_repeats() -> None:
    """It had missed the one verdict that was a change (bug)."""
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


def test_a_restarted_agent_is_heard_however_often_it_had_repeated_itself() -> None:
    """Its numbers began again with ones that the others knew (bug)."""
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


def test_who_did_not_hear_of_a_boot_brings_back_nothing_of_the_one_before() -> None:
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


def test_a_boot_of_long_ago_that_is_played_back_is_none() -> None:
    """To an agent that was restarted: it has forgotten whom it heard."""
    cluster = Cluster()
    old = next(said for said in cluster.sent if said.sender == "n1")
    cluster.members["n1"].boot()
    cluster.beat(SOON)
    for name in cluster.members:
        cluster.connect(name, False)
    cluster["n2"].set("n1", SCORE, "-9", REBOOT)
    cluster.members["n2"].restart()
    cluster.members["n2"].post(HeartbeatReceived(heartbeat=old))
    assert cluster["n2"].get("n1", SCORE, REBOOT) == "-9"


@pytest.mark.parametrize("set_before", ["the outage", "the boot", "it is heard"])
def test_a_value_of_a_boot_is_gone_after_the_next_also_without_zookeeper(set_before: str) -> None:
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
    if set_before == "it is heard":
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
def test_a_verdict_comes_by_another_node_where_a_link_is_cut(without: tuple[str, ...]) -> None:
    """The heir lacked ZooKeeper as well, and was promoted far behind (bug)."""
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


def test_a_verdict_is_told_for_as_long_as_its_node_lacks_zookeeper() -> None:
    """It was forgotten after ten seconds, if nobody had heard that the node does (bug)."""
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


def test_a_boot_that_zookeeper_has_not_heard_of_is_not_taken_back() -> None:
    """Whoever read the old one there removed all that was set since, again and again (bug)."""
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
        st.sampled_from(("set", "set", "connect", "cut", "mute", "hear", "restart")),
        st.sampled_from(("n1", "n2", "n3")),
        st.sampled_from(("n1", "n2", "n3")),
        st.integers(1, 60),
    ),
    max_size=20,
)


@settings(max_examples=100, deadline=None)
@given(steps, st.permutations(("n1", "n2", "n3")))
def test_the_last_word_counts_whoever_was_cut_off_and_comes_back_first(
    story: list[tuple[str, str, str, int]], order: list[str]
) -> None:
    cluster, last = Cluster(), dict[str, str]()
    for number, (what, who, whose, beats) in enumerate(story):
        if what == "set":
            last[whose] = str(number)
            cluster[who].set(whose, "status", last[whose], FOREVER)
        elif what in ("mute", "hear"):
            change = set.add if what == "mute" else set.discard
            change(cluster.mute, (who, whose))
        elif what == "restart":
            cluster.members[who].restart()
        else:
            cluster.connect(who, what == "connect")
        cluster.beat(beats)
    for name in order:
        cluster.mute = {link for link in cluster.mute if name not in link}
        cluster.beat()
        cluster.connect(name, True)
        cluster.beat()
    cluster.beat(SOON)
    for whose in cluster.members:
        assert {
            one.attributes.get(whose, "status", FOREVER) for one in cluster.members.values()
        } == {last.get(whose)}
