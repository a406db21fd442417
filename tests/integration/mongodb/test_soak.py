"""Three installed members lose no commit in power cuts that discard unflushed data."""

import pytest

from tests.soak.faults import single
from tests.soak.run import started
from tests.soak.self_electing import Mongodb

pytestmark = pytest.mark.nightly


@pytest.mark.affected("MySQL and MongoDB", "driver:mongodb")
@pytest.mark.timeout(1500)
def test_power_cut_of_the_primary_and_then_of_all_nodes():
    with started(Mongodb) as run:
        for kind in ("power-cut", "cold-start"):
            run.inject(single(kind))
        run.check_all_members()
        assert not run.failures(), run.cases()
