"""The engine's response to ZooKeeper records that failed authentication (protocol rule 29)."""

import pytest

from hamgr.engine.inspect import check_rebuild, rebuild_operations
from hamgr.model.events import RecordRead
from hamgr.model.records import LEADER, PLAN, ROOT, member_path
from hamgr.model.types import SECOND, Rejection
from tests.unit.engine.cluster import SPEC, Cluster, active, settled

pytestmark = pytest.mark.quick


class DamagedCluster(Cluster):
    """A cluster in which a znode can hold rejected data until it is written again."""

    def __init__(self) -> None:
        self.damaged: dict[str, tuple[Rejection, int]] = {}
        super().__init__(SPEC)

    def damage(self, path: str, rejection: Rejection = Rejection.INVALID) -> None:
        record, version = self.tree[path]
        self.tree[path], self.damaged[path] = (record, version + 1), (rejection, version + 1)
        self.publish(path)
        self.advance(5 * SECOND)

    def _read(self, path: str) -> RecordRead:
        read = super()._read(path)
        if path in self.damaged and self.damaged[path][1] == read.version:
            rejection = self.damaged[path][0]
            return RecordRead(path=path, record=None, version=read.version, rejected=rejection)
        return read

    def rebuild(self, down: tuple[str, ...] = ()) -> None:
        engine = self.engines["n1"]
        assert check_rebuild(engine, down, self.now) is None
        ops, _ = rebuild_operations(engine, "rebuilt", down)
        assert all(map(self._holds, ops))
        for op in ops:
            self._apply(op)
        self.advance(5 * SECOND)


@pytest.fixture
def cluster() -> DamagedCluster:
    cluster = DamagedCluster()
    settled(cluster)
    return cluster


@pytest.mark.parametrize("path", [ROOT, PLAN, LEADER])
def test_rejected_shared_record_is_an_outage_until_a_rebuild(
    cluster: DamagedCluster, path: str
) -> None:
    before = active(cluster)
    cluster.damage(path)
    assert all(engine.view.zk_problem() for engine in cluster.engines.values())
    assert active(cluster) == before
    cluster.rebuild()
    assert not any(engine.view.zk_problem() for engine in cluster.engines.values())
    assert active(cluster) == before


@pytest.mark.parametrize("rejection", Rejection)
def test_node_replaces_its_member_record_unless_a_peer_may_understand_it(
    cluster: DamagedCluster, rejection: Rejection
) -> None:
    (holder,) = active(cluster)
    path = member_path(holder)
    before, _ = cluster.tree[path]
    cluster.damage(path, rejection)
    assert cluster._read(path).record == (before if rejection is Rejection.INVALID else None)
    assert active(cluster) == [holder]


def test_rebuild_replaces_the_member_record_of_a_node_that_is_down(cluster: DamagedCluster) -> None:
    cluster.crash("n3")
    cluster.damage(member_path("n3"))
    assert cluster._read(member_path("n3")).rejected
    cluster.rebuild(down=("n3",))
    assert cluster._read(member_path("n3")).record is not None
