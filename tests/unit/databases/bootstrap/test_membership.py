"""Tests the decisions of the members of a self-electing database, without servers."""

from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from hamgr.databases.bootstrap import membership, transactions
from hamgr.databases.bootstrap.data_record import Comparison, DataPosition, DataRecord, RecordKeeper
from hamgr.databases.bootstrap.membership import (
    Action,
    BootstrapObservation,
    BootstrapReport,
    SelfElectingMember,
    ServerPhase,
)
from hamgr.databases.mongodb.server import SET_DATA
from hamgr.model.types import SECOND
from tests.simulator.following.membership import NODES, Model, Violation
from tests.unit.databases.promotion.member_reports import choice, member, report

pytestmark = pytest.mark.quick


NUMBERS = st.sets(st.tuples(st.sampled_from(["a", "b", "a:tag"]), st.integers(1, 12)))


@given(NUMBERS, NUMBERS)
def test_transaction_sets_behave_like_sets(first, second):
    def text(numbers):
        return transactions.union(f"{source}:{number}" for source, number in numbers)

    assert transactions.subtract(text(first), text(second)) == text(first - second)
    assert transactions.union((text(first), text(second))) == text(first | second)


def test_reads_the_servers_notation():
    assert transactions.subtract("A:1-5:9:tag:1-2,\nb:3", "a:2-4,a:tag:1") == "a:1:5:9,a:tag:2,b:3"


def test_member_with_all_transactions_is_the_founder():
    reports = report("n1", has="g:1-5"), report("n2", has="g:1-7"), report("n3", has="g:1-7")
    assert choice(*reports).founder == "n2"


@pytest.mark.parametrize(
    "third", [(), (report("n3", ServerPhase.STOPPED),), (report("n3", has="other:1"),)]
)
def test_missing_or_diverged_member_needs_an_operator(third):
    result = choice(report("n1", has="g:1-5"), report("n2", has="g:1-5"), *third)
    assert (result.step, result.founder, result.needs_operator) == (None, None, True)


@pytest.mark.parametrize(
    ("has", "action"), [("", Action.COPY), ("g:1-3", Action.JOIN), ("g:1-3,own:1", None)]
)
def test_member_joins_unless_it_has_errant_transactions(has, action):
    result = choice(report("n1", has=has), report("n2", ServerPhase.PRIMARY, "g:1-9"))
    assert (result.step and result.step.action) == action
    assert ("own:1" in (result.problem or "")) == (action is None)


@pytest.mark.parametrize(
    ("stored", "running", "joins"),
    [("other", "own", False), ("own", "own", True), ("", "own", True), ("own", "", True)],
)
def test_mongodb_member_of_another_replica_set_does_not_join(stored, running, joins):
    own = report("n1", has=SET_DATA, system=stored)
    result = choice(own, report("n2", ServerPhase.PRIMARY, SET_DATA, system=running))
    assert (result.step is not None, result.problem is None) == (joins, joins)


def test_operator_lets_the_running_members_bootstrap():
    first, second = member(report("n1", has="g:1-5")), member(report("n2", has="g:1-6"))

    def exchange():
        first.receive(second.report, 0)
        second.receive(first.report, 0)
        return first.decide(0), second.decide(0)

    assert {exchange() for _ in range(4)} == {(None, None)}
    assert membership.summarize(first, {}, 0).newest == "n2"
    assert not second.accept_loss(0)
    steps = [exchange() for _ in range(4)]
    assert [(a, b.action) for a, b in steps if a or b] == [(None, Action.BOOTSTRAP)]


def test_loss_cannot_be_accepted_while_a_group_runs():
    waiting = member(report("n1", has="own:1"), report("n2", ServerPhase.PRIMARY, "g:1"))
    waiting.decide(0)
    assert waiting.accept_loss(0)


def test_reinit_needs_another_primary_and_stops_the_server_first():
    assert member(report("n1", has="own:1")).reinitialize(0)
    replica = member(report("n1", has="own:1"), report("n2", ServerPhase.PRIMARY, "g:1"))
    assert not replica.reinitialize(0)
    for action in (Action.STOP, Action.SET_ASIDE, Action.START):
        assert replica.decide(0).action is action
        replica.completed(None, BootstrapObservation(phase=ServerPhase.STOPPED), 0)


