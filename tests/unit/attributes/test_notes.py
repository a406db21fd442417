"""What nodes set for each other reaches them with the heartbeats where ZooKeeper does not serve."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hamgr.attributes.gossip import AttributeGossip
from hamgr.attributes.store import INFINITY
from hamgr.model import heartbeat
from hamgr.model.events import HeartbeatReceived
from hamgr.model.types import SECOND
from tests.unit.attributes.noting import SOON, Cluster
from tests.unit.attributes.sharing import FOREVER, REBOOT, Node

SCORE, STATUS = "master-crm-db", "crm-db-data-status"


@pytest.mark.parametrize("cut", [("n1", "n2", "n3"), ("n1",), ("n2",), ("n1", "n2")], ids="-".join)
def test_a_replica_hears_that_it_must_not_be_promoted_whoever_lacks_zookeeper(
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
    assert {*cluster["n2"].told[-2:]} == {(SCORE, f"-{INFINITY}"), (STATUS, "DISCONNECT")}


@pytest.mark.parametrize("cut", [("n1", "n2", "n3"), ("n1",), ("n2",)], ids="-".join)
def test_it_hears_that_at_once_where_zookeeper_is_known_to_be_away(cut: tuple[str, ...]) -> None:
    """The primary lets commits go that the replica lacks, and may die half a second later (bug)."""
    cluster = Cluster(*cut)
    cluster.beat(SOON)
    cluster["n1"].set("n2", SCORE, f"-{INFINITY}", REBOOT)
    cluster.beat(2)
    assert cluster["n2"].get("n2", SCORE, REBOOT) == f"-{INFINITY}"


def test_the_primary_hears_what_a_replica_says_of_itself() -> None:
    """It was restarted, and says that it is not to be promoted: pgsql on the primary puts it right,
    but only if it knows."""
    cluster = Cluster("n1", "n2", "n3")
    cluster["n1"].set("n2", SCORE, "100", REBOOT)
    cluster.beat(SOON)
    cluster["n2"].set("n2", SCORE, f"-{INFINITY}", REBOOT)
    cluster.beat(SOON)
    assert cluster["n1"].get("n2", SCORE, REBOOT) == f"-{INFINITY}"
    cluster["n1"].set("n2", SCORE, "100", REBOOT)
    cluster.beat(SOON)
    assert cluster["n2"].get("n2", SCORE, REBOOT) == "100"


def test_zookeeper_learns_it_also_when_whoever_said_it_is_gone() -> None:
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
def test_what_was_set_while_a_link_was_cut_arrives_when_it_is_mended(
    mute: set[tuple[str, str]],
) -> None:
    """The first heartbeat after that echoes one from before the cut, and does not count (bug: its
    echo did)."""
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
    assert not cluster.sent[-1].notes


@pytest.mark.parametrize("cut", [("n1", "n2", "n3"), ("n2",)], ids="-".join)
def test_whoever_spoke_last_counts_also_where_he_takes_it_for_nothing_new(
    cut: tuple[str, ...],
) -> None:
    """The former primary had changed its mind, and only the replica knows (bug)."""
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


@pytest.mark.parametrize("by", ["n1", "n3"])
@pytest.mark.parametrize("meanwhile", ["restart", "boot", ""])
def test_what_was_taken_back_meanwhile_does_not_come_again(by: str, meanwhile: str) -> None:
    """A node that lacked ZooKeeper for long had said it, and it was like before again (bug)."""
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


def test_what_a_replica_says_after_its_restart_is_newer_than_what_was_said_of_it_before() -> None:
    """It was told that again, and took it for news (bug)."""
    for beats in range(5):
        cluster = Cluster("n1")
        cluster["n1"].set("n2", SCORE, "100", REBOOT)
        cluster.beat(SOON)
        cluster.members["n2"].restart()
        cluster.beat(beats)
        cluster["n2"].set("n2", SCORE, f"-{INFINITY}", REBOOT)
        cluster.beat(300)
        assert cluster["n2"].get("n2", SCORE, REBOOT) == f"-{INFINITY}"


def test_what_a_replica_said_before_is_older_than_what_is_said_of_it_without_zookeeper() -> None:
    """It tells that to whoever lacks ZooKeeper, and knew it already (bug)."""
    for beats in range(15, 25):
        cluster = Cluster()
        cluster["n2"].set("n2", SCORE, "5", REBOOT)
        cluster.beat(20)
        cluster.connect("n1", False)
        cluster.beat(beats)
        cluster["n1"].set("n2", SCORE, "-9", REBOOT)
        cluster.beat(SOON)
        assert cluster["n2"].get("n2", SCORE, REBOOT) == "-9"


def test_where_zookeeper_serves_everybody_no_heartbeat_carries_anything() -> None:
    cluster = Cluster()
    for value in range(20):
        cluster["n1"].set("n2", SCORE, str(value), REBOOT)
        cluster.beat(2)
    cluster.beat(SOON)
    assert not any(said.notes for said in cluster.sent)


def test_what_was_heard_is_not_told_again_and_its_receiver_may_judge_anew() -> None:
    cluster = Cluster("n1", "n2", "n3")
    cluster["n1"].set("n2", SCORE, "100", REBOOT)
    cluster.beat(SOON)
    cluster["n2"].set("n2", SCORE, "-1", REBOOT)
    for restarted in ("n2", "n1", "n3"):
        cluster.beat(SOON)
        assert not cluster.sent[-1].notes
        cluster.members[restarted].restart()
    cluster.beat(SOON)
    assert cluster["n2"].get("n2", SCORE, REBOOT) == "-1"


def test_an_older_value_takes_no_newer_ones_place_in_zookeeper() -> None:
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


def test_what_an_owner_thought_of_others_is_void_once_it_has_lost_its_lease() -> None:
    """Its successor is active by then, and would hand over (bug)."""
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
    assert cluster["n2"].told == [(SCORE, "100")]


def test_who_never_had_a_lease_is_heard_as_others_are() -> None:
    """Its agent was restarted without ZooKeeper (bug: what was set there was gone at once)."""
    cluster = Cluster("n1", "n2", "n3")
    cluster.expired = "n3"
    cluster.members["n3"].restart()
    cluster.beat(SOON)
    cluster["n3"].set("n2", SCORE, "-9", REBOOT)
    cluster.beat(SOON)
    assert cluster["n3"].get("n2", SCORE, REBOOT) == cluster["n2"].get("n2", SCORE, REBOOT) == "-9"


def test_nobody_tells_what_another_one_has_changed_since() -> None:
    cluster = Cluster("n2")
    cluster["n3"].set("n2", "#health-disk", "green", FOREVER)
    cluster.carry()
    cluster["n1"].set("n2", "#health-disk", "red", FOREVER)
    cluster.carry()
    cluster.beat(SOON)
    assert cluster["n2"].get("n2", "#health-disk", FOREVER) == "red"


@pytest.mark.parametrize("later", [0, 3600 * SECOND], ids=["after a restart", "held back"])
def test_a_datagram_that_is_played_back_counts_no_more(later: int) -> None:
    """By somebody on the wire, who has no key."""
    cluster = Cluster("n1", "n2", "n3")
    cluster["n1"].set("n2", SCORE, "100", REBOOT)
    while not any(said.notes for said in cluster.sent):
        cluster.beat()
    old = next(said for said in cluster.sent if said.notes)
    cluster["n2"].set("n2", SCORE, "-1", REBOOT)
    if later:
        cluster.now += later
    else:
        cluster.members["n2"].restart()
    cluster.members["n1"].notes = AttributeGossip("n1", Node("n1"))
    cluster.beat()
    cluster.members["n2"].post(HeartbeatReceived(heartbeat=old))
    assert cluster["n2"].get("n2", SCORE, REBOOT) == "-1"


def test_all_that_fits_is_told_in_turns_and_no_heartbeat_is_too_long() -> None:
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


@settings(max_examples=100, deadline=None)
@given(moves, st.sampled_from((0.0, 0.2)), st.integers(0, 2**16))
def test_in_the_end_all_nodes_know_what_was_set_last(
    story: list[tuple[str, str, int]], loss: float, seed: int
) -> None:
    """Of each value that one node sets; whatever was cut, lost and restarted on the way."""
    cluster, last = Cluster(loss=loss, seed=seed), dict[str, str]()
    for number, (what, who, value) in enumerate(story):
        if what == "set":
            setter, whose = who.split()
            cluster[setter].set(whose, f"by-{setter}", str(number), REBOOT)
            last[who] = str(number)
        elif what == "connect":
            cluster.connect(who, bool(value))
        elif what == "restart":
            cluster.members[who].restart()
            # What it said of others a moment ago may have given way to what it had said before.
            last = {
                key: value
                for key, value in last.items()
                if not key.startswith(who) or key.endswith(who)
            }
        else:
            cluster.beat(value)
    for name in cluster.members:
        cluster.connect(name, True)
    cluster.beat(SOON)
    for name in cluster.members:
        for who, value in last.items():
            setter, whose = who.split()
            assert cluster[name].get(whose, f"by-{setter}", REBOOT) == value


turns = st.lists(
    st.tuples(
        st.sampled_from(("set", "set", "connect", "cut", "restart", "boot")),
        st.sampled_from(("n1", "n2", "n3")),
        st.sampled_from(("n1", "n2", "n3")),
    ),
    max_size=15,
)


@settings(max_examples=100, deadline=None)
@given(turns)
def test_whoever_speaks_last_is_believed(story: list[tuple[str, str, str]]) -> None:
    """Each after the others have heard the one before."""
    cluster, last = Cluster(), dict[str, str | None]()
    for number, (what, who, whose) in enumerate(story):
        member = cluster.members[who]
        if what == "set":
            last[whose] = None if number % 3 == 0 else str(number % 3)
            member.attributes.set(whose, SCORE, last[whose], REBOOT)
        elif what == "restart":
            member.restart()
        elif what == "boot":
            member.boot()
            last.pop(who, None)
        else:
            cluster.connect(who, what == "connect")
        cluster.beat(SOON)
    for name in cluster.members:
        cluster.connect(name, True)
    cluster.beat(SOON)
    for whose in cluster.members:
        assert {one.attributes.get(whose, SCORE, REBOOT) for one in cluster.members.values()} == {
            last.get(whose)
        }
