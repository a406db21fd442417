"""The nightly run records each suite's result, and continues after an interruption."""

import json
import re
import threading

import pytest

from tests.ci import nightly
from tests.ci.stages import Stage
from tests.ci.suites import ROOT
from tests.integration.install.nodes import wait_for

pytestmark = pytest.mark.quick


class Night:
    """Runs three suites. The second does what a test puts into `second`."""

    def __init__(self, directory):
        self.file, self.started = directory / "nightly.json", directory / "started"
        self.second = "true"

    def run(self, commit, interrupted=None):
        """Return whether the run passed, and the suites that it started."""
        self.started.write_text("")
        commands = {"a": "true", "b": self.second, "c": "true"}
        suites = [Stage(k, f"printf {k} >>{self.started}; {v}") for k, v in commands.items()]
        is_ok = nightly.run(suites, self.file, commit, interrupted or threading.Event())
        return is_ok, self.started.read_text()

    def results(self):
        return {k: (v["result"], v["commit"]) for k, v in json.loads(self.file.read_text()).items()}


def test_failed_suite_keeps_its_seed_until_it_passes(tmp_path):
    night, seeds = Night(tmp_path), tmp_path / "seeds"
    night.second = f"echo {{seed}} >>{seeds}; false"
    assert night.run("1") == (False, "abc")
    assert night.results() == {"a": ("passed", "1"), "b": ("failed", "1"), "c": ("passed", "1")}
    night.second = f"echo {{seed}} >>{seeds}"
    assert night.run("1") == night.run("1") == (True, "abc")
    failed, repeated, new = seeds.read_text().split()
    assert failed == repeated != new


def test_result_of_a_simultaneous_run_is_kept(tmp_path):
    night = Night(tmp_path)
    night.second = f"sed -i s/passed/failed/ {night.file}"
    assert night.run("1") == (True, "abc")
    assert night.results() == {"a": ("failed", "1"), "b": ("passed", "1"), "c": ("passed", "1")}


def test_suite_inherits_no_selection_of_tests(tmp_path, monkeypatch):
    monkeypatch.setenv("PLACE", "affected")
    night = Night(tmp_path)
    night.second = "! printenv PLACE"
    assert night.run("1") == (True, "abc")


@pytest.mark.parametrize(("commit", "continued"), [("1", "bc"), ("2", "bca")])
def test_interrupted_run_continues_with_what_has_waited_longest(tmp_path, commit, continued):
    night, interrupted = Night(tmp_path), threading.Event()
    night.second = "exec sleep 100"

    def interrupt():
        wait_for(lambda: night.started.exists() and "b" in night.started.read_text(), "b")
        interrupted.set()

    threading.Thread(target=interrupt).start()
    assert night.run("1", interrupted) == (False, "ab")
    assert night.results() == {"a": ("passed", "1")}
    night.second = "true"
    assert night.run(commit) == (True, continued)


def test_each_suite_calls_a_target_that_exists():
    targets = set(re.findall(r"(?m)^([a-z-]+):", (ROOT / "Makefile").read_text()))
    assert {each.command.split()[1] for each in nightly.all_suites()} <= targets
