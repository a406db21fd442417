"""The rolling restart after an upgrade (rule 35.9)."""

import asyncio
import os
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from hamgr.admin.operations import database, pending_restarts
from hamgr.admin.operations.database import RestartDatabase
from hamgr.admin.operations.groups import RestartGroup
from hamgr.admin.operations.pending_restarts import RestartPending
from hamgr.agent.startup.restarts import PendingRestarts
from hamgr.client import agent
from hamgr.control import DEADMAN
from hamgr.drivers.units import jobs
from hamgr.model.database.state import State
from hamgr.model.database.summary import (
    BLOCKED,
    LAST_FLUSH,
    LOGICAL_SLOTS,
    RESTART_ORDERED,
    MemberSummary,
    Summary,
)
from hamgr.model.jobs import JobStatus, Run, RunState, Trigger
from hamgr.model.probes import Expectations
from hamgr.model.restarts import AGENT, ZOOKEEPER, Change, Outdated, RestartFacts, restart_order
from hamgr.model.types import SECOND
from hamgr.ports import ServiceDetails
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ProblemCode, degraded, failed, unverified
from hamgr.status.planned import with_planned
from tests.unit.admin.operations.outcomes import done

pytestmark = pytest.mark.ci

AUTOMATIC = RestartPending(automatic=True)
NODES = ("n1", "n2", "n3")
CRM = {
    "groups": "db,app,lb",
    "services": "sql:replica,s:unit",
    "omit": "db:s,app:sql,lb:sql",
    "clone": "lb",
}


class Hosts:
    """Adds outdated processes and a database to the agents, and records their restarts."""

    def __init__(self, cluster, monkeypatch):
        self.cluster, self.outdated, self.restarted = cluster, {}, []
        self.facts = RestartFacts(is_allowed=True)
        self.waiting, self.details, self.is_cure = set(), {}, True
        self.jobs, self.orders = (), set()
        cluster.amend_status = self._amend
        clock = SimpleNamespace(
            monotonic=lambda: cluster.now / SECOND, sleep=lambda s: cluster.advance(int(s * SECOND))
        )
        for module in (database, pending_restarts):
            monkeypatch.setattr(module, "time", clock)
        monkeypatch.setattr(pending_restarts, "SETTLE_S", 0.5)
        monkeypatch.setattr(agent, "run", self._command)

    def replace(self, name, nodes=NODES, cause=Change.REPLACED):
        self.outdated |= {(node, name): Outdated(7, cause, "/usr/lib/x", 0) for node in nodes}

    def holder(self, group):
        return self.cluster.tree["plan"][0].groups[group].holder.node

    def problems(self):
        inputs = StatusInputs.from_agent(self.cluster.status(None))
        return {each.key for each in build_status(inputs).problems}

    def _restart(self, node, name):
        self.restarted.append((node, name, self.holder("db")))
        if self.is_cure:
            self.waiting.discard(node)
        for key in [*self.outdated]:
            if key == (node, name) or (name == AGENT and key[0] == node and "/" in key[1]):
                del self.outdated[key]

    def _command(self, run_dir, command, *rest):
        if command["do"] == "database":
            return self._restart(command["node"], "db/sql")
        answer = self.cluster.command(run_dir, command, *rest)
        for node, name in [*self.outdated] if command["do"] == "checkpoint" else ():
            if order := command["checkpoint"].results.get(restart_order(node, name)):
                self.orders.add(order)
                self._restart(node, name)
        return answer

    def _amend(self, status):
        views = {each.name: each for each in status.snapshot.groups}
        if views["lb"].restarted_by:
            self.outdated.pop((status.node, "lb/s"), None)
        if not views["app"].up:
            self.outdated.pop((status.node, "app/s"), None)
        states = dict.fromkeys(self.cluster.spec.group("db").nodes, State.STREAMING)
        states |= dict.fromkeys(self.waiting, State.WAITING) | {self.holder("db"): State.PRIMARY}
        details = self.details | {RESTART_ORDERED: str(len(self.restarted))}
        members = [MemberSummary(node=n, state=s, details=details) for n, s in states.items()]
        own = {name: found for (node, name), found in self.outdated.items() if node == status.node}
        return replace(
            status,
            restarts=replace(self.facts, outdated=own),
            jobs=self.jobs,
            layers=dict.fromkeys(views, (DEADMAN,)),
            expected=Expectations(databases=(("db", "sql"),)),
            databases={"db": {"sql": Summary(members=tuple(members))}},
            service_details={"db": {"sql": ServiceDetails(values={LAST_FLUSH: 0})}},
            wall_clock="1970-01-01T00:00:00+00:00",
        )


@pytest.fixture
def hosts(start, monkeypatch):
    return Hosts(start(**CRM), monkeypatch)


@pytest.mark.parametrize("name", ["db/sql", AGENT])
def test_replicas_restart_first_and_the_primary_after_a_switchover(hosts, name):
    hosts.replace("db/sql")
    hosts.replace(name)
    assert "pending_restart/db/sql" in hosts.problems()
    hosts.cluster.on_save = lambda: hosts.cluster.saved % 2  # Each step is repeated.
    done(hosts.cluster, AUTOMATIC)
    assert [each[:2] for each in hosts.restarted] == [(n, name) for n in ("n2", "n3", "n1")]
    assert all(node != holder for node, _, holder in hosts.restarted)
    assert not hosts.problems()


