"""Test fencing in a cluster of real agents, with the emulated devices of fencing_lab.py."""

import json
import time
from collections.abc import Iterator

import pytest

from hamgr.model.reasons import Code
from hamgr.model.types import Instant
from tests.integration.fencing import fence_soak
from tests.integration.fencing.fencing_lab import (
    NODES,
    STRIP,
    FencedCluster,
    FenceDevices,
    assert_exclusive,
    assert_fenced_before_start,
    lab_with_devices,
    room,
)
from tests.integration.fencing.power import (
    HANGS,
    HANGS_AT_ON,
    IGNORES,
    LATE,
    REFUSES,
)
from tests.integration.lab.harness import run_operation
from tests.integration.lab.services import cli_output, node_dir, wait, wait_for_output
from tests.lab.hook import FAIL
from tests.lab.lab import Lab

pytestmark = pytest.mark.nightly


SOAK_FAULTS, SEED = 3, 19
"""This seed gives a stop failure, a partition, and a freeze in which the fencing agent is killed.
None of them waits for a fencing retry."""


@pytest.fixture(scope="module")
def fenced_lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Lab, FenceDevices]]:
    with lab_with_devices("fence", tmp_path_factory.mktemp("fence")) as value:
        yield value


@pytest.fixture
def cluster(fenced_lab: tuple[Lab, FenceDevices]) -> Iterator[FencedCluster]:
    with room(*fenced_lab) as value:
        yield value


def other(*than: str) -> str:
    return next(node for node in NODES if node not in than)


def successor(cluster: FencedCluster, name: str) -> str:
    value = cluster.harness._replace(group=name).plan["successor"]
    return str(value["node"]) if value else ""


def wait_rejoined(cluster: FencedCluster, node: str, since: Instant) -> None:
    """Wait until a fenced node has been powered on and is online again."""

    def lease_state() -> str:
        status = cluster.lab.nodes[node].status()
        return str(status["snapshot"]["lease"]) if status and status["snapshot"] else ""

    wait(
        lambda: any((did.node, did.what) == (node, "on") for did in cluster.power.did(since)),
        lambda: cluster.power.did(since),
    )
    wait(lambda: lease_state() == "online", lease_state)


def move_groups(cluster: FencedCluster, node: str, *names: str) -> None:
    for name in names:
        if cluster.holder(name) != node:
            run_operation(cluster.harness, node, "switchover", name, "--to", node)


@pytest.mark.affected
def test_two_successors_share_one_fence_of_a_crashed_holder(cluster: FencedCluster) -> None:
    move_groups(cluster, "n1", "app", "db")
    wait(
        lambda: (successor(cluster, "app"), successor(cluster, "db")) == ("n2", "n3"),
        lambda: (successor(cluster, "app"), successor(cluster, "db")),
    )
    since = cluster.lab.crash("n1")
    assert (cluster.wait_elsewhere("app", "n1"), cluster.wait_elsewhere("db", "n1")) == ("n2", "n3")
    assert_fenced_before_start(cluster, "n1", since, "app", "db")
    # The fencing node repeats an attempt that times out on a slow machine.
    assert len({event.node for event in cluster.logged(since, Code.FENCING)}) == 1
    assert len(cluster.logged(since, Code.FENCED)) == 1
    assert {event.node for event in cluster.logged(since, Code.WAITING_FOR_FENCING)} == {"n2", "n3"}
    assert cluster.power.power_offs(since) == [], "the BMC reported that the node was already off"
    wait_for_output(cluster.lab, "n2", "n1 was fenced", "history")
    wait_rejoined(cluster, "n1", since)
    assert cluster.active("app") == ["n2"] and cluster.active("db") == ["n3"]
    assert_exclusive(cluster, since, "n1")


@pytest.mark.ci("Fencing")
@pytest.mark.parametrize("how", ["freeze_all", "isolate"])
def test_running_holder_is_fenced_before_the_group_starts_elsewhere(
    cluster: FencedCluster, how: str
) -> None:
    holder = cluster.holder("app")
    since = getattr(cluster.lab, how)(holder)
    target = cluster.wait_elsewhere("app", holder)
    assert_fenced_before_start(cluster, holder, since, "app")
    [cut] = cluster.power.power_offs(since)
    assert (cut.node, cut.device) == (holder, f"ipmi-{holder}")
    assert f"app stays on {target}" in wait_for_output(
        cluster.lab, target, "stays on", "explain", "app"
    )
    # The fenced node may already have rebooted and rejoined.
    reason = cli_output(cluster.lab, target, "explain", "app", holder)
    assert "declared dead" in reason or "failback is disabled" in reason
    wait_for_output(cluster.lab, target, f"{holder} was fenced", "history")
    assert_exclusive(cluster, since)


