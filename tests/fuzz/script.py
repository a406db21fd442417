"""Interprets a fuzz input as a script of datagrams that arrive at one node.

Each step advances the time and produces one datagram. It can be arbitrary bytes, a corrupted
heartbeat, an arbitrary body with a valid MAC, or a valid heartbeat with some fields replaced. The
fuzzer thus gets past the MAC without knowing the key. Every byte string is a valid script.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from hamgr.model.codec import DATAGRAM_MAX, HEARTBEATS, HeartbeatCodec
from hamgr.model.heartbeat import (
    BODY_MAX,
    Echo,
    FenceReport,
    GroupReport,
    Heartbeat,
    Relay,
    Suspicion,
)
from hamgr.model.reasons import Code
from hamgr.model.records import EPOCHS_SKIPPED
from hamgr.model.types import MILLISECOND, NEVER, SECOND, Duration, Instant, LeaseId, LeaseState
from tests.support.heartbeats import heartbeat

WIRE = HeartbeatCodec("t", [b"k" * 32])
NODES = ("n1", "n2", "n3")
NAMES = (*NODES, "n9", "crm", "erp", "fenced", "strange", "", "n" * 60, "\0", "c1", "c2")
LEASE_STATES = ("", *(state.value for state in LeaseState), "invalid")
NUMBERS = (
    0,
    1,
    2,
    3,
    4,
    5,
    7,
    99,
    100,
    101,
    EPOCHS_SKIPPED,
    2 * EPOCHS_SKIPPED,
    2**31,
    2**53,
    NEVER - 1,
    NEVER,
    2**63 - 1,
    2**63,
    2**64 - 1,
    -1,
)
WAITS = (
    0,
    0,
    MILLISECOND,
    10 * MILLISECOND,
    50 * MILLISECOND,
    100 * MILLISECOND,
    360 * MILLISECOND,
    3 * SECOND,
)
FIELDS = Heartbeat.__struct_fields__
FIRST = heartbeat("n9", 0, cluster="c1", sent=0, lease=280 * MILLISECOND)
_ENCODE = msgspec.msgpack.Encoder().encode


def signed(body: bytes, to: str) -> bytes:
    """Return an authentic datagram with an arbitrary body."""
    return WIRE.sign(body, to, HEARTBEATS)


def saying(body: bytes) -> bytes:
    """Return a script step in which the first peer sends this body with a valid MAC."""
    return bytes((5, 2, 0)) + len(body).to_bytes(2) + body


class Script:
    """Reads values from a fuzz input. Reads past the end return zeros."""

    def __init__(self, data: bytes) -> None:
        self._data, self._at = data, 0

    @property
    def is_exhausted(self) -> bool:
        return self._at >= len(self._data)

    def byte(self) -> int:
        self._at += 1
        return self._data[self._at - 1] if self._at <= len(self._data) else 0

    def take(self, count: int) -> bytes:
        self._at += count
        return self._data[self._at - count : self._at]

    def some(self) -> bytes:
        """Read a two-byte length and then that many bytes, up to just over `DATAGRAM_MAX`."""
        return self.take(int.from_bytes(self.take(2)) % (DATAGRAM_MAX + 2))

    def pick(self, table: tuple[Any, ...]) -> Any:
        return table[self.byte() % len(table)]

    def list(self, read_item: Callable[[], Any]) -> tuple[Any, ...]:
        return tuple([read_item() for _ in range(self.byte() % 5)])


class Peers:
    """Generates the datagrams that a node's peers send, as directed by a script."""

    def __init__(
        self, script: Script, node: str, now: Instant, heartbeats: dict[str, Heartbeat | None]
    ) -> None:
        self.script, self.node, self.now = script, node, now
        self.lease_id = LeaseId(1, 1)
        """The receiving node's lease ID, for use in echoes."""
        self._accepted = {
            peer: heartbeat or msgspec.structs.replace(FIRST, sender=peer)
            for peer, heartbeat in heartbeats.items()
        }
        self._current = FIRST

    def wait(self) -> Duration:
        """Return the time until the next datagram."""
        return WAITS[self.script.byte() % len(WAITS)]

    def next(self) -> tuple[str, int, bytes]:
        """Return the next datagram as (source peer, ring, bytes)."""
        kind, peer = self.script.byte(), self.script.pick(tuple(self._accepted))
        self._current = self._accepted[peer]
        match kind & 7:
            case 0:
                datagram = self.script.some()
            case 1:
                datagram = self._damaged()
            case 2:
                datagram = signed(self.script.some()[:BODY_MAX], self.node)
            case _:
                datagram = signed(self._body()[:BODY_MAX], self.node)
        return peer, kind >> 3 & 1, datagram

    def accepted(self, peer: str) -> None:
        """Record that the peer's last datagram was accepted. Later heartbeats are based on it."""
        self._accepted[peer] = self._current

    def _damaged(self) -> bytes:
        datagram = bytearray(signed(_ENCODE(self._current), self.node))
        at = self.script.byte() % 64
        patch = self.script.take(1 + self.script.byte() % 24)
        datagram[at : at + len(patch)] = patch
        return bytes(datagram)

    def _body(self) -> bytes:
        """Return the last heartbeat with a new time, sequence and echo, and random changes."""
        changes: dict[str, Any] = {
            "sequence": self._current.sequence + 1,
            "sent": self.now,
            "echo": Echo(*self.lease_id, self.now - MILLISECOND, True),
        }
        for _ in range(self.script.byte() % 8):
            field = self.script.pick(FIELDS)
            changes[field] = self._value(field)
        self._current = msgspec.structs.replace(self._current, **changes)
        return _ENCODE(self._current)

    def _value(self, field: str) -> Any:
        script = self.script
        match field:
            case "cluster" | "sender" | "config" | "version":
                return script.pick(NAMES)
            case "lease_state":
                return script.pick(LEASE_STATES)
            case "is_reply" | "expired" | "zk_usable" | "misses" | "shutting_down":
                return bool(script.byte() & 1)
            case "echo":
                return (
                    None
                    if script.byte() & 1
                    else Echo(
                        self._number(), self._number(), self._number(), bool(script.byte() & 1)
                    )
                )
            case "groups":
                return script.list(self._report)
            case "suspicions":
                return script.list(
                    lambda: Suspicion(script.pick(NAMES), self._number(), self._number())
                )
            case "relays":
                return script.list(
                    lambda: Relay(
                        script.pick(NAMES), self._number(), script.pick(NAMES), self._number()
                    )
                )
            case "fences":
                return script.list(
                    lambda: FenceReport(
                        script.pick(NAMES), self._number(), self._number(), bool(script.byte() & 1)
                    )
                )
            case "epochs":
                return script.list(lambda: (script.pick(NAMES), self._number()))
            case "ackers" | "stale_suspicions":
                return script.list(lambda: script.pick(NAMES))
        return self._number()

    def _report(self) -> GroupReport:
        flags = self.script.byte()
        eligible, armed, up, failed, waiting, stop_failed = (
            bool(flags >> bit & 1) for bit in range(6)
        )
        return GroupReport(
            group=self.script.pick(NAMES),
            epoch=self._number(),
            released=self._number(),
            eligible=eligible,
            armed=armed,
            up=up,
            failed=failed,
            score=self._number(),
            reason=Code.ZK_UNSAFE_TIMING(detail=self.script.pick(NAMES)),
            waiting=waiting,
            stop_failed=stop_failed,
        )

    def _number(self) -> int:
        kind = self.script.byte()
        if kind < 192:
            return NUMBERS[kind % len(NUMBERS)]
        if kind < 224:
            return self.now - (kind - 208) * 50 * MILLISECOND
        return int.from_bytes(self.script.take(1 + kind % 8))
