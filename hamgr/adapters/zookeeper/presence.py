"""The ephemeral session record of a node, with its version and MAC addresses.

`hamgr status` uses it. No protocol rule depends on it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence

import msgspec
from kazoo.exceptions import KazooException, NoNodeError

import hamgr
from hamgr.adapters.zookeeper.client import NotSent
from hamgr.adapters.zookeeper.records import (
    PLACEHOLDER,
    SESSIONS,
    AgentSession,
    RecordRejectedError,
)
from hamgr.adapters.zookeeper.session import NotAnswered, ZooKeeperSession
from hamgr.adapters.zookeeper.tree import Tree
from hamgr.model.types import NodeName

log = logging.getLogger(__name__)


class SessionRecord:
    """Creates and updates the session record of this node."""

    def __init__(self, node: NodeName, tree: Tree, macs: Callable[[], Sequence[str]]) -> None:
        """`macs` returns the MAC addresses with which this node answers for VIPs."""
        self._node = node
        self._tree = tree
        self._path = f"{SESSIONS}/{node}"
        self._macs = macs
        self._task: asyncio.Task[None] | None = None

    def begin(self, session: ZooKeeperSession) -> None:
        """Start creating or updating the record, cancelling any earlier attempt."""
        self.cancel()
        if self._tree.codec.cluster_ids:
            self._task = asyncio.create_task(self._announce(session))

    def cancel(self) -> None:
        """Cancel the current attempt."""
        if self._task is not None:
            self._task.cancel()

    async def done(self) -> None:
        """Wait until the current attempt has finished."""
        if self._task is not None:
            await self._task

    async def _announce(self, session: ZooKeeperSession) -> None:
        """Write this session's record, replacing one that an earlier session left."""
        tree = self._tree
        path = self._path
        body = msgspec.json.encode(
            AgentSession(
                node=self._node,
                version=hamgr.__version__,
                macs=tuple(self._macs()),
            )
        )
        try:
            while await _other_owner(session, tree.at(path)):
                await tree.create_znode(path, PLACEHOLDER, ephemeral=True)
            stat = await session.submit(lambda zk: zk.exists_async(tree.at(path)))
            found = None
            with contextlib.suppress(RecordRejectedError):
                found, _ = await tree.read(path)
            is_current = found and (found.body, found.key) == (body, tree.codec.signing_key)
            if stat is not None and not is_current:
                await tree.replace(path, body, stat)
        except (KazooException, NotSent, NotAnswered) as error:
            log.warning("cannot write the session record of %s: %r", self._node, error)


async def _other_owner(session: ZooKeeperSession, path: str) -> bool:
    """Return whether the record must be created. A record of another session is deleted."""
    stat = await session.submit(lambda zk: zk.exists_async(path))
    if stat is None or stat.ephemeralOwner == session.id:
        return stat is None
    with contextlib.suppress(NoNodeError):
        await session.submit(lambda zk: zk.delete_async(path, stat.version))
    return True
