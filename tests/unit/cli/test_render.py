"""How `hamgr status` puts a survey into words."""

import pytest
from msgspec.structs import replace

from hamgr.cli import render
from hamgr.model.types import Maintenance
from hamgr.status import build
from hamgr.status.formatting import format_duration
from tests.unit.status import cluster
from tests.unit.status.cluster import plan, snapshot


@pytest.mark.parametrize(
    ("maintenance", "reason", "line"),
    [
        (Maintenance.ON, "is in maintenance", "crm: is in maintenance"),
        (Maintenance.ENTERING, "enters maintenance", "crm: enters maintenance"),
        (Maintenance.ON, "n1 goes on in round 2", "crm: in maintenance; n1 goes on in round 2"),
    ],
)
def test_maintenance_is_said_once(maintenance: Maintenance, reason: str, line: str) -> None:
    view = snapshot(plan=plan(maintenance=maintenance, reason=reason))
    assert line in render.text(build.status_from_agent(cluster.status(view), {}), 200).splitlines()


@pytest.mark.parametrize(
    ("reason", "line"),
    [
        ("n1 released", "crm: active here for 41.0 s, since n1 released it"),
        ("n1 is out", "crm: active here for 41.0 s; n1 is out"),
    ],
)
def test_an_owner_says_for_how_long_it_is_that_and_not_its_predecessor(
    reason: str, line: str
) -> None:
    status = cluster.on_the_owner()
    assert status.snapshot is not None
    [view] = status.snapshot.groups
    status = replace(
        status, snapshot=replace(status.snapshot, groups=(replace(view, reason=reason),))
    )
    assert line in render.text(build.status_from_agent(status, {}), 200).splitlines()


@pytest.mark.parametrize(
    ("seconds", "words"),
    [
        (None, "-"),
        (0.0314, "31 ms"),
        (4.21, "4.2 s"),
        (725, "12m05s"),
        (11220, "3h07m"),
        (187300, "2d04h"),
    ],
)
def test_lengths_of_time(seconds: float | None, words: str) -> None:
    assert format_duration(seconds) == words
