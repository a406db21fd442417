"""Remedies for systemd units that are enabled, masked or missing."""

import pytest

from hamgr.admin.doctor.facts import Units
from tests.unit.admin.doctor.healthy_facts import found

pytestmark = pytest.mark.quick


def test_a_masked_unit_is_unmasked_first() -> None:
    (item,) = found({"units": Units(enabled={"hamgr.service": "masked"})}, "units enabled")
    assert item.remedy == "`systemctl unmask hamgr.service`, then `systemctl enable hamgr.service`"


@pytest.mark.parametrize("state", ["", "not-found"])
def test_a_unit_that_is_not_there_is_installed_first(state: str) -> None:
    (item,) = found({"units": Units(enabled={"hamgr.service": state})}, "units enabled")
    assert "not known to systemd" in item.what and "docs/reference/systemd-units.md" in item.remedy
