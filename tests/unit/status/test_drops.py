"""Problems and notes about dropped datagrams."""

import pytest
from msgspec.structs import replace

from hamgr.cli import render
from hamgr.model.codec import DropReason
from hamgr.model.database.summary import Summary, Traffic
from hamgr.status.model import ProblemCode
from tests.unit.status import cluster
from tests.unit.status.cluster import codes, from_agent

pytestmark = pytest.mark.quick


def test_key_mismatch_is_a_problem_and_network_faults_are_notes() -> None:
    counters = {
        "heartbeats": {"received": 9, "dropped.key": 700},
        "dropped_last_minute": {"key.n3": 120, "repeated.n1": 2, "mac.n1": 1, "source": 4},
    }
    status = from_agent(cluster.status(counters=counters))
    assert (status.health, codes(status)) == ("degraded", [ProblemCode.HEARTBEATS_DROPPED])
    assert "120 datagrams from n3" in status.problems[0].text
    assert [note.partition(" in the last minute")[0] for note in status.notes] == [
        "n2 dropped 1 datagram from n1",
        "n2 dropped 2 datagrams from n1",
        "n2 dropped 4 datagrams from unknown addresses",
    ]
    assert all(f"\n{note}" in render.text(status) for note in status.notes)
    assert status.counters == counters


@pytest.mark.parametrize("drop", DropReason)
def test_every_drop_cause_has_a_description(drop: DropReason) -> None:
    counters = {"dropped_last_minute": {f"{drop.value}.n3": 7}}
    status = from_agent(cluster.status(counters=counters))
    [line] = [*(problem.text for problem in status.problems), *status.notes]
    assert line.startswith("n2 dropped 7 datagrams from n3 in the last minute: ")
    assert not line.endswith(f": {drop.value}")


def test_old_drops_are_not_reported() -> None:
    counters = {"heartbeats": {"dropped.key": 700}, "dropped_last_minute": {}}
    status = from_agent(cluster.status(counters=counters))
    assert (status.health, status.notes) == ("healthy", ())


@pytest.mark.parametrize(
    ("traffic", "expected"),
    [
        (Traffic(dropped={"format.n3": 7}), [ProblemCode.REPORTS_DROPPED]),
        (Traffic(dropped={"format.n3": 7}, connected=("n3",)), []),
        (Traffic(dropped={"stale.n3": 7}), []),
        (Traffic(bind_error="cannot use the port"), [ProblemCode.REPORT_PORT_UNAVAILABLE]),
    ],
)
def test_workers_drops_are_problems_or_notes(traffic: Traffic, expected: list[str]) -> None:
    status = from_agent(cluster.status(databases={"crm": {"db": Summary(traffic=traffic)}}))
    assert codes(status) == expected
    assert bool(status.notes) != bool(expected)


def test_drops_at_the_start_of_an_agent_are_noted_only_if_they_need_a_correction() -> None:
    agent = cluster.status(counters={"dropped_last_minute": {"stale.n1": 7, "key.n3": 2}})
    status = from_agent(replace(agent, process=replace(agent.process, started_ago_s=20)))
    assert (codes(status), status.notes) == ([ProblemCode.HEARTBEATS_DROPPED], ())
