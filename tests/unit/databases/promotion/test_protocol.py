"""Tests the replication protocol on simulated servers, in chosen situations and at random."""

from collections.abc import Callable
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from hamgr.databases.promotion import actions, scoring
from hamgr.databases.promotion.follower import Follower
from hamgr.databases.promotion.member import SAVE_INTERVAL, Member
from hamgr.databases.promotion.model import (
    CommitLoss,
    CommitMode,
    Convert,
    Data,
    Fetch,
    Install,
    Policy,
    PromotionObservation,
    PromotionReport,
    SetSyncReplicas,
    Start,
    Stop,
    Stored,
)
from hamgr.databases.promotion.promotion import LOSS_WAIT
from hamgr.databases.promotion.recovery import RECOVERY_WAIT
from hamgr.databases.promotion.scoring import Score
from hamgr.databases.promotion.summarize import summarize
from hamgr.model.database.state import State
from hamgr.model.database.summary import Summary
from hamgr.model.effects import RunService
from hamgr.model.types import SECOND, ServiceAction
from tests.simulator.database import server
from tests.simulator.database.adversary import Adversary
from tests.simulator.database.mutants import MUTANTS, UNSAFE
from tests.simulator.database.server import Violation
from tests.simulator.database.site import Snapshot
from tests.simulator.database.world import DatabaseWorld, database_scenario
from tests.simulator.scenario import Fault, Scenario
from tests.unit.databases.promotion.situations import (
    REMOTE,
    THREE,
    WITNESSED,
    commits_during,
    isolate,
    lagging,
    member,
    separate,
    started,
)

pytestmark = pytest.mark.ci


def summary(run: Adversary, name: str) -> Summary:
    own = member(run, name)
    reports = {each.node: each for each in (*own.local.peers(run.now), own.report(run.now))}
    return summarize(run.site.policy, reports, {})


def copies(run: Adversary, name: str) -> int:
    """Return the number of copies that a member has begun since the last call."""
    repairs, run.site.servers[name].repairs = run.site.servers[name].repairs, []
    return sum(isinstance(each, Fetch) for each in repairs)


def rewinding(error: str = "") -> Adversary:
    """Return a database whose former primary n1 has just begun a rewind."""
    run = started()
    run.site.servers["n1"].repair_error = error
    isolate(run, "n1")
    run.promote("n2")
    assert commits_during(run, 5)
    run.heal()
    for _ in range(200):
        run.tick()
        if member(run, "n1").state() is State.REWINDING:
            return run
    raise AssertionError("n1 is not rewound")


def cut_power_during_rewind() -> None:
    run = rewinding()
    run.site.power_off("n1")
    assert run.recover() == ""
    assert copies(run, "n1") == 1


def refuse_streaming_for_a_while() -> None:
    run = started()
    copies(run, "n2")
    run.site.servers["n1"].refuses_streaming = True
    run.wait(40)
    run.site.servers["n1"].refuses_streaming = False
    assert run.recover() == ""
    if copies(run, "n2"):
        raise Violation("needless copy", "n2 could have streamed")


@pytest.mark.parametrize("loses_power", [False, True])
def test_rewind_that_changed_nothing_is_repeated_with_growing_pauses(loses_power: bool) -> None:
    run = rewinding("no space")
    if loses_power:
        run.site.power_off("n1")
    run.wait(45)
    assert 3 <= len(run.site.servers["n1"].repairs) <= 6
    assert member(run, "n1").problem(run.now) == "no space"
    assert member(run, "n1").local.position
    run.site.servers["n1"].repair_error = ""
    assert run.recover() == ""
    assert copies(run, "n1") == 0


@pytest.mark.parametrize("log_returns", [False, True])
def test_replica_tries_streaming_between_failed_copies(log_returns: bool) -> None:
    run = started()
    copies(run, "n2")
    run.cut("log", "n1", "n2")
    run.wait(2)
    data, replica = run.site.servers["n1"].data, run.site.servers["n2"]
    assert data is not None
    data.first, replica.repair_error = len(data.log) - 10, "no space"
    run.heal()
    run.wait(45)
    assert 3 <= copies(run, "n2") <= 5
    data.first, replica.repair_error = 0 if log_returns else data.first, ""
    assert run.recover() == ""
    run.wait(1)
    assert copies(run, "n2") == (not log_returns)
    assert member(run, "n2").problem(run.now) is None


def test_lagging_successor_catches_up_before_its_promotion() -> None:
    run = started()
    run.cut("log", "n1", "n2")
    assert commits_during(run, 2)
    run.switch_off("n1")
    run.promote("n2")
    assert commits_during(run, 3)


@pytest.mark.parametrize("policy", [THREE, WITNESSED])
def test_isolated_primary_never_commits_alone(policy: Policy) -> None:
    run = started(policy)
    isolate(run, "n1")
    run.wait(1)
    assert commits_during(run, 20) == 0
    run.promote("n2")
    assert commits_during(run, 3)
    run.heal()
    assert run.recover() == ""


@pytest.mark.parametrize(
    ("mode", "commits"), [(CommitMode.SYNCHRONOUS, True), (CommitMode.STRICT, False)]
)
def test_primary_without_replicas_commits_only_in_synchronous_mode(
    mode: CommitMode, commits: bool
) -> None:
    run = started(replace(WITNESSED, mode=mode))
    run.switch_off("n2")
    run.wait(8)
    assert bool(commits_during(run, 2)) is commits


def test_outdated_replica_needs_an_operator_and_the_lost_branch_is_kept() -> None:
    run = started(WITNESSED)
    run.switch_off("n2")
    run.wait(10)
    run.heal()
    run.switch_off("n1")
    run.wait(5)
    assert scoring.score(member(run, "n2"), run.now).value < 0
    assert summary(run, "n3").newest == "n2"
    run.promote("n2")
    assert commits_during(run, 10) == 0
    assert member(run, "n2").failure

    assert member(run, "n2").accept_loss(run.now) is None
    run.site.ledger.acknowledged.clear()
    run.promote("n2")
    assert commits_during(run, 5)
    assert member(run, "n2").stored.history[-1].loss is CommitLoss.ACCEPTED
    run.heal()
    actions = set()
    while run.site.obstacle():
        run.tick()
        actions.add(repr(member(run, "n1").action))
    assert "Install(keep=True)" in actions


def test_loss_cannot_be_accepted_while_there_is_a_primary() -> None:
    run = started()
    assert member(run, "n2").accept_loss(run.now)


def test_one_of_three_members_cannot_be_promoted_but_any_two_can() -> None:
    run = started()
    for name in ("n1", "n2", "n3"):
        run.switch_off(name)
    run.heal()
    run.switch_off("n1")
    run.switch_off("n3")
    run.wait(5)
    assert scoring.score(member(run, "n2"), run.now).value < 0
    run.heal()
    run.switch_off("n1")
    run.wait(3)
    run.promote("n2")
    assert commits_during(run, 3)


def test_remote_replica_streams_but_is_neither_synchronous_nor_eligible() -> None:
    run = started(REMOTE)
    remote = summary(run, "n1").members[3]
    assert (remote.state, remote.in_sync_set) == (State.STREAMING, False)
    run.switch_off("n1")
    run.wait(3)
    assert (
        scoring.score(member(run, "n4"), run.now).value
        < 0
        < scoring.score(member(run, "n2"), run.now).value
    )


