"""`hamgr database upgrade` for an application whose users write and upload."""

import math
import re
import time
from pathlib import Path

import pytest

from hamgr.admin.operations.database_upgrade import WAIT_MAX_S
from hamgr.options.times import format_time
from tests.integration.app.backups import Ledger
from tests.integration.app.harness import formed_cluster
from tests.integration.app.products import Notes
from tests.integration.install import images
from tests.integration.install.nodes import STORAGE, wait_for
from tests.integration.upgrade import newer_postgresql
from tests.integration.upgrade.cluster import OPERATION_S, UPGRADE
from tests.integration.upgrade.newer_postgresql import NEW, OLD

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(2400),
    pytest.mark.skipif(images.RELEASE != "bookworm", reason="it begins with PostgreSQL 15"),
]


class TwoVersions(Notes):
    def shared(self) -> list[Path]:
        return newer_postgresql.shared()


def test_users_lose_no_request_and_a_restore_brings_the_old_version_back() -> None:
    with formed_cluster(TwoVersions(), count=1) as cluster:
        app, node = cluster.app, cluster.site.nodes[0]
        node.run(f"mkdir -p {STORAGE}/backups")
        app.install(f"--backup {STORAGE}/backups")
        cluster.site.each(newer_postgresql.install)
        newer_postgresql.remove_column_options(app.holder("db"), app.name, f"app-{app.name}")
        cluster.wait_healthy()
        ledger, session = Ledger(), app.log_in()
        ledger.write(session)
        ledger.upload(session)
        time.sleep((before := math.ceil(time.time())) + 1 - time.time())
        ledger.write(session)
        with app.judged() as staff:
            output = node.run(UPGRADE, OPERATION_S)
        print(output)  # noqa: T201
        if int(re.findall(r"about (\d+) s", output)[0]) <= WAIT_MAX_S:
            staff.assert_no_failure()
        line = f'"database_version" = {NEW}'
        wait_for(lambda: line in node.read("/etc/hamgr/hamgr.toml"), "the new file")
        assert all(each.processes(f"^/usr/lib/postgresql/{NEW}/") for each in cluster.site.nodes)

        node.run(f"hamgr app restore --to {format_time(before)} --yes", OPERATION_S)
        ledger.assert_state(app.log_in(), before)
        cluster.wait_healthy()
        assert all(each.processes(f"^/usr/lib/postgresql/{OLD}/") for each in cluster.site.nodes)
