"""An installed cluster for the tests of the guarantees and of the life cycle of the package."""

from collections.abc import Iterator

import pytest

from tests.integration.install.cluster import NODES, VIP, Cluster, install_package
from tests.integration.install.nodes import fresh_nodes

CONFIGURATION = f"""{NODES}
[group.crm]
nodes = ["n1", "n2", "n3"]
vips = ["{VIP}/24"]
stop_within = "6s"

[[group.crm.service]]
name = "role"
promote = "/usr/local/lib/hook"
demote = "/usr/local/lib/hook"

[[group.crm.service]]
name = "app"
driver = "systemd"
unit = "app.service"
"""
HOOK = '#!/bin/sh\necho "$HAMGR_ACTION $HAMGR_EPOCH $HAMGR_PLANNED" >>/var/log/hooks\n'


@pytest.fixture(scope="module")
def installed() -> Iterator[Cluster]:
    with fresh_nodes() as site:
        for node in site.nodes:
            node.write("/usr/local/lib/hook", HOOK, 0o755)
        site.each(install_package)
        cluster = Cluster(site)
        cluster.create(CONFIGURATION)
        cluster.wait_healthy()
        yield cluster


@pytest.fixture
def cluster(installed: Cluster) -> Iterator[Cluster]:
    """The healthy cluster. It must become healthy again when the test's faults have ended."""
    yield installed
    print(installed.journals())  # noqa: T201 - pytest shows this only for a failed test
    installed.site.heal()
    installed.wait_healthy()
