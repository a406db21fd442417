"""A copy can take hours, so it ends early only if it is useless or delays a failover."""

import pytest

from hamgr.databases.promotion.model import Fetch
from hamgr.model.types import SECOND
from tests.simulator.database.adversary import Adversary
from tests.simulator.database.site import TICK
from tests.unit.databases.promotion.situations import isolate, member, started

pytestmark = pytest.mark.ci


def new_node(run: Adversary) -> None:
    run.site.lose_state("n3")
    run.site.servers["n3"].data = None


def restored_primary(run: Adversary) -> None:
    backup = run.site.snapshot("n1").data
    assert backup is not None
    assert run.restore_backup("n1", backup) == ""


def await_copy(run: Adversary) -> object:
    """Return the next copy of n3, which takes an hour."""
    deadline = run.now + 60 * SECOND
    while not (run.site.nodes["n3"].member and isinstance(member(run, "n3").action, Fetch)):
        assert run.now < deadline
        run.tick()
    run.site.nodes["n3"].busy_ticks = 3600 * SECOND // TICK
    return member(run, "n3").action


@pytest.mark.parametrize("cause", [new_node, restored_primary])
def test_copy_continues_while_the_reports_of_its_source_are_missing(cause):
    run = started()
    cause(run)
    copy = await_copy(run)
    run.cut("reports", "n1", "n3")
    run.wait(5)
    assert member(run, "n3").action is copy
    run.heal()
    run.site.nodes["n3"].busy_ticks = 0
    assert run.recover() == ""


def test_copy_ends_when_another_member_is_promoted():
    run = started()
    new_node(run)
    copy = await_copy(run)
    isolate(run, "n1")
    run.wait(3)
    run.promote("n2")
    run.wait(1)
    assert member(run, "n3").action is not copy


def test_member_that_a_failover_may_need_does_not_wait_for_a_silent_source():
    run = started()
    assert member(run, "n3").reinitialize(run.now) is None
    await_copy(run)
    isolate(run, "n1")
    run.wait(3)
    assert not isinstance(member(run, "n3").action, Fetch)
