"""Adopts a running replica set."""

import pytest

from tests.integration.mongodb.vendor import CONFIG_FILE, KEY_SECRET, VendorMongodb
from tests.soak.database import running
from tests.support.databases import adoption

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def cluster():
    with running(VendorMongodb) as cluster:
        incomplete = cluster.configuration().replace(CONFIG_FILE, "").replace(KEY_SECRET, "")
        cluster.assert_refused(incomplete, "directoryPerDB", "mongod.key", "disable mongod.service")
        assert "systemLog.path" in adoption.adopt_behind_balancer(cluster, cluster.product.port)
        cluster.assert_recovered()
        yield cluster


class TestAdoptedSet(adoption.AdoptedMembers):
    pass
