"""Packages are upgraded on all nodes at once, and no operator acts."""

import pytest

from tests.integration.operations.cluster import OperatedCluster

pytestmark = pytest.mark.affected


def test_power_cut_loses_nothing(postgresql: OperatedCluster) -> None:
    client = postgresql.write()
    postgresql.wait_written(client)
    postgresql.site.power_off()
    postgresql.site.heal()
    postgresql.assert_nothing_lost(client)
    client.stop()
