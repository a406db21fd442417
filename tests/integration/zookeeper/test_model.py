"""Compares the simulator's ZooKeeper model with real servers."""

import asyncio
import random
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

import pytest

from hamgr.model.effects import Op
from hamgr.model.events import Event, RecordRead, WriteAnswered
from hamgr.model.records import ROOT, Leader
from hamgr.model.types import MILLISECOND, SECOND, NodeName, Outcome
from tests.integration.zookeeper.model_comparison import Comparison, ModelMismatch, run_all
from tests.integration.zookeeper.model_sides import changes, disconnected
from tests.simulator.hosts.clock import Scheduler
from tests.simulator.hosts.session import ConnectionState
from tests.simulator.hosts.zookeeper import Commit, Ensemble, Server
from tests.support.coordinator import DONE, Node, create, nodes, set_leader, wait_for_sessions
from tests.support.netns import Segment
from tests.support.zookeeper import Server as RealServer
from tests.support.zookeeper import ensemble as real_ensemble
from tests.unit.simulation.client import Client

pytestmark = pytest.mark.nightly


SEEDS = range(6)


@pytest.fixture(scope="module")
def servers() -> Iterator[list[RealServer]]:
    with real_ensemble(3) as three:
        yield three


@pytest.mark.affected
def test_model_matches_servers_on_random_sequences(servers: list[RealServer]) -> None:
    results, found = asyncio.run(run_all(SEEDS, servers))
    assert not found, "\n\n".join(map(str, found))
    assert sum(result.answers for result in results) > 100
    assert sum(result.unknown for result in results) > 0, "no connection broke during a write"


@pytest.mark.nightly
@pytest.mark.timeout(1800)
def test_model_matches_servers_on_many_random_sequences(servers: list[RealServer]) -> None:
    _, found = asyncio.run(run_all(range(100, 400), servers))
    assert not found, "\n\n".join(map(str, found))


@pytest.mark.nightly
@pytest.mark.timeout(1800)
def test_model_matches_servers_when_servers_crash() -> None:
    with real_ensemble(3) as servers:
        _, found = asyncio.run(run_all(range(20), servers, outages=True))
    assert not found, "\n\n".join(map(str, found))


class MissingRoot(Ensemble):
    """A faulty model in which the root znode does not exist until it is created."""

    def __init__(self, *args, **options) -> None:  # type: ignore[no-untyped-def]
        super().__init__(*args, **options)
        for tree in (self.tree, *(server.view for server in self.servers)):
            del tree[ROOT]


class NonAtomic(Ensemble):
    """A faulty model that commits the operations before a failing one."""

    def transact(
        self, server: Server, by: NodeName, ops: tuple[Op, ...]
    ) -> tuple[Outcome, tuple[int, ...]]:
        outcome, versions = super().transact(server, by, ops)
        for op in ops if outcome is Outcome.CONFLICT and len(ops) > 1 else ():
            if super().transact(server, by, (op,))[0] is Outcome.CONFLICT:
                break
        return outcome, versions


class IgnoresChecks(Ensemble):
    """A faulty model that ignores check operations."""

    def transact(
        self, server: Server, by: NodeName, ops: tuple[Op, ...]
    ) -> tuple[Outcome, tuple[int, ...]]:
        outcome, versions = super().transact(
            server, by, tuple(op for op in ops if op.kind != "check")
        )
        left = iter(versions)
        return outcome, tuple(
            -1 if op.kind == "check" else next(left) for op in ops if outcome is DONE
        )


class KeepsEphemerals(Ensemble):
    """A faulty model that keeps the ephemeral znodes of ended sessions."""

    def _commit(self, server: Server, commit: Commit) -> None:
        super()._commit(server, commit._replace(changed=()) if commit.ended else commit)


class MissesDeletions(Ensemble):
    """A faulty model that fires no watches for deletions."""

    def _catch_up(self, server: Server, upto: int) -> None:
        followers = server.connections
        if server.applied < upto and any(
            stored.version < 0 for _, stored in self.log[server.applied].changed
        ):
            server.connections = []
        super()._catch_up(server, upto)
        server.connections = followers


@pytest.mark.parametrize(
    "faulty, first",
    [
        (MissingRoot, 1000),
        (NonAtomic, 1000),
        (IgnoresChecks, 1000),
        (MissesDeletions, 1000),
        (KeepsEphemerals, 1008),
    ],
)
def test_comparison_detects_a_faulty_model(
    servers: list[RealServer], faulty: Callable[..., Ensemble], first: int
) -> None:
    """`first` is a seed that detects the fault quickly."""

    async def run_sequences() -> None:
        for seed in range(first, first + 10):
            await Comparison(seed, servers, make=faulty).run()

    with pytest.raises(ModelMismatch, match="modelled|no order explains"):
        asyncio.run(run_sequences())


