"""Which problems are reported as the consequences of another."""

import dataclasses
import random

import pytest
from msgspec.structs import replace

from hamgr.cli import render
from hamgr.control import Timeline
from hamgr.status.build import build_status
from hamgr.status.causes import by_cause, with_causes
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ProblemCode, degraded, failed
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
    assert all(each.text in render.text(status) for each in status.problems)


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
