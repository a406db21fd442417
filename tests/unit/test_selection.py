"""Tests the selection of the integration tests for CI, on a small project."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from hamgr.drivers.registry import BUILTIN

NAMES = ["Speed", *(f"driver:{name}" for name in BUILTIN)]
MODULE = f"""
import pytest

@pytest.mark.sample(*{NAMES})
def test_sampled(): pass

@pytest.mark.timeout(3600)
def test_long(): pass

@pytest.mark.parametrize("number", range(50))
def test_other(number): pass
"""


def run(root, *options, changes=()):
    """Return pytest's result, and the tests that passed."""
    files = {"pytest.ini": "", "README.md": "- **Speed.** Text\n", "one/test_a.py": MODULE}
    for name, text in (files | dict(changes)).items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text(text)
    variables = {
        "PYTHONPATH": str(Path(__file__).parents[2]),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    argv = [sys.executable, "-m", "pytest", "-v", "-p", "tests.integration.selection", *options]
    result = subprocess.run(
        argv, cwd=root, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    return result, re.findall(r"::(\S+) PASSED", result.stdout)


def test_complete_sample_runs(tmp_path):
    result, passed = run(tmp_path, "--sample")
    assert (result.returncode, passed) == (0, ["test_sampled"])


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"README.md": "- **Speed.** Text\n- **Backups.** Text\n"}, "Backups"),
        ({"README.md": ""}, "Speed"),
        ({"one/test_a.py": MODULE.replace("driver:ocf", "Speed")}, "driver:ocf"),
        ({"one/test_a.py": f"{MODULE}pytestmark = pytest.mark.xfail"}, "Speed"),
        ({"second/test_b.py": "def test_b(): pass"}, "second"),
    ],
)
def test_incomplete_sample_is_refused(tmp_path, changes, named):
    result, _ = run(tmp_path, "--sample", changes=changes)
    assert result.returncode == pytest.ExitCode.USAGE_ERROR
    assert named in result.stderr


def test_slice_follows_its_seed_and_ends_with_its_time(tmp_path):
    _, whole = run(tmp_path, "--slice=a")
    assert len(whole) > 1
    result, passed = run(tmp_path, "--slice=a", "--slice-seconds=0")
    assert (result.returncode, passed) == (0, whole[:1])
    assert run(tmp_path, "--slice=b")[1] != whole


def test_slice_omits_sampled_and_long_tests(tmp_path):
    result, _ = run(tmp_path, "--slice=a", "-k", "not test_other")
    assert result.returncode == pytest.ExitCode.NO_TESTS_COLLECTED
