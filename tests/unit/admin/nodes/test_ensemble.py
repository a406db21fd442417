"""The changes of the ensemble that are refused."""

from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from hamgr.adapters.zookeeper_commands import Membership, membership
from hamgr.admin.changes.configuration import ChangeRefused
from hamgr.admin.nodes import ensemble
from hamgr.config.schema import Cluster, Config
from hamgr.options.values import ZooKeeperAddress

pytestmark = pytest.mark.quick


def config(*ids: int) -> Config:
    servers = tuple(ZooKeeperAddress(f"10.0.0.{n}") for n in ids)
    return Config(cluster=Cluster(name="crm", key_file="/k", zookeeper=servers, zookeeper_ids=ids))


@pytest.mark.parametrize(
    ("versions", "old", "new", "is_allowed"),
    [
        ({1: 9, 2: 9}, (1, 2, 3), (1, 2, 6), True),
        ({1: 9, 3: 9}, (1, 2, 3), (1, 2, 6), False),
        ({}, (1, 2, 3), (1, 2, 3, 6), False),
        ({1: 9, 2: 9, 3: 0}, (1, 2, 3), (1, 2, 3, 6), False),
        ({1: 9, 2: 9, 3: 9}, (1, 2, 3, 6), (1, 2, 3, 6, 7), False),
        ({1: 9, 2: 9, 3: 9}, (1, 2, 3, 6), (1, 2, 3, 7), True),
    ],
)
def test_change_needs_a_quorum_current_servers_and_one_newcomer(
    monkeypatch: pytest.MonkeyPatch,
    versions: dict[int, int],
    old: tuple[int, ...],
    new: tuple[int, ...],
    is_allowed: bool,
) -> None:
    known = Membership(hosts={n: f"10.0.0.{n}" for n in (1, 2, 3)})
    answers = {n: replace(known, own_id=n, version=version) for n, version in versions.items()}
    monkeypatch.setattr(ensemble, "read", lambda _: ensemble.Ensemble(answers))
    with nullcontext() if is_allowed else pytest.raises(ChangeRefused):
        ensemble.check_change(config(*old), config(*new))


def test_only_participants_are_members() -> None:
    answer = (
        b"serverId=6\nmembership: \nserver.1=[fd00:0:0:0:0:0:0:1]:2888:3888:participant\n"
        b"server.6=10.0.0.6:2888:3888:observer\nversion=1a"
    )
    assert membership(answer) == Membership(6, {1: "fd00::1"}, 26)
    assert membership(b"This ZooKeeper instance is not currently serving requests\n") is None
