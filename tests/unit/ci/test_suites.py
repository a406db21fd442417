"""CI adds the suites that a change can affect."""

import re
import subprocess

import pytest

from tests.ci import suites
from tests.ci.__main__ import EVERY_RUN
from tests.ci.suites import AFFECTED, BUDGET_S, ROOT, SECONDS, plan

pytestmark = pytest.mark.quick

DRIVER = "hamgr/databases/mongodb/driver.py"


def suites_with(place):
    modules = ROOT.glob("tests/integration/*/test_*.py")
    return {
        each.parent.name for each in modules if re.search(rf"mark\.{place}\b", each.read_text())
    }


def test_map_has_each_package_and_no_path_that_is_gone():
    packages = {str(each.parent.relative_to(ROOT)) for each in ROOT.glob("hamgr/*/__init__.py")}
    assert packages - set(AFFECTED) == set()
    assert [path for path in AFFECTED if not (ROOT / path).exists()] == []


def test_each_marked_test_is_in_a_suite_that_ci_can_run():
    assert suites_with("ci") == set(EVERY_RUN)
    assert suites_with("affected") == set(SECONDS)
    assert {suite for each in AFFECTED.values() for suite in each} == set(SECONDS)
    assert max(SECONDS.values()) <= BUDGET_S


def test_change_selects_only_what_it_can_affect():
    assert plan([DRIVER, "CHANGELOG.md"]) == (["mongodb"], [])
    assert plan(["CHANGELOG.md"]) == ([], [])


def test_change_of_one_path_selects_its_most_affected_suite():
    wrong = [k for k, v in AFFECTED.items() if plan([k]).selected[:1] != list(v[:1])]
    assert wrong == []


def test_large_change_keeps_the_budget_and_the_suite_of_a_changed_driver():
    core = [f"hamgr/engine/module_{number}.py" for number in range(30)]
    selected, omitted = plan([*core, DRIVER])
    assert selected[0] == "mongodb" and omitted
    assert sum(SECONDS[each] for each in selected) <= BUDGET_S
    assert {*selected, *omitted} == {"mongodb", *AFFECTED["hamgr/engine"]}


def test_change_is_compared_with_its_base(tmp_path, monkeypatch):
    def git(*arguments):
        identity = ("-c", "user.name=Test", "-c", "user.email=test@example.com")
        subprocess.run(["git", "-C", tmp_path, *identity, *arguments], check=True)

    def commit(name, day):
        monkeypatch.setenv("GIT_COMMITTER_DATE", f"2026-01-{day:02}T12:00:00Z")
        (tmp_path / name).touch()
        git("add", name)
        git("commit", "-qm", name)

    def changed():
        return set(suites.changed_files(suites.base_commit(tmp_path), tmp_path))

    monkeypatch.delenv("BASE", raising=False)
    git("init", "-q")
    commit("old", 1)
    assert changed() == set(AFFECTED)
    commit("first", 5)
    commit("second", 5)
    git("update-ref", "refs/remotes/origin/main", "HEAD")
    assert changed() == {"first", "second"}
    commit("branch", 9)
    commit("later", 20)
    (tmp_path / "untracked").touch()
    assert changed() == {"branch", "later", "untracked"}
    monkeypatch.setenv("BASE", "HEAD~")
    assert changed() == {"later", "untracked"}
    monkeypatch.setenv("BASE", "unknown")
    with pytest.raises(ValueError, match="unknown"):
        changed()


@pytest.mark.parametrize(
    ("file", "omitted"),
    [
        (DRIVER, {"models", "simulator"}),
        ("hamgr/engine/engine.py", {"models"}),
        ("tests/models/lease.pml", {"simulator"}),
        ("constraints.txt", set()),
    ],
)
def test_stage_is_omitted_only_if_none_of_its_inputs_has_changed(file, omitted):
    assert suites.unaffected_stages([file]) == omitted
    assert all((ROOT / path).exists() for paths in suites.INPUTS.values() for path in paths)


def test_checkout_without_a_history_omits_no_stage():
    assert not suites.unaffected_stages(suites.changed_files(""))
