"""Files that no active node can use are an outage, which the status shows with its cause."""

from unittest.mock import MagicMock

import pytest

from hamgr.ports import ServiceDetails
from hamgr.status.services import service_findings

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(("active", "is_outage"), [("a", True), ("ab", False), ("ac", False)])
def test_only_files_that_fail_on_every_active_node_are_an_outage(active, is_outage):
    details = {"a": ServiceDetails(problem="cause", forbids_requests=True), "b": ServiceDetails()}
    inputs = MagicMock(group_view=lambda *_: None)
    inputs.agents = {n: MagicMock(service_details={"data": {"files": details[n]}}) for n in details}
    inputs.expected.replicated_files = [("data", "files")]
    group = MagicMock(active=(*active,))
    group.name = "data"
    found = [(each.text, each.is_outage) for each in service_findings(inputs, MagicMock(), group)]
    assert found == [("cause", True)] * is_outage
