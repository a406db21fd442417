"""An operation waits for a copy of any size, but not for one that has stalled or harms users."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamgr import waiting
from hamgr.admin.operations import database, execution
from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.app.cluster import members, setup
from hamgr.client import database as client
from hamgr.databases.bootstrap.membership import ServerPhase, summarize
from hamgr.model.database.details import copy_details
from hamgr.model.database.state import State
from hamgr.model.database.summary import TRANSACTIONS, MemberSummary, Summary
from hamgr.model.operation import Operation
from hamgr.model.records import Request
from hamgr.model.types import RequestKind
from tests.unit.databases.promotion import member_reports

pytestmark = pytest.mark.quick

TIMEOUT_S = 600
COPY_S = 3 * TIMEOUT_S


class Attempt(OperationAttempt):
    """Gets its status from a function, and is its own clock, on which each poll takes a second."""

    def __init__(self, monkeypatch, inputs_at):
        operation = Operation(name="test", timeout_s=TIMEOUT_S)
        super().__init__(Path(), Request(id="r", kind=RequestKind.OPERATION, operation=operation))
        self.now = 0
        self._inputs_at = inputs_at
        for module in (execution, members, database, client, waiting):
            monkeypatch.setattr(module, "time", self)

    def monotonic(self):
        return self.now

    def sleep(self, _):
        self.now += 1

    def inputs(self):
        return self._inputs_at(self.now)

    def save(self, **changes):
        pass


def galera_joiner(done):
    problem = f"copied {done} of about {COPY_S} MB"
    details = copy_details(done, COPY_S)
    return MemberSummary(node="n2", state=State.COPYING, problem=problem, details=details)


def postgresql_replica(done):
    details = {"copy_progress": f"{100 * done // COPY_S}%", **copy_details(done, COPY_S)}
    return MemberSummary(node="n2", state=State.COPYING, details=details)


each_product = pytest.mark.parametrize("member", [galera_joiner, postgresql_replica])
each_course = pytest.mark.parametrize(
    ("copied", "succeeds"),
    [
        pytest.param(lambda now: now, True, id="advances"),
        pytest.param(lambda now: min(now, 100), False, id="stalls"),
        pytest.param(lambda now: now % 70, False, id="starts over"),
    ],
)


@each_product
@each_course
def test_adoption_awaits_the_replicas_while_they_advance(member, copied, succeeds, monkeypatch):
    running = min(setup.RUNNING_STATES)

    def inputs_at(now):
        assert now < 2 * COPY_S, "the wait does not end"
        summary = Summary(members=(member(copied(now)),))
        problem = "copying" if copied(now) < COPY_S else ""
        row = SimpleNamespace(node="n2", role="replica", state=running, problem=problem)
        agent = SimpleNamespace(databases={"crm-db": {"db": summary}})
        return SimpleNamespace(agent=agent, groups=[SimpleNamespace(name="crm-db", services=[row])])

    monkeypatch.setattr(setup, "build_status", lambda inputs: inputs)
    run = Attempt(monkeypatch, inputs_at)
    with nullcontext() if succeeds else pytest.raises(OperationError):
        setup.SetupActions(run, "crm").await_replicas()
    assert (run.now >= COPY_S) == succeeds


@pytest.mark.parametrize(
    ("runs", "succeeds"),
    [
        pytest.param(lambda now: now > 10, True, id="runs"),
        pytest.param(lambda now: now % 60 < 5, False, id="keeps failing"),
    ],
)
def test_time_of_running_work_does_not_count(runs, succeeds, monkeypatch):
    run = Attempt(monkeypatch, lambda now: now)
    with nullcontext() if succeeds else pytest.raises(OperationError):
        run.await_progress(lambda now: "no backup" if now < COPY_S else "", runs)


def restart(run):
    run.remember = run.step = lambda name, action: action()
    database.RestartDatabase("crm-db", node="n2").run(run)


def reinit(run):
    target = client.DatabaseClient(Path(), "crm-db", "db")
    target.wait_for("n2", State.STREAMING, TIMEOUT_S, lambda line: None)


@pytest.mark.parametrize("command", [restart, reinit])
@each_product
@each_course
def test_command_awaits_a_member_while_it_advances(command, member, copied, succeeds, monkeypatch):
    def summary_at(now):
        assert now < 2 * COPY_S, "the wait does not end"
        found = member(copied(now))
        if copied(now) >= COPY_S:
            found = MemberSummary(node="n2", state=State.STREAMING)
        # Other details change without any progress.
        return Summary(members=(replace(found, details=found.details | {TRANSACTIONS: str(now)}),))

    def inputs_at(now):
        agent = SimpleNamespace(databases={"crm-db": {"db": summary_at(now)}})
        return SimpleNamespace(agent=agent, expected=SimpleNamespace(databases=[("crm-db", "db")]))

    run = Attempt(monkeypatch, inputs_at)
    monkeypatch.setattr(database.RestartDatabase, "_hand_over", lambda *_: None)
    monkeypatch.setattr(client.DatabaseClient, "operate", lambda *_: None)
    monkeypatch.setattr(client.DatabaseClient, "summary", lambda _: summary_at(run.now))
    with (
        nullcontext() if succeeds else pytest.raises((OperationError, client.DatabaseTimeoutError))
    ):
        command(run)
    assert (run.now >= COPY_S) == succeeds


@pytest.mark.parametrize(
    ("phase", "peer", "ends_s"),
    [
        (ServerPhase.OUTSIDE, ServerPhase.OUTSIDE, range(10, 30)),
        (ServerPhase.OUTSIDE, ServerPhase.UNKNOWN, range(60, 180)),
        (ServerPhase.PRIMARY, ServerPhase.UNKNOWN, range(600, 610)),
    ],
)
def test_growth_awaits_an_absent_node_only_while_users_are_served(phase, peer, ends_s, monkeypatch):
    first = member_reports.member(
        member_reports.report("n1", phase), member_reports.report("n2", peer)
    )
    first.pinned_to = "n1"
    first.decide(0)
    inputs = Mock(agents={"n1": Mock(databases={"crm-db": {"db": summarize(first, {}, 0)}})})
    inputs.expected.databases = [("crm-db", "db")]
    config = Mock(node=["n3"], stored=Mock(pinned_to="n1", copy_only=("n2", "n3")))
    monkeypatch.setattr(members.MemberActions, "_config", lambda _: config)
    run = Attempt(monkeypatch, lambda _: inputs)
    with pytest.raises(OperationError):
        members.MemberActions(run).await_copies()
    assert run.now in ends_s