class SingleClientModel:
    """A model ensemble with one connected client."""

    def __init__(self, seed: int, timeout: int) -> None:
        self.scheduler = Scheduler()
        self.ensemble = Ensemble(
            self.scheduler, random.Random(seed), ("", "", ""), lambda sender, receiver: True
        )
        self.client = Client(self.scheduler, self.ensemble, seed=str(seed), timeout=timeout)
        self.scheduler.run_until(2 * SECOND + random.Random(seed).randrange(SECOND))

    def until(self, seen: Callable[[], bool]) -> int:
        """Advance time until the condition holds. Return the elapsed time."""
        start = self.scheduler.now
        while not seen():
            assert self.scheduler.now < start + 60 * SECOND
            self.scheduler.run_until(self.scheduler.now + 10 * MILLISECOND)
        return self.scheduler.now - start


def expiry_in_model(seed: int, timeout: int) -> tuple[float, list[str]]:
    """Return the seconds from disconnect to expiry in the model, and the client's states."""
    model = SingleClientModel(seed, timeout)
    states = model.client.session.states
    begin = len(states)
    model.client.cut()
    for server in model.ensemble.servers:
        server.drop_connections()
    took = model.until(lambda: "sessions/n1" not in model.ensemble.tree)
    model.client.cut(False)
    model.until(lambda: states[-1] is ConnectionState.CONNECTED)
    return took / SECOND, [state.name for state in states[begin:]]


async def expiry(node: Node, other: Node) -> tuple[float, list[str]]:
    """Return the seconds from disconnect to expiry on real servers, and the client's states."""
    session = node.zk._current()
    states: list[str] = []
    session._client.add_listener(states.append)
    mark, start = len(node.events), time.monotonic()
    with disconnected(session):
        await wait_for_sessions(other, ["n2"])
        took = time.monotonic() - start
    await node.change(up=True, since=await node.change(up=False, since=mark))
    return took, list(states)


def test_session_expiry_time_and_client_states_match_the_model(
    servers: list[RealServer],
) -> None:
    """kazoo stays SUSPENDED and reports the expiry only after it has reconnected."""
    timeout_s = 3

    async def real() -> tuple[float, list[str]]:
        async with nodes(servers, "n1", "n2", session_timeout_s=timeout_s) as (n1, n2):
            await wait_for_sessions(n2, ["n1", "n2"])
            return await expiry(n1, n2)

    modelled = [expiry_in_model(seed, timeout_s * SECOND) for seed in range(40)]
    times = [took for took, _ in modelled]
    took, states = asyncio.run(real())
    assert all(item == states for _, item in modelled), states
    assert states == ["SUSPENDED", "LOST", "CONNECTED"]
    # kazoo pings up to 0.4 s early, and a busy machine can be late.
    assert min(times) - 0.4 < took < max(times) + 1, (min(times), took, max(times))


def quorum_loss_in_model() -> tuple[list[int], list[Outcome], Outcome]:
    """Return the model's reads and write results without a quorum, and the final outcome."""
    model = SingleClientModel(0, 10 * SECOND)
    client, ensemble = model.client, model.ensemble
    client.write(create("leader", Leader(term=1)))
    model.until(lambda: bool(answers(client.events)))
    own_server = next(server for server in ensemble.servers if server.connections)
    if own_server is ensemble.leader:  # avoid an election
        ensemble.leader = next(server for server in ensemble.servers if server is not own_server)
    own_server.isolated += 1
    ensemble.update_quorum()
    mark = len(client.events)
    client.session.read(("leader",))
    client.write(set_leader(2, 0))
    client.session.read(("leader",))
    model.scheduler.run_until(model.scheduler.now + 300 * MILLISECOND)
    meanwhile = client.events[mark:]
    own_server.isolated -= 1
    ensemble.update_quorum()
    model.until(lambda: len(answers(client.events)) == 2)
    return reads(meanwhile), answers(meanwhile), answers(client.events)[-1]


async def quorum_loss(servers: list[RealServer]) -> tuple[list[int], list[Outcome], Outcome]:
    """Do the same as `quorum_loss_in_model` by suspending the other two real servers."""
    following = next(server for server in servers if server.mode() == "follower")
    others = [server for server in servers if server is not following]
    async with nodes([following]) as (n1,):
        await n1.write(create("leader", Leader(term=1)))
        await n1.read("leader", version=0)
        mark = len(n1.events)
        for server in others:
            server.signal(signal.SIGSTOP)
        try:
            n1.zk.read(("leader",))
            write = n1.send(set_leader(2, 0))
            n1.zk.read(("leader",))
            await asyncio.sleep(0.3)
            meanwhile = n1.events[mark:]
        finally:
            for server in others:
                server.signal(signal.SIGCONT)
        return reads(meanwhile), answers(meanwhile), (await n1.answer(write)).outcome


