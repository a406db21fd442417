"""Which problems planned work explains, and which it must not hide."""

import dataclasses
import shutil

import pytest
from msgspec.structs import replace

from hamgr.adapters import announcements
from hamgr.control import Outage, OutageCause, Timeline
from hamgr.model.event_log import EntryKind
from hamgr.model.operation import Checkpoint, Operation, OperationState
from hamgr.model.probes import ProbeKind, ProbeStatus
from hamgr.model.reasons import Code
from hamgr.model.records import Request
from hamgr.model.types import SECOND, CheckState, MemberState, RequestKind
from hamgr.ports import AnnouncedWork, AppReport, CheckStatus, ServiceDetails
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ProblemCode, degraded
from hamgr.status.planned import with_planned
from hamgr.web.monitoring.availability import Interval
from hamgr.web.monitoring.event_log import new_entry
from hamgr.web.monitoring.incidents import incidents
from tests.support.dashboard.scenes import SCENES
from tests.unit.status.cluster import member

pytestmark = pytest.mark.quick

STARTING = Code.PLAN_MISSED()


def agent_with(**faults):
    return dataclasses.replace(SCENES["app"], **faults).status(1.9e9, 30, Timeline())


def unplanned(agent):
    problems = build_status(StatusInputs.from_agent(agent)).problems
    assert problems
    return {each.key for each in problems if not each.is_planned}


def with_adoption(agent, app="crm", **changes):
    running = Checkpoint(state=OperationState.RUNNING, setup_until=2 * 10**9, unused=("crm-app",))
    operation = Operation(name="app adopt", arguments={"app": app})
    request = Request(id="1", kind=RequestKind.OPERATION, by="ann", operation=operation)
    request = request.with_checkpoint(replace(running, **changes))
    return replace(agent, snapshot=replace(agent.snapshot, requests=(request,)))


def after_shutdown(ago_s, state=MemberState.LEFT, **faults):
    agent = agent_with(down=("n1",), **faults)
    snapshot = replace(agent.snapshot, members=agent.snapshot.members | {"n1": member(state)})
    timeline = Timeline(now=ago_s * SECOND, shutdowns={"n1": 0})
    return replace(agent, snapshot=snapshot, timeline=timeline)


def test_reboot_is_planned_unless_the_node_stays_away_or_fails():
    assert not unplanned(after_shutdown(200))
    assert "node_offline/n1" in unplanned(after_shutdown(310))
    assert "node_offline/n1" in unplanned(after_shutdown(60, MemberState.DEAD))


@pytest.mark.parametrize(
    ("faults", "key"),
    [
        ({"waiting": {"crm-db": STARTING}}, "group_not_running/crm-db"),
        ({"lagging": ("n3",)}, "service_problem/crm-db/db/n3"),
        ({"backup_error": "gone"}, "not_recoverable/crm-db/db"),
    ],
)
def test_failure_during_a_reboot_is_not_planned(faults, key):
    assert key in unplanned(after_shutdown(30, **faults))


@pytest.mark.parametrize(
    ("faults", "is_planned"),
    [
        ({"waiting": {"crm-app": STARTING}}, True),
        ({"lagging": ("n3",)}, True),
        ({"crashed": {"crm-app": "exit 1"}}, False),
        ({"waiting": {"crm-db": STARTING}}, False),
        ({"files_error": "no space"}, False),
        ({"down": ("n1",)}, False),
    ],
)
def test_adoption_explains_a_start_but_no_failure(faults, is_planned):
    agent = agent_with(**faults)
    adopting = with_adoption(agent)
    assert unplanned(agent)
    assert unplanned(adopting) == (set() if is_planned else unplanned(agent))


@pytest.mark.parametrize(
    ("cause", "ago_s", "nodes"),
    [
        (OutageCause.PLANNED, 30, ["n3"]),
        (OutageCause.PLANNED, 130, []),
        (OutageCause.LOCAL_FAILURE, 30, []),
    ],
)
def test_former_primary_has_time_to_become_a_replica(cause, ago_s, nodes):
    move = Outage(group="crm-db", cause=cause, origin="n3", target="n1", began=0, ended=1)
    agent = replace(agent_with(), timeline=Timeline(now=ago_s * SECOND, outages=(move,)))
    problems = [degraded(ProblemCode.NOT_REPLICATING, f"crm-db/db/{n}", "") for n in ("n2", "n3")]
    found = with_planned(problems, StatusInputs.from_agent(agent))
    assert [each.about.node for each in found if each.is_planned] == nodes