def test_only_the_expected_effects_on_the_current_node_are_planned(hosts):
    code = ProblemCode
    own = {
        node: [
            degraded(code.NODE_OFFLINE, node, ""),
            degraded(code.NODE_NOT_READY, node, ""),
            degraded(code.NODE_INELIGIBLE, f"db/{node}", ""),
            unverified(code.SERVICE_PROBLEM, f"db/sql/{node}", ""),
            degraded(code.CHECK_FAILING, f"http/{node}", ""),
        ]
        for node in NODES
    }
    never = [
        degraded(code.NOT_RECOVERABLE, "db/sql", ""),
        degraded(code.FILE_SYSTEM_FULL, "n2", ""),
        failed(code.SERVICE_PROBLEM, "app/s/n1", ""),
        failed(code.GROUP_NOT_RUNNING, "db", ""),
    ]
    problems, seen = [*never, *(each for node in NODES for each in own[node])], []

    def observe():
        inputs = StatusInputs.from_agent(hosts.cluster.status(None))
        planned = [each.key for each in with_planned(problems, inputs) if each.is_planned]
        if seen[-1:] != [planned]:
            seen.append(planned)

    hosts.replace(AGENT)
    hosts.cluster.on_save = observe
    done(hosts.cluster, AUTOMATIC)
    observe()
    assert seen == [[], *([each.key for each in own[n]] for n in ("n2", "n3", "n1")), []]


@pytest.mark.parametrize("is_allowed", [True, False])
def test_pending_restart_is_planned_only_if_it_is_automatic(hosts, is_allowed):
    hosts.replace("db/sql")
    hosts.facts = RestartFacts(is_allowed=is_allowed)
    [problem] = build_status(StatusInputs.from_agent(hosts.cluster.status(None))).problems
    assert problem.is_planned == is_allowed


def test_clones_restart_in_turn_and_other_groups_move(hosts):
    hosts.replace("lb/s")
    hosts.replace("app/s", [holder := hosts.holder("app")])
    done(hosts.cluster, AUTOMATIC)
    assert sorted(hosts.cluster.nodes_logging("lb: restarting")) == [*NODES]
    assert hosts.holder("app") != holder and hosts.holder("db") == "n1"


@pytest.mark.parametrize("procedure", [AUTOMATIC, RestartDatabase("db")])
def test_restart_begins_with_the_broken_member(hosts, procedure):
    hosts.replace("db/sql")
    hosts.waiting = {"n3"}
    done(hosts.cluster, procedure)
    assert [each[0] for each in hosts.restarted] == ["n3", "n2", "n1"]


@pytest.mark.parametrize("self_electing", [True, False])
def test_only_a_self_electing_primary_hands_over_before_its_restart(hosts, self_electing):
    def amend(status):
        status = hosts._amend(status)
        summary = replace(status.databases["db"]["sql"], self_electing=self_electing)
        return replace(status, databases={"db": {"sql": summary}})

    hosts.cluster.amend_status = amend
    done(hosts.cluster, RestartDatabase("db"))
    assert [each[0] for each in hosts.restarted] == ["n2", "n3", "n1"]
    assert all(node != holder for node, _, holder in hosts.restarted) == self_electing


@pytest.mark.parametrize("procedure", [RestartDatabase("db"), RestartGroup("lb")])
def test_rolling_restart_explains_the_problems_of_one_node_at_a_time(hosts, procedure):
    subjects = [f"{group}/{node}" for group in ("db", "lb") for node in NODES]
    problems = [degraded(ProblemCode.NODE_INELIGIBLE, each, "") for each in subjects]
    seen = set()

    def observe():
        inputs = StatusInputs.from_agent(hosts.cluster.status(None))
        seen.add(tuple(each.subject for each in with_planned(problems, inputs) if each.is_planned))

    hosts.cluster.on_save = observe
    done(hosts.cluster, procedure)
    assert seen == {(), *((f"{procedure.group}/{node}",) for node in NODES)}


@pytest.mark.ci
def test_first_failure_is_reported_and_only_an_operator_continues(hosts):
    hosts.replace("db/sql")
    hosts.waiting, hosts.is_cure = {"n3"}, False
    assert hosts.cluster.operate(AUTOMATIC).state == "failed"
    hosts.waiting.clear()
    assert "restart_failed" in hosts.problems()
    assert hosts.cluster.operate(AUTOMATIC).state == "refused"
    assert len(hosts.restarted) == 1
    done(hosts.cluster, RestartPending())
    assert not hosts.problems()


