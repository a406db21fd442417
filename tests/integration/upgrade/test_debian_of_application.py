"""An application's nodes go from Debian 12 to 13, while its users write and upload.

The tests share a cluster, and run in this order. HAMGR_SITE names a cluster that is kept.
"""

import math
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamgr.options.times import format_time
from tests.integration.app import users
from tests.integration.app.backups import Ledger
from tests.integration.app.harness import LOCAL_BACKUP, App, formed_cluster
from tests.integration.app.products import Notes
from tests.integration.install import images
from tests.integration.install.system_upgrade import has_debian_13, upgrade_debian
from tests.integration.upgrade.cluster import OPERATION_S, UPGRADE
from tests.integration.upgrade.newer_postgresql import NEW

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(images.RELEASE != "bookworm", reason="it begins with Debian 12"),
]
_MISMATCH = "environment_mismatch"
_ROOT_DISK_MB = 6144
"""The upgraded packages take 2 GB, and a node is `degraded` unless as much remains free."""


@pytest.fixture(scope="module")
def app() -> Iterator[App]:
    with formed_cluster(Notes(), volumes={"/": _ROOT_DISK_MB}) as cluster:
        cluster.app.install(LOCAL_BACKUP)
        yield cluster.app


def test_two_nodes_get_debian_13_without_a_failed_request(app: App, tmp_path: Path) -> None:
    primary = app.holder("db")
    with users.working([app.log_in()]) as staff:
        upgrade_debian([primary, app.cluster.others(primary)[0]], tmp_path)
    staff.assert_nothing_lost()
    staff.assert_no_failure()


def test_copies_of_both_releases_catch_up_with_each_other(app: App) -> None:
    nodes = app.cluster.site.nodes
    old = next(node for node in nodes if not has_debian_13(node))
    new = next(filter(has_debian_13, nodes))
    with users.working([app.log_in()]) as staff:
        for node in (old, new):
            node.power_off()
            staff.wait_served()
            app.cluster.site.heal()
            app.cluster.wait_healthy(_MISMATCH)
    staff.assert_nothing_lost()


def test_last_node_gets_debian_13_without_a_failed_request(app: App, tmp_path: Path) -> None:
    nodes = [node for node in app.cluster.site.nodes if not has_debian_13(node)]
    with users.working([app.log_in()]) as staff:
        upgrade_debian(nodes, tmp_path)
    staff.assert_nothing_lost()
    staff.assert_no_failure()


def test_postgresql_is_upgraded_and_a_backup_restored(app: App) -> None:
    node = app.holder("db")
    with app.judged():
        node.run(UPGRADE, OPERATION_S)
    assert all(each.processes(f"^/usr/lib/postgresql/{NEW}/") for each in app.cluster.members)

    ledger, session = Ledger(), app.log_in()
    ledger.write(session)
    ledger.upload(session)
    node.run("hamgr app backup", OPERATION_S)
    time.sleep((before := math.ceil(time.time())) + 1 - time.time())
    ledger.write(session)
    node.run(f"hamgr app restore --to {format_time(before)} --yes", OPERATION_S)
    ledger.assert_state(app.log_in(), before)
    app.cluster.wait_healthy()
