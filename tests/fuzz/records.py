"""The fuzz target for ZooKeeper records: a node whose znodes change arbitrarily.

Each step writes one znode. The data is arbitrary bytes, a corrupted authentic record, an authentic
record in the wrong znode, an arbitrary body with a valid MAC, or the current record with some
values replaced and a valid MAC. It passes through the real `ZooKeeper` adapter to the engine or the
attribute store, and finally into the status. Any exception is a failure.
"""

import pickle
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future
from functools import cache
from types import SimpleNamespace
from typing import Any

import msgspec
from msgspec.structs import replace

from hamgr.adapters.fence import FenceTestRecords
from hamgr.adapters.zookeeper import (
    NotSent,
    RecordCodec,
    RecordRejectedError,
    UnwritableRecordError,
    ZooKeeper,
)
from hamgr.adapters.zookeeper.records import ATTRIBUTES, FENCE_TESTS, Znode
from hamgr.cli import render
from hamgr.control import AgentStatus
from hamgr.engine.inspect import explain_group, snapshot
from hamgr.model import effects as fx
from hamgr.model import events as ev
from hamgr.model.codec import COUNTER_LIMIT, encode
from hamgr.model.records import ConfigRecord, History, Request
from hamgr.model.timing import Timing
from hamgr.model.types import Maintenance, MemberState, Outcome, RequestKind, RequestState
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from tests.fuzz.heartbeats import SPEC, Victim
from tests.fuzz.script import NAMES, NUMBERS, WAITS, Script
from tests.support.records import CREATED, KEY, signed
from tests.unit.adapters.attributes.fakes import Node
from tests.unit.engine.cluster import Cluster, settled
from tests.unit.status.cluster import status

ENUMS = (Maintenance, MemberState, RequestKind, RequestState)
TEXTS = (
    *NAMES,
    *(member.value for kind in ENUMS for member in kind),
    "\x1b[2J\n",
    "{0}%s",
    "9999-12-31T23:59:59-23:59",
    "2026-01-01T00:00:00",
)
INTEGERS = (*NUMBERS, COUNTER_LIMIT - 1, COUNTER_LIMIT - 2, 10**9)
GRANT = {"node": "n2", "incarnation": 1, "generation": 1, "epoch": 3}
OBJECTS: tuple[object, ...] = (
    None,
    True,
    1.5,
    [],
    {},
    GRANT,
    [GRANT, GRANT],
    ["n1", "n1"],
    ["n9"],
    [1],
    {"n2": {"incarnation": 1, "generation": 1, "by": "n1"}},
    msgspec.to_builtins(Timing()),
)


@cache
def initial_records() -> dict[str, bytes]:
    """Return the body of each record in a settled cluster, by path."""
    stored = {path: entry[0] for path, entry in settled(Cluster(SPEC)).tree.items()}
    request = Request(id="a", kind=RequestKind.SWITCHOVER, group="crm", node="n2", incarnation=1)
    records = {path: record for path, record in stored.items() if "history" not in path} | {
        "members/n9": stored["members/n1"],
        "config": ConfigRecord(revision=1, document=""),
        "requests/a": request,
        "requests/b": replace(request, kind=RequestKind.FENCE),
        "history/1": History(revision=1, by="n1", lines=("moved",)),
    }
    return {path: encode(record) for path, record in records.items()} | {
        "attributes/n2": b'{"boot":"b","forever":{"a":"1"},"reboot":{"b":"2"},'
        b'"by":{"forever":{"a":[5,"n2"]},"reboot":{"b":[6,"n2"]}}}',
        "fence-tests/n2": b'{"at":"2026-01-01T00:00:00+00:00","by":"n1","wiring":""}',
        "sessions/n2": b'{"node":"n2","version":"1","macs":["02:00:00:00:00:01"]}',
    }