def test_maintenance_prevents_every_action():
    paused = member(report("n1", ServerPhase.STOPPED))
    paused.paused = True
    assert paused.decide(0) is None


def test_primary_of_a_smaller_group_is_ineligible():
    peers = (report(node, ServerPhase.REPLICA, "g:1", system="g") for node in ("n2", "n3"))
    assert member(report("n1", ServerPhase.PRIMARY, "h:1", system="h"), *peers).score(0)[0] < 0


@pytest.mark.parametrize("is_peer_full", [False, True])
def test_primary_with_a_full_disk_stops_only_for_a_peer_with_room(is_peer_full):
    peer = report("n2", ServerPhase.REPLICA, is_disk_full=is_peer_full)
    step = member(report("n1", ServerPhase.PRIMARY, is_disk_full=True), peer).decide(0)
    assert (step and step.action) == (None if is_peer_full else Action.STOP)


@pytest.mark.parametrize("third", [ServerPhase.REPLICA, ServerPhase.STOPPED])
def test_replica_with_a_full_disk_is_ineligible_and_stops_unless_the_majority_needs_it(third):
    peers = report("n2", ServerPhase.PRIMARY), report("n3", third)
    replica = member(report("n1", ServerPhase.REPLICA, is_disk_full=True), *peers)
    assert replica.score(0)[0] < 0
    assert (replica.decide(0) is not None) == (third is ServerPhase.REPLICA)


@pytest.mark.parametrize(("own", "others"), [("", "g"), ("g", "")])
def test_unknown_group_is_not_another_group(own, others):
    peers = (report(node, ServerPhase.REPLICA, "g:1", system=others) for node in ("n2", "n3"))
    assert member(report("n1", ServerPhase.PRIMARY, "g:1", system=own), *peers).score(0) == (
        1,
        None,
    )


def test_primary_of_the_wrong_group_can_be_reinitialized():
    other = report("n2", ServerPhase.PRIMARY, "g:1", system="g")
    assert not member(report("n1", ServerPhase.PRIMARY, "h:1", system="h"), other).reinitialize(0)


def test_server_that_exits_after_each_start_is_restarted_ever_more_slowly():
    failing, starts = member(report("n1", ServerPhase.STOPPED)), []
    for second in range(30):
        if failing.decide(second * SECOND):
            starts.append(second)
            failing.completed(None, BootstrapObservation(), second * SECOND)
            failing.observe(BootstrapObservation(phase=ServerPhase.STOPPED))
    assert starts == [0, 1, 3, 7, 15]


def test_cause_of_an_exit_is_shown_until_the_server_answers():
    failing = member(report("n1", ServerPhase.STOPPED, problem="bad option"))
    failing.observe(BootstrapObservation(problem="no connection"))
    assert "bad option" in failing.report.server.problem
    failing.observe(BootstrapObservation(phase=ServerPhase.OUTSIDE))
    failing.observe(BootstrapObservation())
    assert not failing.report.server.problem


def test_running_server_is_left_alone_until_the_agent_wants_it():
    new = SelfElectingMember("n1", NODES, "run", 0)
    new.observe(BootstrapObservation(phase=ServerPhase.FAILED))
    assert new.decide(60 * SECOND) is None


def test_restart_interrupts_a_copy():
    empty = member(report("n1"), report("n2", ServerPhase.PRIMARY, "g:1"))
    assert empty.decide(0).action is Action.COPY and not empty.must_interrupt
    empty.operation = Action.STOP
    assert empty.must_interrupt


def test_join_is_abandoned_when_the_group_has_dissolved():
    joining = member(
        report("n1", has="g:1"), report("n2", ServerPhase.PRIMARY, "g:1"), report("n3")
    )
    assert joining.decide(0).action is Action.JOIN
    assert not (joining.decide(0) or joining.must_interrupt)
    joining.receive(report("n2", has="g:1"), 0)
    assert joining.decide(0) is None and joining.must_interrupt
    joining.completed("interrupted", BootstrapObservation(), 0)
    assert joining.decide(0).action is Action.STOP


