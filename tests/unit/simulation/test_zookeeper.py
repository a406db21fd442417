"""Tests that the ZooKeeper model gives the guarantees of ZooKeeper, and no stronger ones."""

import random

import pytest

from hamgr.model.effects import Op
from hamgr.model.events import RecordRead, ZooKeeperChanged
from hamgr.model.records import Leader, MemberRecord, Request, member_path
from hamgr.model.types import SECOND, MemberState, Outcome
from tests.simulator.hosts.clock import Scheduler
from tests.simulator.hosts.session import CALL_DEADLINE
from tests.simulator.hosts.zookeeper import ELECTION_MIN, ELECTION_SPREAD, Ensemble
from tests.unit.simulation.client import Client

pytestmark = pytest.mark.quick


Connected = ZooKeeperChanged(connected=True)
Disconnected = ZooKeeperChanged(connected=False)


@pytest.fixture
def scheduler() -> Scheduler:
    return Scheduler()


@pytest.fixture
def ensemble(scheduler: Scheduler) -> Ensemble:
    return Ensemble(
        scheduler, random.Random("ensemble"), ("", "", ""), lambda sender, receiver: True
    )


@pytest.fixture
def client(scheduler: Scheduler, ensemble: Ensemble) -> Client:
    client = Client(scheduler, ensemble)
    scheduler.run_until(SECOND)
    assert client.events[0] == Connected
    return client


def create(term: int = 1) -> Op:
    return Op(kind="create", path="leader", record=Leader(term=term, node="n1"))


def change(version: int, term: int) -> Op:
    return Op(kind="set", path="leader", version=version, record=Leader(term=term, node="n1"))


def test_client_reads_all_records_after_connecting_even_if_missing(
    client: Client,
) -> None:
    read = [event.path for event in client.events[1:] if isinstance(event, RecordRead)]
    assert read == ["", "leader", "plan", "config", "members/n1", "members/n2", "members/n3"]
    assert client.reads("plan") == [-1]


def test_only_one_of_two_concurrent_compare_and_sets_succeeds(
    scheduler: Scheduler, ensemble: Ensemble, client: Client
) -> None:
    other = Client(scheduler, ensemble, "n2")
    client.write(create())
    scheduler.run_until(2 * SECOND)
    client.write(change(0, 2))
    other.write(change(0, 3))
    scheduler.run_until(3 * SECOND)
    outcomes = [client.answers()[-1][1], other.answers()[-1][1]]
    assert sorted(outcome.value for outcome in outcomes) == ["conflict", "done"]
    assert ensemble.tree["leader"].version == 1


def test_transaction_is_atomic(scheduler: Scheduler, ensemble: Ensemble, client: Client) -> None:
    member = MemberRecord(incarnation=1, generation=1, state=MemberState.ZK_LEASE, by="n1")
    client.write(
        Op(kind="create", path=member_path("n1"), record=member),
        Op(kind="check", path="leader", version=0),
    )
    scheduler.run_until(2 * SECOND)
    assert client.answers() == [(1, Outcome.CONFLICT)]
    assert set(ensemble.tree) == {"", "sessions/n1"}
    client.write(
        create(),
        Op(kind="check", path="leader", version=0),
        Op(kind="create", path=member_path("n1"), record=member),
    )
    scheduler.run_until(3 * SECOND)
    assert client.answers()[-1] == (2, Outcome.DONE)
    assert set(ensemble.tree) == {"", "leader", "members/n1", "sessions/n1"}


def test_replies_arrive_in_request_order(scheduler: Scheduler, client: Client) -> None:
    client.session.slowness = 200_000_000
    client.write(create())
    for version in range(30):
        client.write(change(version, version + 2))
    scheduler.run_until(20 * SECOND)
    assert [number for number, _ in client.answers()] == list(range(1, 32))


def test_reply_can_be_lost_after_the_write_is_committed(
    scheduler: Scheduler, ensemble: Ensemble, client: Client
) -> None:
    client.to_client = False
    client.write(create())
    scheduler.run_until(SECOND + CALL_DEADLINE + 1)
    assert client.answers() == [(1, Outcome.UNKNOWN)]
    assert ensemble.tree["leader"].version == 0
    client.to_client = True
    scheduler.run_until(10 * SECOND)
    assert client.answers() == [(1, Outcome.UNKNOWN)], "a late reply must be ignored"
    assert client.reads("leader")[-1] == 0, "the record must be read again"


