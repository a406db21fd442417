"""The shipped alert rules, tested by promtool."""

import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.nightly


@pytest.mark.affected
def test_alert_rules() -> None:
    cases = Path(__file__).with_name("rules-test.yml")
    subprocess.run(["promtool", "test", "rules", cases], check=True)
