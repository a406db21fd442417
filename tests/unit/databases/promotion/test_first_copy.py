"""Restored or upgraded data commits only when a replica could take over (rules R14 and R15)."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from hamgr.databases.promotion.model import CommitMode, Policy
from hamgr.databases.promotion.model import Data as DataState
from hamgr.databases.promotion.summarize import summarize
from hamgr.model.types import SECOND
from tests.simulator.database.adversary import Adversary
from tests.simulator.database.server import Data
from tests.unit.databases.promotion.situations import (
    THREE,
    WITNESSED,
    commits_during,
    isolate,
    member,
    started,
)

pytestmark = pytest.mark.ci


def wait_until(run: Adversary, condition: Callable[[], object]) -> None:
    deadline = run.now + 60 * SECOND
    while not condition():
        assert run.now < deadline
        run.tick()


def await_promotion(run: Adversary) -> None:
    before = run.site.ledger.promotions
    wait_until(run, lambda: run.site.ledger.promotions > before and member(run, "n1").is_primary)


def restore_on_primary(run: Adversary) -> Data:
    """Restore a backup on n1, and return that backup as soon as n1 is the primary again."""
    backup = run.site.snapshot("n1").data
    run.wait(3)
    assert run.restore_backup("n1", backup) == ""
    await_promotion(run)
    return backup


def upgrade_on_primary(run: Adversary) -> None:
    run.wait(3)
    assert not member(run, "n1").upgrade(run.now)
    await_promotion(run)


def fail_copies(run: Adversary, error: str = "the disk is full") -> None:
    for name in run.site.policy.members[1:]:
        run.site.servers[name].repair_error = error


def replace_primary(run: Adversary, successor: str = "n2") -> None:
    run.switch_off("n1")
    run.wait(3)
    run.promote(successor)


REPLACEMENTS = pytest.mark.parametrize("replace_data", [restore_on_primary, upgrade_on_primary])


@REPLACEMENTS
@pytest.mark.parametrize("policy", [THREE, WITNESSED, replace(THREE, mode=CommitMode.STRICT)])
@pytest.mark.parametrize("waited_s", [20, 0])
def test_failover_after_the_first_commit(
    replace_data: Callable[[Adversary], object], policy: Policy, waited_s: int
) -> None:
    """The ledger raises a violation if the successor lacks an acknowledged commit."""
    replace_data(run := started(policy))
    before = len(run.site.ledger.acknowledged)
    wait_until(run, lambda: len(run.site.ledger.acknowledged) > before)
    run.wait(waited_s)
    record = member(run, "n1").stored.sync_set
    assert record is not None
    replace_primary(run, record.members[-1])
    assert commits_during(run, 20)


@REPLACEMENTS
@pytest.mark.parametrize("mode", CommitMode)
def test_commits_wait_while_the_copies_fail(
    replace_data: Callable[[Adversary], object], mode: CommitMode
) -> None:
    fail_copies(run := started(replace(THREE, mode=mode)))
    replace_data(run)
    assert not member(run, "n1").is_ready_to_commit
    assert not commits_during(run, 20)
    assert member(run, "n1").problem(run.now)
    assert "the disk is full" in (member(run, "n2").problem(run.now) or "")
    fail_copies(run, "")
    assert run.recover() == ""


@REPLACEMENTS
def test_commits_still_wait_after_a_restart_of_the_worker(
    replace_data: Callable[[Adversary], object],
) -> None:
    fail_copies(run := started())
    replace_data(run)
    run.site.kill_worker("n1")
    assert not commits_during(run, 3)
    run.promote("n1")
    assert not commits_during(run, 20) and member(run, "n1").is_primary


def test_commits_still_wait_after_a_restart_of_the_primary() -> None:
    fail_copies(run := started())
    restore_on_primary(run)
    run.site.power_off("n1")
    run.wait(3)
    run.promote("n1")
    assert not commits_during(run, 20) and member(run, "n1").is_primary


@pytest.mark.parametrize("mode", CommitMode)
@pytest.mark.parametrize("absence", ["off", "standby", "restarted in standby"])
def test_primary_commits_alone_if_no_replica_runs(mode: CommitMode, absence: str) -> None:
    fail_copies(run := started(replace(WITNESSED, mode=mode)))
    restore_on_primary(run)
    assert not commits_during(run, 10)
    if absence == "off":
        run.switch_off("n2")
    elif absence == "standby":
        member(run, "n2").stop()
    else:
        run.site.power_off("n2")
        run.site.start_worker("n2")
    assert bool(commits_during(run, 10)) is (mode is not CommitMode.STRICT)


def test_only_member_commits_at_once() -> None:
    restore_on_primary(run := started(Policy(members=("n1",), voters=("n1",))))
    assert commits_during(run, 1)


def test_restore_can_be_repeated_elsewhere_if_its_primary_fails_before_a_copy() -> None:
    backup = restore_on_primary(run := started())
    replace_primary(run)
    assert not commits_during(run, 5)
    assert run.restore_backup("n2", backup) == ""
    run.wait(3)
    run.promote("n2")
    assert commits_during(run, 20)


@pytest.mark.parametrize("policy", [THREE, WITNESSED])
@pytest.mark.parametrize("is_isolated", [False, True])
def test_former_version_takes_over_before_a_copy(policy: Policy, is_isolated: bool) -> None:
    fail_copies(run := started(policy))
    before = run.site.servers["n1"].observe().system
    upgrade_on_primary(run)
    run.wait(10)
    (isolate if is_isolated else Adversary.switch_off)(run, "n1")
    run.wait(10)
    run.promote("n2")
    assert commits_during(run, 20)
    run.heal()
    assert run.recover() == ""
    assert {each.observe().system for each in run.site.servers.values()} == {before}


def test_advised_member_has_every_commit_if_the_primary_fails_just_after_its_copy() -> None:
    run = started()
    run.site.servers["n3"].repair_error = "the disk is full"
    upgrade_on_primary(run)
    wait_until(run, lambda: member(run, "n2").stored.data is DataState.UNVERIFIED)
    run.switch_off("n1")
    run.wait(5)
    reports = {name: member(run, name).report(run.now) for name in ("n2", "n3")}
    assert summarize(THREE, reports, {}).newest == "n2"
    assert member(run, "n2").accept_loss(run.now) is None
    run.promote("n2")
    run.site.servers["n3"].repair_error = ""
    assert commits_during(run, 60)
