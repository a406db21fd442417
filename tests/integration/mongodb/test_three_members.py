"""Tests the sample "etc/examples/mongodb.toml" on three nodes."""

import pytest

from tests.support.databases.three_members import ThreeMembers, replicating_cluster


class TestThreeMembers(ThreeMembers):
    @pytest.fixture(scope="class")
    def cluster(self):
        yield from replicating_cluster("mongodb")
