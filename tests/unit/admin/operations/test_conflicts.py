"""Commands that are safe alone, but not together with another command or a fault."""

import asyncio
import re
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamgr.adapters.zookeeper_commands import Membership
from hamgr.admin.changes.configuration import AppliedConfig
from hamgr.admin.nodes import ensemble, risks
from hamgr.admin.operations import groups, worker
from hamgr.admin.operations.database import RestartDatabase
from hamgr.admin.operations.execution import OperationError
from hamgr.admin.operations.groups import RestartGroup, StartGroup, StopCluster, StopGroup
from hamgr.agent.requests import RequestSubmitter
from hamgr.agent.standby import checked_standby
from hamgr.client.database import DatabaseClient, DatabaseError
from hamgr.config.load import parse
from hamgr.config.probes import probe_plan
from hamgr.control import ChangeStatus
from hamgr.engine.inspect import config_state
from hamgr.model.database.state import State
from hamgr.model.database.summary import RESTART_ORDERED, MemberSummary, Summary
from hamgr.model.probes import Expectations, ProbeKind, ProbeStatus, Target
from hamgr.model.records import ConfigRecord, Request
from hamgr.model.types import SECOND, Outcome, RequestKind
from hamgr.ports import BackendStatus, ServiceDetails
from hamgr.status.build import build_status
from hamgr.status.model import ProblemCode, failed
from hamgr.status.what_if import stopping_risks
from tests.support.limitations import expect, known_limitation
from tests.unit.admin.changes.trial_configuration import TEXT
from tests.unit.admin.operations.outcomes import done
from tests.unit.status.cluster import on_holder

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(("is_strict", "admitted"), [(True, 1), (False, 2)])
def test_simultaneous_standbys_keep_a_required_replica(start, is_strict, admitted):
    cluster = start(services="sql:replica")
    states = {"n1": State.PRIMARY, "n2": State.STREAMING, "n3": State.STREAMING}
    members = tuple(MemberSummary(node=n, state=s, in_sync_set=True) for n, s in states.items())
    status = replace(
        cluster.status(None),
        expected=Expectations(databases=(("crm", "sql"),)),
        databases={"crm": {"sql": Summary(members=members, is_strict=is_strict)}},
    )
    for node in ("n2", "n3"):
        request = Request(id=node, kind="standby", node=node)
        cluster.submit(asyncio.run(checked_standby(lambda: status, None, request)))
    cluster.advance(SECOND)
    assert len(cluster.tree["plan"][0].standby) == admitted
    assert [cluster.request(node).state for node in ("n2", "n3")].count("done") == admitted


@pytest.mark.parametrize(("nodes", "is_refused"), [("3", True), ("5", False)])
def test_second_leaving_voter_sees_the_first(start, nodes, is_refused):
    cluster = start(nodes=nodes)
    own = cluster.leader()
    cluster.ask("standby", node=own)
    assert not [*stopping_risks(cluster.status(None))]
    cluster.ask("standby", node="n3")
    assert any(stopping_risks(cluster.status(None))) == is_refused


@pytest.mark.parametrize(
    ("serving", "standby", "is_refused"),
    [
        ((1, 2, 3), ["n1"], False),
        ((1, 2, 3), ["n2"], True),
        ((1, 2), [], True),
        ((2, 3), [], False),
    ],
)
def test_second_leaving_server_sees_the_first(monkeypatch, serving, standby, is_refused):
    members = Membership(hosts=dict.fromkeys((1, 2, 3), ""))
    monkeypatch.setattr(
        ensemble, "read", lambda _: ensemble.Ensemble(dict.fromkeys(serving, members))
    )
    monkeypatch.setattr(risks.zookeeper, "server_id", lambda _, node: int(node[1]))
    assert any(risks.of_stopping_server(parse(TEXT).config, "n1", standby)) == is_refused


@pytest.mark.parametrize(
    ("servers", "serving", "state"),
    [(3, 3, "done"), (3, 2, "refused"), (1, 1, "refused"), (5, 4, "done")],
)
def test_restart_in_place_needs_a_spare_zookeeper_server(start, servers, serving, state):
    cluster = start(services="s:unit")
    targets = tuple(Target(kind=ProbeKind.ZOOKEEPER, host=f"z{n}", port=1) for n in range(servers))
    probes = tuple(ProbeStatus(name=each.name, passed_ago_s=0) for each in targets[:serving])
    expected = Expectations(targets=targets)
    cluster.amend_status = lambda status: replace(status, expected=expected, probes=probes)
    assert cluster.operate(RestartGroup("crm")).state == state


