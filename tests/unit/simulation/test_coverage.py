"""Tests of the coverage report and of the source discovery that it relies on."""

from collections import Counter
from contextlib import ExitStack

import pytest

from hamgr.engine import view
from hamgr.engine.leader import planner
from hamgr.model.types import SECOND
from tests.simulator.checks.growth import collection_sizes
from tests.simulator.compiled import MODULES, PACKAGES
from tests.simulator.coverage import RULES, cited_rules, count_rules, rule_functions, table
from tests.simulator.scenario import Fault, Scenario
from tests.simulator.sources import source_files
from tests.simulator.world import World

pytestmark = pytest.mark.quick


CRASH = Scenario(
    seed=2, fault_period=5 * SECOND, faults=(Fault(at=5 * SECOND, kind="crash", target="holder"),)
)


def test_rule_citations_are_parsed() -> None:
    assert cited_rules("rule 7; rules 10 to 12 and 19") == {7, 10, 11, 12, 19}
    assert cited_rules("Rules 1, 2.4 and 3.1") == {1, 2, 3}
    assert cited_rules("overrules 5, a rule of 6") == set()


def test_every_rule_is_cited_by_a_function() -> None:
    # Rule 1 describes the fields of a heartbeat, so no function has to implement it.
    uncited = {rule for rule, functions in rule_functions().items() if not functions}
    assert uncited <= {1}
    assert list(rule_functions()) == list(RULES)


@pytest.mark.ci
def test_calls_are_counted_and_the_patches_are_removed() -> None:
    before = view.ClusterView.evicted_by, planner.plan_group
    counts: Counter[str] = Counter()
    with ExitStack() as stack:
        count_rules(stack, counts)
        result = World(CRASH).run()
    assert (view.ClusterView.evicted_by, planner.plan_group) == before
    assert counts["rule view.evicted_by"] > 0
    assert counts["rule planner.plan_group"] > 0
    assert result.counts["fault crash"] == 1
    assert result.counts["reason SUSPECTED"] == 2


@pytest.mark.ci
def test_calls_through_a_dispatch_table_are_counted() -> None:
    counts: Counter[str] = Counter()
    scenario = Scenario(
        seed=2, fault_period=5 * SECOND, faults=(Fault(at=5 * SECOND, kind="maintenance_on"),)
    )
    with ExitStack() as stack:
        count_rules(stack, counts)
        World(scenario).run()
    assert counts["rule requests.maintenance_on"] > 0


@pytest.mark.ci
def test_report_lists_faults_that_never_occurred() -> None:
    lines = table(Counter(World(CRASH).run().counts), 1)
    kinds = next(line for line in lines if line.startswith("fault kinds: 1 of "))
    never = lines[lines.index(kinds) + 2]
    assert never.startswith("  never: ")
    names = never.removeprefix("  never: ").split(", ")
    assert "zk_down" in names
    assert "crash" not in names
    assert not any(line.startswith("rules:") for line in lines), "rules were not counted"


def test_report_marks_predicates_with_a_constant_result() -> None:
    label = rule_functions()[10][0].label
    counts = Counter({f"rule {label}": 4, f"rule {label} yes": 4})
    line = next(line for line in table(counts, 1) if line.startswith("  10 "))
    assert line.startswith("  10             4 calls of ") and "never called: " in line
    assert line.endswith(f"{label} (always true)")


def test_missing_package_is_an_error() -> None:
    with pytest.raises(ImportError):
        source_files("hamgr.missing")


def test_modules_to_compile_exist() -> None:
    listed = {name for names in MODULES.values() for name in names}
    assert listed <= set(source_files(*PACKAGES.values()))


@pytest.mark.ci
def test_growth_check_reaches_nested_engine_state() -> None:
    world = World(CRASH)
    world.run()
    agent = world.hosts["n2"].agent
    assert agent is not None
    assert "n2.view.detector.peers" in dict(collection_sizes(agent.engine, "n2", {}))
