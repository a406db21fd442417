"""The privileges that the drop-in for hooks grants as it is shipped."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.quick


def test_hooks_cannot_inspect_other_processes_by_default():
    lines = (Path(__file__).parents[2] / "systemd/hamgr.hooks.conf").read_text().splitlines()
    granted = " ".join(line for line in lines if line.startswith("CapabilityBoundingSet="))
    assert "CAP_DAC_OVERRIDE" in granted and "CAP_SYS_PTRACE" not in granted
