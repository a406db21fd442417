"""Protects the znodes of a cluster with ACLs."""

from typing import Any

from kazoo.security import make_acl

from tests.lab import secure_zookeeper
from tests.support.access import subtree

PROTECTED_ACL = {make_acl("sasl", secure_zookeeper.USER, all=True)}


def set_cluster_acls(zk: Any, cluster: str, acl: list[Any]) -> None:
    for path in subtree(zk, f"/hamgr/{cluster}"):
        zk.set_acls(path, acl)