def test_delayed_write_can_be_committed_after_its_deadline(
    scheduler: Scheduler, ensemble: Ensemble, client: Client
) -> None:
    client.to_server = False
    client.write(create())
    scheduler.run_until(SECOND + CALL_DEADLINE + 1)
    assert client.answers() == [(1, Outcome.UNKNOWN)]
    assert "leader" not in ensemble.tree
    client.to_server = True
    scheduler.run_until(scheduler.now + SECOND // 3)
    assert "leader" in ensemble.tree


def test_unreachable_client_disconnects_and_refuses_writes(
    scheduler: Scheduler, client: Client
) -> None:
    client.to_client = client.to_server = False
    scheduler.run_until(5 * SECOND)
    assert client.events[-1] == Disconnected
    number = client.write(create())
    scheduler.run_until(5 * SECOND + 1)
    assert client.answers()[-1] == (number, Outcome.REFUSED)
    client.to_client = client.to_server = True
    scheduler.run_until(7 * SECOND)
    assert client.events.count(Connected) == 2
    assert client.reads("plan") == [-1, -1], "a reconnect rereads all records"


def test_watch_reports_versions_in_increasing_order(
    scheduler: Scheduler, ensemble: Ensemble, client: Client
) -> None:
    other = Client(scheduler, ensemble, "n2")
    scheduler.run_until(2 * SECOND)
    other.write(create())
    for version in range(20):
        other.write(change(version, version + 2))
    scheduler.run_until(6 * SECOND)
    seen = client.reads("leader")
    assert seen[0] == -1
    assert seen[-1] == 20
    assert seen == sorted(seen)


def test_creation_and_deletion_of_a_request_are_reported(
    scheduler: Scheduler, ensemble: Ensemble, client: Client
) -> None:
    request = Op(kind="create", path="requests/r1", record=Request(id="r1", kind="switchover"))
    ensemble.transact(ensemble.servers[0], "operator", (request,))
    scheduler.run_until(2 * SECOND)
    ensemble.transact(
        ensemble.servers[0], "operator", (Op(kind="delete", path="requests/r1", version=0),)
    )
    scheduler.run_until(3 * SECOND)
    assert client.reads("requests/r1") == [0, -1]


def test_server_without_quorum_keeps_a_stale_view_until_it_rejoins(
    scheduler: Scheduler, ensemble: Ensemble, client: Client
) -> None:
    client.write(create())
    scheduler.run_until(2 * SECOND)
    own_server = next(server for server in ensemble.servers if server.connections)
    own_server.isolated = 1
    ensemble.update_quorum()
    others = next(server for server in ensemble.servers if server is not own_server)
    scheduler.run_until(scheduler.now + ELECTION_MIN + ELECTION_SPREAD)
    assert ensemble.leader is not own_server
    member = MemberRecord(incarnation=1, generation=1, state=MemberState.ZK_LEASE, by="n2")
    ensemble.transact(others, "n2", (Op(kind="create", path="members/n2", record=member),))
    assert own_server.view.get("members/n2") is None
    own_server.isolated = 0
    ensemble.update_quorum()
    assert own_server.view["members/n2"].version == 0


def test_write_through_server_without_quorum_has_unknown_outcome(
    scheduler: Scheduler, ensemble: Ensemble, client: Client
) -> None:
    own_server = next(server for server in ensemble.servers if server.connections)
    own_server.isolated = 1
    ensemble.update_quorum()
    number = client.write(create())
    scheduler.run_until(scheduler.now + CALL_DEADLINE + 1)
    assert client.answers()[-1] == (number, Outcome.UNKNOWN)
    assert "leader" not in ensemble.tree


def test_no_server_accepts_clients_during_an_election(
    scheduler: Scheduler, ensemble: Ensemble, client: Client
) -> None:
    ensemble.lose_leader()
    assert not any(ensemble.serves(server) for server in ensemble.servers)
    scheduler.run_until(scheduler.now + ELECTION_MIN - 1)
    assert not any(ensemble.serves(server) for server in ensemble.servers)
    assert client.events[-1] == Disconnected
    scheduler.run_until(scheduler.now + ELECTION_SPREAD + 2 * SECOND)
    assert client.events.count(Connected) == 2


def test_unconditional_write_raises_assertion_error(ensemble: Ensemble) -> None:
    with pytest.raises(AssertionError, match="without a version"):
        ensemble.transact(ensemble.servers[0], "n1", (change(-1, 2),))
