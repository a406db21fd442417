"""After each of 30 random faults, every acknowledged upload has the right bytes on each copy."""

import itertools
import os
import random
import time

import pytest

from hamgr.drivers.replicated_directory.volume import DATA
from hamgr.status.codes import ProblemCode
from tests.integration.app.harness import App
from tests.integration.files import adopted
from tests.integration.files.soak import NODE_KINDS, RECOVERY_S, inject, wait_uploaded
from tests.integration.install.cluster import status
from tests.integration.install.nodes import Node, wait_for
from tests.soak import faults, health

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(4 * 3600)]

FAULTS = int(os.environ.get("HAMGR_SOAK_FAULTS", "30"))
KINDS = (*NODE_KINDS, "hung-data-disk", "slow-data-disk", "full-data-disk", "failing-data-disk")


def has_recovered(node: Node) -> bool:
    """The only help that hamgr gets is `hamgr clear`, for which it asks after repeated crashes."""
    problems = health.api_problems(node)
    if ProblemCode.SERVICE_CRASHING in problems:
        for group in status(node)["groups"]:
            node.attempt(f"hamgr clear {group['name']} --yes")
    return not problems


def assert_on_each_copy(app: App, expected: dict[str, bytes]) -> None:
    for node in app.cluster.site.nodes:
        uploads = node.file(adopted.BRICK_UPLOADS)
        wrong = [name for name in expected if (uploads / name).read_bytes() != expected[name]]
        assert not wrong, f"on {node}"


def test_no_fault_loses_or_damages_an_upload() -> None:
    seed = int(os.environ.get("HAMGR_SOAK_SEED") or random.randrange(1 << 31))
    print(f"HAMGR_SOAK_SEED={seed}")  # noqa: T201
    with adopted.notes({str(DATA): 2048}) as app:
        nodes = app.cluster.site.nodes
        try:
            with app.judged() as staff:
                for fault in itertools.islice(faults.sequence(seed, KINDS), FAULTS):
                    inject(app, fault, staff)
                    wait_uploaded(staff)
                    acknowledged = adopted.OLD_FILES | staff.files
                    # The status may take this long to show a fault.
                    time.sleep(health.OUTAGE / 1e9)
                    wait_for(lambda: all(map(has_recovered, nodes)), "the recovery", RECOVERY_S)
                    assert_on_each_copy(app, acknowledged)
            assert_on_each_copy(app, staff.files)
        finally:
            print(app.cluster.journals())  # noqa: T201 - pytest shows this only for a failed test
