"""The fuzz target for all datagrams other than heartbeats.

Each step takes a valid message of some topic, and may damage the message, its packet or the signed
datagram. A step can also replay an earlier datagram. Any exception is a failure, and so is a report
that is delivered twice.
"""

import asyncio
from collections import Counter
from typing import Any

from msgspec import msgpack

from hamgr.adapters.datagram.calls import DatagramCall
from hamgr.adapters.datagram.channel import Channel, Topic, route
from hamgr.adapters.datagram.heartbeats import UdpTransport
from hamgr.adapters.drill.participant import DrillParticipant
from hamgr.adapters.drill.results import DrillResults
from hamgr.adapters.peer_status import PeerStatusExchange
from hamgr.databases.bootstrap import membership
from hamgr.databases.promotion import model
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.transport import Envelope, ReportTransport
from hamgr.model.database.requests import MemberOperation
from hamgr.model.database.state import Ballot, State
from hamgr.model.drill import DrillFault, DrillKind, Inject, Release, Reserve
from hamgr.model.freshness import Packet, Session, Stamp
from hamgr.model.types import SECOND
from tests.fuzz.heartbeats import ADDRESSES, Receiver
from tests.fuzz.script import NODES, WAITS, WIRE, Script

CONFIGURE = Configure(
    cluster="t",
    name="db",
    node="n1",
    policy=model.Policy(members=NODES, voters=NODES),
    addresses={},
    port=5432,
    keys=(b"k" * 32,),
    state_file="",
    cgroup="",
    paused=False,
    settings={},
)
_REPORT = model.PromotionReport(
    node="n2", state=State.PRIMARY, promised=Ballot(1, 1), sync_set=None
)
AGENT, REPLICATED, SELF_ELECTING = range(3)
MESSAGES: tuple[tuple[int, Topic, object], ...] = (
    (AGENT, Topic.STATUS, DatagramCall(1, (7, 0))),
    (AGENT, Topic.STATUS, DatagramCall(2, reply=b"part")),
    (
        AGENT,
        Topic.DRILL,
        DatagramCall(3, Reserve(DrillFault(kind=DrillKind.ZOOKEEPER, group="g"), "me")),
    ),
    (AGENT, Topic.DRILL, DatagramCall(4, Inject("token"))),
    (AGENT, Topic.DRILL, DatagramCall(5, Release("token"))),
    (REPLICATED, Topic.OPERATION, DatagramCall(6, MemberOperation.RESTART)),
    (REPLICATED, Topic.REPORT, Envelope(_REPORT, {"error": "none"})),
    (SELF_ELECTING, Topic.REPORT, Envelope(membership.BootstrapReport(node="n2"), {})),
)


class MessageVictim(Receiver):
    """The agent and two workers of n1, without sockets. All datagrams come from n2."""

    def __init__(self, script: Script) -> None:
        self.script, self.now = script, 100 * SECOND
        self._loop = asyncio.new_event_loop()
        self._errors: list[object] = []
        self._loop.set_exception_handler(lambda loop, context: self._errors.append(context))
        agent = UdpTransport("n1", ADDRESSES, 7410, WIRE, self._errors.append).channel
        PeerStatusExchange(agent).serve(lambda: b"status")
        faults: Any = self
        DrillParticipant("n1", agent, faults, DrillResults())
        self._channels = [
            agent,
            self._worker(model.PromotionReport),
            self._worker(membership.BootstrapReport),
        ]
        for channel in self._channels:
            channel._clock = lambda: self.now
            channel._peers["n2"].session = Session(1)
        self._sent: list[tuple[Channel, bytes]] = []
        self._delivered: set[tuple[Channel, bytes]] = set()

    def _worker(self, report_type: type[Any]) -> Channel:
        transport = ReportTransport(
            CONFIGURE, report_type, self._on_report, lambda: None, self.prepare
        )
        transport.configure(CONFIGURE)
        return transport._channel

    async def prepare(self, request: object) -> str:
        """Stand in for the preparation of a drill's fault, and for a database operation."""
        return ""

    def _on_report(self, envelope: Envelope[Any], key: bytes) -> None:
        assert envelope.report.node == "n2" and self._sent[-1] not in self._delivered
        self._delivered.add(self._sent[-1])

    def step(self) -> None:
        self.now += self.script.pick(WAITS)
        kind = self.script.byte()
        is_replay = kind & 7 == 0 and self._sent
        self._sent.append(self.script.pick(tuple(self._sent)) if is_replay else self._next(kind))
        channel, datagram = self._sent[-1]
        self._loop.call_soon(channel.receive, datagram, kind >> 3 & 1, "n2")
        self._loop.run_until_complete(asyncio.sleep(0))

    def _next(self, kind: int) -> tuple[Channel, bytes]:
        def damaged(layer: int, data: bytes) -> bytes:
            if kind & 7 != layer:
                return data
            at, removed = self.script.byte() % len(data), self.script.byte() % 8
            return data[:at] + self.script.take(self.script.byte() % 16) + data[at + removed :]

        receiver, topic, message = self.script.pick(MESSAGES)
        channel = self._channels[receiver]
        packet = Packet(
            Stamp(kind >> 4 & 1, self.now + len(self._sent)),
            channel._peers["n2"].session.wrap(b"", self.now).stamp,
            is_challenge=kind >> 5 == 7,
            message=damaged(1, bytes((topic,)) + msgpack.encode(message)),
        )
        body = damaged(2, msgpack.encode(packet))
        return channel, damaged(3, WIRE.sign(body, route("n2", "n1"), channel._kind))

    def counters(self) -> Counter[str]:
        return sum((channel._endpoint._counters for channel in self._channels), Counter())

    def check(self) -> None:
        self._loop.run_until_complete(asyncio.sleep(0))
        self._loop.close()
        assert not self._errors, self._errors
