"""Services where no right guards them: a balancer on every node, and what is started by hand."""

import os
import time
from collections.abc import Iterator

import pytest

from hamgr.lab.hook import FAIL
from hamgr.lab.lab import Lab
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
from tests.integration.systemd.systemd_node import skip_unless_it_runs

pytestmark = [
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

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
    skip_unless_it_runs()
    with running_lab("rests", own=GROUPS, systemd=True, units=UNITS) as whole:
        yield whole


@pytest.fixture
def harness(lab: Lab) -> Iterator[Harness]:
    with healing_harness(lab) as whole:
        yield whole


def test_a_balancer_is_mended_in_order_and_loses_the_address_if_it_does_not_stop(
    harness: Harness,
) -> None:
    lab, owner, since = harness.lab, harness.client.served_by, time.monotonic_ns()
    lab.hook(owner, "stop", FAIL, "door")
    (node_dir(lab, owner) / "lb-door").unlink()
    successor = harness.wait_moved_from(owner)
    assert why_not(lab, successor, "lb", owner).startswith("door does not stop: exit status 1")
    lab.mend_hooks()
    wait(lambda: has_state_file(lab, owner, "proxy"), lambda: actions_on(lab, owner, since, "lb"))
    assert [*dict.fromkeys(actions_on(lab, owner, since, "lb"))] == [
        "stop proxy",
        "stop door",
        "start door",
        "start proxy",
    ]


def test_maintenance_does_not_end_while_a_unit_runs_on_another_node(harness: Harness) -> None:
    """Rule 22."""
    lab, owner = harness.lab, harness.client.served_by
    other = next(node for node in lab.nodes if node != owner)
    run_operation(harness, owner, "maintenance", "on")
    lab.output(owner, ["systemctl", "stop", "cache.service"])
    lab.output(other, ["systemctl", "start", "cache.service"])
    assert f"app on {other}: service cache is started" in cli_output(
        lab, owner, "maintenance", "off", "--yes"
    )
    assert has_state_file(lab, other, "cache") and not has_state_file(lab, owner, "cache")
    lab.output(other, ["systemctl", "stop", "cache.service"])
    run_operation(harness, owner, "maintenance", "off")
    wait(lambda: has_state_file(lab, owner, "cache"), lambda: cli_output(lab, owner, "status"))
    assert not unit_overlaps(lab)
