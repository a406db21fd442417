"""Services where no right guards them: a balancer on every node, and what is started by hand."""

import os
import time
from collections.abc import Iterator

import pytest

from hamgr.lab.hook import FAIL
from hamgr.lab.lab import Lab
from tests.integration.lab.five import (
    UNITS,
    did,
    group,
    here,
    hook,
    said,
    there,
    unit,
    units_together,
    wait,
    why_not,
)
from tests.integration.lab.scene import Scene, healed, operate, raised
from tests.integration.systemd.systemd_node import skip_unless_it_runs

pytestmark = [
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

GROUPS = "".join(
    (
        group(
            "app",
            "n1 n2 n3",
            'vips = ["10.77.1.100/24"]\ncolocate_with = ["lb"]\nstop_within = "5s"\n',
        ),
        unit("app", "cache"),
        group("lb", "n1 n2 n3", 'mode = "clone"\n'),
        hook("lb", "door"),
        unit("lb", "proxy"),
    )
)


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    skip_unless_it_runs()
    with raised("rests", own=GROUPS, systemd=True, units=UNITS) as whole:
        yield whole


@pytest.fixture
def scene(lab: Lab) -> Iterator[Scene]:
    with healed(lab) as whole:
        yield whole


def test_a_balancer_is_mended_in_order_and_loses_the_address_if_it_does_not_stop(
    scene: Scene,
) -> None:
    lab, owner, since = scene.lab, scene.client.served_by, time.monotonic_ns()
    lab.hook(owner, "stop", FAIL, "door")
    (here(lab, owner) / "lb-door").unlink()
    successor = scene.served_elsewhere(owner)
    assert why_not(lab, successor, "lb", owner).startswith("door does not stop: exit status 1")
    lab.mend_hooks()
    wait(lambda: there(lab, owner, "proxy"), lambda: did(lab, owner, since, "lb"))
    assert [*dict.fromkeys(did(lab, owner, since, "lb"))] == [
        "stop proxy",
        "stop door",
        "start door",
        "start proxy",
    ]


def test_maintenance_does_not_end_while_a_unit_runs_on_another_node(scene: Scene) -> None:
    """Rule 22."""
    lab, owner = scene.lab, scene.client.served_by
    other = next(node for node in lab.nodes if node != owner)
    operate(scene, owner, "maintenance", "on")
    lab.output(owner, ["systemctl", "stop", "cache.service"])
    lab.output(other, ["systemctl", "start", "cache.service"])
    assert f"app on {other}: service cache is started" in said(
        lab, owner, "maintenance", "off", "--yes"
    )
    assert there(lab, other, "cache") and not there(lab, owner, "cache")
    lab.output(other, ["systemctl", "stop", "cache.service"])
    operate(scene, owner, "maintenance", "off")
    wait(lambda: there(lab, owner, "cache"), lambda: said(lab, owner, "status"))
    assert not units_together(lab)
