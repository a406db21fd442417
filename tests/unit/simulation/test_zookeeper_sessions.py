"""Tests of session creation, reconnection and expiry in the ZooKeeper model."""

import random
from collections.abc import Callable

import pytest

from hamgr.model.effects import Op
from hamgr.model.events import WriteAnswered, ZooKeeperChanged
from hamgr.model.records import Leader, MemberRecord, Request
from hamgr.model.types import MILLISECOND, SECOND, MemberState, Outcome
from tests.integration.zookeeper.sequences import NAMES, Transactions, next_step
from tests.simulator.hosts.clock import Scheduler
from tests.simulator.hosts.session import CALL_DEADLINE, SESSION_TIMEOUT, ConnectionState
from tests.simulator.hosts.zookeeper import TICK, Admission, Ensemble, Server
from tests.unit.simulation.client import Client
from tests.unit.simulation.linearizability import Transaction, content, find_serial_order

pytestmark = pytest.mark.quick


SESSION_ZNODE = "sessions/n1"
CREATE = Op(kind="create", path="leader", record=Leader(term=1))


def lead(term: int, version: int) -> Op:
    return Op(kind="set", path="leader", version=version, record=Leader(term=term))


class SingleClientModel:
    """An ensemble with one connected client."""

    def __init__(self, seed: int = 0) -> None:
        self.scheduler = Scheduler()
        self.ensemble = Ensemble(
            self.scheduler, random.Random(seed), ("", "", ""), lambda sender, receiver: True
        )
        self.client = Client(self.scheduler, self.ensemble, seed=str(seed))
        self.advance(SECOND)
        assert self.client.session.states == [ConnectionState.LOST, ConnectionState.CONNECTED]
        self.client.write(CREATE)
        self.advance(SECOND)

    def advance(self, time: int) -> None:
        self.scheduler.run_until(self.scheduler.now + time)

    @property
    def own_server(self) -> Server:
        """The server that the client is connected to."""
        return next(
            server
            for server in self.ensemble.servers
            if any(item.session == self.client.session.number for item in server.connections)
        )

    @property
    def other(self) -> Server:
        return next(server for server in self.ensemble.servers if server is not self.own_server)

    def isolate(self, server: Server) -> None:
        server.isolated += 1
        self.ensemble.update_quorum()

    def restore(self, server: Server) -> None:
        server.isolated -= 1
        self.ensemble.update_quorum()

    def follow(self) -> None:
        """Ensure that the client's server is a follower."""
        self.ensemble.leader = self.other

    def write(self, *ops: Op) -> Outcome:
        """Commit a transaction through another server, as another client."""
        return self.ensemble.transact(self.other, "n2", ops)[0]


@pytest.fixture
def world() -> SingleClientModel:
    return SingleClientModel()


