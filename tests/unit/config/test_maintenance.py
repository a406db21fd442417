"""Comparison of the file with the groups that are in maintenance on the local node."""

import pytest

from hamgr.config.diff import groups_exempt_from_cleanup, missing_maintenance_items
from hamgr.config.load import parse
from hamgr.config.schema import Config
from tests.unit.config.files import GOOD, changed

pytestmark = pytest.mark.quick


VIP, OTHER = "10.0.0.100", "10.0.0.101"


def document(text: str = GOOD) -> Config:
    found = parse(text).config
    assert found is not None
    return found


@pytest.mark.parametrize(
    ("kept", "there", "lacks"),
    [
        ({}, {VIP}, {}),
        ({"crm": (VIP,)}, {VIP}, {}),
        ({"crm": (VIP, OTHER)}, {VIP}, {}),
        ({"crm": (VIP, OTHER)}, {VIP, OTHER}, {"group.crm.vips": OTHER}),
        ({"web": (VIP, OTHER)}, {VIP}, {"group.web": f"with {VIP}"}),
        ({"web": (VIP, OTHER)}, {VIP, OTHER}, {"group.web": f"with {VIP} and {OTHER}"}),
        ({"web": (OTHER,)}, {VIP}, {}),
        ({"web": ()}, set(), {"group.web": "missing from the file"}),
    ],
    ids=[
        "nothing is kept",
        "all is in the file",
        "an address is gone from the node as well",
        "an address is not in the file",
        "a group is not in the file",
        "with two addresses",
        "a group is gone from the node as well",
        "a group without addresses may still run",
    ],
)
def test_missing_maintenance_items_are_reported(
    kept: dict[str, tuple[str, ...]], there: set[str], lacks: dict[str, str]
) -> None:
    errors = missing_maintenance_items(document(), kept, there)
    assert {error.key for error in errors} == lacks.keys()
    assert all(lacks[error.key] in error.text for error in errors)


def test_group_in_maintenance_is_exempt_from_cleanup_even_if_renamed() -> None:
    assert groups_exempt_from_cleanup(document(), {}) == frozenset()
    assert groups_exempt_from_cleanup(document(), {"crm": ()}) == {"crm"}
    assert groups_exempt_from_cleanup(document(), {"crm": (VIP,)}) == {"crm"}
    renamed = document(
        changed(("[group.crm]", "[group.web]"), ("[[group.crm.service]]", "[[group.web.service]]"))
    )
    assert groups_exempt_from_cleanup(renamed, {"crm": (VIP,)}) == {"web"}
    assert groups_exempt_from_cleanup(renamed, {"crm": (OTHER,)}) == frozenset()
