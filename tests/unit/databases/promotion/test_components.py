"""Tests the bootstrap without the members that left before the last component (rule M17)."""

from unittest.mock import patch

import pytest

from hamgr.databases.bootstrap import membership
from hamgr.databases.bootstrap.data_record import RecordKeeper
from hamgr.databases.bootstrap.membership import Action, BootstrapObservation, ServerPhase
from hamgr.model.types import SECOND
from tests.simulator.following.galera import GaleraModel
from tests.simulator.following.membership import NODES, Violation
from tests.unit.databases.promotion.member_reports import choice, member, report

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("component", "peer_has", "founder"),
    [
        (("n1", "n2"), "g:1-4", "n1"),
        (("n1",), "", "n1"),
        (("n1", "n3"), "g:1-4", None),
        (("n1", "n2"), "", None),  # The lost data may have had a later component.
        (("n2",), "g:1-4", None),  # The data is a backup of another member.
        ((), "g:1-4", None),
    ],
)
def test_founder_needs_the_members_of_its_last_component(component, peer_has, founder):
    own = report("n1", has="g:1-5", component=component)
    assert choice(own, report("n2", has=peer_has)).founder == founder


def test_member_that_restarts_to_join_is_not_taken_for_absent():
    joining = member(report("n1", has="g:1"), report("n2", ServerPhase.PRIMARY, "g:1-2"))
    assert joining.decide(0).action is Action.JOIN
    joining.observe(BootstrapObservation(phase=ServerPhase.STOPPED))
    result = choice(report("n3", has="g:1", component=("n3",)), joining.report)
    assert not (result.founder or result.needs_operator)


@pytest.mark.parametrize("has_arbitrator", [False, True])
def test_one_of_two_members_can_be_spared_only_with_an_arbitrator(has_arbitrator):
    peer = report("n2", ServerPhase.PRIMARY, has_arbitrator=has_arbitrator)
    replica = member(report("n1", ServerPhase.REPLICA, is_disk_full=True), peer)
    replica.members = ("n1", "n2")
    assert (replica.decide(0) is not None) == has_arbitrator


@pytest.mark.parametrize("in_turn", [False, True])
def test_members_that_see_the_founder_at_the_same_moment_join_in_turn(in_turn):
    joiners = [member(report(node)) for node in ("n2", "n3")]
    for now in range(0, 5 * SECOND, SECOND // 10):
        for joiner, other in zip(joiners, [each.report for each in joiners[::-1]], strict=True):
            joiner.joins_in_turn = in_turn
            joiner.receive(other, now)
            joiner.receive(
                report("n1", ServerPhase.PRIMARY if now else ServerPhase.UNKNOWN, "g:1"), now
            )
            joiner.decide(now)
    assert [bool(each.report.action) for each in joiners] == [True, not in_turn]


def simulate(seed):
    # The record would hide an error in all but the last moments before a crash.
    with patch.object(RecordKeeper, "advance", lambda self: None):
        model = GaleraModel(seed)
        model.run(300, faults=True)
        model.run(60, faults=False)
    assert model.working() == list(NODES)
    return model.partial_bootstraps


@pytest.mark.ci
def test_no_second_cluster_is_formed_and_no_commit_is_lost():
    assert sum(map(simulate, range(10)))


def test_mutant_that_ignores_the_component_is_detected():
    mutant = patch.object(membership, "_founder_of_last_group", membership.most_complete)
    with mutant, pytest.raises(Violation):
        for seed in range(50):
            simulate(seed)


def simulate_restores(seed):
    with patch.object(RecordKeeper, "advance", lambda self: None):
        model = GaleraModel(seed, restores=True)
        model.run(300, faults=True)
        model.run(90, faults=False)
    assert model.working() == list(NODES)
    return model.restores


@pytest.mark.ci
def test_restore_forms_no_second_cluster_and_old_data_does_not_return():
    assert sum(map(simulate_restores, range(8)))


class SlowShutdown(GaleraModel):
    """A server leaves its group at once, and then takes three times RESTORE_TTL to shut down."""

    def __init__(self, slow, advances):
        super().__init__(0, restores=True)
        self._slow, self._advances, self._began = slow, advances, None

    def _is_stopping(self, node):
        step, _ = self._steps.get(node, (None, 0))
        return node == self._slow and step is not None and step.action is Action.STOP

    def _step(self, node, faults):
        if self._is_stopping(node) and self._began is None:
            self._began, self.servers[node].group = self.now, 0
            self._steps[node] = self._steps[node][0], self.now + 3 * membership.RESTORE_TTL
        super()._step(node, faults)

    def _observe(self, node):
        if not self._is_stopping(node):
            return super()._observe(node)
        return BootstrapObservation(stop_progress=self.now // SECOND if self._advances else 1)


@pytest.mark.ci
@pytest.mark.parametrize("advances", [True, False])
@pytest.mark.parametrize("slow", ["n1", "n3"], ids=["writer", "replica"])
def test_restore_outlasts_a_shutdown_only_while_that_advances(slow, advances):
    """If the request ends, the cluster returns with its former data."""
    model = SlowShutdown(slow, advances)
    model.run(40, faults=False)
    assert model.members["n1"].restore_obstacle(model.now) is None
    model.members["n1"].restore(model.now)
    model.run(3 * membership.RESTORE_TTL // SECOND + 90, faults=False)
    assert model.working() == list(NODES)
    assert model.restores == advances


@pytest.mark.ci
def test_mutant_that_restores_without_being_the_founder_is_detected():
    def mutant(members, own, peers, choose=membership.choose):
        restoring = [each.node for each in (own, *peers.values()) if each.is_restoring]
        return membership.Choice(founder=restoring[0]) if restoring else choose(members, own, peers)

    with patch.object(membership, "choose", mutant), pytest.raises(Violation):
        for seed in range(50):
            simulate_restores(seed)


@pytest.mark.parametrize(
    ("third", "component", "leaving"),
    [
        (membership.ServerPhase.REPLICA, NODES, {"n2"}),
        (membership.ServerPhase.RECOVERING, NODES, {"n3"}),
        (membership.ServerPhase.STOPPED, NODES, set()),
        (membership.ServerPhase.STOPPED, NODES[:2], {"n2"}),
    ],
)
def test_members_leave_for_a_restore_in_turn(third, component, leaving):
    phases = (membership.ServerPhase.PRIMARY, membership.ServerPhase.REPLICA, third)
    reports = {
        node: membership.BootstrapReport(
            node=node,
            server=membership.BootstrapObservation(phase=phase, component=tuple(component)),
            is_restoring=node == "n1",
        )
        for node, phase in zip(NODES, phases, strict=True)
    }
    assert leaving == {
        node
        for node, own in reports.items()
        if membership._leaves_for_restore(own, {n: r for n, r in reports.items() if n != node})
    }
