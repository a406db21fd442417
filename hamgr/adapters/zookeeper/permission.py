"""Tracks whether this node may write the cluster's records, and applies ACLs to them.

The permission is probed by creating the cluster's parent znodes. A server checks the ACL before it
reports that a znode exists, so the probe writes nothing in the normal case. After a denied write,
the probe is repeated every few seconds.

With `set_acls`, each agent applies the cluster's ACL to all existing znodes once, because they may
predate that setting.
"""

import asyncio
import functools
import logging
from collections.abc import AsyncIterator, Callable
from typing import Any

from kazoo.exceptions import (
    BadArgumentsError,
    InvalidACLError,
    KazooException,
    NoAuthError,
    NoNodeError,
)
from kazoo.security import ACL

from hamgr.adapters.zookeeper.access import Access
from hamgr.adapters.zookeeper.client import NotSent
from hamgr.adapters.zookeeper.session import NotAnswered
from hamgr.adapters.zookeeper.tree import BASE, FOLDERS, Tree
from hamgr.model.records import ROOT

log = logging.getLogger(__name__)

ASK_AGAIN_S = 5.0
DENIED = (NoAuthError, InvalidACLError, BadArgumentsError)
_FOLDERS = (ROOT, *FOLDERS)
_OUTSIDE = 2
"""The number of leading probe paths (BASE and ROOT) whose parent may belong to another user."""

Submit = Callable[[Callable[[Any], Any]], "asyncio.Future[Any]"]
"""Submits one call to the kazoo client, like Session.submit."""


class Permission:
    """The write permission of this node, as observed in the servers' responses."""

    def __init__(
        self, tree: Tree, access: Access, submit: Submit, changed: Callable[[], None]
    ) -> None:
        """`changed` is called whenever the permission is lost or regained."""
        self._tree = tree
        self._access = access
        parts = access.chroot.split("/")
        self._chroot = ["/".join(parts[:end]) for end in range(2, len(parts) + 1)]
        """The chroot and its ancestors, outermost first."""
        self._submit = submit
        self._changed = changed
        self._probe: asyncio.Future[list[Any]] | None = None
        self._again: asyncio.TimerHandle | None = None
        self._protecting: asyncio.Task[None] | None = None
        self._protected = not access.set_acls
        self.reason = ""
        """The reason why this node may not write. Empty if no write has been denied."""

    def ask(self) -> None:
        """Probe the permission by creating any missing parent znodes. Does not wait."""
        self._pause()
        paths = (BASE, *map(self._tree.at, _FOLDERS))
        made = [self._submit(functools.partial(_create_chroot, path)) for path in self._chroot]
        made += [self._submit(functools.partial(_create, path)) for path in paths]
        self._probe = asyncio.gather(*made, return_exceptions=True)
        self._probe.add_done_callback(self._on_probed)

    def denied(self, error: BaseException) -> None:
        """Record that a write was denied."""
        self._deny(f"this node is not allowed to write: {_remedy(error, self._access.user)}")

    def _deny(self, reason: str) -> None:
        self._ask_later()
        if not self.reason:
            self.reason = reason
            log.error("ZooKeeper: %s", reason)
            self._changed()

    def stop(self) -> None:
        """Stop probing until `ask` is called again."""
        self._pause()
        self._probe = None
        if self._protecting is not None:
            self._protecting.cancel()

    def _pause(self) -> None:
        if self._again is not None:
            self._again.cancel()

    def _ask_later(self) -> None:
        self._pause()
        self._again = asyncio.get_running_loop().call_later(ASK_AGAIN_S, self.ask)

    def _on_probed(self, answers: "asyncio.Future[list[Any]]") -> None:
        if answers is not self._probe or answers.cancelled():
            return
        found = answers.result()
        boundary = len(self._chroot) + _OUTSIDE
        inside = found[boundary:]
        if any(isinstance(result, NotSent | NotAnswered) for result in found):
            self._ask_later()
            return
        outside = [result for result in found[:boundary] if isinstance(result, DENIED)]
        if denied := [result for result in inside if isinstance(result, DENIED)]:
            self.denied(denied[0])
        elif outside and any(isinstance(result, NoNodeError) for result in inside):
            user = f"user {self._access.user}" if self._access.user else "all clients"
            self._deny(
                f"this node is not allowed to create {self._access.chroot}{self._tree.at(ROOT)}, "
                f"because its parent belongs to another user; that user must create it and grant "
                f"access to {user}"
            )
        else:
            self._allow()

    def _allow(self) -> None:
        if self.reason:
            self.reason = ""
            log.info("this node is allowed to write to ZooKeeper again")
            self._changed()
        if not self._protected and (self._protecting is None or self._protecting.done()):
            self._protecting = asyncio.create_task(self._protect())

    async def _protect(self) -> None:
        """Set the cluster's ACL on every znode. An interrupted pass is repeated later."""
        acl = self._access.acl()
        count = 0
        denied = []
        assert acl is not None, "set_acls is enabled"
        try:
            async for path in self._nodes():
                try:
                    count += await self._set_acl(path, acl)
                except NoAuthError:
                    denied.append(path)
        except (NotSent, NotAnswered):
            return
        except KazooException as error:
            log.error("cannot set ACLs on the cluster's records in ZooKeeper: %r", error)
            return
        self._protected = True
        if count:
            log.info(
                "set ACLs on %d znodes; only user %s can access them now",
                count,
                self._access.user,
            )
        if foreign := [path for path in denied if path != BASE]:
            log.error(
                "cannot set the ACL of %s, because another ZooKeeper user owns it; that user "
                "must grant all permissions to user %s",
                ", ".join(foreign),
                self._access.user,
            )

    async def _nodes(self) -> AsyncIterator[str]:
        """Yield the path of every znode of the cluster, and finally BASE."""
        paths = [self._tree.at(ROOT)]
        while paths:
            path = paths.pop()
            yield path
            try:
                names = await self._submit(functools.partial(_list, path))
            except NoNodeError:
                continue
            paths += [f"{path}/{name}" for name in sorted(names)]
        yield BASE

    async def _set_acl(self, path: str, acl: list[ACL]) -> bool:
        """Set a znode's ACL, and return whether it changed. Raises NoAuthError if not allowed."""
        try:
            found, _ = await self._submit(lambda zk: zk.get_acls_async(path))
            if set(found) == set(acl):
                return False
            await self._submit(lambda zk: zk.set_acls_async(path, acl))
        except NoNodeError:
            return False  # The znode has been deleted.
        return True


def _create(path: str, client: Any) -> Any:
    return client.create_async(path)


def _create_chroot(path: str, client: Any) -> Any:
    return client.create_chroot_async(path)


def _list(path: str, client: Any) -> Any:
    return client.get_children_async(path)


def _remedy(error: BaseException, user: str) -> str:
    if isinstance(error, InvalidACLError):
        return "SASL is not enabled on the server; set its authProvider.sasl"
    if not isinstance(error, NoAuthError):
        return repr(error)
    if user:
        return f"the records do not belong to user {user}; set user in [zookeeper] to their owner"
    return "the records are protected by ACLs; set user and password_file in [zookeeper]"