@pytest.mark.parametrize("waiting", [{}, {"crm-app": STARTING}])
def test_failing_check_is_planned_only_while_its_server_starts(waiting):
    check = CheckStatus(name="crm-web-ready", kind="tcp", group="crm-app", state=CheckState.FAILING)
    agent = with_adoption(replace(agent_with(waiting=waiting), checks=(check,)))
    assert unplanned(agent) == (set() if waiting else {"check_failing/crm-web-ready/n2"})


def test_announcement_ends_with_its_command_or_its_time(tmp_path, monkeypatch):
    monkeypatch.setattr(announcements, "DIRECTORY", tmp_path)
    with announcements.announced("crm", 3600):
        assert [each.app for each in announcements.current()] == ["crm"]
        shutil.copy(next(tmp_path.iterdir()), tmp_path / "left-by-a-killed-command")
    with announcements.announced("crm", 0):
        assert not list(announcements.current())


@pytest.mark.parametrize(("ended", "is_planned"), [(102, True), (200, False)])
def test_downtime_is_an_incident_only_if_it_overruns(ended, is_planned):
    entries = [
        replace(new_entry(EntryKind.OUTAGE, "crm", 0, "stopped"), ended=100, is_planned=True),
        replace(new_entry(EntryKind.OUTAGE, "crm", 100, "stopped"), ended=ended),
    ]
    [incident] = incidents(entries, {"crm": [Interval(0, ended, "down")]}, 1000)
    assert incident.is_planned == is_planned


def test_replica_may_be_unable_to_archive_while_backups_are_being_added():
    agent = agent_with()
    details = {"crm-db": {"db": ServiceDetails(archive_error="archiving needs a restart")}}
    agent = replace(agent, service_details=agent.service_details | details)
    assert unplanned(agent)
    assert not unplanned(replace(agent, announcements=(AnnouncedWork(app="crm"),)))


@pytest.mark.parametrize(
    "changes",
    [{"setup_until": 1}, {"failure": "no space"}, {"unused": ()}, {"state": OperationState.DONE}],
)
def test_outage_counts_once_an_adoption_overruns_fails_or_has_users(changes):
    agent = agent_with(waiting={"crm-app": STARTING})
    assert "group_not_running/crm-app" in unplanned(with_adoption(agent, **changes))


@pytest.mark.parametrize(
    ("changes", "is_advised"),
    [
        ({}, False),
        ({"setup_until": 1}, False),
        ({"failure": "no space"}, False),
        ({"state": OperationState.FAILED}, True),
        ({"app": "other"}, True),
    ],
)
def test_command_is_advised_only_after_its_operation(changes, is_advised):
    agent = replace(agent_with(), apps={"crm": AppReport(is_unfinished=True)})
    problems = build_status(StatusInputs.from_agent(with_adoption(agent, **changes))).problems
    [remedy] = [each.remedy for each in problems if each.key == "app_setup/crm"]
    assert ("hamgr app adopt" in remedy) == is_advised


def test_configuring_does_not_explain_stray_data():
    agent = replace(agent_with(), apps={"crm": AppReport(stray_data=("/a",), needs_restart=True)})
    configuring = replace(agent, announcements=(AnnouncedWork(app="crm"),))
    assert unplanned(configuring) == {f"app_setup/crm/data/{agent.node}"}


@pytest.mark.parametrize(
    ("up_s", "passed_ago_s", "is_planned"),
    [(40, None, True), (40, 20, False), (1000, 20, True)],
    ids=["booting", "failed after the start", "shutting down"],
)
def test_restart_explains_only_its_own_server_until_that_answers(up_s, passed_ago_s, is_planned):
    agent = replace(agent_with(), timeline=Timeline(now=60 * SECOND, shutdowns={"n1": 0}))
    inputs = StatusInputs.from_agent(agent)
    peer = replace(inputs.agents["n1"], process=replace(agent.process, started_ago_s=up_s))
    servers = [each for each in inputs.expected.targets if each.kind is ProbeKind.ZOOKEEPER]
    result = ProbeStatus(name=servers[0].name, passed_ago_s=passed_ago_s, failures=3)
    inputs = replace(inputs, peers={"n1": peer}, probes={("", result.name): {"n1": result}})
    problems = [degraded(ProblemCode.ZOOKEEPER_SERVER_STOPPED, s.endpoint, "") for s in servers]
    found = with_planned(problems, inputs)
    assert [each.is_planned for each in found] == [is_planned, False, False]