@pytest.mark.parametrize(
    ("phase", "is_wanted", "may_write"),
    [
        (ServerPhase.RECOVERING, True, False),
        (ServerPhase.STOPPED, True, False),
        (ServerPhase.REPLICA, True, True),
        (ServerPhase.STOPPED, False, True),
    ],
)
def test_restored_founder_may_write_after_a_copy_or_if_none_is_coming(phase, is_wanted, may_write):
    """The worker has just started, and gets the first report after three seconds."""
    founder = SelfElectingMember("n1", ("n1", "n2", "n3"), "run", 0)
    restored = report("n1", ServerPhase.REPLICA, "g:1-3").server
    founder.observe(replace(restored, awaits_copy=True))
    is_eligible = []
    for now in range(0, 60 * SECOND, SECOND):
        if now >= 3 * SECOND:
            founder.receive(replace(report("n2", phase), is_wanted=is_wanted), now)
        founder.decide(now)
        if founder.may_end_wait:
            founder.observe(restored)
        is_eligible.append(founder.score(now)[0] >= 0)
    assert not any(is_eligible[:3])
    assert is_eligible[3] == (phase is ServerPhase.REPLICA)
    assert is_eligible[-1] == may_write


@pytest.mark.parametrize("founder_waits", [True, False])
def test_first_copy_leaves_the_role_to_the_founder_for_a_short_time(founder_waits):
    copy = SelfElectingMember("n2", ("n1", "n2", "n3"), "run", 0)
    founder = report("n1", ServerPhase.REPLICA, "g:1-3")
    founder = replace(founder, server=replace(founder.server, awaits_copy=founder_waits))
    is_eligible = []
    for second in range(60):
        phase = ServerPhase.RECOVERING if second < 30 else ServerPhase.REPLICA
        copy.observe(report("n2", phase, "g:1-3").server)
        copy.receive(founder, second * SECOND)
        copy.decide(second * SECOND)
        is_eligible.append(copy.score(second * SECOND)[0] >= 0)
    assert is_eligible[30] is not founder_waits
    assert all(is_eligible[40:])


def simulate(seed):
    model = Model(seed)
    model.run(200, faults=True)
    model.run(60, faults=False)
    assert model.working() == list(NODES)
    return model


@pytest.mark.parametrize("seed", range(20))
def test_one_group_with_all_transactions_is_formed_after_any_faults(seed):
    assert simulate(seed).bootstraps


@pytest.mark.parametrize(
    "mutant",
    [
        patch.object(membership, "most_complete", lambda reports: reports[0].node),
        patch.object(SelfElectingMember, "_has_consent", lambda self, peers: True),
    ],
    ids=["first member bootstraps", "consent is not awaited"],
)
def test_mutant_is_detected(mutant):
    # The record would hide the mutant in all but the last moments before a crash.
    without_record = patch.object(RecordKeeper, "advance", lambda self: None)
    with mutant, without_record, pytest.raises(Violation):
        for seed in range(100):
            simulate(seed)


def simulate_restore(seed):
    model = Model(seed)
    model.run(30, faults=False)
    model.restore()
    model.run(40, faults=True)
    model.run(40, faults=False)
    return model


@pytest.mark.parametrize("seed", range(10))
def test_restored_or_empty_members_bootstrap_only_after_an_accepted_loss(seed):
    model = simulate_restore(seed)
    summary = membership.summarize(model.members["n1"], {}, model.now)
    assert summary.all_compared and not model.working()
    model.acknowledged = max(server.executed for server in model.servers.values())
    assert not model.members[summary.newest].accept_loss(model.now)
    for faults in (False, True, False):
        model.run(60, faults=faults)
    assert model.working() == list(NODES)


def receive_without_record(self, peer, now, receive=SelfElectingMember.receive):
    receive(self, replace(peer, record=DataRecord()), now)


