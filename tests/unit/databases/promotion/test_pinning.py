"""A database commits without another node at any moment between one voter and three (rule R7)."""

import pytest
from msgspec.structs import replace

from hamgr.databases.bootstrap.membership import Action, BootstrapStep, ServerPhase
from tests.unit.databases.promotion import member_reports
from tests.unit.databases.promotion.situations import WITNESSED, commits_during, member, started

pytestmark = pytest.mark.quick

PINNED = replace(WITNESSED, voters=("n1",), never_promote=("n2",))


def configure(run, policy):
    run.site.policy = policy
    for node in run.site.nodes.values():
        if node.member is not None:
            node.member.local.policy = policy


def voters(run):
    return {*member(run, "n1").stored.sync_set.voters}


def lose_second_voter(run):
    for _ in range(1000):
        if voters(run) == {"n1", "n2"}:
            run.switch_off("n2")
            run.wait(8)
            return
        run.tick()
    pytest.fail("the record never had these two voters")


def test_replica_fails_while_the_voters_grow():
    run = started(WITNESSED)
    configure(run, PINNED)
    run.wait(3)
    configure(run, WITNESSED)
    lose_second_voter(run)
    assert commits_during(run, 1)


def test_voters_shrink_without_one_that_is_off():
    run = started(WITNESSED)
    run.switch_off("n3")
    run.wait(3)
    configure(run, PINNED)
    run.wait(3)
    assert voters(run) == {"n1"}
    run.switch_off("n2")
    assert commits_during(run, 1)


@pytest.mark.parametrize(("pinned_to", "step"), [("", None), ("n1", BootstrapStep(Action.STOP))])
def test_new_galera_member_with_a_full_disk_leaves_while_the_other_is_absent(pinned_to, step):
    own = member_reports.report("n2", ServerPhase.REPLICA, is_disk_full=True)
    replica = member_reports.member(own, member_reports.report("n1", ServerPhase.PRIMARY))
    replica.pinned_to = pinned_to
    assert replica.decide(0) == step
