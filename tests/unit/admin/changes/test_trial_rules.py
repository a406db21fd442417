"""Which problems a trial blames on a revision, and which revisions it may roll back (rule 36)."""

import pytest
from msgspec.structs import replace

from hamgr.admin.changes.trial_rules import TrialAssessment, new_trial
from hamgr.config.diff import guarded_removals, rollback_obstacle
from hamgr.config.load import parse
from hamgr.model.types import InstanceState
from hamgr.status.model import (
    ClusterStatus,
    GroupRow,
    Health,
    NodeRow,
    NodeState,
    ProblemCode,
    ServiceRow,
    degraded,
    failed,
    met,
)
from tests.unit.admin.changes.trial_configuration import TEXT

pytestmark = pytest.mark.quick


NODES = {"n1": 1, "n2": 1, "n3": 1}
DATABASE = TEXT + 'service = [{ name = "db", driver = "postgresql", promotable = true }]\n'
OLD, NEW = parse(TEXT).config, parse(f"{TEXT}priority = 5\n").config
DOWN = failed(ProblemCode.GROUP_NOT_RUNNING, "crm", "down")
INELIGIBLE = degraded(ProblemCode.NODE_INELIGIBLE, "crm/n2", "ineligible")


def status(*problems, dead="", moving=()):
    row = NodeRow(name="", state=NodeState.ONLINE, alive=True, voter=True, witness=False)
    return ClusterStatus(
        source="agent",
        source_detail="",
        cluster="crm",
        health=Health.UNKNOWN,
        nodes=tuple(replace(row, name=n, alive=n != dead, incarnation=1) for n in NODES),
        groups=(GroupRow(name="crm", moving=moving),),
        problems=problems,
    )


def outcome(before, *after, old=OLD, new=NEW):
    """Judge one status per second, and healthy ones after those."""
    assessment = TrialAssessment(old, new, new_trial(before, NODES))
    for second, each in enumerate((*after, *[status()] * 20)):
        assessment.observe(each, second, second)
        if assessment.has_failed or assessment.has_passed:
            return "failed" if assessment.has_failed else "passed"
    return "open"


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (status(), status(DOWN), "failed"),
        (status(), status(INELIGIBLE), "failed"),
        (status(), status(failed(ProblemCode.END_TO_END_FAILING, "web/users", "500")), "failed"),
        (status(INELIGIBLE), status(DOWN), "failed"),
        (status(), status(failed(ProblemCode.GROUP_STOPPED, "crm", "by root")), "passed"),
        (status(DOWN), status(DOWN, INELIGIBLE), "passed"),
        (status(INELIGIBLE), status(INELIGIBLE), "passed"),
        (status(), status(replace(INELIGIBLE, subject="web/n2")), "passed"),
        (status(), status(DOWN, moving=("n2",)), "passed"),
        (status(), status(DOWN, dead="n1"), "passed"),
    ],
)
def test_problem_that_lasts_twenty_seconds(before, after, expected):
    assert outcome(before, *[after] * 20) == expected


def test_first_copy_of_a_new_database_is_no_failure():
    database, changed = parse(DATABASE).config, parse(f"{DATABASE}priority = 5\n").config
    copying = [status(INELIGIBLE, degraded(ProblemCode.NOT_REPLICATING, "crm/db/n2", "copy"))] * 20
    assert outcome(status(), *copying, new=database) == "passed"
    assert outcome(status(), *[status(DOWN)] * 20, new=database) == "failed"
    assert outcome(status(), *copying, old=database, new=changed) == "failed"


@pytest.mark.parametrize(("key", "expected"), [("status", "passed"), ("track", "open")])
def test_trial_waits_only_for_checks_that_can_harm_the_group(key, expected):
    text = f'{TEXT}{key}_checks = ["rare"]\n[check.rare]\ntcp = "127.0.0.1:1"\ninterval = "30s"\n'
    assert outcome(status(), new=parse(text).config) == expected


def with_row(state, **details):
    row = ServiceRow(name="db", node="n1", state=state, details=details)
    return replace(status(DOWN), groups=(GroupRow(name="crm", services=(row,)),))


def test_slow_first_start_of_a_database_is_no_failure():
    database = parse(DATABASE).config
    starting = with_row(InstanceState.STARTED, replication="starting")
    assert outcome(status(), *[starting] * 300, new=database) == "passed"
    assert outcome(status(), *[starting] * 3000, new=database) != "failed"
    stopped = with_row(InstanceState.STARTED, replication="stopped")
    assert outcome(status(), *[stopped] * 20, new=database) == "failed"


def test_slow_start_is_judged_by_its_result():
    slow = [with_row(InstanceState.STARTING)] * 200
    assert outcome(status(), *slow) == "passed"
    assert outcome(status(), *slow, *[status(DOWN)] * 15) == "failed"


def test_intermittent_and_endless_problems_fail():
    assert outcome(status(), *[status(DOWN), status(), status()] * 15) == "failed"
    assert outcome(status(), *[status(DOWN, moving=("n2",))] * 100) == "failed"


def test_probe_from_before_the_change_confirms_nothing():
    stale = (
        replace(status(), met=(met(ProblemCode.END_TO_END_FAILING, "web/users", age),))
        for age in range(30)
    )
    assert outcome(status(), *stale, *[status(DOWN)] * 15) == "failed"


def test_rollback_never_changes_the_members_of_a_database():
    database = parse(DATABASE).config
    grown = parse(DATABASE.replace('["n1", "n2"]', '["n1", "n2", "n3"]')).config
    assert not rollback_obstacle(OLD, NEW)
    assert rollback_obstacle(OLD, database) and rollback_obstacle(database, grown)
    assert guarded_removals(database, OLD) and not guarded_removals(OLD, database)
