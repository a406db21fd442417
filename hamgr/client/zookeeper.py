"""Direct access to the cluster's ZooKeeper records, for use when the agent is down.

Each function opens its own session, using the servers and credentials in `config`, and raises
ZooKeeperUnavailable on failure. The key file is needed to verify and sign the records. Importing
this module loads kazoo, which is slow.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TypeVar

from kazoo.exceptions import BadVersionError, KazooException, NoAuthError, NoNodeError
from msgspec.structs import replace

from hamgr.adapters.zookeeper import (
    AccessError,
    NotAnswered,
    NotSent,
    RecordRejectedError,
    TimedHistoryEntry,
    Tree,
    UnwritableRecordError,
    connected,
)
from hamgr.adapters.zookeeper.records import ATTRIBUTES
from hamgr.adapters.zookeeper.rejections import REPORTED_MAX
from hamgr.adapters.zookeeper.session import DEADLINE_S, deadline_for
from hamgr.client.agent import Progress
from hamgr.config.keys import KEY_BYTES_MIN, read_keys
from hamgr.config.schema import Config
from hamgr.config.wiring import zookeeper_access
from hamgr.model.codec import encode
from hamgr.model.drill import DrillResult
from hamgr.model.errors import HamgrError
from hamgr.model.records import (
    CONFIG,
    LEADER,
    MEMBERS,
    PLAN,
    REQUESTS,
    ROOT,
    ConfigRecord,
    Leader,
    MemberRecord,
    Plan,
    Request,
    Root,
    bind_to_incarnation,
    member_path,
)
from hamgr.model.types import SECOND, NodeName, Rejection, RequestState
from hamgr.options.secrets import SecretFileError
from hamgr.ports import RejectedRecord
from hamgr.status.inputs import ClusterRecords
from hamgr.status.rejected_records import describe_rejection

POLL_S = 0.2
_RESTART_LOCK_S = 300.0
T = TypeVar("T")


class ZooKeeperUnavailable(HamgrError):
    """ZooKeeper is unreachable, denies access, or lacks usable data for the cluster."""


def read_records(config: Config) -> ClusterRecords:
    """Return all of the cluster's records except the history."""
    return _with_tree(config, _read_records)


def read_macs(config: Config) -> dict[str, NodeName]:
    """Return the node for each MAC address that the running agents have published."""
    return nodes_by_mac(_with_tree(config, _read_sessions))


def nodes_by_mac(sessions: Mapping[NodeName, Sequence[str]]) -> dict[str, NodeName]:
    """Invert a mapping from nodes to their MAC addresses."""
    return {mac: node for node, macs in sessions.items() for mac in macs}


def read_history(config: Config, limit: int) -> tuple[list[TimedHistoryEntry], list[DrillResult]]:
    """Return the newest `limit` history records and the latest drills, each oldest first."""

    async def read(tree: Tree) -> tuple[list[TimedHistoryEntry], list[DrillResult]]:
        return await tree.history(limit), await tree.drills()

    return _with_tree(config, read)


def read_applied(config: Config) -> tuple[ConfigRecord | None, Plan | None, Sequence[NodeName]]:
    """Return the applied configuration, the plan, and the nodes that have a ZooKeeper session.

    A missing record is returned as None. A rejected one raises ZooKeeperUnavailable.
    """

    async def read(tree: Tree) -> tuple[ConfigRecord | None, Plan | None, Sequence[NodeName]]:
        record = await _require(tree, CONFIG, ConfigRecord)
        plan = await _require(tree, PLAN, Plan)
        return record, plan, tuple(await tree.sessions())

    return _with_tree(config, read)