@pytest.mark.parametrize(("maximum_lag", "is_eligible"), [(1000, True), (10, False)])
def test_asynchronous_failover_loses_at_most_maximum_lag(
    maximum_lag: int, is_eligible: bool
) -> None:
    run = started(replace(WITNESSED, mode=CommitMode.ASYNCHRONOUS, maximum_lag=maximum_lag))
    run.cut("log", "n1", "n2")
    run.wait(3)
    run.switch_off("n1")
    run.wait(3)
    assert (scoring.score(member(run, "n2"), run.now).value > 0) is is_eligible
    run.promote("n2")
    if is_eligible:
        with pytest.raises(Violation, match="lost commit"):
            run.wait(5)
    else:
        assert commits_during(run, 10) == 0


def with_existing_data(**systems: str) -> Adversary:
    run = Adversary(1, THREE)
    for name, system in systems.items():
        log = [server.Record(1, -number) for number in range(5)]
        run.site.servers[name].data = server.Data(system, log)
    run.wait(3)
    return run


def test_existing_database_is_adopted_instead_of_the_empty_ones() -> None:
    run = with_existing_data(n3="old")
    assert run.recover() == ""
    assert {each.data and each.data.system for each in run.site.servers.values()} == {"old"}


def test_two_existing_databases_are_left_to_the_operator() -> None:
    run = with_existing_data(n1="one", n3="other")
    assert all(scoring.score(member(run, name), run.now).value < 0 for name in THREE.members)
    assert member(run, "n3").accept_loss(run.now) is None
    run.promote("n3")
    run.wait(10)
    assert member(run, "n1").problem(run.now)
    assert run.site.servers["n1"].observe().system == "one"
    assert member(run, "n1").reinitialize(run.now) is None
    assert run.recover() == ""


def test_missing_data_is_not_replaced_without_an_operator() -> None:
    run = started()
    run.site.power_off("n2")
    run.site.servers["n2"].data = None
    run.wait(30)
    assert run.site.servers["n2"].data is None
    assert member(run, "n2").problem(run.now)


def test_member_that_lost_its_state_does_not_count_until_it_has_rejoined() -> None:
    run = started()
    run.switch_off("n1")
    run.site.power_off("n2")
    run.site.nodes["n2"].disk = Stored()
    run.wait(3)
    assert all(scoring.score(member(run, name), run.now).value < 0 for name in ("n2", "n3"))
    run.heal()
    assert run.recover() == ""
    assert member(run, "n2").stored.data is Data.VALID


def test_voters_follow_the_configuration() -> None:
    run = started(replace(THREE, voters=("n1", "n2", "n3", "n4", "n5")))
    for voters in (("n1", "n2", "n4"), ("n1", "n3", "n5")):
        for name in run.site.nodes:
            member(run, name).local.policy = replace(THREE, voters=voters)
        run.wait(5)
        record = member(run, "n2").stored.sync_set
        assert record is not None
        assert set(record.voters) == set(voters)


def restart_detached_member() -> None:
    """n3 restarts and then hears only of the former primary, which still runs."""
    run = started()
    for name in ("n2", "n3"):
        run.cut("reports", name, "n1")
    run.promote("n2")
    run.wait(2)
    run.cut("reports", "n2", "n3")
    run.site.power_off("n3")
    run.wait(10)


def promote_longer_abandoned_branch() -> None:
    """n1 has more log than n3, but n3 has commits of a later epoch."""
    run = started()
    isolate(run, "n1")
    run.wait(8)
    run.promote("n2")
    run.wait(2)
    run.heal()
    run.switch_off("n2")
    run.wait(1)
    run.promote("n1")
    run.wait(10)


def lose_primary_while_replica_joins() -> None:
    """The primary has committed alone, and fails as soon as n2 is in the sync set."""
    run = started(WITNESSED)
    run.switch_off("n2")
    run.wait(10)
    run.heal()
    primary = member(run, "n1")
    while not isinstance(primary.action, SetSyncReplicas):
        run.tick()
    run.cut("log", "n1", "n2")
    run.wait(1)
    run.switch_off("n1")
    run.promote("n2")
    run.wait(3)


def supersede_lone_primary() -> tuple[Adversary, PromotionReport]:
    """Return a database, and a report of an earlier ballot in which n1 alone is the sync set."""
    run = started()
    for name in ("n2", "n3"):
        run.cut("log", "n1", name)
    run.wait(10)
    report = member(run, "n1").report(run.now)
    assert report.sync_set and report.sync_set.members == ("n1",)
    run.heal()
    run.promote("n1")
    assert run.recover() == ""
    return run, report


def fail_over_while_superseded_primary_reports() -> None:
    """The last primary fails, and its report of an earlier ballot keeps arriving."""
    run, report = supersede_lone_primary()
    run.switch_off("n1")
    for _ in range(40):
        for name in ("n2", "n3"):
            member(run, name).receive(report, run.now)
        run._promote_if_needed()
        run.wait(0.25)
    if not commits_during(run, 1):
        raise Violation("no recovery", scoring.score(member(run, "n2"), run.now).reason or "")


def test_superseded_primary_is_not_shown_and_does_not_prevent_accept_loss() -> None:
    run, report = supersede_lone_primary()
    run.switch_off("n1")
    run.switch_off("n3")
    run.wait(5)
    member(run, "n2").receive(report, run.now)
    assert summary(run, "n2").members[0].state is None and summary(run, "n2").obstacle
    assert member(run, "n2").accept_loss(run.now) is None


def promote_replica_that_missed_a_change() -> None:
    """n2 is alone, and does not know that it has left the sync set."""
    run = started(WITNESSED)
    isolate(run, "n2")
    run.wait(10)
    run.promote("n2")
    run.wait(10)


def restored(
    policy: Policy,
    name: str = "n1",
    *,
    with_state: bool = False,
    earlier_timeline: bool = False,
    replays: bool = True,
    shows_flushes: bool = False,
) -> Adversary:
    """Return a database whose primary was n1, just after a member's data has been restored.

    Without `replays`, replicas have only flushed the missing commits, so no position shows them
    unless the primary `shows_flushes`. The same holds for a snapshot of the last moment.
    """
    run = started(policy)
    snapshot = run.site.snapshot(name)
    for successor in ("n2", "n1") * earlier_timeline:
        run.promote(successor)
        run.wait(2)
        assert run.recover() == ""
    for each in run.site.servers.values():
        each.replays, each.shows_record_ends = replays, replays or shows_flushes
    assert commits_during(run, 8)
    for each in run.site.servers.values():
        each.replays = True
    run.site.restore(snapshot, with_state=with_state)
    return run


def try_promotion(run: Adversary, name: str) -> int:
    """Promote a member whatever its score, and return the number of commits that follow."""
    run.wait(3)
    run.promote(name)
    return commits_during(run, 8)


def promote_restored_replica() -> None:
    """Only a remembered position shows that n2 had more, because the primary is down."""
    run = restored(WITNESSED, "n2")
    run.switch_off("n1")
    assert not try_promotion(run, "n2")
    run.heal()
    assert run.recover() == ""


