"""Test `hamgr config apply` on a running cluster. Unchanged groups must not be interrupted."""

import json
import re
import subprocess
import time
from collections.abc import Iterator

import pytest

from hamgr.model.reasons import Code
from hamgr.model.types import MILLISECOND
from tests.integration.lab.confirmation_prompt import ConfirmationPrompt
from tests.integration.lab.harness import (
    RELEASED,
    WAIT_S,
    Harness,
    assert_took_over,
    assert_uninterrupted,
    original_config,
    run_operation,
    running_lab,
)
from tests.lab.lab import Lab
from tests.lab.spec import LabSpec, vips

pytestmark = pytest.mark.nightly


DONE, REFUSED, UNUSABLE = 0, 1, 2
PLAIN = LabSpec(groups=2).group_names[1]
"""The group that has no hooks."""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab("apply", nodes=4, groups=2, hooks=True) as lab:
        yield lab


@pytest.fixture(autouse=True)
def restore_configuration(harness: Harness) -> Iterator[None]:
    """Apply the lab's original configuration after each test."""
    yield
    harness.lab.heal()
    for node in harness.lab.nodes.values():
        node.wait_agent()
    wait_until(
        harness.lab,
        lambda: (
            apply(harness.lab, original_config(harness.lab), "n1", "--no-rollback").returncode
            == DONE
        ),
    )


def free_address(number: int) -> str:
    """Return an unused address in the client network."""
    return f"{vips('app')[0].rpartition('.')[0]}.{200 + number}"


def write_config(lab: Lab, text: str) -> str:
    path = lab.directory / f"{time.monotonic_ns()}.toml"
    path.write_text(text)
    return str(path)


def apply(lab: Lab, text: str, host: str = "n1", *args: str) -> subprocess.CompletedProcess[str]:
    return lab.hamgr(
        host,
        "config",
        "apply",
        write_config(lab, text),
        "--yes",
        "--overwrite",
        "--allow-removal",
        *args,
    )


def apply_ok(lab: Lab, text: str, host: str = "n1") -> str:
    result = apply(lab, text, host)
    assert result.returncode == DONE, result.stdout + result.stderr
    return result.stdout


def diff(lab: Lab, text: str) -> tuple[int, dict]:
    result = lab.hamgr("n1", "config", "diff", write_config(lab, text), "--json", "--overwrite")
    return result.returncode, json.loads(result.stdout)


def wait_until(lab: Lab, condition, within_s: float = 30.0) -> None:
    end = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < end, "\n".join(node.tail("agent") for node in lab.nodes.values())
        time.sleep(0.05)


def digests(lab: Lab) -> set[str]:
    return {
        status["process"]["config_digest"]
        for node in lab.nodes.values()
        if (status := node.status()) is not None
    }


def refusal_code(lab: Lab, node: str) -> str | None:
    return lab.nodes[node].status()["process"]["config_refusal_code"]


def problem_codes(lab: Lab, node: str) -> set[str]:
    status = json.loads(lab.hamgr(node, "status", "--json").stdout)
    return {problem["code"] for problem in status["problems"]}


def plan(lab: Lab) -> dict:
    return lab.nodes["n1"].status()["snapshot"]["plan"]


def test_adding_and_removing_groups_and_vips_does_not_interrupt_others(harness: Harness) -> None:
    lab, holder, since = harness.lab, harness.client.served_by, time.monotonic_ns()
    vip = vips("app")[0]
    text = original_config(lab).replace(
        f'vips = ["{vip}/24"', f'vips = ["{free_address(1)}/24", "{vip}/24"'
    )
    text = text.replace('interval = "500ms"', 'interval = "300ms"')
    text += f'[group.web]\nnodes = ["n2", "n1"]\nvips = ["{free_address(2)}/24"]\n'
    exit_status, report = diff(lab, text)
    assert exit_status == 1 and {difference["key"] for difference in report["differences"]} == {
        "group.app.vips",
        "group.app.service.diary.monitor.interval",
        "group.web",
    }
    starts, added, monitor = (effect["text"] for effect in report["consequences"])
    assert [effect["what"] for effect in report["consequences"]] == ["starts", "vips", "services"]
    assert starts.startswith("web ") and starts.endswith(" n2")
    assert free_address(1) in added and holder in added
    assert "diary" in monitor
    apply_ok(lab, text)
    assert len(digests(lab)) == 1
    with lab.probe(free_address(1)) as first, lab.probe(free_address(2)) as second:
        assert first.wait_served(WAIT_S) == holder
        assert second.wait_served(WAIT_S) == "n2"
        exit_status, _ = diff(lab, text)
        assert exit_status == 0
        output = apply_ok(lab, original_config(lab))
        assert "web is removed: it stops on n2" in output
        first.wait_silent(WAIT_S)
        second.wait_silent(WAIT_S)
    assert not harness.logged(since, Code.STARTING, Code.STOPPING, Code.LEASE_EXPIRED) or {
        entry.group for entry in harness.logged(since, Code.STARTING, Code.STOPPING)
    } == {"web"}
    assert_uninterrupted(harness, holder, since)


