"""The faults of the soak test, and their random sequence."""

import random
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from typing import NamedTuple

from hamgr.lab.spec import LabError
from tests.soak.database import Database

Undo = Callable[[], object]


class Target(StrEnum):
    """The role of the node that a fault hits, at the time of the injection."""

    PRIMARY = "primary"
    SUCCESSOR = "successor"
    OTHER = "other replica"


def power_cut(database: Database, node: str) -> Undo:
    return _switch_off(database, [node])


def cold_start(database: Database, _node: str) -> Undo:
    return _switch_off(database, database.lab.spec.members)


def _switch_off(database: Database, nodes: Sequence[str]) -> Undo:
    lab = database.lab
    names = [name for name in nodes if name not in lab.faults.off]
    lab.crash(*names)

    def boot() -> None:
        for name in names:
            lab.boot(name)
            lab.nodes[name].start_agent()

    return boot


def isolation(database: Database, node: str) -> Undo:
    database.lab.isolate(node)
    return database.lab.heal_network


def partition(database: Database, node: str) -> Undo:
    """Separate a node from its peers. The clients still reach it."""
    for peer in database.lab.spec.members:
        if peer != node:
            database.lab.block(node, peer)
    return database.lab.heal_network


def one_way_partition(database: Database, node: str) -> Undo:
    """Drop what the peers send to a node."""
    for peer in database.lab.spec.members:
        if peer != node:
            database.lab.block(peer, node, one_way=True)
    return database.lab.heal_network


def full_partition(database: Database, _node: str) -> Undo:
    """Separate all nodes from each other."""
    for node in database.lab.spec.members[1:]:
        partition(database, node)
    return database.lab.heal_network


def frozen_node(database: Database, node: str) -> Undo:
    """Freeze the agent, the deadman, the driver's worker and the server."""
    database.lab.freeze_all(node)
    return database.lab.nodes[node].thaw


def frozen_agent(database: Database, node: str) -> Undo:
    with suppress(LabError):  # The other fault of a pair has ended the agent.
        database.lab.freeze(node)
    return database.lab.nodes[node].thaw


def killed_server(database: Database, node: str) -> Undo:
    with suppress(OSError):  # The other fault of a pair has ended the server.
        database.lab.nodes[node].cgroup.signal(database.server_pid(node), signal.SIGKILL)
    return lambda: None


def full_disk(database: Database, node: str) -> Undo:
    ballast = database.fill_disk(node)
    return lambda: ballast.unlink(missing_ok=True)


def zookeeper_down(database: Database, _node: str) -> Undo:
    lab = database.lab
    lab.zookeeper_down()

    def start() -> None:
        for name in set(lab.spec.servers) - set(lab.faults.off):
            lab.nodes[name].start_zookeeper()

    return start


class Kind(NamedTuple):
    """A kind of fault."""

    inject: Callable[[Database, str], Undo]
    has_target: bool = True
    is_tolerated: bool = True
    """Whether writes must continue while this is the only fault."""


KINDS = {
    "power-cut": Kind(power_cut),
    "isolation": Kind(isolation),
    "partition": Kind(partition),
    "one-way-partition": Kind(one_way_partition),
    "full-partition": Kind(full_partition, has_target=False, is_tolerated=False),
    "frozen-node": Kind(frozen_node),
    "frozen-agent": Kind(frozen_agent),
    "killed-server": Kind(killed_server),
    "full-disk": Kind(full_disk),
    "zookeeper-down": Kind(zookeeper_down, has_target=False),
    "cold-start": Kind(cold_start, has_target=False, is_tolerated=False),
}
PAIR_SHARE = 0.4
LONG_S = 7.0
"""A duration after which a failed replica has left the sync set."""


class Step(NamedTuple):
    """One injection, and the time until the next injection or the first undo."""

    kind: str
    target: Target
    pause_s: float

    def __str__(self) -> str:
        return f"{self.kind} of {self.target}" if KINDS[self.kind].has_target else self.kind


class Fault(NamedTuple):
    """A single fault or a pair."""

    steps: tuple[Step, ...]
    awaits_writes: bool
    """Writes must resume before the undo. Otherwise the undo may interrupt a failover."""
    undo_in_order: bool
    undo_pause_s: float
    """The time between undoing the two faults of a pair."""


def sequence(seed: int, kinds: Sequence[str]) -> Iterator[Fault]:
    """Yield faults without end. Each round has every kind once as its first step."""
    rng = random.Random(seed)

    def step(kind: str) -> Step:
        [target] = rng.choices(list(Target), weights=(4, 1, 1))
        pause_s = LONG_S if rng.random() < 0.08 else rng.uniform(0, 2)
        return Step(kind, target, round(pause_s, 2))

    while True:
        for kind in rng.sample(kinds, len(kinds)):
            is_pair = rng.random() < PAIR_SHARE
            yield Fault(
                steps=(step(kind), step(rng.choice(kinds))) if is_pair else (step(kind),),
                awaits_writes=not is_pair and KINDS[kind].is_tolerated and rng.random() < 0.7,
                undo_in_order=rng.random() < 0.5,
                undo_pause_s=round(rng.uniform(0, 1.5), 2),
            )
