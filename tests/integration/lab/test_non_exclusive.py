"""Test services that run without a grant: a clone, and a unit that was started manually."""

import time
from collections.abc import Iterator

import pytest

from tests.integration.lab.harness import Harness, healing_harness, run_operation, running_lab
from tests.integration.lab.services import (
    UNITS,
    actions_on,
    cli_output,
    group_toml,
    has_state_file,
    hook_toml,
    node_dir,
    unit_overlaps,
    unit_toml,
    wait,
    why_not,
)
from tests.lab.hook import FAIL
from tests.lab.lab import Lab

pytestmark = pytest.mark.nightly


GROUPS = "".join(
    (
        group_toml(
            "app",
            "n1 n2 n3",
            'vips = ["10.77.1.100/24"]\ncolocate_with = ["lb"]\nstop_within = "5s"\n',
        ),
        unit_toml("app", "cache"),
        group_toml("lb", "n1 n2 n3", 'mode = "clone"\n'),
        hook_toml("lb", "door"),
        unit_toml("lb", "proxy"),
    )
)


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab("clone", custom_groups=GROUPS, systemd=True, units=UNITS) as lab:
        yield lab


@pytest.fixture
def harness(lab: Lab) -> Iterator[Harness]:
    with healing_harness(lab) as harness:
        yield harness


def test_clone_recovers_in_order_and_failed_stop_moves_colocated_vip(
    harness: Harness,
) -> None:
    lab, holder, since = harness.lab, harness.client.served_by, time.monotonic_ns()
    lab.hook(holder, "stop", FAIL, "door")
    (node_dir(lab, holder) / "lb-door").unlink()
    successor = harness.wait_moved_from(holder)
    assert why_not(lab, successor, "lb", holder).startswith(
        "service door failed to stop: exit status 1"
    )
    lab.heal_hooks()
    wait(lambda: has_state_file(lab, holder, "proxy"), lambda: actions_on(lab, holder, since, "lb"))
    assert [*dict.fromkeys(actions_on(lab, holder, since, "lb"))] == [
        "stop proxy",
        "stop door",
        "start door",
        "start proxy",
    ]


def test_maintenance_cannot_end_while_unit_runs_on_another_node(harness: Harness) -> None:
    """See protocol rule 22."""
    lab, holder = harness.lab, harness.client.served_by
    other = next(node for node in lab.nodes if node != holder)
    run_operation(harness, holder, "maintenance", "on")
    lab.output(holder, ["systemctl", "stop", "cache.service"])
    lab.output(other, ["systemctl", "start", "cache.service"])
    assert f"app on {other}: service cache is started" in cli_output(
        lab, holder, "maintenance", "off", "--yes"
    )
    assert has_state_file(lab, other, "cache") and not has_state_file(lab, holder, "cache")
    lab.output(other, ["systemctl", "stop", "cache.service"])
    run_operation(harness, holder, "maintenance", "off")
    wait(lambda: has_state_file(lab, holder, "cache"), lambda: cli_output(lab, holder, "status"))
    assert not unit_overlaps(lab)
