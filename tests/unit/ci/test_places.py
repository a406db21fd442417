"""Every test needs a place, and CI needs a test of each guarantee. Uses a small project."""

import os
import re
import subprocess
import sys

import pytest

from hamgr.drivers.registry import BUILTIN
from tests.ci.suites import ROOT

pytestmark = pytest.mark.quick

NAMES = ["Speed", *(f"driver:{name}" for name in BUILTIN)]
MODULE = "tests/integration/one/test_a.py"
TESTS = f"""
import pytest

pytestmark = pytest.mark.nightly

@pytest.mark.ci(*{NAMES})
@pytest.mark.timeout(3600)
def test_long(): pass

def test_other(): pass

@pytest.mark.affected
@pytest.mark.parametrize("number", [1, pytest.param(2, marks=pytest.mark.ci)])
def test_case(number): pass
"""
MARKED = "import pytest\n@pytest.mark.{}\ndef test_b(): pass\n"


def run(root, *options, changes=()):
    """Return pytest's result, and the tests that passed."""
    files = {"pytest.ini": "", "README.md": "- **Speed.** Text\n", MODULE: TESTS}
    for name, text in (files | dict(changes)).items():
        (root / name).parent.mkdir(exist_ok=True, parents=True)
        (root / name).write_text(text)
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    argv = [sys.executable, "-m", "pytest", "-v", "-p", "tests.ci.places", *options]
    result = subprocess.run(
        argv, cwd=root, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    return result, re.findall(r"::(\S+) PASSED", result.stdout)


@pytest.mark.parametrize(
    ("place", "expected"),
    [("ci", ["test_long", "test_case[2]"]), ("affected", ["test_case[1]"])],
)
def test_closest_marker_decides_whatever_the_timeout(tmp_path, place, expected):
    assert run(tmp_path, f"--place={place}", "--check-guarantees")[1] == expected


def test_collection_fails_for_each_test_that_no_target_would_run(tmp_path):
    misplaced = {
        "tests/unit/test_unmarked.py": MARKED.format("timeout(5)"),
        "tests/unit/test_affected.py": MARKED.format("affected"),
        "tests/integration/one/test_quick.py": MARKED.format("quick"),
        "tests/elsewhere/test_lost.py": MARKED.format("ci"),
    }
    result, passed = run(tmp_path, "--place=ci", changes=misplaced)
    assert result.returncode and not passed
    assert [name for name in misplaced if name not in result.stderr] == []


def test_ci_must_cover_each_guarantee_driver_and_suite(tmp_path):
    changes = {
        "README.md": "- **Safety.** Text\n",
        MODULE: TESTS.replace("'driver:hook', ", ""),
        "tests/integration/two/test_b.py": MARKED.format('nightly("Safety")'),
        "tests/integration/three/test_c.py": MARKED.format('xfail\n@pytest.mark.ci("driver:hook")'),
    }
    result, passed = run(tmp_path, "--check-guarantees", changes=changes)
    assert result.returncode and not passed
    for missing in ("Safety", "Speed", "driver:hook", "two", "three"):
        assert missing in result.stderr
