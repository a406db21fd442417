"""The age of fence tests in the status, and reminders for overdue tests."""

from collections.abc import Callable

import msgspec
import pytest
from msgspec.structs import replace

from hamgr.cli import render
from hamgr.model.spec import ClusterSpec, DeviceSpec
from hamgr.ports import FenceTestRecord
from hamgr.status.inputs import LastFenceTests
from hamgr.status.model import ClusterStatus, ProblemCode
from tests.unit.status import cluster

pytestmark = pytest.mark.quick


DAY_S = 86400
MONTH_S = 30.0 * DAY_S
NOW = "2026-11-30T12:00:00+00:00"
TEST = FenceTestRecord(at="2026-11-27T12:00:00+00:00", by="n2", devices=("ipmi",))
OLD = replace(TEST, at="2026-10-01T12:00:00+00:00")
DEVICES = (
    DeviceSpec(name="pdu", nodes=("n1",), level=2),
    DeviceSpec(name="ipmi", nodes=("n1", "n2")),
)

LastTests = dict[str, FenceTestRecord | None]
Source = Callable[..., ClusterStatus]


def spec(required: bool = True) -> ClusterSpec:
    groups = tuple(replace(group, fencing_required=required) for group in cluster.SPEC.groups)
    return replace(cluster.SPEC, devices=DEVICES, groups=groups)


def from_agent(
    tests: LastTests, config: ClusterSpec | None = None, interval_s: float = MONTH_S
) -> ClusterStatus:
    return cluster.from_agent(
        cluster.status(
            spec=config or spec(),
            fence_tests=tests,
            fence_test_interval_s=interval_s,
            wall_clock=NOW,
        )
    )


def from_zookeeper(
    tests: LastTests, config: ClusterSpec | None = None, interval_s: float = MONTH_S
) -> ClusterStatus:
    history = LastFenceTests(last=tests, interval_s=interval_s, now=NOW)
    return cluster.without_agent(spec=config or spec(), fence_tests=history)


both_sources = pytest.mark.parametrize("source", [from_agent, from_zookeeper])


def overdue(status: ClusterStatus) -> list[str]:
    return cluster.texts(status, ProblemCode.FENCE_TEST_DUE)


@both_sources
def test_each_node_shows_its_last_successful_test(source: Source) -> None:
    n1, n2, n3 = source({"n1": TEST, "n2": None}).nodes
    assert (n1.fence_devices, n1.fence_tested) == (("ipmi", "pdu"), True)
    assert n1.fence_test_age_s == 3.0 * DAY_S
    assert msgspec.to_builtins(n1)["fence_test"]["at"] == TEST.at
    assert (n2.fence_devices, n2.fence_tested, n2.fence_test) == (("ipmi",), False, None)
    assert (n3.fence_devices, n3.fence_tested) == ((), None)


@both_sources
@pytest.mark.parametrize(
    ("tests", "cell"),
    [
        ({"n1": TEST}, "3d00h ago"),
        ({"n1": None}, "never"),
        ({}, "?"),
        ({"n1": replace(TEST, at="monday")}, "monday"),
        ({"n1": replace(TEST, at="2026-12-01T00:00:00+00:00")}, "0 ms ago"),
    ],
)
def test_fence_test_column(source: Source, tests: LastTests, cell: str) -> None:
    header, n1, _, n3 = render.text(source(tests), verbose=True).split("\n\n")[2].splitlines()
    column = slice(header.index("FENCE TEST"), header.index("NOTE"))
    assert (n1[column].strip(), n3[column].strip()) == (cell, "-")


def test_column_is_omitted_without_devices() -> None:
    assert "FENCE TEST" not in render.text(cluster.from_agent(cluster.status()), verbose=True)


@both_sources
def test_untested_fencing_is_a_problem_if_a_group_requires_it(source: Source) -> None:
    status = source({"n1": None, "n2": None})
    [text] = overdue(status)
    assert "n1, n2 has never been tested" in text and "failover of crm" in text
    assert (status.health, status.notes) == ("degraded", ())


@both_sources
def test_overdue_test_is_a_note_if_no_group_requires_fencing(source: Source) -> None:
    status = source({"n1": None, "n2": OLD}, spec(required=False))
    assert overdue(status) == []
    never, old = status.notes
    assert "n1 has never been tested" in never
    assert "n2 was last tested 60d00h ago, which exceeds test_interval (30d00h)" in old


def test_untested_witness_is_only_a_note() -> None:
    devices = tuple(replace(device, nodes=("n1", "n2", "n3")) for device in DEVICES)
    status = from_agent({"n1": TEST, "n2": TEST, "n3": None}, replace(spec(), devices=devices))
    [note] = status.notes
    assert overdue(status) == [] and "n3 has never been tested" in note


@both_sources
@pytest.mark.parametrize(
    ("tests", "interval_s"),
    [({"n1": TEST, "n2": TEST}, MONTH_S), ({}, MONTH_S), ({"n1": None, "n2": OLD}, 0.0)],
    ids=["recent", "unknown", "reminders-disabled"],
)
def test_no_reminder(source: Source, tests: LastTests, interval_s: float) -> None:
    status = source(tests, interval_s=interval_s)
    assert (overdue(status), status.notes) == ([], ())


def test_reminder_starts_when_the_age_exceeds_the_interval() -> None:
    tests: LastTests = {"n1": TEST, "n2": TEST}
    assert overdue(from_agent(tests, interval_s=3.0 * DAY_S)) == []
    [text] = overdue(from_agent(tests, interval_s=3.0 * DAY_S - 1))
    assert "n1" in text and "n2" in text
