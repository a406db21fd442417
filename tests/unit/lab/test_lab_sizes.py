"""Test that the lab generates a valid configuration for every cluster size."""

from pathlib import Path

import pytest

from hamgr.config.load import parse
from tests.lab.config_text import text
from tests.lab.spec import LabSpec

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("nodes", range(3, 17))
def test_configuration_is_valid_for_every_lab_size(nodes: int) -> None:
    for witnesses in range(10):
        spec = LabSpec(nodes=nodes, witnesses=witnesses, groups=3)
        if witnesses > min(nodes - 2, 7):
            assert "witnesses" in "; ".join(spec.validate())
            continue
        parsed = parse(text(spec, Path("/run/hamgr-lab/lab")))
        assert (spec.validate(), parsed.errors) == ([], ())
        assert parsed.config is not None
        configured = parsed.config.node
        assert sum(node.voter for node in configured.values()) == min(nodes, 7)
        assert [node for node in configured if configured[node].witness] == [
            *spec.node_names[nodes - witnesses :]
        ]
        assert all(configured[node].voter for node in configured if configured[node].witness)


def test_non_member_is_not_in_configuration() -> None:
    spec = LabSpec(non_members=1)
    parsed = parse(text(spec, Path("/run/hamgr-lab/lab")))
    assert (spec.validate(), parsed.errors) == ([], ())
    assert parsed.config is not None
    assert [*parsed.config.node] == ["n1", "n2"]
    assert len(parsed.config.cluster.zookeeper) == 3
    assert "non_members" in "; ".join(LabSpec(non_members=2).validate())
    assert "witnesses" in "; ".join(LabSpec(non_members=1, witnesses=1).validate())
