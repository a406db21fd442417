"""Which problems are reported as the consequences of another."""

import dataclasses
import random

import pytest
from msgspec.structs import replace

from hamgr.cli import overview, render
from hamgr.config.apps.application import FILES_JOB
from hamgr.control import Timeline
from hamgr.model.reasons import Code
from hamgr.model.types import CheckState
from hamgr.ports import CheckStatus, ServiceDetails
from hamgr.status.build import build_status
from hamgr.status.causes import by_cause, with_causes
from hamgr.status.codes import DESCRIPTIONS, Trait
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ProblemCode, degraded, failed
from hamgr.status.subject import split_key
from tests.support.dashboard.scenes import SCENES

pytestmark = pytest.mark.quick


def inputs_of(scene):
    return StatusInputs.from_agent(scene.status(1.9e9, 30, Timeline()))


def first_causes(scene):
    return [each.problem.key for each in by_cause(build_status(inputs_of(scene)).problems)]


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("failover", "node_offline/n1"),
        ("fencing", "node_offline/n1"),
        ("large", "node_offline/n17"),
        ("application", "service_problem/tryton/pooler/n1"),
        ("disk", "service_problem/crm/db/n1"),
        ("lag", "service_problem/crm/db/n2"),
        ("firewall", "port_unreachable/web/10.0.0.101:80"),
        ("isolated", "isolated/n2"),
    ],
)
def test_one_fault_is_one_problem(name, cause):
    assert first_causes(SCENES[name]) == [cause]


def test_lost_node_explains_its_zookeeper_server_before_the_probe_has_failed_often():
    inputs = inputs_of(SCENES["failover"])
    probes = {
        key: {node: replace(each, failures=min(each.failures, 1)) for node, each in results.items()}
        for key, results in inputs.probes.items()
    }
    problems = build_status(replace(inputs, probes=probes)).problems
    assert ("zookeeper_server_stopped", "unknown") in {(p.code, p.state) for p in problems}
    assert [each.problem.key for each in by_cause(problems)] == ["node_offline/n1"]


def test_independent_faults_stay_apart_and_the_worst_is_first():
    scene = dataclasses.replace(SCENES["application"], down=("n1",), backup_error="gone")
    first, *others = first_causes(scene)
    assert first == "service_problem/tryton/pooler/n2"
    assert sorted(others) == ["node_offline/n1", "not_recoverable/crm/db"]


def test_remedy_that_ends_an_outage_is_shown_under_its_cause():
    status = build_status(inputs_of(SCENES["fencing"]))
    assert status.health == "failed"
    assert "hamgr fence --confirm n1" in render.text(status, 200)
    assert all(each.text in render.text(status, verbose=True) for each in status.problems)


def test_outage_of_a_needed_group_is_shown_before_those_that_follow_from_it():
    scene = dataclasses.replace(
        SCENES["app"], down=("n1",), waiting={"crm-app": Code.PLAN_MISSED()}
    )
    inputs = inputs_of(scene)
    files = {"crm-data": {"files": ServiceDetails(problem="waits for n1", forbids_requests=True)}}
    agents = {
        node: replace(each, service_details=each.service_details | files)
        for node, each in inputs.agents.items()
    }
    status = build_status(replace(inputs, agent=agents.pop("n2"), peers=agents))
    assert "group_not_running/crm-app" in {each.key for each in status.problems}
    assert "waits for n1" in render.text(status, 120)


def test_same_problem_on_another_node_is_not_shown_as_a_consequence():
    inputs = inputs_of(SCENES["healthy"])
    problems = [
        degraded(ProblemCode.REHEARSAL_FAILED, f"crm/db/{node}", f"{node} fails", f"repair {node}")
        for node in ("n2", "n3")
    ]
    text = render.text(replace(build_status(inputs), problems=with_causes(problems, inputs, ())))
    assert "also: n3 fails" not in text
    assert "repair n3" in text


def test_no_problem_is_lost_and_all_nodes_choose_the_same_cause():
    inputs, dice = inputs_of(SCENES["healthy"]), random.Random(1)
    subjects = ("", "n1", "crm", "web", "crm/n1", "crm/db", "crm/db/n1", "tryton/server/n2")
    possible = [(code, subject) for code in ProblemCode for subject in subjects]
    for _ in range(20):
        problems = [dice.choice((degraded, failed))(*key, "") for key in dice.sample(possible, 150)]
        found = with_causes(problems, inputs, ())
        assert [replace(each, cause="") for each in found] == problems
        assert with_causes(problems[::-1], inputs, ())[::-1] == found
        shown = [each for cause in by_cause(found) for each in (cause.problem, *cause.consequences)]
        assert sorted(each.key for each in shown) == sorted(each.key for each in problems)