def test_removing_clone_waits_for_slow_services_to_stop(harness: Harness) -> None:
    """The drivers must keep a removed service until it stops, long after the first service."""
    lab, holder, since = harness.lab, harness.client.served_by, time.monotonic_ns()
    state_files = [lab.directory / f"{name}-is-up" for name in ("proxy", "log")]
    text = (
        original_config(lab)
        + '[group.lb]\nnodes = ["n2"]\nmode = "clone"\n'
        + "".join(
            f'[[group.lb.service]]\nname = "{path.name}"\nstart = ["/bin/touch", "{path}"]\n'
            f'stop = ["/bin/sh", "-c", "/bin/sleep 2; /bin/rm {path}"]\n'
            for path in state_files
        )
    )
    apply_ok(lab, text)
    wait_until(lab, lambda: all(path.exists() for path in state_files))
    output = apply_ok(lab, original_config(lab))
    assert "lb is removed and stops on n2" in output
    assert not any(path.exists() for path in state_files), (
        "apply returned before the services stopped"
    )
    assert_uninterrupted(harness, holder, since)


def test_group_moves_as_predicted_without_waiting_for_lease(harness: Harness) -> None:
    """Use the group without hooks, because hooks would add their run time to the outage."""
    lab, other_holder = harness.lab, harness.client.served_by
    with lab.probe(vips(PLAIN)[0]) as client:
        holder, since = client.wait_served(WAIT_S), time.monotonic_ns()
        moving = harness._replace(client=client, group=PLAIN)
        successor = moving.plan["successor"]["node"]
        others, section = original_config(lab).split(f"[group.{PLAIN}]")
        text = f"{others}[group.{PLAIN}]" + re.sub(
            rf'"{holder}", |, "{holder}"', "", section, count=1
        )
        exit_status, report = diff(lab, text)
        assert exit_status == 1
        assert report["consequences"][0] == {
            "what": "moves",
            "text": f"{PLAIN} moves from {holder} to {successor}",
        }
        assert client.served_by == holder, "config diff must not move the group"
        apply_ok(lab, text)
        assert moving.wait_moved_from(holder) == successor
        assert_took_over(moving, successor, holder, since, RELEASED)
        record = moving.finish()
        assert record.nodes == [holder, successor] and record.outage().ms < harness.max_jitter_ms
    assert_uninterrupted(harness, other_holder, since)
    assert harness.shared() == 0


def test_heartbeat_interval_changes_without_interruption(harness: Harness) -> None:
    lab, holder, since = harness.lab, harness.client.served_by, time.monotonic_ns()
    for interval, lease, failure_timeout in ((50, 135, 172), (100, 280, 350)):
        output = apply_ok(lab, original_config(lab).replace('"100ms"', f'"{interval}ms"'))
        assert f"{interval} ms" in output
        times = plan(lab)["times"]
        assert (times["interval"], times["lease"], times["failure_timeout"]) == (
            interval * MILLISECOND,
            lease * MILLISECOND,
            failure_timeout * MILLISECOND,
        )
        harness.keep_writing(1.0)
    grants = plan(lab)["groups"]["app"]
    grantees = {grants[role]["node"] for role in ("holder", "successor")}
    assert not [
        entry for entry in harness.logged(since, Code.LEASE_EXPIRED) if entry.node in grantees
    ]
    assert not [
        entry for entry in harness.logged(since, Code.SUSPECTED) if entry.facts["peer"] in grantees
    ]
    assert_uninterrupted(harness, holder, since)


