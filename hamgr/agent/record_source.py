"""Serves the cluster's records from ZooKeeper or, during a recovery, from this node's disk.

See rule 28. The engine sees a change of the source as a reconnect.
"""

import asyncio
import logging
import time
from collections.abc import Mapping
from functools import partial

from hamgr.agent.disk import DiskWorker
from hamgr.agent.tasks import spawn
from hamgr.model.effects import Op, Write
from hamgr.model.events import Event, RecordRead, WriteAnswered, ZooKeeperChanged
from hamgr.model.records import (
    FIXED,
    HISTORY,
    PLAN,
    ROOT,
    History,
    Plan,
    Record,
    Root,
)
from hamgr.model.types import Instant, OpKind, Outcome
from hamgr.ports import Coordinator, LocalRecords, Post, RejectedRecord, Store

logger = logging.getLogger("hamgr.agent")


class RecordSource:
    """Implements the port `Coordinator` on top of the ZooKeeper adapter."""

    def __init__(self, zookeeper: Coordinator, store: Store, disk: DiskWorker, post: Post) -> None:
        """`post` delivers events to the engine. The adapter's events must go to `self.post`."""
        self.zookeeper = zookeeper
        self._store = store
        self._disk = disk
        self._post = post
        self._local: LocalRecords = {}
        """The records of the recovery in progress; empty if there is none."""
        self._lock = asyncio.Lock()
        self._connected = False
        self.lost_at: Instant = time.monotonic_ns()
        """When ZooKeeper last became unusable."""
        self.stored: dict[str, RecordRead] = {}
        """During a recovery: the records read from ZooKeeper on the current connection."""
        self.uses_zookeeper = asyncio.Event()
        self.uses_zookeeper.set()

    async def start(self) -> None:
        """Resume a saved recovery, and start connecting to ZooKeeper in any case."""
        if saved := self._store.recovery():
            self._use_local(saved)
        await self.zookeeper.start()

    async def save(self, records: Mapping[str, Record]) -> None:
        """Save the first records of a recovery. Call `begin` next. Raises OSError."""
        try:
            await self._save({path: (0, record) for path, record in records.items()})
        except OSError:
            # A write that has timed out may still complete, and must not begin a recovery later.
            self._disk.submit("cancel the recovery", partial(self._store.save_recovery, {}))
            raise

    def begin(self) -> None:
        """Switch to the saved records. No engine may be running."""
        self._use_local(self._store.recovery())

    def history(self) -> list[str]:
        """Return the changes of the plan during the recovery, oldest first."""
        entries = [record for _, record in self._local.values() if isinstance(record, History)]
        return [line for entry in entries for line in entry.lines]

    def post(self, event: Event) -> None:
        """Pass an adapter's event on, unless it is about ZooKeeper during a recovery."""
        if isinstance(event, ZooKeeperChanged):
            self._connected = event.connected
            self.lost_at = time.monotonic_ns()
            self.stored.clear()
        if not self._local or not isinstance(event, ZooKeeperChanged | RecordRead):
            self._post(event)
        elif isinstance(event, RecordRead):
            self.stored[event.path] = event
            if event.path in (ROOT, PLAN) and self._is_superseded():
                spawn(self._return_to_zookeeper())

    def write(self, write: Write) -> None:
        """Submit a transaction. Exactly one WriteAnswered follows."""
        if self._local:
            spawn(self._write_local(write))
        else:
            self.zookeeper.write(write)

    def read(self, paths: tuple[str, ...]) -> None:
        """Read these records again, or all if `paths` is empty."""
        if self._local:
            asyncio.get_running_loop().call_soon(self._post_local, paths)
        else:
            self.zookeeper.read(paths)

    @property
    def access_error(self) -> str:
        """Why ZooKeeper rejects this node, or "" if it does not or is not in use."""
        return "" if self._local else self.zookeeper.access_error

    @property
    def rejected(self) -> Mapping[str, RejectedRecord]:
        """Some of the records in ZooKeeper that are rejected or were repaired, by path."""
        return self.zookeeper.rejected

    async def remove_rejected(self) -> list[str]:
        """Delete rejected records from ZooKeeper, if it is in use. Raises OSError."""
        return [] if self._local else await self.zookeeper.remove_rejected()

    @property
    def unresolved(self) -> Mapping[str, str]:
        """The error of each server name that cannot be resolved."""
        return self.zookeeper.unresolved

    async def close(self, within_s: float) -> None:
        """End the ZooKeeper session within `within_s` seconds."""
        await self.zookeeper.close(within_s)

    def _use_local(self, records: LocalRecords) -> None:
        self._local = records
        self.uses_zookeeper.clear()
        self._post(ZooKeeperChanged(connected=True))
        self._post_local(())
        if self._connected:
            self.zookeeper.read(())

    def _post_local(self, paths: tuple[str, ...]) -> None:
        for path in paths or dict.fromkeys((*FIXED, *self._local)):
            if self._local and not path.startswith(HISTORY):
                version, record = self._local.get(path, (-1, None))
                self._post(RecordRead(path=path, record=record, version=version))

    async def _write_local(self, write: Write) -> None:
        """Answer a transaction once it is on disk, so that no epoch is ever granted twice."""
        async with self._lock:
            outcome = Outcome.REFUSED
            versions = tuple[int, ...]()
            if self._local:
                outcome, versions = await self._commit(write.ops)
            self._post(WriteAnswered(write=write.write, outcome=outcome, versions=versions))
            self._post_local(tuple(op.path for op in write.ops))

    async def _commit(self, ops: tuple[Op, ...]) -> tuple[Outcome, tuple[int, ...]]:
        records = dict(self._local)
        versions = []
        for op in ops:
            version = records[op.path][0] if op.path in records else -1
            if version != (-1 if op.kind == OpKind.CREATE else op.version):
                return Outcome.CONFLICT, ()
            if op.record is not None:
                records[op.path] = (version + 1, op.record)
            elif op.kind == OpKind.DELETE:
                del records[op.path]
            versions.append(-1 if op.record is None else version + 1)
        try:
            await self._save(records)
        except OSError:  # The disk worker reports it.
            return Outcome.REFUSED, ()
        self._local = records
        return Outcome.DONE, tuple(versions)

    async def _save(self, records: LocalRecords) -> None:
        await self._disk.call("save the recovery", partial(self._store.save_recovery, records))

    def _is_superseded(self) -> bool:
        """Return whether a finish or a rebuild has given ZooKeeper a newer plan (rule 28.7)."""
        if not self._local or not {ROOT, PLAN} <= self.stored.keys():
            return False
        root = self.stored[ROOT].record
        plan = self.stored[PLAN].record
        own_root = self._local[ROOT][1]
        own_plan = self._local[PLAN][1]
        assert isinstance(own_root, Root) and isinstance(own_plan, Plan)
        return (
            isinstance(root, Root)
            and isinstance(plan, Plan)
            and own_root.cluster_id in root.follows
            and plan.revision > own_plan.revision
        )

    async def _return_to_zookeeper(self) -> None:
        async with self._lock:
            if not self._is_superseded():
                return
            root = self.stored[ROOT]
            # A saved recovery must not outlast this node's place as the only voter.
            erased = asyncio.Event()
            self._disk.submit(
                "end the recovery", partial(self._store.save_recovery, {}), erased.set
            )
            await erased.wait()
            self._local = {}
            logger.warning("the recovery has ended; this node uses ZooKeeper again")
            # The new root makes the engine discard the local versions before it can write again.
            self._post(ZooKeeperChanged(connected=False))
            self._post(root)
            self._post(ZooKeeperChanged(connected=self._connected))
            if self._connected:
                self.zookeeper.read(())
            self.uses_zookeeper.set()
