"""Heartbeats over real UDP sockets on loopback."""

import asyncio
import os
import socket
import time

import pytest
from msgspec.structs import replace

from hamgr.adapters.datagram.endpoint import DRAINED_MAX
from hamgr.adapters.datagram.heartbeats import OUTAGE, UdpTransport
from hamgr.adapters.net.port_owner import describe_udp_owner
from hamgr.adapters.net.source_filter import accept_only, kernel_drops
from hamgr.model.codec import HeartbeatCodec, fingerprint
from hamgr.model.types import SECOND
from tests.support.heartbeats import heartbeat
from tests.unit.adapters.transport_pair import WIRE, loopback, pair

pytestmark = pytest.mark.quick


def test_a_heartbeat_arrives_over_every_ring() -> None:
    async def scenario() -> None:
        async with pair(rings=3) as both:
            both.node["n1"].send("n2", heartbeat("n1"))
            arrived = [await both.inbox["n2"].next() for _ in range(3)]
            assert sorted(event.ring for event in arrived) == [0, 1, 2]
            assert all(event.heartbeat == heartbeat("n1") for event in arrived)
            assert both.node["n1"].counters() == {"sent": 3}
            assert both.node["n2"].counters() == {"received": 3}

    asyncio.run(scenario())


def test_heartbeat_has_the_rings_source_address_and_dscp_cs6() -> None:
    async def scenario() -> None:
        own, peer = loopback(), loopback()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener:
            listener.setsockopt(socket.IPPROTO_IP, socket.IP_RECVTOS, 1)
            listener.settimeout(10)
            listener.bind((peer, 0))
            port = listener.getsockname()[1]
            transport = UdpTransport("n1", {"n1": (own,), "n2": (peer,)}, port, WIRE, print)
            await transport.start()
            transport.send("n2", heartbeat("n1"))
            _, ancillary, _, source = listener.recvmsg(2000, 64)
            await transport.close()
            assert source == (own, port)
            assert ancillary[0][2] == bytes([0xC0])

    asyncio.run(scenario())


def test_foreign_datagrams_are_counted_by_drop_reason() -> None:
    async def scenario() -> None:
        async with pair(rings=1) as both:
            (target,), (source,) = both.addresses["n2"], both.addresses["n1"]
            good = WIRE.encode(heartbeat("n1"), "n2")
            sends = [
                (loopback(), good),
                (source, b"noise"),
                (source, good[:-1] + b"\xff"),
                (source, HeartbeatCodec("other", [bytes(32)]).encode(heartbeat("n1"), "n2")),
                (source, WIRE.encode(heartbeat("n1"), "n3")),
                (source, b"x" * 3000),
            ]
            for address, datagram in sends:
                with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                    sock.bind((address, 0))
                    sock.sendto(datagram, (target, both.port))
            both.node["n1"].send("n2", heartbeat("n1"))
            await both.inbox["n2"].next()
            assert both.inbox["n2"].events.empty()
            assert both.node["n2"].counters() == {
                "dropped.source": 1,
                "dropped.foreign": 2,
                "dropped.mac": 2,
                "dropped.cluster": 1,
                "received": 1,
            }
            assert both.node["n2"].recent_drops() == {
                "source": 1,
                "foreign.n1": 2,
                "mac.n1": 2,
                "cluster.n1": 1,
            }

    asyncio.run(scenario())


def test_replay_is_counted_but_a_copy_on_another_ring_is_not() -> None:
    async def scenario() -> None:
        async with pair(rings=2) as both:
            first, second = (replace(heartbeat("n1"), sequence=number) for number in (1, 2))
            for message in (first, second):
                both.node["n1"].send("n2", message)
                for _ in range(2):
                    await both.inbox["n2"].next()
            assert both.node["n2"].counters() == {"received": 4}
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.bind((both.addresses["n1"][1], 0))
                for message in (second, first, replace(second, incarnation=0, sequence=9)):
                    sock.sendto(WIRE.encode(message, "n2"), (both.addresses["n2"][1], both.port))
                    await both.inbox["n2"].next()
            assert both.node["n2"].counters() == {"received": 7, "repeated": 3}
            assert both.node["n2"].recent_drops() == {"repeated.n1": 3}

    asyncio.run(scenario())


def test_loss_is_counted_from_gaps_in_the_sequence_numbers() -> None:
    """Each sender numbers its heartbeats per receiver, so a gap means loss."""

    async def scenario() -> None:
        async with pair(rings=2) as both:

            async def send(sequence: int, ring: int, **changes: object) -> None:
                message = replace(heartbeat("n1", sequence), **changes)
                with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                    sock.bind((both.addresses["n1"][ring], 0))
                    sock.sendto(WIRE.encode(message, "n2"), (both.addresses["n2"][ring], both.port))
                await both.inbox["n2"].next()

            def lost() -> dict[str, int]:
                counted = both.node["n2"].counters()
                return {name: count for name, count in counted.items() if name.startswith("lost")}

            for sequence in (7, 8, 9):  # Loss before the first heartbeat cannot be known.
                await send(sequence, 0)
            assert lost() == {}
            await send(12, 0)
            await send(12, 0, fragment=1, fragment_count=2)
            await send(14, 0)
            await send(11, 0)  # late
            for sequence in (7, 14):
                await send(sequence, 1)
            assert lost() == {"lost.n1.0": 3, "lost.n1.1": 6}
            await send(1, 0, incarnation=2)
            await send(3, 0, incarnation=2)
            assert lost() == {"lost.n1.0": 4, "lost.n1.1": 6}
            await send(14 + OUTAGE + 1, 1)
            assert lost()["lost.n1.1"] == 6 + OUTAGE
            assert both.node["n2"].recent_ring_counts() == {
                "heard.n1.0": 7,
                "lost.n1.0": 4,
                "heard.n1.1": 3,
                "lost.n1.1": 6,
            }
            assert both.node["n2"].counters()["repeated"] == 1

    asyncio.run(scenario())


