"""Expiring certificates in the status."""

import pytest

from hamgr.status.model import ProblemCode
from tests.unit.status import cluster
from tests.unit.status.cluster import codes, from_agent

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("day", "is_reported"), [("2030-02-01", False), ("2030-01-30", True), ("2029-12-31", True)]
)
def test_a_certificate_is_reported_from_30_days_before_it_expires(
    day: str, is_reported: bool
) -> None:
    agent = cluster.status(
        certificates={"/node.pem": f"{day}T00:00:00+00:00"}, wall_clock="2030-01-01T00:00:00+00:00"
    )
    status = from_agent(agent)
    assert (ProblemCode.CERTIFICATE_EXPIRING in codes(status)) == is_reported
    assert status.health == ("degraded" if is_reported else "healthy")
