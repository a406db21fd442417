"""A linearizability check: finds a serial order of transactions that explains their results."""

import random
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from hamgr.model.effects import Op
from hamgr.model.records import Record
from hamgr.model.types import Outcome
from tests.simulator.hosts.clock import Scheduler
from tests.simulator.hosts.zookeeper import Ensemble, Znode

Tree = Mapping[str, Znode]
Content = Mapping[str, tuple[Record | None, int]]


class Transaction(NamedTuple):
    """A transaction that a client sent, and the result that it received."""

    client_name: str
    ops: tuple[Op, ...]
    outcome: Outcome
    versions: tuple[int, ...]


def find_serial_order(
    tree: Tree, transactions: Sequence[Transaction], after: Content
) -> list[Transaction] | None:
    """Return the executed transactions in an order that explains all results and `after`.

    Return None if there is no such order. Each client's transactions keep their order. A
    transaction with an unknown outcome may have been lost, together with all later ones on its
    connection.
    """
    queues = {
        client_name: [
            transaction for transaction in transactions if transaction.client_name == client_name
        ]
        for client_name in dict.fromkeys(transaction.client_name for transaction in transactions)
    }
    return _search(dict(tree), queues, after)


def content(tree: Tree) -> dict[str, tuple[Record | None, int]]:
    """Return (record, version) for each path of the tree that holds a record."""
    return {
        path: (stored.record, stored.version)
        for path, stored in tree.items()
        if stored.record is not None
    }


def _search(
    tree: dict[str, Znode], queues: dict[str, list[Transaction]], after: Content
) -> list[Transaction] | None:
    if not any(queues.values()):
        return [] if content(tree) == after else None
    for client_name, queue in queues.items():
        if not queue:
            continue
        transaction, rest = queue[0], {**queues, client_name: queue[1:]}
        if transaction.outcome is Outcome.REFUSED:
            return _search(tree, rest, after)
        changed, outcome, versions = _execute(tree, transaction.ops)
        answers = (outcome, versions) == (
            transaction.outcome,
            transaction.versions,
        ) or transaction.outcome is Outcome.UNKNOWN
        found = _search(changed, rest, after) if answers else None
        if found is not None:
            return [transaction, *found]
        if transaction.outcome is Outcome.UNKNOWN and all(
            later.outcome in (Outcome.UNKNOWN, Outcome.REFUSED) for later in queue
        ):
            found = _search(tree, {**queues, client_name: []}, after)
            if found is not None:
                return found
    return None


def _execute(
    tree: dict[str, Znode],
    ops: tuple[Op, ...],
) -> tuple[dict[str, Znode], Outcome, tuple[int, ...]]:
    ensemble = Ensemble(Scheduler(), random.Random(0), ("",), lambda sender, receiver: True)
    ensemble.tree = dict(tree)
    outcome, versions = ensemble.transact(ensemble.servers[0], "", ops)
    return ensemble.tree, outcome, versions