def write_config(config: Config, record: ConfigRecord) -> bool:
    """Store `record` if the stored revision directly precedes it; return whether it was stored."""

    async def write(tree: Tree) -> bool:
        try:
            stored, stat = await tree.read(CONFIG)
        except RecordRejectedError as error:
            raise _unusable(CONFIG, error) from None
        if stored is None or stored.value.revision != record.revision - 1:
            return False
        try:
            await tree.replace(CONFIG, encode(record), stat)
        except BadVersionError:
            return False
        return True

    return _with_tree(config, write)


def has_records(config: Config) -> bool:
    """Return whether ZooKeeper holds any data of a cluster with this name."""
    return bool(_with_tree(config, lambda tree: tree.names(ROOT), records=False))


def read_open_znodes(config: Config) -> list[str]:
    """Return the cluster's top-level znodes whose ACL admits any client."""
    return _with_tree(config, Tree.open_znodes, records=False)


def submit_request(
    config: Config, request: Request, progress: Progress, timeout_s: float
) -> Request | None:
    """Submit a request to the leader; return the completed request, or None on timeout."""
    return _with_tree(config, lambda tree: _submit(tree, request, progress, timeout_s))


def read_remains(config: Config) -> tuple[Root | None, Plan | None]:
    """Return the root record and the plan. A missing or rejected record is None."""

    async def read(tree: Tree) -> tuple[Root | None, Plan | None]:
        return await _read(tree, ROOT, Root), await _read(tree, PLAN, Plan)

    return _with_tree(config, read, needs_root=False)


def replace_all(config: Config, root: Root, plan: Plan) -> None:
    """Replace all records with these two. This is not atomic, but can be repeated."""

    async def write(tree: Tree) -> None:
        await tree.start_over(root)
        await tree.create(PLAN, plan)

    _with_tree(config, write, needs_root=False)


def sign_again(config: Config) -> None:
    """Sign all valid records with the signing key, so that the other key can be dropped."""
    _with_tree(config, Tree.sign_again)


def reconfigure(config: Config, members: Sequence[str], version: int) -> None:
    """Replace the ensemble's members of this `version` with these "server.ID=..." lines."""
    _with_tree(config, lambda tree: tree.reconfigure(",".join(members), version), records=False)


def with_restart_lock(config: Config, restart: Callable[[], None]) -> None:
    """Call `restart` as soon as no other node is in such a call."""

    async def run(tree: Tree) -> None:
        deadline = time.monotonic() + _RESTART_LOCK_S
        while not await _try_restart_lock(tree):
            if time.monotonic() > deadline:
                raise ZooKeeperUnavailable(
                    "another node is still restarting its ZooKeeper server", "see `hamgr status`"
                )
            await asyncio.sleep(POLL_S)
        restart()  # This blocks the loop, but kazoo's own thread keeps the session alive.

    _with_tree(config, run, records=False)


async def _try_restart_lock(tree: Tree) -> bool:
    try:
        return await tree.try_restart_lock()
    except (NotSent, NotAnswered):  # The lock's owner may be restarting this session's server.
        return False


def _with_tree(
    config: Config,
    operation: Callable[[Tree], Awaitable[T]],
    *,
    records: bool = True,
    needs_root: bool = True,
) -> T:
    """Connect, run `operation` on the cluster's subtree, and return its result.

    If `records` is false, the operation uses only names and ACLs, and needs no cluster key. With
    `needs_root`, a rejected root record is an error.
    """

    async def run() -> T:
        servers = [str(server) for server in config.cluster.zookeeper]
        access = zookeeper_access(config.zookeeper)
        access.check()
        keys = read_keys(config.cluster.key_file) if records else [os.urandom(KEY_BYTES_MIN)]
        deadline_s = max(DEADLINE_S, deadline_for(config.timing))
        async with connected(
            servers,
            config.cluster.name,
            keys,
            within_s=5 * deadline_s,
            deadline_s=deadline_s,
            session_timeout_s=max(4.0, config.zookeeper.session_timeout / SECOND),
            access=access,
        ) as tree:
            if records and needs_root:
                await _require(tree, ROOT, Root)
            return await operation(tree)

    try:
        return asyncio.run(run())
    except SecretFileError as error:
        raise ZooKeeperUnavailable(
            f"the records in ZooKeeper need the cluster key: {error}"
        ) from None
    except (AccessError, UnwritableRecordError) as error:
        raise ZooKeeperUnavailable(str(error)) from None
    except NoNodeError:
        raise ZooKeeperUnavailable(
            f"ZooKeeper holds no data for cluster {config.cluster.name}"
        ) from None
    except NoAuthError:
        raise ZooKeeperUnavailable(
            "ZooKeeper denied access",
            "set user and password_file in [zookeeper] to the values that the agents use",
        ) from None
    except (NotSent, NotAnswered, KazooException) as error:
        cause = str(error) or type(error).__name__
        raise ZooKeeperUnavailable(f"cannot query ZooKeeper: {cause}") from None


