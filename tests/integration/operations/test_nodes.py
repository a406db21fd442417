"""Changes of the nodes of a running cluster."""

import pytest

from tests.integration.operations.cluster import OperatedCluster


@pytest.mark.sample
@pytest.mark.usefixtures("writer")
def test_standby_of_the_primary_loses_nothing(cluster: OperatedCluster) -> None:
    old = cluster.holder()
    old.run(f"hamgr standby {old} --yes")
    cluster.holder(other_than=old)
    old.run(f"hamgr resume {old} --yes")
