"""Direct access to the cluster's ZooKeeper records, for use when the agent is down.

Each function opens its own session, using the servers and credentials in `config`, and raises
ZooKeeperUnavailable on failure. Importing this module loads kazoo, which is slow.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, TypeVar

import msgspec
from kazoo.exceptions import BadVersionError, KazooException, NoAuthError, NoNodeError

from hamgr.adapters.fence.last_tests import record_of
from hamgr.adapters.zookeeper import NotAnswered, NotSent, TimedHistoryEntry, Tree, connected
from hamgr.client.agent import Progress
from hamgr.config.schema import Config
from hamgr.config.wiring import zookeeper_access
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
from hamgr.model.types import NodeName
from hamgr.ports import FenceTestRecord
from hamgr.status.inputs import ClusterRecords

POLL_S = 0.2
T = TypeVar("T")


class ZooKeeperUnavailable(Exception):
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


def read_history(config: Config, limit: int) -> list[TimedHistoryEntry]:
    """Return the newest `limit` history records, oldest first."""
    return _with_tree(config, lambda tree: tree.history(limit))


def read_applied(config: Config) -> tuple[ConfigRecord | None, Plan | None, Sequence[NodeName]]:
    """Return the applied configuration, the plan, and the nodes that have a ZooKeeper session.

    A missing record is returned as None. An unreadable one raises ZooKeeperUnavailable.
    """

    async def read(tree: Tree) -> tuple[ConfigRecord | None, Plan | None, Sequence[NodeName]]:
        errors: list[str] = []
        record = await _read(tree, CONFIG, ConfigRecord, errors)
        plan = await _read(tree, PLAN, Plan, errors)
        if errors:
            raise ZooKeeperUnavailable("; ".join(errors))
        return record, plan, tuple(await tree.sessions())

    return _with_tree(config, read)


def write_config(config: Config, record: ConfigRecord) -> bool:
    """Store `record` if the stored revision directly precedes it; return whether it was stored."""

    async def write(tree: Tree) -> bool:
        try:
            stored = await tree.record(CONFIG)
        except msgspec.MsgspecError as error:
            raise ZooKeeperUnavailable(_decode_error(CONFIG, error)) from None
        if (
            not isinstance(stored.record, ConfigRecord)
            or stored.record.revision != record.revision - 1
        ):
            return False
        try:
            await tree.put(CONFIG, record, stored.version)
        except BadVersionError:
            return False
        return True

    return _with_tree(config, write)


def submit_request(
    config: Config, request: Request, progress: Progress, timeout_s: float
) -> Request | None:
    """Submit a request to the leader; return the completed request, or None on timeout."""
    return _with_tree(config, lambda tree: _submit(tree, request, progress, timeout_s))


def _with_tree(config: Config, operation: Callable[[Tree], Awaitable[T]]) -> T:
    """Connect, run `operation` on the cluster's subtree, and return its result."""

    async def run() -> T:
        servers = [str(server) for server in config.cluster.zookeeper]
        access = zookeeper_access(config.zookeeper)
        async with connected(servers, config.cluster.name, access=access) as tree:
            return await operation(tree)

    try:
        return asyncio.run(run())
    except NoNodeError:
        raise ZooKeeperUnavailable(
            f"ZooKeeper holds no data for cluster {config.cluster.name}"
        ) from None
    except NoAuthError:
        raise ZooKeeperUnavailable(
            "ZooKeeper denied access; set user and password_file in [zookeeper] to the values "
            "that the agents use"
        ) from None
    except (NotSent, NotAnswered, KazooException) as error:
        cause = str(error) or type(error).__name__
        raise ZooKeeperUnavailable(f"cannot query ZooKeeper: {cause}") from None


async def _read_records(tree: Tree) -> ClusterRecords:
    errors: list[str] = []
    return ClusterRecords(
        root=await _read(tree, ROOT, Root, errors),
        leader=await _read(tree, LEADER, Leader, errors),
        plan=await _read(tree, PLAN, Plan, errors),
        config=await _read(tree, CONFIG, ConfigRecord, errors),
        members={
            name: member
            for name in await tree.names(MEMBERS)
            if (member := await _read(tree, member_path(name), MemberRecord, errors)) is not None
        },
        requests=[
            request
            for name in await tree.names(REQUESTS)
            if (request := await _read(tree, f"{REQUESTS}/{name}", Request)) is not None
        ],
        sessions=await _read_sessions(tree),
        fence_tests={
            node: _decode_fence_test(fields) for node, fields in (await tree.fence_tests()).items()
        },
        errors=errors,
    )


def _decode_fence_test(fields: dict[str, Any]) -> FenceTestRecord | None:
    try:
        return record_of(fields)
    except msgspec.MsgspecError:
        return None


async def _read_sessions(tree: Tree) -> dict[NodeName, tuple[str, ...]]:
    """Return the published MAC addresses of each node that has a session."""
    return {
        node: tuple(map(str, macs)) if isinstance(macs := session.get("macs"), list) else ()
        for node, session in (await tree.sessions()).items()
    }


async def _submit(
    tree: Tree, request: Request, progress: Progress, timeout_s: float
) -> Request | None:
    path = f"{REQUESTS}/{request.id}"
    member = await _read(tree, member_path(request.node), MemberRecord) if request.node else None
    # The request exists already if the agent submitted it and then died.
    with contextlib.suppress(FileExistsError):
        await tree.create(path, bind_to_incarnation(request, member))
    progress("request submitted; waiting for the leader")
    deadline = time.monotonic() + timeout_s
    revision = 0
    while time.monotonic() < deadline:
        stored, plan = await _read(tree, path, Request), await _read(tree, PLAN, Plan)
        if stored is not None and stored.state != "open":
            return stored
        if plan is not None and plan.revision > revision:
            if revision:
                progress(f"plan {plan.revision}: {plan.reason}")
            revision = plan.revision
        await asyncio.sleep(POLL_S)
    return None


async def _read(
    tree: Tree, path: str, expected: type[T], errors: list[str] | None = None
) -> T | None:
    """Return a record, or None if it is missing or unreadable. Decoding errors go to `errors`."""
    try:
        record = (await tree.record(path)).record
    except msgspec.MsgspecError as error:
        if errors is not None:
            errors.append(_decode_error(path, error))
        return None
    return record if isinstance(record, expected) else None


def _decode_error(path: str, error: Exception) -> str:
    return f"cannot decode the ZooKeeper record {path or 'root'!r}: {error}"