def test_server_without_quorum_serves_reads_until_a_write_blocks_them(
    servers: list[RealServer],
) -> None:
    """Requests behind the write wait for it, and complete if the quorum returns soon."""
    assert asyncio.run(quorum_loss(servers)) == quorum_loss_in_model() == ([0], [], DONE)


class Observations(NamedTuple):
    """The observations of a client whose server is partitioned while the others write."""

    meanwhile: list[int]
    """The versions that it read after the other servers had committed a write."""
    abandoned: list[bool]
    """The changes of its connection state during the partition."""
    then: list[int]
    """The versions that it read after the partition."""


def partition_in_model(long: bool) -> Observations:
    """Partition a model server. With `long`, wait until it drops its clients."""
    model = SingleClientModel(0, 10 * SECOND)
    client, ensemble = model.client, model.ensemble
    client.write(create("leader", Leader(term=1)))
    model.until(lambda: bool(answers(client.events)))
    own_server = next(server for server in ensemble.servers if server.connections)
    ensemble.leader = next(server for server in ensemble.servers if server is not own_server)
    client.cut_from = [server for server in ensemble.servers if server is not own_server]
    own_server.isolated += 1
    ensemble.update_quorum()
    assert ensemble.transact(ensemble.leader, "n2", (set_leader(2, 0),))[0] is DONE
    mark = len(client.events)
    client.session.read(("leader",))
    model.until(lambda: bool(reads(client.events[mark:])))
    meanwhile = client.events[mark:]
    if long:
        model.until(lambda: changes(client.events[mark:]) == [False])
    connection_changes = changes(client.events[mark:])
    mark = len(client.events)
    own_server.isolated -= 1
    ensemble.update_quorum()
    model.until(lambda: 1 in reads(client.events[mark:]))
    return Observations(
        reads(meanwhile), connection_changes, list(dict.fromkeys(reads(client.events[mark:])))
    )


async def partition(servers: list[RealServer], namespaces: list[str], long: bool) -> Observations:
    """Partition a real server from the others with nftables."""
    following = next(server for server in servers if server.mode() == "follower")
    inside = namespaces[servers.index(following)]
    others = [server for server in servers if server is not following]
    async with (
        nodes([following], "n1", cluster="one") as (n1,),
        nodes(others, "n2", cluster="one") as (n2,),
    ):
        await n1.write(create("leader", Leader(term=1)))
        await n1.read("leader", version=0)
        await wait_for_sessions(n1, ["n1", "n2"])  # A pending write would block the read.
        nft(
            inside,
            "add table ip cut",
            *(
                f"add chain ip cut {way} {{ type filter hook {way} priority 0; }}"
                for way in ("input", "output")
            ),
            *(
                f"add rule ip cut {way} ip {end} {server.address} drop"
                for server in others
                for way, end in (("input", "saddr"), ("output", "daddr"))
            ),
        )
        assert (await n2.write(set_leader(2, 0))).outcome is DONE
        mark = len(n1.events)
        n1.zk.read(("leader",))
        await n1.read("leader", version=0, since=mark)
        meanwhile = n1.events[mark:]
        if long:
            await n1.change(up=False, since=mark)
        connection_changes = changes(n1.events[mark:])
        mark = len(n1.events)
        nft(inside, "delete table ip cut")
        await n1.read("leader", version=1, since=mark)
        return Observations(
            reads(meanwhile), connection_changes, list(dict.fromkeys(reads(n1.events[mark:])))
        )


def nft(namespace: str, *commands: str) -> None:
    subprocess.run(["ip", "netns", "exec", namespace, "nft", "; ".join(commands)], check=True)


@pytest.mark.parametrize("long", [False, True])
def test_partitioned_server_serves_stale_reads_until_it_drops_clients(
    long: bool,
) -> None:
    """The client reads the old record and sees the new one only after the partition ends."""

    def real(places: list[tuple[str, str]]) -> Observations:
        with real_ensemble(3, machines=places) as servers:
            return asyncio.run(partition(servers, [namespace for _, namespace in places], long))

    names = ("z1", "z2", "z3")
    with Segment(*names, "client") as lan:
        places = [(lan.address(name), lan.namespace(name)) for name in names]
        seen = lan.call("client", real, places)
    assert seen == partition_in_model(long)
    assert seen == Observations([0], [False] if long else [], [1])


def answers(events: list[Event]) -> list[Outcome]:
    return [event.outcome for event in events if isinstance(event, WriteAnswered)]


def reads(events: list[Event]) -> list[int]:
    return [
        event.version
        for event in events
        if isinstance(event, RecordRead) and event.path == "leader"
    ]
