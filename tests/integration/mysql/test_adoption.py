"""Adopts a running group."""

import pytest

from tests.integration.mysql.vendor import CONFIG_FILE, VendorMysql
from tests.soak.database import running
from tests.support.databases import adoption

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def cluster():
    with running(VendorMysql) as cluster:
        without_file = cluster.configuration().replace(CONFIG_FILE, "")
        cluster.assert_refused(without_file, "skip_name_resolve", "mask mysql.service")
        assert "server_id" in adoption.adopt_behind_balancer(cluster, cluster.product.port)
        cluster.assert_recovered()
        yield cluster


class TestAdoptedGroup(adoption.AdoptedMembers):
    pass