def everywhere(*keys):
    return [f"{key}/{node}" for key in keys for node in ("n1", "n2", "n3")]


UNSERVED = ["no_backend/crm-proxy/web", "end_to_end_failing/crm-address/crm-users"]
SERVERS = [
    *everywhere("service_problem/crm-app/web", "check_failing/crm-web-ready"),
    *everywhere("node_ineligible/crm-app"),
    "group_not_running/crm-app",
    *UNSERVED,
]
DATA = [
    *SERVERS,
    *everywhere("node_ineligible/crm-jobs", "node_ineligible/crm-backup"),
    *("group_not_running/crm-data", "group_not_running/crm-jobs", "group_not_running/crm-backup"),
    *("no_successor/crm-jobs", "no_successor/crm-backup", "job_failed/crm-jobs/cron"),
    f"not_recoverable/crm-backup/{FILES_JOB}",
]
FAULTS = {
    "node": [
        "node_offline/n1",
        *("group_not_running/crm-db", "group_not_running/crm-jobs", "no_backend/crm-data/pooler"),
        *("service_problem/crm-data/files/n2", "service_problem/crm-data/files/n3", *UNSERVED),
    ],
    "servers": SERVERS,
    "code": [*everywhere("check_failing/crm-web-ready"), *UNSERVED],
    "files": [*everywhere("service_problem/crm-data/files"), *DATA],
    "files on one node": [
        "service_problem/crm-data/files/n2",
        *("node_ineligible/crm-jobs/n2", "node_ineligible/crm-backup/n2"),
        *("service_problem/crm-app/web/n2", "check_failing/crm-web-ready/n2"),
    ],
    "database": [
        *everywhere("service_problem/crm-db/db", "node_ineligible/crm-db"),
        *everywhere("service_problem/crm-data/pooler"),
        *("group_not_running/crm-db", "no_successor/crm-db", *DATA),
    ],
    "repository": [
        *everywhere("archive_failing/crm-db/db"),
        *("not_recoverable/crm-db/db", "job_failed/crm-db/db-backup"),
        *(f"not_recoverable/crm-backup/{FILES_JOB}", f"job_failed/crm-backup/{FILES_JOB}"),
    ],
}
"""The problems that one fault of an application's cluster can cause, the cause first."""


def application_causes(keys):
    inputs = inputs_of(SCENES["app"])
    check = CheckStatus(name="crm-web-ready", kind="tcp", group="crm-app", state=CheckState.FAILING)
    agents = {node: replace(each, checks=(check,)) for node, each in inputs.agents.items()}
    inputs = replace(inputs, agent=agents.pop("n2"), peers=agents)
    problems = []
    for name, subject in map(split_key, keys):
        code = ProblemCode(name)
        finding = failed if code.has(Trait.OUTAGE) else degraded
        problems.append(finding(code, subject, f"{subject} has a fault with a text of some length"))
    return by_cause(with_causes(problems, inputs, ()))


@pytest.mark.parametrize("width", [None, 80, 120])
@pytest.mark.parametrize("fault", FAULTS)
def test_one_fault_of_an_application_takes_five_lines(fault, width):
    [cause] = application_causes(FAULTS[fault])
    assert cause.problem.key == FAULTS[fault][0]
    assert sum(len(each.plain.splitlines()) for each in overview.cause_lines(cause, width)) <= 5
    details = "".join(each.plain for each in overview.cause_lines(cause, None, verbose=True))
    assert all(each.text in details for each in cause.consequences)


def test_independent_faults_of_an_application_stay_apart():
    others = ["service_problem/crm-db/db/n3", "job_failed/crm-jobs/cron"]
    causes = application_causes([*SERVERS, *FAULTS["repository"], *others])
    assert {each.problem.key for each in causes} == {SERVERS[0], FAULTS["repository"][0], *others}


@pytest.mark.parametrize(
    ("probe", "is_network"), [("check crm-users", False), ("port 10.0.0.100:443", True)]
)
def test_error_of_the_application_is_not_blamed_on_the_network(probe, is_network):
    inputs = inputs_of(SCENES["app"])
    results = inputs.probes["crm-address", probe]
    passed = next(iter(results.values()))
    results |= {"n2": passed, "n3": replace(passed, failures=9, error="failed")}
    [problem] = build_status(inputs).problems
    assert (problem.remedy == DESCRIPTIONS[ProblemCode.PATH_FAILING].remedy) == is_network
