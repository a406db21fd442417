"""Test two groups that run on different nodes, each with the other's holder as its successor.

The cluster has three nodes, and ZooKeeper runs on three more. The group app runs on n1 and has a
promotable service. The group app2 runs on n2.
"""

import time
from collections.abc import Iterator
from itertools import groupby, permutations
from typing import NamedTuple

import pytest

from hamgr.model.types import SECOND, Duration, Instant
from tests.integration.lab.control_requests import (
    request_switchover,
    wait_for_explanation,
    wait_until_excluded,
)
from tests.integration.lab.harness import WAIT_S, Harness, running_lab, settled_harness
from tests.integration.lab.services import (
    INTERVAL,
    PROMOTE,
    group_toml,
    hook_runs,
    hook_toml,
    ran_exclusively,
    wait,
)
from tests.lab.hook import HANG
from tests.lab.lab import Lab

pytestmark = pytest.mark.nightly


NODES = ("n1", "n2", "n3")
PREFERRED = {"app": "n1", "app2": "n2"}
GROUPS = (
    "".join(
        (
            group_toml("app", "n1 n2 n3", 'vips = ["10.77.1.100/24"]\nstop_within = "0s"\n'),
            hook_toml("app", "pg", PROMOTE),
            group_toml("app2", "n2 n1 n3", 'vips = ["10.77.1.101/24"]\nstop_within = "0s"\n'),
            hook_toml("app2", "web"),
        )
    )
    .replace('"300ms"', '"2s"')
    .replace('_timeout = "2s"', '_timeout = "30s"')
)
SAMPLE = ("n1", "n2")
"""The crash order that CI runs. It moves both groups."""


class Pair(NamedTuple):
    """A harness with its own client for each group."""

    lab: Lab
    groups: dict[str, Harness]

    def successors(self) -> dict[str, str]:
        """Return each group's successor, or an empty string if it has none that is powered on."""
        result = {
            name: (harness.plan["successor"] or {"node": ""})["node"]
            for name, harness in self.groups.items()
        }
        return {
            name: "" if successor in self.lab.faults.off else successor
            for name, successor in result.items()
        }

    def holders(self, name: str, since: Instant) -> list[str]:
        """Return the nodes that have had the group's VIP after `since`, in order."""
        result = sorted(
            (tenure.begin, tenure.node)
            for tenure in self.groups[name].tenures()
            if tenure.end > since
        )
        return [node for node, _ in groupby(node for _, node in result)]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Pair]:
    with (
        running_lab(
            "active", custom_groups=GROUPS, nodes=6, non_members=3, interval=INTERVAL
        ) as lab,
        settled_harness(lab) as app,
        lab.probe("10.77.1.101") as client,
    ):
        yield Pair(lab, {"app": app, "app2": app._replace(client=client, group="app2")})


@pytest.fixture
def pair(cluster: Pair) -> Iterator[Pair]:
    """The cluster with each group on its preferred node."""
    for name, harness in cluster.groups.items():
        if harness.client.served_by != PREFERRED[name]:
            request_switchover(cluster.lab, name, PREFERRED[name])
        harness.client.wait_served(WAIT_S, by=[PREFERRED[name]])
    wait(lambda: cluster.successors() == {"app": "n2", "app2": "n1"}, cluster.successors)
    cluster.lab.wait_settled()
    yield cluster
    cluster.lab.heal()


@pytest.mark.parametrize(
    "first, second",
    [
        pytest.param(*order, marks=pytest.mark.affected if order == SAMPLE else [])
        for order in permutations(NODES, 2)
    ],
)
def test_both_groups_survive_two_successive_crashes(pair: Pair, first: str, second: str) -> None:
    lab, since = pair.lab, time.monotonic_ns()
    expected_holders = {name: [node] for name, node in PREFERRED.items()}
    for crashed in (first, second):
        wait(lambda: all(pair.successors().values()), pair.successors)
        for name, successor in pair.successors().items():
            expected_holders[name] += [successor] if expected_holders[name][-1] == crashed else []
        lab.crash(crashed)
        for name, harness in pair.groups.items():
            harness.client.wait_served(WAIT_S, by=expected_holders[name][-1:])
            wait_until_excluded(lab, expected_holders[name][-1], name, crashed)
    [last] = set(NODES) - {first, second}
    for name, harness in pair.groups.items():
        for vip in lab.spec.vips_of(name):  # The client can be faster than the watcher.
            harness.watcher.wait_owners(vip, [last], WAIT_S)
        assert pair.holders(name, since) == expected_holders[name], "unexpected move"
        assert expected_holders[name][-1] == last and harness.shared() == 0
        wait_for_explanation(lab, last, name, f"{name} stays on {last}: ")
    assert ran_exclusively(
        pair.groups["app"], "pg", since, "promote", "demote", crashed=(first, second)
    )
    assert ran_exclusively(pair.groups["app"], "web", since, crashed=(first, second))


def action_duration(lab: Lab, node: str, action: str, since: Instant) -> Duration:
    """Return the duration of an action of app as the agent saw it, including process startup."""
    entries = lab.nodes[node].recorder(since)
    [(run, begin)] = [
        (fields["run"], entry["at"])
        for entry in entries
        for name, fields in entry["effects"]
        if name == "RunService" and (fields["group"], fields["action"]) == ("app", action)
    ]
    [end] = [
        entry["at"]
        for entry in entries
        if entry["event"] == "ServiceAnswered" and entry["fields"]["run"] == run
    ]
    return int(end - begin)


def test_switchover_takes_only_demote_and_promote_time(pair: Pair) -> None:
    lab, app, since = pair.lab, pair.groups["app"], time.monotonic_ns()
    lab.hook("n2", "promote", HANG, "pg")
    request_switchover(lab, "app", "n2")
    wait(lambda: hook_runs(lab, "pg", "promote", since, "n2"), lambda: lab.hook_runs()[-9:])
    app.keep_writing(1)  # The promotion hangs for this long.
    lab.heal_hooks()
    app.client.wait_served(WAIT_S, by=["n2"])
    demote, promote = (
        action_duration(lab, node, action, since)
        for node, action in (("n1", "demote"), ("n2", "promote"))
    )
    [old] = [tenure for tenure in app.tenures("n1") if tenure.end > since]
    [new] = [tenure for tenure in app.tenures("n2") if tenure.begin > since]
    assert promote > SECOND
    assert promote < new.begin - old.end < demote + 1.25 * promote
    assert hook_runs(lab, "pg", "start", since) == [] == hook_runs(lab, "pg", "stop", since)