class RecordVictim(Victim):
    """Runs an engine behind the ZooKeeper adapter.

    Besides the invariants of `Victim`, it checks that data without a valid MAC is rejected, that
    every accepted record can be written back, and that the status can be built and rendered.
    """

    def __init__(self, script: Script) -> None:
        super().__init__(script)
        self._script, self._bodies = script, dict(initial_records())
        self._codec = RecordCodec("t", [KEY], lambda: self.view.records.cluster_id or "c1")
        self._adapter = ZooKeeper(
            self.view.node, ("n1", "n2", "n3"), "t", ["127.0.0.1:1"], self.post, codec=self._codec
        )
        self._adapter._connected = True
        self._adapter.tree._created["plan"] = CREATED
        pending: Any = Future()
        self._adapter._rejections._removal = pending  # There is no event loop for a removal task.
        self._adapter._rejections._may_log = lambda: False  # type: ignore[method-assign]
        self._owners: dict[str, Node | FenceTestRecords] = {
            ATTRIBUTES: Node("n1"),
            FENCE_TESTS: FenceTestRecords({"n2": ""}),
        }
        self._results = Counter[str]()

    def counters(self) -> Counter[str]:
        """Return the numbers of accepted and rejected records."""
        return self._results

    def step(self) -> None:
        """Advance the time, and then change one znode or receive one heartbeat."""
        kind = self._script.byte() % 16
        if kind == 15:
            super().step()
            return
        self.now += self._script.pick(WAITS)
        path = self._script.pick(tuple(self._bodies))
        self._version += 1
        if kind == 12:
            self.post(ev.RecordRead(path=path, record=None, version=-1))
        else:
            self._deliver(path, self._data(kind, path), is_authentic=kind >= 3)
        if self.engine.deadline() <= self.now:
            self.post(ev.Tick())

    def check(self) -> None:
        """Check that the status survives the control socket and can be rendered."""
        self.post(ev.Tick())
        assert self.engine.deadline() > self.now
        tests = self._owners[FENCE_TESTS]
        assert isinstance(tests, FenceTestRecords)
        reply = status(
            snapshot(self.engine, self.now),
            spec=SPEC,
            node=self.view.node,
            rejected_records=self._adapter.rejected,
            fence_tests=tests.last(),
            wall_clock="2026-06-01T00:00:00+00:00",
        )
        received = msgspec.json.decode(msgspec.json.encode(reply), type=AgentStatus)
        render.text(build_status(StatusInputs.from_agent(received)))
        for group in SPEC.groups:
            explain_group(self.engine, group.name, "", self.now)

    def _data(self, kind: int, path: str) -> bytes:
        script, version = self._script, self._version

        def sign(body: bytes, at: str = path) -> bytes:
            return signed(at, body, version, CREATED, self._codec)

        match kind:
            case 0:
                return script.take(script.byte() % 32)
            case 1:
                data = bytearray(sign(self._bodies[path]))
                data[int.from_bytes(script.take(2)) % len(data)] ^= script.byte() or 1
                return bytes(data)
            case 2:
                return sign(self._bodies[path], path + "x")
            case 3:
                return sign(script.take(script.byte() % 32) or b"{}")
        fields = msgspec.json.decode(self._bodies[path])
        if "revision" in fields:
            fields["revision"] += 1
        for _ in range(script.byte() % 4):
            places = tuple(_places(fields))
            container, key = places[int.from_bytes(script.take(2)) % len(places)]
            container[key] = self._value(container[key])
        return sign(msgspec.json.encode(fields))

    def _value(self, old: object) -> object:
        """Return a hostile value, usually of the same type as `old`."""
        if self._script.byte() % 8 != 7 and type(old) in (int, str, bool):
            table = {int: INTEGERS, str: TEXTS, bool: (False, True)}[type(old)]
            return self._script.pick(table)
        return pickle.loads(pickle.dumps(self._script.pick(OBJECTS)))

    def _deliver(self, path: str, data: bytes, is_authentic: bool) -> None:
        version, (folder, _, name) = self._version, path.partition("/")
        try:
            found = self._codec.verify(path, Znode(data, version, CREATED))
        except RecordRejectedError as error:
            found = None
            self._results[f"dropped.{error.kind}"] += 1
        if found is not None:
            assert is_authentic, "data without a valid MAC was accepted"
            self._results["received"] += 1
            self._codec.sign(path, found.body, version + 1, CREATED)
            if {*msgspec.json.decode(found.body)} >= {*msgspec.json.decode(self._bodies[path])}:
                self._bodies[path] = found.body
        if folder in self._owners and found is not None:
            self._owners[folder].read(name, found.body)
            self._owners[folder].merged(name, found.body)
        elif folder in ("members", "requests") or not name:
            read: Any = Future()
            read.set_result((data, SimpleNamespace(version=version, czxid=CREATED, mzxid=version)))
            self._adapter._on_read(None, path, False, read)

    def _check_lease(self) -> None:
        """Check nothing, because a plan may shorten the timing under a running lease."""

    def _written(self, write: fx.Write) -> ev.Event:
        """Answer a write as the adapter would, which refuses records that it could not read."""
        try:
            for op in write.ops:
                self._adapter._sign(op, "")
        except (UnwritableRecordError, NotSent):
            return ev.WriteAnswered(write=write.write, outcome=Outcome.REFUSED)
        return super()._written(write)


def _places(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the container and the key of every value in a JSON document."""
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield value, key
            yield from _places(value[key])