@pytest.mark.parametrize(
    ("last", "disable", "state"),
    [("n3", [], "done"), ("10.9.9.9", [], "refused"), ("n3", ["zookeeper"], "refused")],
)
def test_restart_in_place_is_refused_with_external_or_unprobed_servers(start, last, disable, state):
    cluster = start(services="s:unit")
    text = re.sub(r"zookeeper = \[.*?\]", f'zookeeper = ["10.0.0.1", "10.0.0.2", "{last}"]', TEXT)
    expected = probe_plan(parse(f"{text}\n[probes]\ndisable = {disable}").config).expected
    probes = tuple(ProbeStatus(name=each.name, passed_ago_s=0) for each in expected.targets)
    cluster.amend_status = lambda status: replace(status, expected=expected, probes=probes)
    assert cluster.operate(RestartGroup("crm")).state == state


@pytest.mark.parametrize("temporary", [True, False])
def test_rebuild_ends_the_stop_of_a_lost_restart(start, temporary):
    cluster = start(services="s:unit")
    name = cluster.ask("operation", operation=RestartGroup("crm").as_operation(20))
    cluster.ask("stop", group="crm", parent=name, temporary=temporary)
    cluster.advance(SECOND)
    assert not cluster.running() and config_state(cluster.engines["n2"]).operation
    for path in list(cluster.tree):
        del cluster.tree[path]
        cluster.publish(path)
    cluster.advance(SECOND)
    cluster.rebuild("n1", ())
    cluster.advance(6 * SECOND)
    assert bool(cluster.running()) == temporary
    assert not config_state(cluster.engines["n2"]).operation


def test_trial_excludes_a_restart_but_not_a_shutdown(start):
    cluster, change = start(services="s:unit"), ChangeStatus(is_on_trial=True)
    cluster.amend_status = lambda s: replace(s, process=replace(s.process, config_change=change))
    assert cluster.operate(RestartGroup("crm")).state == "refused"
    done(cluster, StopCluster())


@known_limitation("L79")
def test_trial_that_begins_with_a_restart_excludes_it(start):
    """Another agent has stored the revision before it has learned of the operation."""
    cluster = start(services="s:unit")

    def amend(status):
        change = ChangeStatus(is_on_trial=bool(cluster.saved))
        return replace(status, process=replace(status.process, config_change=change))

    cluster.amend_status = amend
    cluster.operate(RestartGroup("crm"))
    assert cluster.saved
    expect(not cluster.nodes_logging("RUN stop"), "no service stops during the trial")


@pytest.mark.parametrize(
    ("code", "state"), [(ProblemCode.NOT_COMMITTING, "failed"), (ProblemCode.NO_BACKEND, "done")]
)
def test_another_stopped_group_does_not_excuse_every_outage(start, monkeypatch, code, state):
    cluster = start(groups="a,b")
    done(cluster, StopGroup("b"))
    problems = (failed(code, "a/s", "no service"),)
    monkeypatch.setattr(groups, "SETTLE_S", 0)
    monkeypatch.setattr(
        groups, "build_status", lambda i: replace(build_status(i), problems=problems)
    )
    assert cluster.operate(StartGroup("a")).state == state


@pytest.mark.parametrize("is_stopped", [False, True])
def test_node_that_awaits_fencing_cannot_be_removed(start, is_stopped):
    cluster = start(services="s:unit", fencing="required")
    without = TEXT.replace('node.n1.addresses = ["10.0.0.1"]', "").replace('"n1", ', "")

    def refusals():
        applied = AppliedConfig(
            source="agent",
            source_detail="",
            record=ConfigRecord(revision=1, document=TEXT),
            parsed=parse(TEXT),
            in_use=None,
            rejection="",
            plan=cluster.tree["plan"][0],
            digests={},
        )
        return [*applied.forbidden_changes(parse(without).config)]

    cluster.devices.faults.add(("ipmi-n1", ""))
    cluster.crash("n1")
    cluster.advance(3 * SECOND)
    if is_stopped:
        cluster.ask("stop", group="crm")
        cluster.advance(SECOND)
    assert refusals()
    cluster.ask(RequestKind.CONFIRM_DOWN, node="n1")
    cluster.advance(3 * SECOND)
    assert not refusals()


def test_restart_pauses_the_poolers_first_and_survives_their_refusal(start, monkeypatch):
    cluster, stops_at_pause = start(services="sql:replica"), []

    def operate(database, operation, node):
        stops_at_pause.append(cluster.nodes_logging("RUN stop sql"))
        cluster.amend_status = lambda status: status
        raise DatabaseError("refused")

    monkeypatch.setattr(DatabaseClient, "operate", operate)
    expected = Expectations(databases=(("crm", "sql"),))
    cluster.amend_status = lambda status: replace(status, expected=expected)
    done(cluster, RestartGroup("crm"))
    assert stops_at_pause == [[]] and cluster.nodes_logging("RUN stop sql")