@pytest.mark.parametrize("seed", range(20))
def test_session_expires_on_a_tick_and_deletes_its_ephemeral_znode(seed: int) -> None:
    world = SingleClientModel(seed)
    world.advance(seed * 100 * MILLISECOND)
    assert world.ensemble.tree[SESSION_ZNODE].owner == world.client.session.number
    world.client.cut()
    cut_at = world.scheduler.now
    while SESSION_ZNODE in world.ensemble.tree:
        world.advance(MILLISECOND)
    assert (world.scheduler.now // MILLISECOND) * MILLISECOND % TICK == 0
    elapsed = world.scheduler.now - cut_at
    assert SESSION_TIMEOUT * 2 // 3 - TICK < elapsed <= SESSION_TIMEOUT + 2 * TICK


def test_client_learns_of_session_expiry_only_after_reconnecting(
    world: SingleClientModel,
) -> None:
    first = world.client.session.number
    world.client.cut()
    world.advance(2 * SESSION_TIMEOUT)
    assert first not in world.ensemble.sessions
    assert world.client.session.states[-1] is ConnectionState.SUSPENDED
    world.client.cut(False)
    world.advance(2 * SECOND)
    assert world.client.session.states[-3:] == [
        ConnectionState.SUSPENDED,
        ConnectionState.LOST,
        ConnectionState.CONNECTED,
    ]
    assert world.client.session.number not in (0, first)
    assert world.ensemble.tree[SESSION_ZNODE].owner == world.client.session.number


def test_sessions_do_not_expire_without_a_leader_and_timeouts_restart(
    world: SingleClientModel,
) -> None:
    world.client.cut()
    world.ensemble.lose_leader(3 * SESSION_TIMEOUT)
    world.advance(3 * SESSION_TIMEOUT)
    assert SESSION_ZNODE in world.ensemble.tree
    world.ensemble.shorten_election()
    while world.ensemble.leader is None:
        world.advance(MILLISECOND)
    world.advance(SESSION_TIMEOUT)
    assert SESSION_ZNODE in world.ensemble.tree
    world.advance(TICK)
    assert SESSION_ZNODE not in world.ensemble.tree


def test_client_resumes_session_on_another_server(world: SingleClientModel) -> None:
    world.follow()
    first, server = world.client.session.number, world.own_server
    world.ensemble.set_up(server, False)
    world.advance(3 * SECOND)
    assert world.own_server is not server
    assert world.client.session.number == first
    assert world.client.session.states[-2:] == [
        ConnectionState.SUSPENDED,
        ConnectionState.CONNECTED,
    ]
    assert world.client.reads("leader")[-2:] == [0, 0], "a reconnect rereads all records"


def test_write_queued_on_old_server_is_rejected_after_client_moves(
    world: SingleClientModel,
) -> None:
    """The write waits in an isolated server until the client has connected elsewhere."""
    world.follow()
    server = world.own_server
    world.isolate(server)
    connection = world.client.session._connection
    assert connection is not None
    world.client.write(lead(2, 0))
    world.advance(200 * MILLISECOND)
    world.client.session._disconnect(connection)
    world.advance(500 * MILLISECOND)
    assert world.own_server is not server
    world.restore(server)
    world.advance(500 * MILLISECOND)
    assert world.client.answers()[-1] == (2, Outcome.UNKNOWN)
    assert world.ensemble.tree["leader"].version == 0


def test_closing_a_session_deletes_its_ephemeral_znode_at_once(world: SingleClientModel) -> None:
    world.client.session.close()
    world.advance(200 * MILLISECOND)
    assert SESSION_ZNODE not in world.ensemble.tree
    assert world.client.session.number not in world.ensemble.sessions


def test_server_refuses_client_that_has_seen_newer_transactions(world: SingleClientModel) -> None:
    """This keeps a client's reads monotonic when it changes servers."""
    seen, session = len(world.ensemble.log), world.client.session.number
    world.other.applied = seen - 1
    assert world.ensemble.resume(world.other, session, seen) is Admission.REFUSED
    assert world.ensemble.resume(world.other, session, seen - 1) is Admission.IN
    assert world.ensemble.resume(world.other, 12345, 0) is Admission.EXPIRED


def test_server_without_quorum_serves_stale_reads(world: SingleClientModel) -> None:
    world.follow()
    world.isolate(world.own_server)
    assert world.write(lead(2, 0)) is Outcome.DONE
    world.client.session.read(("leader",))
    world.advance(300 * MILLISECOND)
    assert world.client.reads("leader")[-1] == 0
    assert world.ensemble.tree["leader"].version == 1


def test_follower_lags_briefly_behind_the_leader(world: SingleClientModel) -> None:
    stale = 0
    for version in range(200):
        assert world.write(lead(version, version)) is Outcome.DONE
        stale += world.own_server.view["leader"].version < world.ensemble.tree["leader"].version
        world.advance(300 * MILLISECOND)
        assert world.own_server.view["leader"].version == version + 1
    assert stale > 100


def test_read_behind_a_write_waits_for_the_quorum(world: SingleClientModel) -> None:
    world.follow()
    server = world.own_server
    world.isolate(server)
    count = len(world.client.events)
    world.client.write(lead(2, 0))
    world.client.session.read(("leader",))
    world.advance(CALL_DEADLINE // 2)
    assert len(world.client.events) == count, "requests of a session are served in order"
    world.restore(server)
    world.advance(CALL_DEADLINE // 2 - MILLISECOND)
    assert world.client.answers()[-1] == (2, Outcome.DONE)
    assert world.client.reads("leader")[-1] == 1


def test_client_without_replies_is_replaced_and_uses_another_server(
    world: SingleClientModel,
) -> None:
    world.follow()
    first, server = world.client.session.number, world.own_server
    world.isolate(server)
    world.client.write(lead(2, 0))
    world.advance(CALL_DEADLINE + SECOND)
    assert world.client.answers()[-1] == (2, Outcome.UNKNOWN)
    assert world.client.session.number not in (0, first)
    assert world.own_server is not server
    world.client.write(lead(2, 0))
    world.advance(SECOND)
    assert world.client.answers()[-1] == (3, Outcome.DONE)


def test_leader_without_quorum_accepts_reconnects_but_no_writes() -> None:
    world = SingleClientModel(3)
    world.ensemble.leader = server = world.own_server
    session = world.client.session.number
    world.isolate(server)
    assert world.ensemble.resume(server, session, server.applied) is Admission.IN
    assert world.ensemble.resume(world.other, session, 0) is Admission.REFUSED, "no leader yet"
    assert not world.ensemble.serves(server)
    world.restore(server)
    world.advance(10 * SECOND)
    assert world.client.events.count(ZooKeeperChanged(connected=False)) >= 1
    assert world.client.session.states[-1] is ConnectionState.CONNECTED


def test_request_deleted_while_disconnected_is_reported_as_deleted(
    world: SingleClientModel,
) -> None:
    request = Op(kind="create", path="requests/r", record=Request(id="r", kind="resume"))
    assert world.write(request) is Outcome.DONE
    world.advance(SECOND)
    world.client.cut()
    world.advance(SESSION_TIMEOUT)
    assert world.client.session.states[-1] is ConnectionState.SUSPENDED
    assert (
        world.ensemble.transact(
            world.ensemble.servers[0], "n2", (Op(kind="delete", path="requests/r", version=0),)
        )[0]
        is Outcome.DONE
    )
    world.client.cut(False)
    world.advance(2 * SECOND)
    assert world.client.reads("requests/r") == [0, -1]


def test_member_record_of_unconfigured_node_is_reported(world: SingleClientModel) -> None:
    member = MemberRecord(incarnation=1, generation=1, state=MemberState.ZK_LEASE, by="other")
    assert world.write(Op(kind="create", path="members/other", record=member)) is Outcome.DONE
    world.advance(SECOND)
    assert world.client.reads("members/other") == [0]


def send(
    rng: random.Random, clients: dict[str, Client], versions: dict[str, int]
) -> list[tuple[str, int, tuple[Op, ...]]]:
    """Send concurrent random transactions. Return (client, write number, operations) for each."""
    step = next_step(rng, versions, [])
    while not isinstance(step, Transactions):
        step = next_step(rng, versions, [])
    return [
        (client_name, clients[client_name].write(*ops), ops) for client_name, ops in step.writes
    ]


def disturb(
    rng: random.Random, ensemble: Ensemble, clients: dict[str, Client]
) -> Callable[[], None]:
    """Inject a random fault and return the function that undoes it."""
    server, client = rng.choice(ensemble.servers), clients[rng.choice(NAMES)]
    what = rng.choice(("cut", "replies lost", "dead", "isolated", "leaderless"))
    if what == "cut":
        client.cut()
    elif what == "replies lost":
        client.to_client = False
    elif what == "dead":
        ensemble.set_up(server, False)
        return lambda: ensemble.set_up(server, True)
    elif what == "isolated":
        server.isolated += 1
        ensemble.update_quorum()

        def restore() -> None:
            server.isolated -= 1
            ensemble.update_quorum()

        return restore
    else:
        ensemble.lose_leader()
    return lambda: client.cut(False)


def answered(client: Client, client_name: str, number: int, ops: tuple[Op, ...]) -> Transaction:
    (answer,) = [
        event
        for event in client.events
        if isinstance(event, WriteAnswered) and event.write == number
    ]
    return Transaction(client_name, ops, answer.outcome, answer.versions)


def test_transactions_are_linearizable_under_faults() -> None:
    """Each client's order is preserved across cuts, server crashes and elections."""
    outcomes: dict[Outcome, int] = {}
    for seed in range(60):
        rng = random.Random(seed)
        scheduler = Scheduler()
        ensemble = Ensemble(
            scheduler, random.Random(f"{seed}/servers"), ("", "", ""), lambda sender, receiver: True
        )
        clients = {name: Client(scheduler, ensemble, name, seed=str(seed)) for name in NAMES}
        scheduler.run_until(2 * SECOND)
        for _ in range(5):
            before = dict(ensemble.tree)
            sent = send(
                rng,
                clients,
                {path: item.version for path, item in before.items() if item.record is not None},
            )
            scheduler.run_until(scheduler.now + rng.randrange(5 * MILLISECOND))
            restore = disturb(rng, ensemble, clients)
            scheduler.run_until(scheduler.now + rng.randrange(2 * SECOND))
            restore()
            scheduler.run_until(scheduler.now + 15 * SECOND)
            asked = [
                answered(clients[client_name], client_name, number, ops)
                for client_name, number, ops in sent
            ]
            assert find_serial_order(before, asked, content(ensemble.tree)) is not None, (
                seed,
                asked,
            )
            for item in asked:
                outcomes[item.outcome] = outcomes.get(item.outcome, 0) + 1
            assert all(
                client.session.states[-1] is ConnectionState.CONNECTED
                for client in clients.values()
            )
    assert all(
        outcomes[outcome] > 20 for outcome in (Outcome.DONE, Outcome.CONFLICT, Outcome.UNKNOWN)
    ), outcomes
