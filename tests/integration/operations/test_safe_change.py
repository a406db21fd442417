"""Wrong changes of the database's own group. CI's sample uses only this module's cluster."""

import pytest

from tests.integration.operations.cluster import OperatedCluster
from tests.integration.operations.configuration_changes import (
    FILE,
    apply,
    edited,
    history,
    outcome,
    texts,
)

pytestmark = [pytest.mark.nightly, pytest.mark.usefixtures("writer")]

PROGRAM = "/usr/local/bin/mailer"
SERVICE = f'\n[[group.crm.service]]\nname = "mail"\nstart = "{PROGRAM}"\nstop = "/bin/true"\n'


@pytest.mark.affected("Safe changes")
def test_wrong_change_is_refused_or_rolled_back(cluster: OperatedCluster) -> None:
    first, _, last = cluster.nodes
    before, count, text = texts(cluster), len(history(first)), first.read(FILE) + SERVICE
    for node in cluster.others(last):
        node.run(f"cp /bin/false {PROGRAM}")
    refused = apply(first, text)
    assert refused.returncode == 1 and last.name in outcome(refused)

    last.run(f"cp /bin/false {PROGRAM}")
    failed = apply(first, text)
    assert failed.returncode == 1 and "mail" in outcome(failed)
    assert [each["state"] for each in history(first)[count:]] == ["failed", "current"]
    assert texts(cluster) == before


def test_route_that_only_the_kernel_rejects_does_not_stay(cluster: OperatedCluster) -> None:
    node, before = cluster.nodes[0], texts(cluster)
    route = 'routes = [{ destination = "10.9.0.0/16", gateway = "10.0.0.255" }]'
    assert apply(node, edited(node, "\nvips =", f"\n{route}\nvips =")).returncode == 1
    assert texts(cluster) == before
