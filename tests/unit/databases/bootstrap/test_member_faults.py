"""Simulates three members with hung, adopted and restored servers (rules M12 to M16)."""

import random
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from hamgr.databases.bootstrap.data_record import Comparison, DataPosition, DataRecord
from hamgr.databases.bootstrap.membership import (
    WORKING,
    Action,
    BootstrapObservation,
    SelfElectingMember,
    ServerPhase,
    choose,
)
from hamgr.model.types import SECOND
from tests.unit.databases.promotion import member_reports
from tests.unit.databases.promotion.member_reports import report

pytestmark = pytest.mark.quick


NODES = ("n1", "n2", "n3")
RECORD = DataRecord(0, DataPosition((5,), "5"))
PRIMARY, REPLICA, STOPPED = (
    BootstrapObservation(phase=ServerPhase(p)) for p in ("primary", "replica", "stopped")
)


class Group:
    """A database that elects whichever member a majority allows. Reports are lost at random."""

    def __init__(self, seed=0, **fields):
        self.random, self.now = random.Random(seed), 0
        self.members = {node: SelfElectingMember(node, NODES, node, 0) for node in NODES}
        self.servers = {n: replace(PRIMARY if n == "n1" else REPLICA, **fields) for n in NODES}
        self.hung_disks, self.restored, self.elected = set(), set(), set()
        self.killed, self.stopped, self.steps, self.fewest = [], [], {}, 3
        for member in self.members.values():
            member.wanted, member.voters, member.is_adoptable = True, NODES, True
            member.keeper.recall(RECORD)

    def run(self, seconds):
        for _ in range(4 * seconds):
            self.now += SECOND // 4
            for node, member in self.members.items():
                self._step(node, member)
                for peer in self.members.values():
                    if peer is not member and self.random.random() < 0.9:
                        peer.receive(member.report, self.now)
            self._elect()
        return self

    def _elect(self):
        working = [node for node in NODES if self.servers[node].phase in WORKING]
        self.fewest = min(self.fewest, len(working))
        if any(server.phase is ServerPhase.PRIMARY for server in self.servers.values()):
            self.restored -= set(working)
        elif len(working) >= 2 and self.random.random() < 0.2:
            stale = [node for node in working if node in self.restored]
            winner = stale[0] if len(stale) >= 2 else min(set(working) - self.restored)
            self.servers[winner] = replace(self.servers[winner], phase=ServerPhase.PRIMARY)
            self.elected.add(winner)

    def _step(self, node, member):
        if node in self.steps and self.random.random() < 0.3:
            step = self.steps.pop(node)
            self.servers[node] = (
                BootstrapObservation(phase=ServerPhase.ISOLATED) if step.is_isolated else REPLICA
            )
            if step.action is Action.STOP:
                self.servers[node] = STOPPED
                self.stopped.append(node)
            member.completed(None, self.servers[node], self.now)
        is_intact = node not in self.restored
        member.observe(self.servers[node], Comparison(RECORD, is_intact, RECORD.position))
        if node not in self.hung_disks:
            member.stall.flush.checked(None)
        if member.supervise(self.now):
            self.servers[node] = STOPPED
            self.killed.append(node)
        if step := member.decide(self.now):
            self.steps[node] = step


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_server_with_a_hung_disk_is_killed_and_starts_when_the_disk_works(node):
    group = Group().run(5)
    group.hung_disks = {node}
    assert not group.run(6).killed and group.members[node].report.problem
    assert group.run(4).killed == [node]
    assert group.run(20).servers[node] == STOPPED
    group.hung_disks.clear()
    assert group.run(10).servers[node] == REPLICA


@pytest.mark.parametrize(("is_silent", "killed"), [(True, ["n2"]), (False, [])])
def test_silent_server_is_killed_but_not_one_that_refuses_hamgr(is_silent, killed):
    group = Group().run(1)
    group.servers["n2"] = BootstrapObservation(is_silent=is_silent)
    assert not group.run(30).killed
    assert group.run(5).killed == killed


def test_nothing_is_killed_in_maintenance():
    group = Group()
    group.hung_disks, group.members["n1"].paused = {"n1"}, True
    assert not group.run(20).killed


def test_blocked_primary_is_killed_but_not_for_short_locks_or_while_clients_commit():
    group = Group()
    member = group.members["n1"]
    for is_blocked, seconds in ((True, 50), (False, 1), (True, 50)):
        member.stall.is_blocked = is_blocked
        group.run(seconds)
    member.observe(PRIMARY, Comparison(RECORD, True, DataPosition((6,), "6")))
    assert not group.run(55).killed
    assert group.run(6).killed == ["n1"]


def blocked_primaries_are_not_all_killed(seed):
    group = Group(seed)
    group.servers = dict.fromkeys(NODES, PRIMARY)
    for member in group.members.values():
        member.stall.is_blocked, member.stall.commit_timeout = True, 10 * SECOND
    return not group.run(15).killed


def shared_disk_fault_kills_nothing(seed):
    group = Group(seed).run(5)
    group.hung_disks = set(NODES)
    group.run(12)
    for node in group.random.sample(NODES, 3):
        group.hung_disks.remove(node)
        group.run(1)
    return not group.run(5).killed


