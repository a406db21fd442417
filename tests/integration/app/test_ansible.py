"""The Ansible role installs the application of an `[app]` table."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.integration.app.harness import TIMING, AppCluster, nodes_for
from tests.integration.app.products import Notes
from tests.integration.install.cluster import NODES
from tests.integration.operations.playbooks import Playbooks

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

TABLE = """
[app.crm]
profile = "{profile}"
address = "10.0.0.100/24"
hostname = "crm.example.com"
"""


def test_role_installs_the_application_once(tmp_path: Path) -> None:
    with nodes_for(Notes()) as site, ExitStack() as stack:
        cluster = AppCluster(site, Notes(), stack)
        table = TABLE.format(profile=site["n1"].run("realpath notes.toml").strip())
        playbooks = Playbooks(site, tmp_path, NODES + table)
        site.each(cluster.prepare)
        options = ("-e", f"hamgr_timing={TIMING}")
        output = playbooks.play("site.yml", "-vvv", *options)
        assert cluster.app.browser().request("/health") == b"hello"
        assert playbooks.changes(*options) == 0
        cluster.app.install()  # This shows the first login.
        cluster.app.log_in().write("first")
        assert cluster.app.password not in output
