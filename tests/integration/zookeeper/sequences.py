"""Generates random sequences of ZooKeeper transactions, reads and session changes."""

import random
from collections.abc import Mapping
from typing import NamedTuple

from hamgr.model.effects import Op
from hamgr.model.records import (
    LEADER,
    ROOT,
    History,
    Leader,
    MemberRecord,
    Record,
    Root,
)
from hamgr.model.types import MemberState, OpKind
from tests.support.records import CLUSTER_ID

NAMES = ("n1", "n2", "n3")
PATHS = (
    ROOT,
    LEADER,
    LEADER,
    "members/n1",
    "members/n2",
    "members/other",
    "members/more",
    "history/1",
)
"""The adapter creates requests and the configuration in two steps, which the model omits."""
Versions = Mapping[str, int]
"""The version of every existing record, by path."""


class Transactions(NamedTuple):
    """Concurrent transactions from one or more clients."""

    writes: tuple[tuple[str, tuple[Op, ...]], ...]
    cut: str = ""
    """A client whose connection breaks just after the transactions were sent."""

    def describe(self) -> str:
        """Return a description of the step."""
        sent = "; ".join(
            f"{client_name} "
            + ", ".join(
                f"{op.kind} {op.path or 'root'}" + (f" at {op.version}" if op.version >= 0 else "")
                for op in ops
            )
            for client_name, ops in self.writes
        )
        return sent + (f"; {self.cut} is cut" if self.cut else "")


class Reread(NamedTuple):
    """A client reads the given records again, or all records if `paths` is empty."""

    client_name: str
    paths: tuple[str, ...]

    def describe(self) -> str:
        """Return a description of the step."""
        return (
            f"{self.client_name} reads {', '.join(path or 'root' for path in self.paths) or 'all'}"
        )


class SessionChange(NamedTuple):
    """A change to a client's session."""

    client_name: str
    what: str
    """One of the following.

    `moved`: the connection breaks and the session resumes. `replaced`: the client opens a new
    session. `expired`: the servers end the session. `left`: the client closes. `rejoined`: a client
    that had left starts again. `without server`: the client's server crashes and restarts later.
    """

    def describe(self) -> str:
        """Return a description of the step."""
        return f"{self.client_name}: {self.what}"


Step = Transactions | Reread | SessionChange


def next_step(
    rng: random.Random, versions: Versions, away: list[str], outages: bool = False
) -> Step:
    """Return a random step, given the current versions and the clients that have left."""
    here = [name for name in NAMES if name not in away]
    kind = rng.random()
    if away and kind < 0.3:
        return SessionChange(away[0], "rejoined")
    if kind < 0.45:
        return Transactions(((rng.choice(here), _transaction(rng, versions)),))
    if kind < 0.75:
        senders = [rng.choice(here) for _ in range(rng.randint(2, 5))]
        return Transactions(_concurrent_writes(rng, versions, senders))
    if kind < 0.83:
        paths = tuple(rng.sample(sorted(set(PATHS)), rng.randint(0, 3)))
        return Reread(rng.choice(here), paths)
    if kind < 0.88:
        client_name = rng.choice(here)
        count = rng.randint(1, 4)
        writes = _concurrent_writes(rng, versions, [client_name] * count)
        return Transactions(writes, cut=client_name)
    what = rng.choice(
        (
            "moved",
            "moved",
            "replaced",
            "expired",
            "left",
            *(("without server",) * 3 if outages else ()),
        )
    )
    if what == "left":
        # at least one client must remain
        return SessionChange(here[-1], what if len(here) > 1 else "moved")
    return SessionChange(rng.choice(here), what)


def _concurrent_writes(
    rng: random.Random, versions: Versions, senders: list[str]
) -> tuple[tuple[str, tuple[Op, ...]], ...]:
    """Return a transaction for each sender. None sets a znode that may be created again meanwhile.

    That record would be signed for the deleted znode, and readers would reject it (rule 29.3). The
    model has no signatures.
    """
    writes = [(sender, _transaction(rng, versions)) for sender in senders]
    kinds = {(op.path, op.kind) for _, ops in writes for op in ops}

    def without_set(op: Op) -> Op:
        is_recreated = {(op.path, OpKind.DELETE), (op.path, OpKind.CREATE)} <= kinds
        if op.kind is OpKind.SET and is_recreated:
            return Op(kind=OpKind.CHECK, path=op.path, version=op.version)
        return op

    return tuple((sender, tuple(map(without_set, ops))) for sender, ops in writes)


def _transaction(rng: random.Random, versions: Versions) -> tuple[Op, ...]:
    return tuple(_op(rng, versions) for _ in range(rng.choice((1, 1, 2, 3, 4))))


def _op(rng: random.Random, versions: Versions) -> Op:
    path = rng.choice(PATHS)
    there = versions.get(path, -1)
    likely = "create" if there < 0 else rng.choice(("set", "set", "check", "delete"))
    kind = likely if rng.random() < 0.85 else rng.choice(("create", "set", "check", "delete"))
    if kind == "delete" and path.startswith("history"):
        kind = "check"  # The adapter deletes history entries regardless of their version.
    version = there if there >= 0 and rng.random() < 0.9 else rng.randint(0, 3)
    record = record_for(path, rng) if kind in ("create", "set") else None
    return Op(
        kind=OpKind(kind), path=path, version=-1 if kind == "create" else version, record=record
    )


def record_for(path: str, rng: random.Random) -> Record:
    """Return a random record for a path. There are few variants, so equal records occur."""
    number = rng.randint(1, 4)
    if path == ROOT:
        return Root(cluster_id=CLUSTER_ID, extra={"number": number})
    if path == LEADER:
        return Leader(term=number, node="n1")
    folder, _, name = path.partition("/")
    if folder == "members":
        return MemberRecord(incarnation=1, generation=number, state=MemberState.ZK_LEASE, by=name)
    return History(revision=1, by="n1", lines=(f"{number}",))