@pytest.mark.affected
def test_node_that_fails_to_stop_a_group_is_fenced_and_rejoins(cluster: FencedCluster) -> None:
    holder, since = cluster.holder("app"), time.monotonic_ns()
    cluster.lab.hook(holder, "stop", FAIL, "apps")
    run_operation(cluster.harness, other(holder), "switchover", "app")
    target = cluster.wait_elsewhere("app", holder)
    assert_fenced_before_start(cluster, holder, since, "app")
    reason = cluster.logged(since, Code.FENCING)[0].facts["cause"]
    failure = Code.NO_STOP(service="apps", detail="exit status 1")
    by_next_holder = Code.STOP_FAILED_THERE(group="app", cause=failure)
    by_other_voter = Code.MAY_STILL_RUN(group="app")  # if the next holder has just rebooted
    assert reason.startswith((str(by_next_holder), str(by_other_voter)))
    wait_for_output(cluster.lab, target, f"app: {holder} failed to stop the group", "history")
    cluster.lab.heal_hooks()
    wait_rejoined(cluster, holder, since)
    assert cluster.active("app") == [target]
    assert (
        f"app is not placed on {holder}: the group is already running on {target}"
        in wait_for_output(cluster.lab, target, "failback is disabled", "explain", "app", holder)
    )
    assert len(cluster.power.power_offs(since)) == 1
    assert_exclusive(cluster, since)


def test_fence_test_switches_nothing_and_is_shown_on_every_node(cluster: FencedCluster) -> None:
    holder, since = cluster.holder("app"), time.monotonic_ns()
    process = cluster.lab.hamgr(other(holder), "fence", holder, "--test", "--json")
    result = json.loads(process.stdout)
    assert (process.returncode, result["state"]) == (0, "passed"), result
    assert not cluster.power.power_offs(since)
    for node in NODES:
        wait_for_output(cluster.lab, node, '"fence_tested":true', "status", "--json")


def test_on_failure_fence_fences_the_node(cluster: FencedCluster) -> None:
    holder, since = cluster.holder("web"), time.monotonic_ns()
    (node_dir(cluster.lab, holder) / "web-webs").unlink()
    target = cluster.wait_elsewhere("web", holder)
    assert_fenced_before_start(cluster, holder, since, "web")
    reason = cluster.logged(since, Code.FENCING)[0].facts["cause"]
    by_next_holder = Code.STOP_FAILED_THERE(group="web", cause=Code.WANTS_FENCING(service="webs"))
    by_other_voter = Code.MAY_STILL_RUN(group="web")  # if the next holder is slow
    assert reason.startswith((str(by_next_holder), str(by_other_voter)))
    wait_for_output(cluster.lab, target, f"web: {holder} failed to stop the group", "history")
    assert_exclusive(cluster, since)


def test_manual_confirmation_releases_a_group_if_no_device_responds(cluster: FencedCluster) -> None:
    holder, lab = cluster.holder("app"), cluster.lab
    requester = other(holder)
    refused = lab.hamgr(requester, "fence", "--confirm", holder, "--yes")
    assert refused.returncode == 1 and f"{holder} is not down" in refused.stdout + refused.stderr
    cluster.power.network(up=False)
    since = lab.crash(holder)
    cluster.wait_event(since, Code.FENCE_FAILED)
    wait_for_output(lab, requester, f"hamgr fence --confirm {holder}", "status")
    waits_for = (
        successor(cluster, "app") if cluster.holder("app") == holder else cluster.holder("app")
    )
    wait_for_output(lab, waits_for, f"{holder} has not been fenced", "explain", "app")
    wait_for_output(lab, waits_for, f"{holder} has not been fenced", "explain", "app", waits_for)
    assert cluster.active("app") == []
    confirmed_at = time.monotonic_ns()
    run_operation(cluster.harness, requester, "fence", "--confirm", holder)
    target = cluster.wait_elsewhere("app", holder)
    assert all(
        event.at > confirmed_at
        for event in cluster.logged(since, Code.STARTING)
        if event.group == "app"
    )
    wait_for_output(lab, target, f"confirmed that {holder} is down", "history")
    assert_exclusive(cluster, since, holder)