async def _read_records(tree: Tree) -> ClusterRecords:
    rejected: dict[str, RejectedRecord] = {}

    def observe(path: str, error: RecordRejectedError | None) -> None:
        if error is not None and len(rejected) < REPORTED_MAX:
            rejected[path] = RejectedRecord(kind=error.kind, reason=str(error))

    tree.observe = observe
    records = ClusterRecords(
        root=await _read(tree, ROOT, Root),
        leader=await _read(tree, LEADER, Leader),
        plan=await _read(tree, PLAN, Plan),
        config=await _read(tree, CONFIG, ConfigRecord),
        members=await tree.children(MEMBERS),
        requests=list((await tree.children(REQUESTS)).values()),
        sessions=await _read_sessions(tree),
        fence_tests=await tree.fence_tests(),
        rejected=rejected,
    )
    await tree.audit((ATTRIBUTES,))
    return records


async def _read_sessions(tree: Tree) -> dict[NodeName, tuple[str, ...]]:
    """Return the published MAC addresses of each node that has a session."""
    return {node: session.macs for node, session in (await tree.sessions()).items()}


async def _submit(
    tree: Tree, request: Request, progress: Progress, timeout_s: float
) -> Request | None:
    path = f"{REQUESTS}/{request.id}"
    member = await _read(tree, member_path(request.node), MemberRecord) if request.node else None
    request = replace(request, submitted_at=int(time.time()))
    # The request exists already if the agent submitted it and then died.
    with contextlib.suppress(FileExistsError):
        await tree.create(path, bind_to_incarnation(request, member))
    progress("request submitted; waiting for the leader")
    deadline = time.monotonic() + timeout_s
    revision = 0
    while time.monotonic() < deadline:
        stored = await _read(tree, path, Request)
        plan = await _read(tree, PLAN, Plan)
        if stored is not None and stored.state != RequestState.OPEN:
            return stored
        if plan is not None and plan.revision > revision:
            if revision:
                progress(f"plan {plan.revision}: {plan.reason}")
            revision = plan.revision
        await asyncio.sleep(POLL_S)
    return None


async def _read(tree: Tree, path: str, expected: type[T]) -> T | None:
    """Return a record, or None if it is missing or rejected."""
    try:
        record = (await tree.record(path)).record
    except RecordRejectedError:
        return None
    return record if isinstance(record, expected) else None


async def _require(tree: Tree, path: str, expected: type[T]) -> T | None:
    """Return a record, or None if it is missing. Raises ZooKeeperUnavailable if it is rejected."""
    try:
        record = (await tree.record(path)).record
    except RecordRejectedError as error:
        if error.kind is Rejection.ACL and path == ROOT:
            raise NoAuthError from None
        raise _unusable(path, error) from None
    return record if isinstance(record, expected) else None


def _unusable(path: str, error: RecordRejectedError) -> ZooKeeperUnavailable:
    rejected = RejectedRecord(kind=error.kind, reason=str(error))
    return ZooKeeperUnavailable(describe_rejection(path, rejected))