@pytest.mark.parametrize(
    "obstacle",
    [
        lambda hosts: hosts.cluster.ask("maintenance-on", group="app"),
        lambda hosts: hosts.cluster.ask("standby", node="n3"),
        lambda hosts: hosts.cluster.crash("n3"),
        lambda hosts: hosts.waiting.add("n3"),
        lambda hosts: setattr(hosts, "facts", RestartFacts(is_allowed=False)),
        lambda hosts: setattr(hosts, "facts", replace(hosts.facts, is_installing=True)),
    ],
)
def test_automatic_restart_does_not_begin(hosts, obstacle):
    hosts.replace("db/sql", ["n2"])
    obstacle(hosts)
    hosts.cluster.advance(2 * SECOND)
    assert hosts.cluster.operate(AUTOMATIC).state == "refused"
    assert not hosts.restarted and "restart_failed" not in hosts.problems()


def test_new_version_is_only_reported_and_no_restart_of_the_agent_starts_it(hosts):
    hosts.replace("lb/s", cause=Change.VERSION)
    hosts.replace(AGENT)
    done(hosts.cluster, AUTOMATIC)
    assert not hosts.restarted and not hosts.cluster.nodes_logging("RUN stop")
    assert {"pending_restart/lb/s", f"pending_restart/{AGENT}"} <= hosts.problems()


def test_changed_settings_wait_for_an_operator(hosts):
    hosts.replace("db/sql", ["n2"], Change.SETTINGS)
    done(hosts.cluster, AUTOMATIC)
    assert not hosts.restarted
    done(hosts.cluster, RestartPending())
    assert len(hosts.restarted) == 1


def test_primary_with_logical_slots_is_restarted_in_place(hosts):
    hosts.details = {LOGICAL_SLOTS: "feed"}
    hosts.replace("db/sql", ["n1"])
    hosts.replace(AGENT, ["n1"])
    done(hosts.cluster, AUTOMATIC)
    assert hosts.restarted == [("n1", "db/sql", "n1")]


def test_single_node_restarts_only_zookeeper_by_itself(start, monkeypatch):
    hosts = Hosts(start(**CRM, nodes="1"), monkeypatch)
    for name in ("db/sql", "lb/s", AGENT, ZOOKEEPER):
        hosts.replace(name, ["n1"])
    done(hosts.cluster, AUTOMATIC)
    assert {name for _, name in hosts.outdated} == {"db/sql", "lb/s", AGENT}


def test_file_that_changes_during_a_failed_attempt_causes_no_other(hosts):
    def restart(node, name):
        hosts.restarted.append((node, name))
        hosts.outdated[node, name] = Outdated(8, Change.REPLACED, "/usr/lib/x", time.time())

    hosts.replace("db/sql", ["n3"])
    hosts._restart = restart
    assert hosts.cluster.operate(AUTOMATIC).state == "failed"
    assert "restart_failed" in hosts.problems()
    assert hosts.cluster.operate(AUTOMATIC).state == "refused"


def test_member_is_not_restarted_during_an_election(hosts):
    def amend(status):
        members = tuple(MemberSummary(node=each, state=State.WAITING) for each in NODES)
        return replace(hosts._amend(status), databases={"db": {"sql": Summary(members=members)}})

    hosts.replace("db/sql")
    hosts.cluster.amend_status = amend
    assert hosts.cluster.operate(AUTOMATIC).state == "refused"
    assert not hosts.restarted


@pytest.mark.parametrize("work", ["job", "schema change"])
def test_primary_is_restarted_only_after_its_work(hosts, work):
    def amend(status):
        status = hosts._amend(status)
        members = [
            replace(each, details={**each.details, BLOCKED: "yes"}) if each.node == "n1" else each
            for each in status.databases["db"]["sql"].members
        ]
        return replace(status, databases={"db": {"sql": Summary(members=tuple(members))}})

    if work == "job":
        run = Run(id=1, node="n1", trigger=next(iter(Trigger)), state=RunState.RUNNING)
        hosts.jobs = (JobStatus(group="db", name="backup", runs=(run,)),)
    else:
        hosts.cluster.amend_status = amend
    hosts.replace("db/sql")
    done(hosts.cluster, AUTOMATIC)
    assert hosts.cluster.operate(AUTOMATIC).state == "refused"
    assert [each[0] for each in hosts.restarted] == ["n2", "n3"]
    hosts.jobs, hosts.cluster.amend_status = (), hosts._amend
    done(hosts.cluster, AUTOMATIC)
    assert not hosts.outdated


def test_restarted_agent_does_not_restart_again_for_a_process_that_has_survived(hosts, monkeypatch):
    hosts.replace(AGENT, ["n2"])
    facts = RestartFacts(outdated={AGENT: hosts.outdated["n2", AGENT]})
    done(hosts.cluster, AUTOMATIC)
    [order], pid = hosts.orders, hosts.cluster.status(None).process.pid
    operation = Mock(cancelled_by="", checkpoint=Mock(results={restart_order("n2", AGENT): order}))
    monkeypatch.setattr(jobs, "restart", AsyncMock())
    for own_pid in (pid, pid + 1):
        monkeypatch.setattr(os, "getpid", lambda own_pid=own_pid: own_pid)
        local = PendingRestarts("n2", None, Mock(), None)
        asyncio.run(local._execute_orders(Mock(operation=operation), facts))
        assert jobs.restart.call_count == 1