@pytest.mark.parametrize("how", [pytest.param(IGNORES, marks=pytest.mark.affected), LATE, "away"])
def test_group_does_not_start_until_the_power_off_is_verified(
    cluster: FencedCluster, how: str
) -> None:
    holder = cluster.holder("app")
    cluster.power.set_mode(how if how != "away" else IGNORES, f"ipmi-{holder}")
    cluster.power.set_mode(REFUSES, STRIP)
    cluster.power.network(up=how != "away")
    since = cluster.lab.freeze_all(holder)
    failed = cluster.wait_event(since, Code.FENCE_FAILED)
    assert failed.facts["cause"].startswith("strip ")
    first, second = cluster.logged(since, Code.FENCING)[:2]
    assert (first.facts["devices"], second.facts["devices"]) == (f"ipmi-{holder}", STRIP)
    assert second.facts["cause"].startswith(f"ipmi-{holder} ")
    assert cluster.active("app") == []
    if how != LATE:
        assert cluster.power.power_offs(since) == []
        cluster.power.repair()
    cluster.wait_elsewhere("app", holder)
    assert_fenced_before_start(cluster, holder, since, "app")
    [cut] = cluster.power.power_offs(since)
    assert cut.node == holder
    if how == LATE:  # In the other modes, either device may be the first to work after the repair.
        assert cut.device != STRIP
    assert_exclusive(cluster, since)


def test_second_level_fences_if_the_bmc_hangs(cluster: FencedCluster) -> None:
    holder = cluster.holder("app")
    cluster.power.set_mode(HANGS, f"ipmi-{holder}")
    since = cluster.lab.isolate(holder)
    cluster.wait_elsewhere("app", holder)
    assert_fenced_before_start(cluster, holder, since, "app")
    assert [(cut.device, cut.node) for cut in cluster.power.power_offs(since)] == [(STRIP, holder)]
    assert_exclusive(cluster, since)


def test_fenced_node_is_powered_on_after_the_fencer_crashes(cluster: FencedCluster) -> None:
    holder = cluster.holder("app")
    cluster.power.set_mode(HANGS_AT_ON, f"ipmi-{holder}")
    since = cluster.lab.freeze_all(holder)
    cluster.wait_elsewhere("app", holder)
    fencer = cluster.logged(since, Code.FENCED)[0].node
    cluster.lab.crash(fencer)
    assert cluster.wait_event(since, Code.POWERING_ON).facts["peer"] == holder
    cluster.power.repair()
    wait_rejoined(cluster, holder, since)
    cluster.wait_elsewhere("app", fencer)
    assert_exclusive(cluster, since, fencer)


def test_standby_after_fencing_lasts_until_resume(
    cluster: FencedCluster,
) -> None:
    holder, lab, since = cluster.holder("app"), cluster.lab, time.monotonic_ns()
    requester, base = other(holder), lab.nodes[holder].configuration
    clean = lab.directory / "clean.toml"
    clean.write_text(
        base.read_text().replace(
            f"[node.{holder}]\n", f"[node.{holder}]\nstandby_after_fencing = true\n"
        )
    )
    applied = lab.hamgr(requester, "config", "apply", str(clean), "--yes")
    assert applied.returncode == 0, applied.stdout + applied.stderr
    try:
        run_operation(cluster.harness, requester, "fence", holder)
        cluster.wait_elsewhere("app", holder)
        assert_fenced_before_start(cluster, holder, since, "app")
        assert cluster.logged(since, Code.FENCING)[0].facts["cause"] == "requested by an operator"
        wait_for_output(lab, requester, f"in standby until `hamgr resume {holder}`", "history")
        wait_rejoined(cluster, holder, since)
        wait_for_output(lab, requester, "in standby", "explain", "app", holder)
        run_operation(cluster.harness, requester, "resume", holder)
        wait_for_output(lab, requester, "failback is disabled", "explain", "app", holder)
        assert_exclusive(cluster, since)
    finally:
        lab.hamgr(requester, "config", "rollback", "--yes")


def test_short_soak(
    fenced_lab: tuple[Lab, FenceDevices], capsys: pytest.CaptureFixture[str]
) -> None:
    passed = fence_soak.soak(*fenced_lab, faults=SOAK_FAULTS, seed=SEED)
    output = capsys.readouterr().out
    assert passed, output
    assert output.splitlines()[-1].startswith(
        f"faults {SOAK_FAULTS}  two holders 0 ms  fencing loops 0  takeover median "
    )