@pytest.mark.parametrize(("delay_s", "state"), [(0, "done"), (3600, "refused")])
def test_operation_does_not_begin_long_after_its_request(start, monkeypatch, delay_s, state):
    cluster = start(services="s:unit")

    async def write(coordinator, op):
        cluster.submit(op.record)
        return Outcome.DONE

    request = Request(id="r", kind="operation", operation=StopCluster().as_operation(20))
    asyncio.run(RequestSubmitter(SimpleNamespace(write=write), None).submit(request, print, 0))
    cluster.advance(SECOND)
    monkeypatch.setattr(worker, "time", SimpleNamespace(time=lambda: time.time() + delay_s))
    worker.execute(None, "r", [StopCluster])
    assert cluster.request("r").operation_state == state
    assert bool(cluster.running()) == (state == "refused")


def test_remedy_does_not_name_a_removed_group(start):
    cluster = start(groups="db,app", services="s:unit", colocate_with="app:db")
    cluster.operate(StopGroup("db"))
    alone = replace(cluster.spec.group("app"), colocate_with=())
    cluster.configure(replace(cluster.spec, groups=(alone,)), cluster.engines)
    cluster.advance(2 * SECOND)
    assert cluster.tree["plan"][0].groups["app"].stop.start_command == "hamgr group start app"
    assert not cluster.running()


@pytest.mark.parametrize("warning", ["", "one brick is healing"])
def test_node_does_not_leave_while_a_copy_of_the_files_is_outdated(warning):
    status = replace(
        on_holder(),
        expected=Expectations(replicated_files=(("crm", "files"),)),
        service_details={"crm": {"files": ServiceDetails(warning=warning)}},
    )
    assert any("crm/files" in risk for risk in stopping_risks(status)) == bool(warning)
    request = Request(id="r", kind="standby", node="n2")
    answer = asyncio.run(checked_standby(lambda: status, None, request))
    assert (answer.state == "refused") == bool(warning)


def test_each_member_restarts_once_although_every_step_is_repeated(start, monkeypatch):
    cluster, orders = start(services="sql:replica"), ["n2"]
    states = {"n1": State.PRIMARY, "n2": State.STREAMING, "n3": State.STREAMING}

    def amend(status):
        members = tuple(
            MemberSummary(
                node=node, state=state, details={RESTART_ORDERED: str(orders.count(node))}
            )
            for node, state in states.items()
        )
        expected = Expectations(databases=(("crm", "sql"),))
        return replace(
            status, expected=expected, databases={"crm": {"sql": Summary(members=members)}}
        )

    monkeypatch.setattr(
        DatabaseClient, "operate", lambda database, operation, node: orders.append(node)
    )
    monkeypatch.setattr("hamgr.admin.operations.database.SETTLE_S", 0)
    cluster.amend_status, cluster.on_save = amend, lambda: cluster.saved % 2
    done(cluster, RestartDatabase("crm"))
    assert orders[1:] == ["n2", "n3", "n1"]


@known_limitation("L56")
def test_replica_restarts_only_when_its_balancer_has_drained_it(start, monkeypatch):
    cluster, orders = start(groups="crm,lb", services="sql:replica", omit="lb:sql"), []
    states = {"n1": State.PRIMARY, "n2": State.STREAMING, "n3": State.STREAMING}
    members = tuple(MemberSummary(node=node, state=state) for node, state in states.items())
    busy = BackendStatus(name="n2", address="192.0.2.2:5432", state="up", connections=1)
    reads = ServiceDetails(values={"backends": "crm"}, backends=(busy,))
    cluster.amend_status = lambda status: replace(
        status,
        expected=Expectations(databases=(("crm", "sql"),)),
        databases={"crm": {"sql": Summary(members=members)}},
        service_details={"lb": {"reads": reads}},
    )
    monkeypatch.setattr(DatabaseClient, "operate", lambda *arguments: orders.append(cluster.now))
    monkeypatch.setattr("hamgr.admin.operations.database.SETTLE_S", 0)
    began = cluster.now
    done(cluster, RestartDatabase("crm", node="n2"))
    expect(orders[0] - began > SECOND, "the replica's client gets time to finish")


@pytest.mark.parametrize("is_undoing", [False, True])
def test_only_an_undoing_stop_accepts_that_the_holder_has_failed(start, monkeypatch, is_undoing):
    cluster = start(services="s:unit", stop_within="3s", groups="crm")
    cluster.ask("switchover", group="crm", node="n3")
    cluster.advance(2 * SECOND)
    cluster.crash("n3")
    if is_undoing:
        monkeypatch.setattr(StopGroup, "undo", StopGroup.run)
        monkeypatch.setattr(StopGroup, "run", Mock(side_effect=OperationError("a step fails")))
    assert ("fence --confirm" in cluster.operate(StopGroup("crm")).reason) != is_undoing