def promote_with_restored_machine() -> None:
    """n1 remembers nothing and n2 lacks the last commits, which are on the absent n3."""
    run = started()
    run.site.servers["n1"].shows_record_ends = False
    snapshot = run.site.snapshot("n1")
    run.wait(3)
    run.cut("log", "n1", "n2")
    run.wait(1)
    run.site.restore(snapshot, with_state=True)
    run.switch_off("n3")
    assert not try_promotion(run, "n2")
    run.heal()
    assert run.recover() == ""


def promote_restored_machine_while_replicas_start() -> None:
    """n1 remembers nothing, and is the first to finish its recovery."""
    run = restored(THREE, with_state=True, replays=False)
    replicas = [run.site.servers[name] for name in ("n2", "n3")]
    for each in replicas:
        run.site.power_off(each.node)
        assert each.data is not None
        each.replays, each.data.consistent_at = False, len(each.data.log)
        each.finds_end = False
    assert not try_promotion(run, "n1")
    for each in replicas:
        each.replays = True
    assert run.recover() == ""


def rejoin_restored_machine(earlier_timeline: bool = False) -> Adversary:
    """Nothing that runs can know of the restore, so n1 is the primary when n2 returns."""
    run = restored(WITNESSED, with_state=True, earlier_timeline=earlier_timeline)
    run.site.power_off("n3")
    run.site.nodes["n3"].reached = {}
    run.switch_off("n2")
    intact = run.site.snapshot("n2").data.log
    run.site.ledger.tolerates_loss = True
    assert try_promotion(run, "n1")
    assert try_promotion(run, "n1")
    run.heal()
    run.wait(30)
    if run.site.snapshot("n2").data.log != intact:
        raise Violation("lost commit", "the only intact copy was changed")
    return run


def cut_power_during_a_write() -> None:
    """The primary saves its position while the end of its log is an incomplete record."""
    run = started(WITNESSED)
    run.switch_off("n2")
    run.wait(1)
    while run.now % SAVE_INTERVAL:
        run.tick()
    run.site.power_off("n1")
    assert try_promotion(run, "n1")


@pytest.mark.parametrize("policy", [THREE, WITNESSED])
@pytest.mark.parametrize("earlier_timeline", [False, True])
@pytest.mark.parametrize("replicas", ["stay up", "boot later"])
def test_replica_takes_over_from_a_restored_primary(
    policy: Policy, earlier_timeline: bool, replicas: str
) -> None:
    run = restored(policy, earlier_timeline=earlier_timeline)
    if replicas == "boot later":
        run.switch_off("n2")
        run.site.power_off("n3")
    assert not try_promotion(run, "n1")
    assert summary(run, "n3").members[0].problem
    assert bool(summary(run, "n3").obstacle) is (replicas == "boot later")
    run.heal()
    assert run.recover() == ""
    assert not member(run, "n1").problem(run.now)
    assert try_promotion(run, "n1")


@pytest.mark.parametrize("earlier_timeline", [False, True])
@pytest.mark.parametrize("discarded", ["n1", "n2"])
def test_operator_chooses_between_a_restored_primary_and_the_intact_copy(
    earlier_timeline: bool, discarded: str
) -> None:
    run = rejoin_restored_machine(earlier_timeline)
    assert summary(run, "n1").members[1].problem
    if discarded == "n2":
        assert member(run, "n2").reinitialize(run.now) is None
    else:
        member(run, "n1").stop()
        run.wait(3)
        assert member(run, "n2").accept_loss(run.now) is None
        assert try_promotion(run, "n2")
        member(run, "n1").run_as_replica()
    actions = set()
    for _ in range(200):
        run.tick()
        actions.add(member(run, discarded).action)
    assert Install(keep=True) in actions
    assert run.recover() == ""
    assert not any(each.problem for each in summary(run, "n1").members)


def test_operator_can_promote_restored_data() -> None:
    run = restored(WITNESSED)
    run.switch_off("n2")
    run.wait(3)
    run.site.ledger.acknowledged.clear()
    assert member(run, "n1").accept_loss(run.now) is None
    assert try_promotion(run, "n1")
    run.heal()
    assert run.recover() == ""


def test_restored_holder_is_advised_and_accepted_between_two_promotions() -> None:
    run = started()
    snapshots = {}
    for name in ("n3", "n2", "n1"):
        snapshots[name] = run.site.snapshot(name)
        run.wait(3)
    for name in snapshots:
        run.site.power_off(name)
    for snapshot in snapshots.values():
        run.site.restore(snapshot)
    run.site.ledger.acknowledged.clear()
    run.heal()
    assert not try_promotion(run, "n1")
    for name in ("n1", "n3"):
        member(run, name).stop()
    run.wait(3)
    assert (summary(run, "n2").newest, summary(run, "n2").all_compared) == ("n1", True)
    run.switch_off("n3")
    run.wait(3)
    assert summary(run, "n2").obstacle
    assert not summary(run, "n2").all_compared
    member(run, "n2").stop()
    run.wait(3)
    assert member(run, "n2").accept_loss(run.now)
    assert member(run, "n1").accept_loss(run.now) is None
    member(run, "n2").run_as_replica()
    assert try_promotion(run, "n1")


def test_last_primary_does_not_wait_forever_for_a_hung_replica() -> None:
    run = started(WITNESSED)
    run.site.servers["n2"].replays = run.site.servers["n2"].finds_end = False
    for name in run.site.nodes:
        run.site.power_off(name)
    run.wait(5)
    assert scoring.score(member(run, "n1"), run.now).value < 0
    run.wait(RECOVERY_WAIT / SECOND)
    assert scoring.score(member(run, "n1"), run.now).value > 0


