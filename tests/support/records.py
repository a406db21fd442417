"""Signs records for tests, and serves fixed records through a fake ZooKeeper session."""

from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

import msgspec
from kazoo.exceptions import BadVersionError, NoNodeError

from hamgr.adapters.zookeeper import RecordCodec, Tree
from hamgr.adapters.zookeeper.records import _Envelope

KEY = b"k" * 32
CLUSTER_ID = "c1"
VERSION, CREATED = 1, 77
"""The version and the czxid of every znode."""
_ROOT = "/hamgr/crm"


def codec(cluster: str = "crm", *keys: bytes) -> RecordCodec:
    """Return the codec of a node that knows CLUSTER_ID. The default key is KEY."""
    return RecordCodec(cluster, keys or (KEY,), lambda: CLUSTER_ID)


def signed(
    path: str,
    body: bytes,
    version: int = VERSION,
    created: int = CREATED,
    signer: RecordCodec | None = None,
) -> bytes:
    """Return authentic data with any JSON body, including one that hamgr would refuse to write."""
    signer = signer or codec()
    envelope = _Envelope(
        cluster=signer.cluster_ids[0],
        key=signer.signing_key,
        created=created,
        version=version,
        mac="",
        record=msgspec.Raw(body),
    )
    return msgspec.json.encode(msgspec.structs.replace(envelope, mac=signer._mac(path, envelope)))


def rewrite(zk: Any, cluster: str, key: bytes, path: str, **changes: Any) -> dict[str, Any]:
    """Change fields of a record in a real ZooKeeper, as a node could. Return the previous fields.

    `zk` is a kazoo client.
    """
    znode = f"/hamgr/{cluster}/{path}"
    while True:
        data, stat = zk.get(znode)
        stored = msgspec.json.decode(data)
        signer = RecordCodec(cluster, [key], partial(str, stored["cluster"]))
        body = msgspec.json.encode(stored["record"] | changes)
        with suppress(BadVersionError):  # An agent has written the record meanwhile.
            zk.set(znode, signed(path, body, stat.version + 1, stat.czxid, signer), stat.version)
            return dict(stored["record"])


class Unsigned(bytes):
    """Data that `Records` stores as it is."""


class Records:
    """Acts as both the session and the kazoo client.

    Each keyword argument is a path, with two underscores for each slash. The data is signed with
    KEY unless it is `Unsigned`.
    """

    def __init__(self, **data_by_path: bytes) -> None:
        self.znodes: dict[str, tuple[bytes, int]] = {}
        for name, data in data_by_path.items():
            path = name.replace("__", "/")
            stored = data if isinstance(data, Unsigned) else signed(path, data)
            self.znodes[f"{_ROOT}/{path}".rstrip("/")] = (stored, VERSION)

    def tree(self, *keys: bytes) -> Tree:
        """Return a client of these records."""
        session: Any = self
        return Tree("crm", lambda: session, codec("crm", *keys))

    async def submit(self, call: Any) -> Any:
        return call(self)

    def get_children_async(self, folder: str) -> list[str]:
        return [
            path.removeprefix(f"{folder}/") for path in self.znodes if path.startswith(f"{folder}/")
        ]

    def get_async(self, path: str) -> Any:
        if path not in self.znodes:
            raise NoNodeError
        data, version = self.znodes[path]
        return data, SimpleNamespace(version=version, czxid=CREATED, ctime=1)

    def exists_async(self, path: str) -> Any:
        return self.get_async(path)[1] if path in self.znodes else None

    def set_async(self, path: str, data: bytes, version: int) -> None:
        if self.get_async(path)[1].version != version:
            raise BadVersionError
        self.znodes[path] = (data, version + 1)

    def delete_async(self, path: str, version: int) -> None:
        if self.get_async(path)[1].version != version:
            raise BadVersionError
        del self.znodes[path]


def tree(**data_by_path: bytes) -> Tree:
    """Return the tree of cluster "crm" with exactly these records."""
    return Records(**data_by_path).tree()