def test_keys_can_be_rotated_live_and_are_reported_per_node() -> None:
    old, new = bytes(32), bytes(range(32))
    item, other = fingerprint(old), fingerprint(new)

    async def scenario() -> None:
        async with pair(rings=1) as both:
            for number, (keys, posted) in enumerate(
                (
                    ([old], (item,)),
                    ([old, new], (item, other)),
                    ([new, old], (other, item)),
                    ([new], (other,)),
                ),
                1,
            ):
                for name in ("n1", "n2"):  # The nodes are one step apart in between.
                    both.node[name].use(HeartbeatCodec("crm", keys))
                    both.node["n1"].send("n2", heartbeat("n1", 2 * number + (name == "n2")))
                    await both.inbox["n2"].next()
                assert both.node["n2"].keys() == {"n1": posted, "n2": posted}
            assert both.node["n1"].keys() == {"n1": (other,)}, "n2 was never heard"
            both.node["n1"].use(HeartbeatCodec("crm", [old]))
            both.node["n1"].send("n2", heartbeat("n1", 10))
            both.node["n1"].use(HeartbeatCodec("crm", [new]))
            both.node["n1"].send("n2", heartbeat("n1", 11))
            await both.inbox["n2"].next()
            assert both.node["n2"].counters() == {"received": 9, "dropped.key": 1, "lost.n1.0": 1}
            assert both.node["n2"].keys()["n1"] == (other,), "what is dropped tells nothing"

    asyncio.run(scenario())


def test_recent_drops_expire_after_a_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    """Uses a fake clock."""

    async def scenario() -> None:
        async with pair(rings=1) as both:
            (target,), (source,) = both.addresses["n2"], both.addresses["n1"]
            clock = time.monotonic_ns()
            monkeypatch.setattr("hamgr.adapters.datagram.endpoint.time.monotonic_ns", lambda: clock)
            for posted in (1, 2, 1):
                with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                    sock.bind((source, 0))
                    sock.sendto(b"noise", (target, both.port))
                both.node["n1"].send("n2", heartbeat("n1"))
                await both.inbox["n2"].next()
                assert both.node["n2"].recent_drops().get("foreign.n1") == posted
                clock += 31 * SECOND if posted == 1 else 60 * SECOND
            clock += 60 * SECOND
            assert both.node["n2"].recent_drops() == {}
            assert both.node["n2"].counters()["dropped.foreign"] == 3

    asyncio.run(scenario())


def test_a_flood_does_not_hold_up_the_loop() -> None:
    async def scenario() -> None:
        async with pair(rings=1) as both:
            (target,), (source,) = both.addresses["n2"], both.addresses["n1"]
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.bind((source, 0))
                for _ in range(3 * DRAINED_MAX):
                    sock.sendto(b"noise", (target, both.port))
            received = [0]
            for _ in range(5):
                await asyncio.sleep(0)
                received.append(both.node["n2"].counters().get("dropped.foreign", 0))
            steps = [after - before for before, after in zip(received, received[1:], strict=False)]
            assert received[-1] == 3 * DRAINED_MAX
            assert max(steps) == DRAINED_MAX, "more than one share in a turn of the loop"

    asyncio.run(scenario())


def test_sending_to_an_unknown_peer_is_ignored() -> None:
    async def scenario() -> None:
        async with pair() as both:
            both.node["n1"].send("n9", heartbeat("n1"))
            assert both.node["n1"].counters() == {}

    asyncio.run(scenario())


def test_address_in_use_fails_the_start() -> None:
    async def scenario() -> None:
        async with pair(rings=1) as both:
            double = UdpTransport("n1", both.addresses, both.port, WIRE, print)
            with pytest.raises(OSError, match="in use"):
                await double.start()

    asyncio.run(scenario())


def test_host_name_is_rejected_as_an_address() -> None:
    with pytest.raises(ValueError, match="localhost"):
        UdpTransport("n1", {"n1": ("localhost",)}, 7410, WIRE, print)


def test_flood_from_an_unknown_address_does_not_displace_a_heartbeat() -> None:
    async def scenario() -> None:
        async with pair(rings=1) as both:
            (target,) = both.addresses["n2"]
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.bind((loopback(), 0))
                for _ in range(2000):  # The receiver does not run meanwhile.
                    sock.sendto(bytes(1000), (target, both.port))
            both.node["n1"].send("n2", heartbeat("n1"))
            assert (await both.inbox["n2"].next()).heartbeat.sender == "n1"

    asyncio.run(scenario())


def test_source_filter_accepts_any_listed_address() -> None:
    listed = [loopback() for _ in range(3)]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver:
        accept_only(receiver, [*listed, "fd00::1"])
        receiver.bind(("127.0.0.1", 0))
        receiver.settimeout(30)
        for source in (loopback(), *listed):
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
                sender.bind((source, 0))
                sender.sendto(b"x", receiver.getsockname())
        assert {receiver.recvfrom(1)[1][0] for _ in listed} == {*listed}
        assert kernel_drops(receiver) == 1


def test_process_that_occupies_a_port_is_named() -> None:
    address = loopback()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind((address, 0))
        port = sock.getsockname()[1]
        assert f"user ID {os.getuid()}" in describe_udp_owner(address, port)
        assert describe_udp_owner(loopback(), port) == ""
