"""Two groups, active on two of three nodes, and each the other's heir: what that is good for.

ZooKeeper is on three more nodes, which outlive them. app is on n1, and its one service waits as a
replica on the others; app2 is on n2.
"""

import os
import time
from collections.abc import Iterator
from itertools import groupby, permutations
from typing import NamedTuple

import pytest

from hamgr.lab.hook import HANG
from hamgr.lab.lab import Lab
from hamgr.model.types import SECOND, Duration, Instant
from tests.integration.lab.control_requests import (
    request_switchover,
    wait_for_explanation,
    wait_until_excluded,
)
from tests.integration.lab.harness import WAIT_S, Harness, running_lab, settled_harness
from tests.integration.lab.services import (
    PROMOTE,
    group_toml,
    hook_runs,
    hook_toml,
    ran_exclusively,
    wait,
)

pytestmark = [pytest.mark.lab, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

NODES = ("n1", "n2", "n3")
HOME = {"app": "n1", "app2": "n2"}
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
"""What continuous integration has time for: both groups move."""


class Pair(NamedTuple):
    """Both groups, each with a client of its own."""

    lab: Lab
    groups: dict[str, Harness]

    def heirs(self) -> dict[str, str]:
        """Return the heir of each group; empty while it has none that has power."""
        found = {
            name: (harness.plan["successor"] or {"node": ""})["node"]
            for name, harness in self.groups.items()
        }
        return {
            name: "" if successor in self.lab.faults.off else successor
            for name, successor in found.items()
        }

    def way(self, name: str, since: Instant) -> list[str]:
        """Return the nodes that have had a group's address since then, in order."""
        found = sorted(
            (one.begin, one.node) for one in self.groups[name].tenures() if one.end > since
        )
        return [node for node, _ in groupby(node for _, node in found)]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Pair]:
    with (
        running_lab("heirs", own=GROUPS, nodes=6, bystanders=3) as lab,
        settled_harness(lab) as app,
        lab.probe("10.77.1.101") as client,
    ):
        yield Pair(lab, {"app": app, "app2": app._replace(client=client, group="app2")})


@pytest.fixture
def pair(cluster: Pair) -> Iterator[Pair]:
    """Both groups at home."""
    for name, harness in cluster.groups.items():
        if harness.client.served_by != HOME[name]:
            request_switchover(cluster.lab, name, HOME[name])
        harness.client.wait_served(WAIT_S, by=[HOME[name]])
    wait(lambda: cluster.heirs() == {"app": "n2", "app2": "n1"}, cluster.heirs)
    cluster.lab.wait_settled()
    yield cluster
    cluster.lab.heal()


@pytest.mark.parametrize(
    "first, second",
    [
        pytest.param(*two, marks=[] if two == SAMPLE else pytest.mark.slow)
        for two in permutations(NODES, 2)
    ],
)
def test_both_survive_the_crash_of_any_node_and_then_of_another(
    pair: Pair, first: str, second: str
) -> None:
    lab, since = pair.lab, time.monotonic_ns()
    ways = {name: [node] for name, node in HOME.items()}
    for crashed in (first, second):
        wait(lambda: all(pair.heirs().values()), pair.heirs)
        for name, successor in pair.heirs().items():
            ways[name] += [successor] if ways[name][-1] == crashed else []
        lab.crash(crashed)
        for name, harness in pair.groups.items():
            harness.client.wait_served(WAIT_S, by=ways[name][-1:])
            wait_until_excluded(lab, ways[name][-1], name, crashed)
    [last] = set(NODES) - {first, second}
    for name, harness in pair.groups.items():
        assert pair.way(name, since) == ways[name], "nothing else moves"
        assert ways[name][-1] == last and harness.shared() == 0
        wait_for_explanation(lab, last, name, f"{name} stays on {last}: ")
    assert ran_exclusively(
        pair.groups["app"], "pg", since, "promote", "demote", crashed=(first, second)
    )
    assert ran_exclusively(pair.groups["app"], "web", since, crashed=(first, second))


def took(lab: Lab, node: str, action: str, since: Instant) -> Duration:
    """Return how long an action of app took for its agent: the start of a command counts."""
    entries = [entry for entry in lab.nodes[node].recorder() if entry["at"] > since]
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


def test_a_switchover_is_as_short_as_the_promotion_of_what_waits_as_a_replica(pair: Pair) -> None:
    lab, app, since = pair.lab, pair.groups["app"], time.monotonic_ns()
    lab.hook("n2", "promote", HANG, "pg")
    request_switchover(lab, "app", "n2")
    wait(lambda: hook_runs(lab, "pg", "promote", since, "n2"), lambda: lab.hook_runs()[-9:])
    app.keep_writing(1)  # so long does this promotion take
    lab.mend_hooks()
    app.client.wait_served(WAIT_S, by=["n2"])
    demote, promote = (
        took(lab, node, action, since) for node, action in (("n1", "demote"), ("n2", "promote"))
    )
    [old] = [one for one in app.tenures("n1") if one.end > since]
    [new] = [one for one in app.tenures("n2") if one.begin > since]
    assert promote > SECOND
    assert promote < new.begin - old.end < demote + 1.25 * promote
    assert hook_runs(lab, "pg", "start", since) == [] == hook_runs(lab, "pg", "stop", since)
