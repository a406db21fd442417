"""Mapping MAC addresses to nodes."""

from pathlib import Path

import pytest

from hamgr.adapters.net import neighbours

pytestmark = pytest.mark.quick


def test_interface_that_disappears_during_the_scan_is_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is common on hosts that run containers."""
    for name, mac in (("eth0", "02:00:00:00:00:01\n"), ("veth1", None)):
        (tmp_path / name).mkdir()
        if mac is None:
            (tmp_path / name / "address").mkdir()  # A directory makes the read fail.
        else:
            (tmp_path / name / "address").write_text(mac)
    monkeypatch.setattr(neighbours, "INTERFACES", tmp_path)
    assert neighbours.known_macs("n1", {}) == {"02:00:00:00:00:01": "n1"}