def adopted_members_restart_in_turn(seed):
    group = Group(seed, is_outside_unit=True).run(45)
    return group.stopped == ["n2", "n3", "n1"] and group.fewest == 2


def members_that_fail_logins_restart_in_turn(seed):
    group = Group(seed, fails_logins=True).run(45)
    return group.stopped == ["n2", "n3", "n1"] and group.fewest == 2


def only_the_intact_member_is_elected(seed):
    group = Group(seed)
    intact = group.random.choice(NODES)
    group.servers, group.restored = dict.fromkeys(NODES, STOPPED), set(NODES) - {intact}
    group.members[intact].wanted = False
    group.run(5).members[intact].wanted = True
    return group.run(25).elected == {intact} and not group.restored


def one_of_two_restored_members_gets_its_network(seed):
    """The servers start at any time, reports take up to 2 seconds, and no election succeeds."""
    rng, sent = random.Random(seed), []
    members = [Group().members[node] for node in NODES[1:]]
    delay, starts = rng.randint(1, 4), [rng.randrange(16) for _ in members]
    for tick in range(90):
        now = tick * SECOND // 2
        for member, start in zip(members, starts, strict=True):
            if tick == start:
                member.observe(
                    BootstrapObservation(phase=ServerPhase.ISOLATED), Comparison(RECORD, False)
                )
            member.receive(replace(report("n1", ServerPhase.REPLICA), is_verified=True), now)
            member.decide(now)
        sent.append([member.report for member in reversed(members)])
        for member, peer in zip(members, sent[max(tick - delay, 0)], strict=True):
            member.receive(peer, now)
    return sum(member.report.action is Action.ADMIT for member in members) == 1


def test_restored_members_wait_for_each_others_reports():
    assert all(map(one_of_two_restored_members_gets_its_network, range(30)))
    with patch("hamgr.databases.bootstrap.membership.TURN_AFTER", 1):
        assert not all(map(one_of_two_restored_members_gets_its_network, range(30)))


@pytest.mark.parametrize(
    ("scenario", "rule"),
    [
        (shared_disk_fault_kills_nothing, "_can_spare"),
        (blocked_primaries_are_not_all_killed, "_can_spare"),
        (adopted_members_restart_in_turn, "_is_next_to_restart"),
        (members_that_fail_logins_restart_in_turn, "_is_next_to_restart"),
        (only_the_intact_member_is_elected, "_may_have_network"),
        (only_the_intact_member_is_elected, "_is_vote_needed"),
    ],
)
def test_scenario_holds_and_fails_without_its_rule(scenario, rule):
    assert all(map(scenario, range(8)))
    with patch.object(SelfElectingMember, rule, return_value=True):
        assert not all(map(scenario, range(8)))


def test_no_member_restarts_while_one_fails_the_adoption_check():
    group = Group(is_outside_unit=True)
    group.members["n3"].is_adoptable = False
    assert not group.run(20).stopped


def test_reinit_needs_a_donor_and_a_majority():
    def refusal(group):
        return group.run(2).members["n2"].reinitialize(group.now)

    assert not refusal(Group())
    assert "no plugin" in refusal(Group(donor_problem="no plugin"))
    group = Group()
    group.servers["n3"] = BootstrapObservation()
    assert refusal(group)


@pytest.mark.parametrize(
    ("third", "restarts"),
    [
        ([report("n3")], True),
        ([report("n3", ServerPhase.FAILED, "own:1")], True),
        ([], False),
        ([report("n3", ServerPhase.STOPPED)], False),
        ([report("n3", ServerPhase.FAILED, "other:1")], False),
        ([report("n3", ServerPhase.PRIMARY, "other:1")], False),
    ],
)
@pytest.mark.parametrize("is_adopted", [False, True])
def test_standalone_server_is_stopped_only_if_it_can_serve_again(third, restarts, is_adopted):
    own = report("n1", ServerPhase.FAILED, "own:1-2", is_outside_unit=True)
    member = member_reports.member(own, report("n2"), *third)
    member.is_adoptable, member.is_adopted = True, is_adopted
    assert bool(member.decide(0)) == (restarts or is_adopted) != bool(member.report.problem)


@pytest.mark.parametrize(("listed", "joins"), [(("a", "b"), False), (("b",), True)])
def test_member_joins_only_after_its_expulsion(listed, joins):
    own = report("n1", ServerPhase.OUTSIDE, "g:1", server_id="a")
    peers = {"n2": report("n2", ServerPhase.PRIMARY, "g:1-2", listed_ids=listed)}
    choice = choose(NODES, own, peers)
    assert bool(choice.step) == joins != bool(choice.problem)


@pytest.mark.parametrize(
    ("has", "donor"), [("g:1-7", "n2"), ("g:1-5", "n1"), ("g:1-4", "n2"), ("", "n2")]
)
def test_primary_is_the_donor_only_if_that_prevents_a_full_copy(has, donor):
    primary = report("n1", ServerPhase.PRIMARY, "g:1-9", purged="g:1-5")
    replica = report("n2", ServerPhase.REPLICA, "g:1-9", purged="g:1-7")
    step = member_reports.choice(report("n3", has=has), primary, replica).step
    assert step.source.node == donor