def test_voter_is_removed_and_added_again(harness: Harness) -> None:
    lab, holder, since = harness.lab, harness.client.served_by, time.monotonic_ns()
    assert holder != "n4"
    text = re.sub(r"\[node\.n4\]\n.*\n\n", "", original_config(lab)).replace(', "n4"', "")
    if "n4" in json.dumps(plan(lab)["groups"]):
        refused = apply(lab, text)
        assert refused.returncode == UNUSABLE
        assert "hamgr standby n4" in refused.stdout
        run_operation(harness, "n1", "standby", "n4")
    lab.nodes["n4"].stop_agent()
    output = apply_ok(lab, text)
    assert "n4 is removed" in output
    assert plan(lab)["voters"]["names"] == ["n1", "n2", "n3"]
    lab.nodes["n4"].start_agent()
    lab.nodes["n4"].wait_agent()
    wait_until(lab, lambda: refusal_code(lab, "n4") == "node-removed")
    assert "config_rejected" in problem_codes(lab, "n4")
    output = apply_ok(lab, original_config(lab))
    assert "node.n4" in output
    assert sorted(plan(lab)["voters"]["names"]) == ["n1", "n2", "n3", "n4"]
    wait_until(lab, lambda: lab.nodes["n4"].status()["process"]["config_refused"] == "")
    run_operation(harness, "n1", "resume", "n4")
    assert_uninterrupted(harness, holder, since)


def test_invalid_changes_are_rejected_without_effect(harness: Harness) -> None:
    lab, holder, since = harness.lab, harness.client.served_by, time.monotonic_ns()
    before, text = digests(lab), original_config(lab)
    for bad, status, reason in (
        (text.replace("[heartbeat]", "[heartbet]"), UNUSABLE, "heartbet: unknown key"),
        (
            text.replace(f'name = "{lab.spec.name}"', 'name = "other"', 1),
            UNUSABLE,
            "cluster.name: ",
        ),
        (
            text.replace("[heartbeat]", "[heartbeat]\nport = 7411"),
            UNUSABLE,
            "heartbeat.port: ",
        ),
        (text.replace("cluster.key", "clustre.key"), REFUSED, "cluster.key_file: "),
        (
            text.replace(":2181", ":2182"),
            UNUSABLE,
            "cluster.zookeeper: agents could not use these settings after a restart",
        ),
        (
            text.replace('interface = "ring1"', 'interface = "nowhere"'),
            REFUSED,
            "app: there is no interface nowhere",
        ),
    ):
        result = apply(lab, bad)
        assert result.returncode == status and reason in result.stdout, (
            result.stdout + result.stderr
        )
    assert digests(lab) == before
    assert_uninterrupted(harness, holder, since)


def test_later_of_two_concurrent_applies_is_rejected(harness: Harness) -> None:
    lab = harness.lab
    first, second = (
        original_config(lab).replace('"500ms"', f'"{interval}"') for interval in ("400ms", "600ms")
    )
    with ConfirmationPrompt(lab, "n2", write_config(lab, first)) as (process, answer):
        apply_ok(lab, second)
        answer(b"y\n")
        output, _ = process.communicate(timeout=WAIT_S)
    assert process.returncode == REFUSED
    assert "hamgr config diff" in output.decode()
    exit_status, _ = diff(lab, second)
    assert exit_status == 0


def test_apply_uses_zookeeper_when_agent_is_down(harness: Harness) -> None:
    lab, holder, since = harness.lab, harness.client.served_by, time.monotonic_ns()
    host = next(name for name in ("n3", "n2") if name != holder)
    lab.nodes[host].stop_agent()
    before = digests(lab)
    text = original_config(lab).replace('"500ms"', '"400ms"')
    assert apply(lab, text, host).returncode == REFUSED
    result = apply(lab, text, host, "--no-rollback")
    assert result.returncode == DONE, result.stdout + result.stderr
    assert "ZooKeeper, because" in result.stdout and "directly to ZooKeeper" in result.stdout
    wait_until(lab, lambda: digests(lab).isdisjoint(before))
    lab.nodes[host].start_agent()
    lab.nodes[host].wait_agent()
    wait_until(lab, lambda: len(digests(lab)) == 1 and digests(lab).isdisjoint(before))
    assert_uninterrupted(harness, holder, since)
