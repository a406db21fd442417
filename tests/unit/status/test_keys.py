"""Cluster keys in the status."""

import pytest

from hamgr.admin.keys import peers_accepting
from hamgr.cli import render
from hamgr.model.types import SECOND
from hamgr.status.model import ProblemCode
from tests.unit.status import cluster
from tests.unit.status.cluster import codes, from_agent, peer, snapshot, texts

pytestmark = pytest.mark.quick


OLD, NEW = "01d01d01", "4e34e34e"
BEFORE, ADDED, USED, AFTER = (OLD,), (OLD, NEW), (NEW, OLD), (NEW,)


def test_node_without_a_signing_key_is_reported() -> None:
    keys = {"n1": USED, "n2": USED, "n3": BEFORE}
    status = from_agent(cluster.status(keys=keys))
    [text] = texts(status, ProblemCode.KEY_MISSING)
    assert f"key {NEW} is missing on n3" in text and "from n1, n2" in text
    assert status.health == "degraded"
    assert f"{NEW} +{OLD}  " in render.text(status, verbose=True) and f"  {OLD}  " in render.text(
        status, verbose=True
    )
    assert {row.name: row.keys for row in status.nodes} == keys


@pytest.mark.parametrize(
    "keys",
    [
        {"n1": BEFORE, "n2": BEFORE, "n3": BEFORE},
        {"n1": ADDED, "n2": BEFORE, "n3": BEFORE},
        {"n1": ADDED, "n2": ADDED, "n3": USED},
        {"n1": AFTER, "n2": USED, "n3": USED},
        {"n2": AFTER},
        {},
    ],
    ids=str,
)
def test_no_stage_of_a_rotation_is_a_problem(keys: dict[str, tuple[str, ...]]) -> None:
    assert from_agent(cluster.status(keys=keys)).problems == ()


def test_keys_of_an_unreachable_node_are_ignored() -> None:
    view = snapshot(peers=(peer("n1"), peer("n3", last_seen_ago=9 * SECOND)))
    agent = cluster.status(view, keys={"n1": AFTER, "n2": AFTER, "n3": BEFORE})
    assert ProblemCode.KEY_MISSING not in codes(from_agent(agent))
    assert peers_accepting(agent, NEW) == (("n1",), (), ("n3",))
