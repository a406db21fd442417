"""The counterexamples of tests/models/unknown_data.pml, with the real protocol and its mutants."""

import inspect
import textwrap

import pytest

from hamgr.databases.promotion.follower import Follower
from hamgr.databases.promotion.member import Member
from hamgr.databases.promotion.model import Fetch
from tests.simulator.database.adversary import Adversary
from tests.simulator.database.server import Violation
from tests.unit.databases.promotion.situations import WITNESSED, commits_during, member, started

pytestmark = pytest.mark.ci


def require(condition, behaviour):
    if not condition:
        raise Violation("no recovery", f"expected that {behaviour}")


def with_inconsistent_replica():
    """Return a database whose member n2 has lost its state just after a rewind."""
    run = started(WITNESSED)
    run.site.lose_state("n2")
    server = run.site.servers["n2"]
    server.data.consistent_at = len(server.data.log) + 10
    server.repairs.clear()
    run.wait(2)
    return run


def promote_during_slow_start(run):
    server = run.site.servers["n2"]
    server.kill()
    server.data.consistent_at = len(server.data.log)
    server.replays = False
    run.wait(3)
    assert server.running and not server.ready
    run.promote("n2")
    run.wait(1)
    server.replays = True
    run.wait(5)
    require(member(run, "n2").is_primary, "n2 is promoted")


def inconsistent_candidate():
    run = with_inconsistent_replica()
    run.promote("n2")
    run.recover(200)
    require(commits_during(run, 1), "n1 takes over")


def inconsistent_replica():
    run = with_inconsistent_replica()
    require(run.recover(1000) == "", "n2 rejoins")
    [copy] = run.site.servers["n2"].repairs
    require(isinstance(copy, Fetch) and copy.keep, "the unknown data is kept")


def only_candidate():
    run = Adversary(1, WITNESSED)
    run.site.servers["n2"].data = started(WITNESSED).site.servers["n1"].data
    promote_during_slow_start(run)


def chosen_candidate():
    run = started(WITNESSED)
    run.site.power_off("n1")
    run.site.lose_state("n2")
    run.wait(3)
    assert member(run, "n2").accept_loss(run.now) is None
    # Data without a history ranks below the position that the voters remember, so n2 reports the
    # accepted loss until it is promoted. The site allows that report only after a restore.
    run.site._restored.add("n2")
    promote_during_slow_start(run)
    assert not member(run, "n2").local.has_lost_data
    assert run.recover() == ""


@pytest.mark.parametrize(
    "scenario, owner, method, old, new",
    [
        (inconsistent_candidate, Member, "_may_need_primary", "peer.position", "False"),
        (only_candidate, Member, "_may_need_primary", "peer.position", "True"),
        (chosen_candidate, Member, "_may_need_primary", "self.is_forced(now)", "False"),
        (inconsistent_replica, Follower, "follow", "is_unknown and is_stalled", "False"),
        (inconsistent_replica, Follower, "_may_be_only_copy", "not local.seen.unused", "False"),
    ],
)
def test_scenario_succeeds_only_without_its_mutant(scenario, owner, method, old, new, monkeypatch):
    scenario()
    source = textwrap.dedent(inspect.getsource(getattr(owner, method)))
    assert source.count(old) == 1, "the mutant no longer fits the code"
    names = dict(vars(inspect.getmodule(owner)))
    exec(source.replace(old, new), names)
    monkeypatch.setattr(owner, method, names[method])
    with pytest.raises(Violation):
        scenario()