@pytest.mark.parametrize(
    "mutant",
    [
        patch.object(RecordKeeper, "advance", lambda self: None),
        patch.object(SelfElectingMember, "receive", receive_without_record),
    ],
    ids=["position is not recorded", "records of peers are ignored"],
)
def test_mutant_of_the_record_is_detected(mutant):
    with mutant, pytest.raises(Violation):
        for seed in range(20):
            simulate_restore(seed)


RECORD = DataRecord(0, DataPosition((5,), "g"))
OTHER = DataPosition((9,), "h")


def test_elected_member_without_the_recorded_data_is_no_primary_until_the_loss_is_accepted():
    elected, seen = (
        member(report("n1"), BootstrapReport(node="w", record=RECORD)),
        BootstrapObservation(phase=ServerPhase.PRIMARY),
    )
    elected.observe(seen, Comparison(RECORD, False, OTHER))
    elected.decide(0)
    assert elected.score(0)[0] < 0 and elected.must_abstain(0)
    assert elected.report.record == RECORD
    assert member(report("n2", has="g:1"), elected.report).reinitialize(0)
    assert not elected.accept_loss(0)
    elected.observe(seen, Comparison(elected.keeper.record, True, OTHER))
    assert elected.score(0)[0] > 0 and not elected.must_abstain(0)


@pytest.mark.parametrize("was_current", [True, False])
def test_lagging_replica_abstains_before_the_primary_is_missed(was_current):
    replica = member(report("n1"), report("n2", ServerPhase.PRIMARY))
    for is_contained in (was_current, False):
        replica.observe(
            BootstrapObservation(phase=ServerPhase.REPLICA), Comparison(RECORD, is_contained)
        )
        replica.decide(0)
    assert bool(replica.must_abstain(0)) != was_current and replica.accept_loss(0)
    assert replica.must_abstain(membership.REPORT_TTL // 2)


def test_started_replica_abstains_before_its_first_comparison():
    replica = member(report("n1", ServerPhase.STOPPED), report("n2", ServerPhase.PRIMARY))
    replica.keeper.recall(RECORD)
    replica.observe(BootstrapObservation(phase=ServerPhase.RECOVERING))
    assert replica.must_abstain(0)


@pytest.mark.parametrize(
    ("phase", "expected"), [(ServerPhase.REPLICA, True), (ServerPhase.PRIMARY, None)]
)
def test_outdated_replica_also_abstains_in_maintenance(phase, expected):
    outdated = member(report("n1"))
    outdated.paused = True
    outdated.observe(BootstrapObservation(phase=phase), Comparison(RECORD, False))
    assert outdated.must_abstain(0) is expected


def test_new_worker_ends_an_abstention_only_after_a_comparison_and_the_peers_reports():
    new, later = SelfElectingMember("n1", NODES, "run", 0), membership.REPORT_TTL
    new.observe(BootstrapObservation(phase=ServerPhase.RECOVERING))
    assert new.must_abstain(later) is None
    new.observe(BootstrapObservation(phase=ServerPhase.REPLICA), Comparison(RECORD, True))
    assert (new.must_abstain(0), new.must_abstain(later)) == (None, False)


@pytest.mark.parametrize("before", [ServerPhase.STOPPED, ServerPhase.PRIMARY])
def test_failed_comparison_matters_only_after_a_start(before):
    primary = member(report("n1", before), BootstrapReport(node="w", record=RECORD))
    primary.observe(BootstrapObservation(phase=ServerPhase.PRIMARY))
    assert (primary.score(0)[0] < 0) == (before is ServerPhase.STOPPED)


@pytest.mark.parametrize("phase", [ServerPhase.OUTSIDE, ServerPhase.PRIMARY])
def test_reinstalled_member_neither_bootstraps_nor_records_before_the_voters_report(phase):
    alone = member(report("n1"))
    alone.members, alone.voters = ("n1",), NODES
    alone.observe(BootstrapObservation(phase=phase), Comparison(DataRecord(), True, OTHER))
    assert alone.decide(0) is None
    alone.receive(BootstrapReport(node="n2", record=RECORD), 0)
    assert alone.decide(0) is None and alone.report.record == RECORD
