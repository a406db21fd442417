"""The hosted workflows are valid, call only the project's entry points, and have few rights."""

import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support import conda

pytestmark = pytest.mark.affected

ROOT = Path(__file__).resolve().parents[3]
WORKFLOWS = sorted((ROOT / ".github/workflows").iterdir())
ACTIONLINT = Path("/opt/hamgr-test/actionlint/bin/actionlint")


@pytest.fixture(params=WORKFLOWS, ids=lambda path: path.stem)
def workflow(request: pytest.FixtureRequest) -> dict[Any, Any]:
    return yaml.safe_load(request.param.read_text())


def step_values(workflow: dict[Any, Any], key: str) -> list[str]:
    return [step[key] for job in workflow["jobs"].values() for step in job["steps"] if key in step]


@pytest.mark.timeout(600)
def test_actionlint_accepts_the_workflows() -> None:
    if not ACTIONLINT.exists():
        conda.install(ACTIONLINT.parents[1], "actionlint=1.7")
    result = subprocess.run([ACTIONLINT, *WORKFLOWS], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_workflow_calls_only_existing_entry_points(workflow: dict[Any, Any]) -> None:
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.M)
    commands = set(step_values(workflow, "run"))
    assert commands
    assert commands <= {".ci/run", *(f"make {target}" for target in targets)}


def test_workflow_runs_on_a_discarded_machine_and_can_only_read(workflow: dict[Any, Any]) -> None:
    assert workflow["permissions"] == {"contents": "read"}
    for job in workflow["jobs"].values():
        assert re.fullmatch(r"ubuntu-[\d.]+", job["runs-on"])
        assert "permissions" not in job
    triggers = workflow[True]  # YAML 1.1 reads the key `on` as a boolean.
    names = {triggers} if isinstance(triggers, str) else set(triggers)
    # `pull_request_target` and `workflow_run` give a stranger's change the rights of main.
    assert names <= {"pull_request", "schedule", "workflow_dispatch"}


def test_job_with_the_signing_key_builds_nothing(workflow: dict[Any, Any]) -> None:
    for job in workflow["jobs"].values():
        if "HAMGR_SIGNING_KEY" in str(job):
            assert step_values({"jobs": {"": job}}, "run") == ["make sign-release"]


def test_actions_are_pinned_to_commits(workflow: dict[Any, Any]) -> None:
    actions = step_values(workflow, "uses")
    assert [each for each in actions if not re.search(r"@[0-9a-f]{40}$", each)] == []


def test_issue_form_has_the_fields_that_github_requires() -> None:
    form = yaml.safe_load((ROOT / ".github/ISSUE_TEMPLATE/fault.yml").read_text())
    fields = [each for each in form["body"] if each["type"] != "markdown"]
    assert form["name"] and form["description"]
    assert len({each["id"] for each in fields if each["attributes"]["label"]}) == len(fields) > 0
