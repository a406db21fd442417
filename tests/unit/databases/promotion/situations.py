"""Puts simulated database servers into chosen situations."""

from hamgr.databases.promotion.member import Member
from hamgr.databases.promotion.model import Policy
from tests.simulator.database.adversary import SHAPES, Adversary

THREE, WITNESSED, _, REMOTE, _ = SHAPES


def member(run: Adversary, name: str) -> Member:
    found = run.site.nodes[name].member
    assert found is not None
    return found


def started(policy: Policy = THREE) -> Adversary:
    """Return a replicating database whose primary is n1."""
    run = Adversary(1, policy)
    run.wait(3)
    run.promote("n1")
    assert run.recover() == ""
    assert member(run, "n1").is_primary
    return run


def commits_during(run: Adversary, seconds: float) -> int:
    before = len(run.site.ledger.acknowledged)
    run.wait(seconds)
    return len(run.site.ledger.acknowledged) - before


def separate(run: Adversary, name: str, *others: str) -> None:
    for other in others:
        run.cut("log", name, other)
        run.cut("reports", name, other)
        run.cut("reports", other, name)


def isolate(run: Adversary, name: str) -> None:
    separate(run, name, *(run.site.nodes.keys() - {name}))


def lagging(name: str, policy: Policy = THREE) -> Adversary:
    """Return a database in which one replica needs more than a minute for its replay."""
    run = started(policy)
    run.slow_replay(name)
    run.wait(8)
    return run
