"""Tests a suspension (rule R11) together with lag, a hung disk and a sync set of one."""

import pytest

from tests.simulator.database.adversary import Adversary
from tests.unit.databases.promotion.situations import (
    commits_during,
    isolate,
    lagging,
    member,
    started,
)

pytestmark = pytest.mark.quick


def alone_in_sync_set() -> Adversary:
    """Return a run in which n2 commits alone, because n3 lagged when n1 failed."""
    run = lagging("n3")
    run.switch_off("n1")
    run.promote("n2")
    assert commits_during(run, 3)
    record = member(run, "n2").stored.sync_set
    assert record is not None and record.members == ("n2",)
    return run


def test_lone_primary_resumes_while_the_other_voter_replays() -> None:
    run = alone_in_sync_set()
    ballot = member(run, "n2").stored.promised
    run.suspend("n2")
    run.wait(3)
    run.promote("n2")
    assert commits_during(run, 1)
    assert member(run, "n2").stored.promised == ballot


@pytest.mark.parametrize("hangs", [False, True])
def test_lone_primary_that_is_suspended_is_not_replaced_without_its_log(hangs: bool) -> None:
    run = alone_in_sync_set()
    run.suspend("n2")
    run.heal()
    if hangs:
        run.hang_disk("n2")
    else:
        isolate(run, "n2")
    run.promote("n3")
    run.wait(15)
    assert member(run, "n2").is_demoted and not member(run, "n3").is_primary
    run.heal()
    assert run.recover() == ""


def test_suspension_ends_on_time_although_the_disk_hangs() -> None:
    run = started()
    run.hang_disk("n1")
    isolate(run, "n1")
    run.suspend("n1")
    run.wait(9)
    assert member(run, "n1").is_suspended
    run.wait(2)
    assert member(run, "n1").is_demoted