@pytest.mark.parametrize("reboot", [False, True])
def test_replica_that_was_stopped_for_long_is_awaited(
    reboot: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A starting server shows no offset while it syncs its files."""
    run = restored(WITNESSED, with_state=True, replays=False)
    run.switch_off("n1")
    run.site.servers["n2"].kill()
    if reboot:
        run.site.power_off("n2")
        run.site.start_worker("n2")
    member(run, "n2").stop()
    run.wait(RECOVERY_WAIT / SECOND + 5)
    observe = run.site.servers["n2"].observe
    with monkeypatch.context() as patch:
        patch.setattr(
            run.site.servers["n2"],
            "observe",
            lambda: replace(observe(), offset=0, ready=False, settled=False, end=None),
        )
        member(run, "n2").run_as_replica()
        run.heal()
        assert not try_promotion(run, "n1")
    assert run.recover() == ""


def refuse_promotion_without(run: Adversary, candidate: str, intact: str, is_down: bool) -> None:
    """After a power cut of all nodes, the only intact member is down or recovers slowly."""
    for name in run.site.nodes:
        run.site.power_off(name)
    slow = run.site.servers[intact]
    assert slow.data is not None
    slow.replays, slow.data.consistent_at = False, len(slow.data.log)
    if is_down:
        run.switch_off(intact)
    assert not try_promotion(run, candidate)
    assert any(each.problem for each in summary(run, candidate).members)
    slow.replays = True
    run.heal()
    assert run.recover() == ""


@pytest.mark.parametrize("is_down", [False, True])
@pytest.mark.parametrize(("name", "intact"), [("n1", "n2"), ("n2", "n1")])
def test_restored_machine_is_not_promoted(name: str, intact: str, is_down: bool) -> None:
    refuse_promotion_without(restored(WITNESSED, name, with_state=True), name, intact, is_down)


@pytest.mark.parametrize("is_down", [False, True])
@pytest.mark.parametrize("candidate", ["n1", "n2"])
def test_restored_machine_and_lagging_replica_do_not_suffice(candidate: str, is_down: bool) -> None:
    run = started()
    run.cut("log", "n1", "n2")
    snapshot = run.site.snapshot("n1")
    assert commits_during(run, 3)
    run.site.restore(snapshot, with_state=True)
    run.heal()
    refuse_promotion_without(run, candidate, "n3", is_down)


def promote_restored_replica_that_had_not_replayed() -> None:
    run = restored(WITNESSED, "n2", replays=False, shows_flushes=True)
    refuse_promotion_without(run, "n2", "n1", is_down=True)


def promote_recent_snapshot_while_the_primary_starts() -> None:
    run = restored(WITNESSED, "n2", replays=False)
    run.site.power_off("n1")
    slow = run.site.servers["n1"]
    assert slow.data is not None
    slow.replays, slow.data.consistent_at = False, len(slow.data.log)
    assert not try_promotion(run, "n2")
    slow.replays = True
    assert run.recover() == ""


def test_restored_primary_that_committed_alone_is_not_promoted() -> None:
    run = started(WITNESSED)
    run.switch_off("n2")
    run.wait(10)
    snapshot = run.site.snapshot("n1")
    assert commits_during(run, 2)
    run.site.restore(snapshot, with_state=True)
    assert not try_promotion(run, "n1")


def test_restored_machine_that_starts_beside_the_primary_catches_up() -> None:
    run = started(WITNESSED)
    run.wait(1)
    run.switch_off("n3")
    snapshot = run.site.snapshot("n2")
    assert commits_during(run, 3)
    run.site.restore(snapshot, with_state=True)
    run.heal()
    assert run.recover() == ""
    run.wait(10)
    run.switch_off("n1")
    assert try_promotion(run, "n2")


@pytest.mark.xfail(raises=Violation, reason="limitations.md: S15")
def test_restored_machine_is_not_promoted_with_a_witness_that_was_down() -> None:
    run = started(WITNESSED)
    run.wait(1)
    run.switch_off("n3")
    snapshot = run.site.snapshot("n2")
    assert commits_during(run, 3)
    run.site.restore(snapshot, with_state=True)
    run.heal()
    refuse_promotion_without(run, "n2", "n1", is_down=True)


@pytest.mark.parametrize("mode", [CommitMode.SYNCHRONOUS, CommitMode.ASYNCHRONOUS])
@pytest.mark.parametrize(
    "event", ["rewind", "accept-loss", "reinit", "replace", "recreate", "upgrade"]
)
def test_remembered_positions_block_no_failover_without_a_restore(
    event: str, mode: CommitMode
) -> None:
    """The site also raises a violation for any report of lost data."""
    run = started(replace(WITNESSED, mode=mode))
    site = run.site
    site.ledger.tolerates_loss = mode is CommitMode.ASYNCHRONOUS or event in (
        "accept-loss",
        "recreate",
    )
    run.wait(10)
    if event in ("rewind", "accept-loss"):
        run.cut("log", "n1", "n2")
        run.wait(2 if event == "rewind" else 10)
        run.switch_off("n1")
        run.wait(3)
        if event == "accept-loss":
            assert member(run, "n2").accept_loss(run.now) is None
        assert try_promotion(run, "n2")
    elif event == "reinit":
        assert member(run, "n2").reinitialize(run.now) is None
    else:
        for node in [site.nodes["n2"]] if event == "replace" else site.nodes.values():
            site.power_off(node.name)
            if event != "recreate":
                node.reached = {}
            if event != "upgrade":
                node.disk = Stored()
                if node.server is not None:
                    node.server.data = None
    for _ in range(2):
        run.heal()
        run.wait(3)
        assert run.recover() == ""
        run.wait(1)
        successor, primary = sorted(site.servers, key=lambda name: site.servers[name].primary)
        run.switch_off(primary)
        run.promote(successor)
        assert commits_during(
            run, 2 + (LOSS_WAIT / SECOND if mode is CommitMode.ASYNCHRONOUS else 0)
        )


def grant_to_replaced_primary() -> None:
    run = started()
    run.wait(1)
    isolate(run, "n1")
    run.suspend("n1")
    run.promote("n2")
    run.wait(1.2)
    assert member(run, "n2").is_primary
    run.promote("n1")
    run.wait(1)


def replace_suspended_primary(mode: CommitMode = CommitMode.SYNCHRONOUS) -> None:
    run = started(replace(THREE, mode=mode))
    run.site.ledger.tolerates_loss = mode is CommitMode.ASYNCHRONOUS
    run.wait(1)
    isolate(run, "n1")
    run.suspend("n1")
    run.wait(0.5)
    run.promote("n2")
    run.wait(8 if mode is CommitMode.ASYNCHRONOUS else 16)
    assert member(run, "n1").is_demoted
    assert member(run, "n2").is_primary


@pytest.mark.parametrize("is_alone", [False, True])
def test_suspended_primary_resumes_with_its_sync_set(is_alone: bool) -> None:
    run = started(WITNESSED)
    run.cut("log", "n1", "n2")
    run.wait(8 if is_alone else 0)
    run.suspend("n1")
    run.wait(8)
    run.promote("n1")
    run.wait(1)
    record = member(run, "n1").stored.sync_set
    assert record is not None and record.members == (("n1",) if is_alone else ("n1", "n2"))
    assert member(run, "n1").is_serving
    assert run.site.ledger.promotions == 1


def test_suspension_ends_in_maintenance() -> None:
    run = started()
    run.suspend("n1")
    member(run, "n1").paused = True
    run.wait(11)
    assert not run.site.servers["n1"].primary


def test_successor_does_not_wait_for_a_suspended_primary_to_replicate() -> None:
    run = started(WITNESSED)
    run.suspend("n1")
    run.cut("log", "n1", "n2")
    run.promote("n2")
    run.hang_disk("n1")  # If n1 restarted in time, n2 would first try to get its log (rule R5).
    run.wait(1.5)
    assert commits_during(run, 0.5)


@pytest.mark.parametrize(("seed", "seconds"), [(1, 0.5), (2, 0.5), (3, 3), (4, 3)])
def test_former_holder_resumes_when_the_network_returns(seed: int, seconds: float) -> None:
    failover = Fault(at=8 * SECOND, kind="isolate", target="holder", duration=SECOND, amount=1)
    cut = replace(failover, at=18 * SECOND, duration=int(seconds * SECOND))
    faults = (failover, *(replace(cut, target=name) for name in THREE.members))
    world = DatabaseWorld(
        Scenario(seed=seed, groups=("replicas",), settle=8 * SECOND, faults=faults)
    )
    assert world.run().violations == ()
    assert (world.site.ledger.promotions, world.site.resumptions) == (2, 1)


def demote_while_restart_hangs() -> None:
    run = started()
    primary = member(run, "n1")
    primary.restart()
    while not isinstance(primary.action, Start):
        run.tick()
    run.hang_disk("n1")
    primary.run_as_replica()
    run.wait(6)
    run.heal()
    assert run.recover() == ""


def fail_over_with_log_of_lagging_member() -> None:
    run = lagging("n3")
    run.cut("log", "n1", "n2")
    assert commits_during(run, 1)
    run.switch_off("n1")
    run.promote("n2")
    assert commits_during(run, 2)
    assert summary(run, "n2").members[2].backlog
    run.heal()
    assert run.recover() == ""


def fail_over_after_partial_record() -> None:
    run = lagging("n3")
    replica = run.site.servers["n3"]
    while replica.data and replica.received == len(replica.data.log):
        run.tick()
    run.switch_off("n1")
    run.promote("n2")
    run.wait(2)
    run.heal()
    assert run.recover() == ""


def fail_over_while_lagging_member_receives() -> None:
    run = lagging("n3")
    run.site.servers["n3"].reloads = False
    for name in ("n2", "n3"):
        run.cut("reports", name, "n1")
    run.promote("n2")
    run.wait(10)


def test_lagging_member_is_reported_and_ranks_lower_for_a_while() -> None:
    run = lagging("n2")
    slow, current = member(run, "n2"), member(run, "n3")
    assert scoring.score(slow, run.now).value < 0 < scoring.score(current, run.now).value
    assert [each.node for each in summary(run, "n1").members if each.problem] == ["n2"]
    run.heal()
    run.wait(10)
    assert not any(each.problem for each in summary(run, "n1").members)
    assert 0 < scoring.score(slow, run.now).value < scoring.score(current, run.now).value
    run.wait(60)
    assert scoring.score(slow, run.now) == scoring.score(current, run.now)


def test_lagging_candidate_gives_way_to_a_current_member() -> None:
    run = lagging("n2")
    run.switch_off("n1")
    run.promote("n2")
    run.wait(1)
    assert member(run, "n2").failure
    assert (
        scoring.score(member(run, "n2"), run.now).value
        < 0
        < scoring.score(member(run, "n3"), run.now).value
    )


def test_only_replica_reports_progress_while_it_replays() -> None:
    run = lagging("n2", WITNESSED)
    run.switch_off("n1")
    run.promote("n2")
    for replays in (True, False, True):
        run.site.servers["n2"].replays, before = replays, member(run, "n2").recovery.progress
        run.wait(10)
        assert (member(run, "n2").recovery.progress > before) is replays
        assert not summary(run, "n3").obstacle
    assert commits_during(run, 90)


def test_strict_mode_does_not_commit_without_the_lagging_replica() -> None:
    run = lagging("n3", replace(THREE, mode=CommitMode.STRICT))
    assert [each.node for each in summary(run, "n1").members if "commits" in each.problem] == ["n3"]
    run.switch_off("n1")
    run.promote("n2")
    assert commits_during(run, 10) == 0
    assert "replay" in member(run, "n2").problem(run.now)
    assert member(run, "n2").is_primary


def absent_member_is_forced_after_a_restore() -> None:
    run = started()
    backup = run.site.snapshot("n1").data
    run.wait(3)
    run.switch_off("n3")
    assert run.restore_backup("n1", backup) == ""
    run.wait(10)
    assert member(run, "n1").is_primary
    assert member(run, "n2").state() is State.STREAMING
    run.heal()
    run.switch_off("n1")
    run.wait(3)
    member(run, "n3").accept_loss(run.now)
    run.promote("n3")
    run.wait(10)
    assert not member(run, "n3").is_primary
    run.heal()
    assert run.recover() == ""


def test_restore_needs_no_intact_member() -> None:
    run = started()
    backup = run.site.snapshot("n1").data
    for each in run.site.servers.values():
        each.kill()
        each.data = None
    run.wait(5)
    assert run.restore_backup("n2", backup) == ""
    assert run.recover() == ""


def test_restore_is_refused_beside_a_primary_and_without_the_voters() -> None:
    run = started()
    backup = run.site.snapshot("n1").data
    assert run.restore_backup("n2", backup)
    run.switch_off("n2")
    run.switch_off("n3")
    run.wait(3)
    assert run.restore_backup("n1", backup)
    assert member(run, "n1").is_primary


def converting() -> Adversary:
    run = started()
    run.wait(3)
    assert member(run, "n2").upgrade(run.now)
    assert not member(run, "n1").upgrade(run.now)
    while not isinstance(member(run, "n1").action, Convert):
        run.tick()
    run.site.nodes["n1"].busy_ticks = 20
    return run


def test_upgrade_keeps_every_commit_and_replaces_the_replicas() -> None:
    run = converting()
    before = run.site.servers["n1"].observe().system
    run.wait(5)
    assert run.recover() == ""
    assert before not in {each.observe().system for each in run.site.servers.values()}


@pytest.mark.parametrize("end", ["cancellation", "error", "power cut"])
def test_interrupted_upgrade_leaves_the_former_data_and_needs_no_copy(end: str) -> None:
    run = converting()
    before = run.site.servers["n1"].observe().system
    copies(run, "n2")
    if end == "cancellation":
        member(run, "n1").abandon_upgrade()
    elif end == "error":
        run.site.servers["n1"].repair_error = "pg_upgrade has failed"
    else:
        run.switch_off("n1")
        run.promote("n2")
    run.wait(8)
    assert commits_during(run, 3)
    run.heal()
    assert run.recover() == ""
    assert {each.observe().system for each in run.site.servers.values()} == {before}
    assert not copies(run, "n2")


def test_upgrade_is_refused_while_only_the_primary_has_the_commits() -> None:
    run = started()
    run.site.servers["n1"].refuses_streaming = True
    run.wait(15)
    assert member(run, "n1").upgrade(run.now)


def lose_upgraded_primary_beside_former_data(*, is_alone: bool) -> None:
    """No replica can copy. With `is_alone`, they are stopped, so that the primary commits."""
    run = converting()
    replicas = ("n2", "n3")
    for name in replicas:
        run.site.servers[name].repair_error = "the disk is full"
    run.wait(5)
    for name in replicas if is_alone else ():
        member(run, name).stop()
    run.wait(10)
    run.switch_off("n1")
    for name in replicas:
        member(run, name).run_as_replica()
    run.wait(3)
    assert try_promotion(run, "n2") is not is_alone


def restart_in_maintenance(run: Adversary, *names: str) -> None:
    for name in names:
        run.site.start_worker(name).paused = True


def monitor(run: Adversary, name: str, *, active: bool = True) -> actions.Result | None:
    effect = RunService(
        run=1,
        group="g",
        service="db",
        action=ServiceAction.MONITOR,
        epoch=1,
        timeout=20 * SECOND,
        active=active,
    )
    return actions.poll(member(run, name), effect, run.now)


def find_replaced_primary_in_maintenance() -> None:
    run = started()
    isolate(run, "n1")
    run.promote("n2")
    for _ in range(2):  # Only the second worker starts with the new ballot.
        restart_in_maintenance(run, "n1")
        assert commits_during(run, 10)
        run.heal()
        run.wait(4)
        if member(run, "n1").state() is State.PRIMARY:
            raise Violation("two primaries", "n1 reports as the primary of n2's ballot")


def lose_witness_beside_superseded_candidate() -> Adversary:
    """n2 has written a record, n1 has since committed alone, and the empty n3 reaches only n2."""
    run = started(WITNESSED)
    separate(run, "n1", "n2")
    run.promote("n2")
    while member(run, "n3").stored.promised != member(run, "n2").stored.promised:
        run.tick()
    run.cut("reports", "n2", "n3")
    run.wait(1)
    record = member(run, "n2").stored.sync_set
    assert record is not None and record.primary == "n2" and not member(run, "n2").is_primary
    isolate(run, "n2")
    run.promote("n1")
    assert commits_during(run, 8)
    run.site.lose_state("n3")
    run.heal()
    isolate(run, "n1")
    run.wait(5)
    return run


def lose_member_beside_replaced_primary() -> Adversary:
    """n3 has replaced n1, which still runs. n2 forgets that, and reaches only n1."""
    run = started()
    isolate(run, "n1")
    run.promote("n3")
    assert commits_during(run, 5)
    run.site.lose_state("n2")
    run.heal()
    isolate(run, "n3")
    run.wait(10)
    return run


def configure(run: Adversary, policy: Policy) -> None:
    run.site.policy = policy
    for node in run.site.nodes.values():
        if node.member is not None:
            node.member.local.policy = policy


def lose_witness_beside_record_without_it() -> None:
    """n4 was stopped before n3 became a voter. The empty n3 reaches it and the outdated n2."""
    run = started(replace(WITNESSED, voters=("n1", "n2", "n3", "n4")))
    configure(run, replace(WITNESSED, voters=("n1", "n2", "n4")))
    run.wait(2)
    isolate(run, "n4")
    configure(run, WITNESSED)
    run.wait(2)
    isolate(run, "n2")
    assert commits_during(run, 10)
    run.site.lose_state("n3")
    run.heal()
    isolate(run, "n1")
    isolate(run, "n2")
    run.wait(1)
    run.heal()
    isolate(run, "n1")
    run.promote("n2")
    run.wait(5)


@pytest.mark.parametrize("returns", [True, False])
def test_candidate_waits_for_a_voter_that_the_empty_witness_cannot_reach(returns: bool) -> None:
    run = lose_witness_beside_superseded_candidate()
    assert "n3" in summary(run, "n2").obstacle.partition(";")[2]
    assert (summary(run, "n2").newest, summary(run, "n2").all_compared) == ("n2", False)
    if not returns:
        run.switch_off("n1")
        assert member(run, "n2").accept_loss(run.now) is None
        run.site.ledger.acknowledged.clear()
        run.promote("n2")
        assert commits_during(run, 5)
        record = member(run, "n3").stored.sync_set
        assert record is not None and set(record.voters) == {"n2", "n3"}
    run.heal()
    assert run.recover() == ""


def test_empty_member_names_the_voter_for_which_it_waits() -> None:
    run = lose_member_beside_replaced_primary()
    assert "n3" in summary(run, "n1").members[1].problem
    run.heal()
    assert run.recover() == ""
    assert not member(run, "n2").problem(run.now)


@pytest.mark.parametrize("absent", ["node", "link"])
def test_setup_does_not_need_the_witness(absent: str) -> None:
    run = Adversary(1, WITNESSED)
    separate(run, "n3", *(("n1", "n2") if absent == "node" else ("n2",)))
    run.wait(3)
    run.promote("n1")
    assert commits_during(run, 10)
    run.heal()
    assert run.recover() == ""
    run.switch_off("n1")
    run.promote("n2")
    assert commits_during(run, 2)


def test_failover_succeeds_when_the_empty_voters_reach_all_others() -> None:
    """They learn the candidate's ballot before they have a record."""
    run = started(WITNESSED)
    run.site.lose_state("n3")
    run.site.lose_state("n1")
    run.promote("n2")
    assert commits_during(run, 3)
    assert run.recover() == ""


@pytest.mark.parametrize("is_removed", [False, True])
def test_member_is_added_while_a_voter_is_down(is_removed: bool) -> None:
    nodes = ("n1", "n2", "n3", "n4")
    run = started(Policy(members=nodes, voters=nodes))
    configure(run, THREE)
    run.switch_off("n4")
    run.wait(8)
    run.site.lose_state("n4")
    run.heal()
    run.site.servers["n4"].data = None
    run.switch_off("n2")
    nodes = ("n1", "n3", "n4") if is_removed else nodes
    configure(run, Policy(members=nodes, voters=nodes))
    run.wait(10)
    record = member(run, "n4").stored.sync_set
    assert record is not None
    assert (set(record.members), set(record.voters)) == ({"n1", "n3", "n4"}, set(nodes))


SCENARIOS: dict[str, Callable[[], object]] = {
    "first-record-from-candidate": lose_witness_beside_superseded_candidate,
    "first-record-from-minority": lose_witness_beside_record_without_it,
    "followed-without-record": lose_member_beside_replaced_primary,
    "superseded-primary-found": find_replaced_primary_in_maintenance,
    "replaced-data-counted": absent_member_is_forced_after_a_restore,
    "positions-kept-after-restore": absent_member_is_forced_after_a_restore,
    "commit-before-copy": lambda: lose_upgraded_primary_beside_former_data(is_alone=False),
    "former-data-returns-late": lambda: lose_upgraded_primary_beside_former_data(is_alone=True),
    "resumed-on-earlier-reports": grant_to_replaced_primary,
    "resumed-without-majority": grant_to_replaced_primary,
    "resumed-without-grant": lambda: test_suspended_primary_resumes_with_its_sync_set(False),
    "suspension-unbounded": replace_suspended_primary,
    "asynchronous-primary-suspended": lambda: replace_suspended_primary(CommitMode.ASYNCHRONOUS),
    "sync-set-shrunk-while-suspended": replace_suspended_primary,
    "backlog-ignored": fail_over_with_log_of_lagging_member,
    "partial-record-reported": fail_over_after_partial_record,
    "end-read-while-receiving": fail_over_while_lagging_member_receives,
    "own-position-forgotten": promote_restored_replica,
    "positions-of-peers-forgotten": lambda: test_restored_machine_is_not_promoted("n2", "n1", True),
    "positions-of-replicas-ignored": promote_with_restored_machine,
    "starting-members-not-awaited": promote_restored_machine_while_replicas_start,
    "flushed-positions-forgotten": promote_restored_replica_that_had_not_replayed,
    "restarted-replica-trusted": promote_recent_snapshot_while_the_primary_starts,
    "intact-copy-rewound": rejoin_restored_machine,
    "partial-record-remembered": cut_power_during_a_write,
    "detach-forgotten-at-restart": restart_detached_member,
    "offset-compared-without-epoch": promote_longer_abandoned_branch,
    "superseded-primary-believed": fail_over_while_superseded_primary_reports,
    "kill-trusted-during-start": demote_while_restart_hangs,
    "barrier-skipped": lose_primary_while_replica_joins,
    "interrupted-rewind-trusted": cut_power_during_rewind,
    "copied-without-diagnosis": refuse_streaming_for_a_while,
    "sync-set-read-from-minority": promote_replica_that_missed_a_change,
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario_is_safe_only_without_its_mutant(name: str) -> None:
    SCENARIOS[name]()
    with ExitStack() as stack, pytest.raises(Violation):
        MUTANTS[name](stack)
        SCENARIOS[name]()


FIRST_SEEDS = {
    "position-read-before-detach": 99,
    "sync-set-used-before-commit": 2,
    "ambiguous-timeline-rewound": 3,
}
"""A seed that has detected the mutant. The search begins there, which only saves time."""


@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", [name for name in MUTANTS if name not in SCENARIOS])
def test_adversary_detects_mutant(name: str) -> None:
    first = FIRST_SEEDS.get(name, 0)
    with ExitStack() as stack:
        MUTANTS[name](stack)
        assert any(Adversary(seed).run()[0] in UNSAFE for seed in range(first, first + 100))


def test_driver_learns_of_a_shared_timeline_number(monkeypatch: pytest.MonkeyPatch) -> None:
    def rebuild(self: Follower, now: int) -> object:
        actions.append(action := original(self, now))
        return action

    actions, original = [], Follower.rebuild
    monkeypatch.setattr(Follower, "rebuild", rebuild)
    first = FIRST_SEEDS["ambiguous-timeline-rewound"]
    for seed in range(first, first + 100):
        Adversary(seed).run()
        if any(getattr(each, "is_ambiguous", False) for each in actions):
            return
    pytest.fail("no copy has named the shared timeline")


@pytest.mark.parametrize("seed", [*range(10), 12, 65, 72, 88, 174])
def test_adversary_causes_no_loss_and_the_database_recovers(seed: int) -> None:
    assert Adversary(seed).run() == ("", "")


@pytest.mark.parametrize("seed", range(3))
def test_database_survives_random_faults_under_the_engine(seed: int) -> None:
    world = DatabaseWorld(database_scenario(seed))
    assert world.run().violations == ()


@pytest.mark.parametrize("chosen", ["n1", "n2"])
@pytest.mark.parametrize("accepted_at", [70, 76])
def test_any_restored_member_can_be_chosen_while_the_holder_retries(
    chosen: str, accepted_at: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cuts = tuple(
        Fault(at=18 * SECOND, kind="power_off", target=name, duration=3 * SECOND)
        for name in THREE.members
    )
    world = DatabaseWorld(Scenario(seed=1, groups=("replicas",), faults=cuts))
    site, score = world.site, scoring.score
    snapshots: list[Snapshot] = []
    actions: list[object] = []

    def late_score(own: Member, now: int) -> Score:
        """n1 becomes the holder before its score shows the loss."""
        is_late = own.local.node == "n1" and own.stored.promised == snapshots[0].stored.promised
        return Score(100) if is_late else score(own, now)

    def restore() -> None:
        for snapshot in snapshots:
            site.restore(snapshot)
        site.ledger.acknowledged.clear()
        monkeypatch.setattr(scoring, "score", late_score)
        monkeypatch.setattr(site.servers["n1"], "begin", actions.append)

    def accept() -> None:
        found = site.nodes[chosen].member
        assert found is not None
        assert found.stored.promised.attempt > 2
        assert actions.count(Start()) == 1
        assert not site.ledger.acknowledged
        assert found.accept_loss(world.now) is None

    world.scheduler.after(14 * SECOND, lambda: snapshots.extend(map(site.snapshot, site.nodes)))
    world.scheduler.after(19 * SECOND, restore)
    world.scheduler.after(accepted_at * SECOND, accept)
    assert world.run().violations == ()
    assert world.now > accepted_at * SECOND
    assert site.servers[chosen].primary


def violations_with_frozen_holder(mode: CommitMode, stop_within: int) -> list[str]:
    """The holder's agent freezes and its node is isolated, so only the deadman can act."""
    faults = (
        Fault(at=12 * SECOND, kind="stall_agent", target="holder", duration=6 * SECOND),
        Fault(at=12 * SECOND, kind="isolate", target="holder", duration=6 * SECOND),
    )
    scenario = Scenario(seed=1, groups=("replicas",), faults=faults, ensemble_inside=False)
    world = DatabaseWorld(scenario, mode, stop_within)
    world.site.ledger.tolerates_loss = mode is CommitMode.ASYNCHRONOUS
    kinds = [violation.kind for violation in world.run().violations]
    assert world.site.ledger.promotions >= 2
    return kinds


def test_successor_need_not_wait_in_synchronous_mode() -> None:
    assert violations_with_frozen_holder(CommitMode.SYNCHRONOUS, 0) == []


def test_successor_must_wait_in_asynchronous_mode() -> None:
    assert violations_with_frozen_holder(CommitMode.ASYNCHRONOUS, 0) == ["two primaries"]
    assert violations_with_frozen_holder(CommitMode.ASYNCHRONOUS, SECOND) == []


@pytest.mark.parametrize("seed", range(3, 6))
def test_former_primary_that_resumes_causes_no_second_move(seed: int) -> None:
    stall = Fault(at=12 * SECOND, kind="stall_agent", target="holder", duration=SECOND)
    world = DatabaseWorld(Scenario(seed=seed, groups=("replicas",), faults=(stall,)))
    assert world.run().violations == ()
    assert world.site.ledger.promotions == 2


def test_operator_lets_a_primary_continue_without_the_other_voters() -> None:
    run = started()
    run.switch_off("n2")
    run.switch_off("n3")
    run.wait(10)
    assert commits_during(run, 1) == 0
    assert member(run, "n1").accept_loss(run.now) is None
    run.promote("n1")
    assert commits_during(run, 5)
    run.heal()
    assert run.recover() == ""


def test_last_member_commits_alone_without_waiting_for_the_failed_primary() -> None:
    run = started(WITNESSED)
    run.switch_off("n1")
    run.promote("n2")
    assert commits_during(run, 2)


@pytest.mark.parametrize("policy", [THREE, WITNESSED])
def test_workers_that_start_in_maintenance_maintain_the_sync_set(policy: Policy) -> None:
    run = started(policy)
    restart_in_maintenance(run, *run.site.nodes)
    run.wait(8)
    assert run.site.obstacle() == ""
    for name in policy.members[1:]:
        run.cut("log", "n1", name)
    run.wait(8)
    assert commits_during(run, 1)
    run.heal()
    run.wait(8)
    assert run.site.obstacle() == ""
    run.switch_off("n1")
    for name in ("n2", "n3"):
        run.site.kill_worker(name)
    run.wait(1)
    run.promote("n2")
    assert commits_during(run, 8)


@pytest.mark.parametrize("is_holder", [True, False])
def test_primary_found_in_maintenance_keeps_its_role_only_on_the_holder(is_holder: bool) -> None:
    run = started()
    restart_in_maintenance(run, "n1")
    run.wait(2)
    assert not member(run, "n1").admits_clients  # It may have been suspended.
    member(run, "n1").paused = False
    monitor(run, "n1", active=is_holder)
    run.wait(2)
    assert run.site.servers["n1"].primary is member(run, "n1").is_serving is is_holder


@pytest.mark.parametrize("upgraded", [("n1",), ("n1", "n2")])
def test_upgraded_primary_changes_the_sync_set_only_with_a_majority(
    upgraded: tuple[str, ...],
) -> None:
    run = started()
    for old in run.site.nodes.keys() - upgraded:
        member(run, old).paused = True
        for new in upgraded:
            run.cut("reports", old, new)
            run.cut("reports", new, old)
    restart_in_maintenance(run, *upgraded)
    assert all(commits_during(run, 1) for _ in range(10))
    record = member(run, "n1").stored.sync_set
    assert record and record.members == (upgraded if len(upgraded) > 1 else THREE.members)


@pytest.mark.parametrize(
    ("policy", "waits"),
    [(WITNESSED, False), (replace(WITNESSED, mode=CommitMode.STRICT), True), (THREE, True)],
)
def test_commits_continue_when_the_only_replica_is_stopped(policy: Policy, waits: bool) -> None:
    run = started(policy)
    for name in policy.members[1:]:
        member(run, name).stop()
    run.wait(1)
    assert bool(commits_during(run, 1)) is not waits
    for name in policy.members[1:]:
        member(run, name).run_as_replica()
    assert run.recover() == ""


def test_time_with_hung_disks_does_not_count_against_a_silent_primary(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = started()
    silent = replace(run.site.servers["n1"].observe(), ready=False, ignores_connections=True)
    monkeypatch.setattr(run.site.servers["n1"], "observe", lambda: silent)
    run.wait(1)
    for name in THREE.members:
        run.hang_disk(name)
    run.wait(30)
    run.heal()
    run.wait(8)
    assert monitor(run, "n1") is None
    run.wait(3)
    assert (result := monitor(run, "n1")) and not result.ok


@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "stopped"])
def test_refused_connections_do_not_count_against_the_next_server(
    monkeypatch: pytest.MonkeyPatch, is_killed: bool
) -> None:
    run = started()
    silent = replace(run.site.servers["n2"].observe(), ready=False, ignores_connections=True)
    monkeypatch.setattr(run.site.servers["n2"], "observe", lambda: silent)
    run.wait(12)
    assert (result := monitor(run, "n2", active=False)) and not result.ok
    if is_killed:
        member(run, "n2").killed()
    else:
        member(run, "n2").local.observe_stopped()
    assert (result := monitor(run, "n2", active=False)) and result.ok


def test_sync_set_is_maintained_in_maintenance() -> None:
    run = started(WITNESSED)
    for name in run.site.nodes:
        member(run, name).paused = True
    run.site.servers["n2"].kill()
    run.wait(8)
    assert commits_during(run, 2)
    assert not run.site.servers["n2"].running


@pytest.mark.parametrize(
    ("policy", "waits"),
    [(THREE, True), (replace(WITNESSED, mode=CommitMode.STRICT), True), (WITNESSED, False)],
)
def test_primary_reports_that_commits_wait(policy: Policy, waits: bool) -> None:
    run = started(policy)
    for name in policy.members[1:]:
        run.switch_off(name)
    problems = set()
    for _ in range(20):
        run.wait(0.5)
        problems.add(member(run, "n1").problem(run.now))
    assert any(problems) is waits
    assert scoring.score(member(run, "n1"), run.now).value > 0
    run.heal()
    assert run.recover() == ""
    assert not member(run, "n1").problem(run.now)


@pytest.mark.parametrize("policy", [THREE, WITNESSED])
def test_voter_that_lost_its_state_does_not_confirm_an_outdated_sync_set(policy: Policy) -> None:
    run = started(policy)
    isolate(run, "n2")
    run.wait(10)
    run.switch_off("n3")
    run.site.nodes["n3"].disk = Stored()
    run.heal()
    run.switch_off("n1")
    run.wait(3)
    assert scoring.score(member(run, "n2"), run.now).value < 0
    run.promote("n2")
    assert commits_during(run, 10) == 0
    run.heal()
    assert run.recover() == ""
    assert member(run, "n3").stored.sync_set is not None


def test_cold_start_succeeds_although_no_replica_opens() -> None:
    run = started()
    run.cut("log", "n1", "n3")
    run.wait(1)
    for name, each in run.site.servers.items():
        run.site.power_off(name)
        assert each.data is not None
        each.data.opens_at = len(run.site.servers["n1"].data.log) + 1  # type: ignore[union-attr]
    run.heal()
    assert run.recover() == ""


@pytest.mark.parametrize("is_promoted", [True, False], ids=["promoted", "same-timeline"])
def test_data_of_a_replica_that_was_opened_by_hand_is_kept(is_promoted: bool) -> None:
    run = started()
    run.switch_off("n1")
    run.switch_off("n2")
    data = run.site.servers["n2"].data
    assert data is not None
    data.timeline += is_promoted
    data.is_unmarked = not is_promoted
    data.log += [run.site.ledger.new_record(data.timeline) for _ in range(50)]
    run.heal()
    run.wait(4)
    run.promote("n1")
    actions = set()
    for _ in range(400):
        run.tick()
        actions.add(member(run, "n2").action)
    assert Install(keep=True) in actions
    assert run.recover() == ""


def test_failover_does_not_depend_on_an_impaired_replica() -> None:
    run = started()
    run.site.servers["n3"].problem = "the configuration files are invalid"
    run.wait(2)
    assert scoring.score(member(run, "n3"), run.now).value < 0
    run.site.servers["n3"].finish = lambda action: "the files are invalid"  # type: ignore[method-assign]
    run.switch_off("n1")
    run.promote("n2")
    assert commits_during(run, 5)


def test_only_replica_stays_in_the_sync_set_although_it_is_impaired() -> None:
    run = started(WITNESSED)
    run.site.servers["n2"].problem = "the configuration files are invalid"
    run.wait(10)
    assert summary(run, "n1").members[1].in_sync_set


def test_data_that_adoption_would_damage_is_left_alone() -> None:
    run = Adversary(1, THREE)
    existing = run.site.servers["n3"]
    existing.data = server.Data("old", [server.Record(1, -number) for number in range(5)])
    existing.adoption_problem = "an unlogged table has rows"
    run.wait(10)
    assert not existing.running
    assert all(scoring.score(member(run, name), run.now).value < 0 for name in THREE.members)
    existing.adoption_problem = ""
    assert run.recover() == ""
    assert existing.observe().system == "old"


def test_remote_replica_is_promoted_only_by_an_operator() -> None:
    run = started(REMOTE)
    run.switch_off("n1")
    run.wait(3)
    remote = member(run, "n4")
    remote.promote(9, run.now)
    assert commits_during(run, 4) == 0
    assert remote.accept_loss(run.now) is None
    remote.promote(9, run.now)
    assert commits_during(run, 8)


def test_promotion_cancels_a_requested_copy() -> None:
    run = started()
    assert member(run, "n2").reinitialize(run.now) is None
    run.switch_off("n1")
    run.promote("n2")
    assert commits_during(run, 5)
    assert not member(run, "n2").is_reinitializing


def test_stop_during_a_start_waits_for_the_server() -> None:
    replica = Member("n1", THREE, Stored())
    replica.run_as_replica()
    assert replica.decide(PromotionObservation(system="1"), 0) == Start()
    replica.stop()
    replica.completed(None, 0)
    assert not replica.is_stopped
    assert isinstance(replica.decide(PromotionObservation(system="1", running=True), 0), Stop)
    replica.completed(None, 0)
    assert replica.is_stopped


def test_primary_stopped_in_maintenance_fails_alike_after_a_worker_restart() -> None:
    def failure(*restarted: str) -> str | None:
        run = started()
        member(run, "n1").paused = True
        restart_in_maintenance(run, *restarted)
        run.wait(2)
        run.site.servers["n1"].kill()
        run.wait(2)
        member(run, "n1").paused = False
        monitor(run, "n1")
        run.wait(1)
        return member(run, "n1").failure

    assert failure("n1") == failure() is not None
