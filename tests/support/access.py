"""Valid and invalid client settings for a secured ZooKeeper."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from kazoo.client import KazooClient
from kazoo.security import ACL

from hamgr.adapters.zookeeper import Access
from hamgr.config.schema import ZooKeeperSettings
from hamgr.config.wiring import zookeeper_access
from tests.lab import secure_zookeeper
from tests.support import certificates
from tests.support.zookeeper import Server


def keys(server: Server, **changes: Any) -> ZooKeeperSettings:
    """Return valid [zookeeper] settings for a server, with changes. None removes a key."""
    folder = server.secrets
    assert folder is not None, "the server must be a secure one"
    valid: dict[str, Any] = {
        "ca_file": f"{folder}/{certificates.CA}.pem",
        "cert_file": f"{folder}/{secure_zookeeper.CLIENT}.pem",
        "key_file": f"{folder}/{secure_zookeeper.CLIENT}.key",
        "user": secure_zookeeper.USER,
        "password_file": f"{folder}/{secure_zookeeper.PASSWORD}",
        "set_acls": True,
    }
    return ZooKeeperSettings(**{**valid, **changes})


NO_LOGIN: dict[str, Any] = {"user": None, "password_file": None, "set_acls": False}
"""The changes that leave only TLS, without a login."""


def access(server: Server, **changes: Any) -> Access:
    return zookeeper_access(keys(server, **changes))


@contextmanager
def client(server: Server, **options: Any) -> Iterator[Any]:
    """Yield a plain kazoo client for a secure server. By default it does not log in."""
    settings = keys(server)
    zk = KazooClient(
        **{
            "hosts": server.host,
            "use_ssl": True,
            "ca": settings.ca_file,
            "certfile": settings.cert_file,
            "keyfile": settings.key_file,
            **options,
        }
    )
    zk.start()
    try:
        yield zk
    finally:
        zk.stop()
        zk.close()


def as_user(server: Server) -> dict[str, Any]:
    """Return the options with which such a client logs in as the cluster's user."""
    return {"sasl_options": access(server).sasl()}


@asynccontextmanager
async def async_client(server: Server, **options: Any) -> AsyncIterator[Any]:
    """Yield such a client without blocking the running event loop."""
    manager = client(server, **options)
    zk = await asyncio.to_thread(manager.__enter__)
    try:
        yield zk
    finally:
        await asyncio.to_thread(manager.__exit__, None, None, None)


def subtree(zk: Any, path: str) -> list[str]:
    """Return a path and all of its descendants."""
    return [
        path,
        *(
            znode
            for name in sorted(zk.get_children(path))
            for znode in subtree(zk, f"{path}/{name}")
        ),
    ]


def read_acls(zk: Any, path: str) -> dict[str, list[ACL]]:
    """Return the ACL of a path and of each descendant."""
    return {znode: zk.get_acls(znode)[0] for znode in subtree(zk, path)}


def content(zk: Any, path: str) -> dict[str, tuple[bytes, int]]:
    """Return the data and version of a path and of each descendant."""
    return {
        znode: (result[0], result[1].version)
        for znode in subtree(zk, path)
        for result in (zk.get(znode),)
    }
