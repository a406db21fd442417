"""Heartbeats between two network namespaces while links and addresses change."""

import asyncio
import ctypes
import os
import subprocess
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from hamgr.model.events import HeartbeatReceived
from tests.support.heartbeats import heartbeat
from tests.unit.adapters.transport_pair import Pair

pytestmark = pytest.mark.nightly


libc = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNET = 0x40000000
RINGS = {
    "v4": {"n1": ("10.1.0.1",), "n2": ("10.1.0.2",)},
    "v6": {"n1": ("fd00::1",), "n2": ("fd00::2",)},
}


def ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


def new_namespace() -> int:
    """Move the calling thread to a new anonymous network namespace."""
    assert libc.unshare(CLONE_NEWNET) == 0, "needs root"
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


async def two_machines(kind: str, late: bool, after: Callable[[Pair], Awaitable[None]]) -> None:
    """Connect two namespaces with one node each, and run `after` in the first."""
    theirs = new_namespace()
    mine = new_namespace()
    both = Pair(RINGS[kind], 7410)
    try:
        ip(f"link add ring type veth peer name ring netns /proc/{os.getpid()}/fd/{theirs}")
        for namespace, name in ((theirs, "n2"), (mine, "n1")):
            assert libc.setns(namespace, CLONE_NEWNET) == 0
            ip("link set lo up")  # Without any address, the kernel allows binding to every address.
            ip("link set ring up")
            if not (late and name == "n1"):
                ip(
                    f"address add {both.addresses[name][0]}/24 dev ring"
                    + (" nodad" if kind == "v6" else "")
                )
            await both.node[name].start()
        await after(both)
    finally:
        for transport in both.node.values():
            await transport.close()
        os.close(theirs)
        os.close(mine)


def machines(kind: str, after: Callable[[Pair], Awaitable[None]], late: bool = False) -> None:
    """Run a two-machine test in its own thread, because it changes the thread's namespace."""
    with ThreadPoolExecutor(1) as thread:
        thread.submit(lambda: asyncio.run(two_machines(kind, late, after))).result()


async def deliver(both: Pair, sequence: int) -> None:
    """Send until the peer receives a heartbeat. A link that has just come up may drop some."""
    async with asyncio.timeout(10):
        while True:
            both.node["n1"].send("n2", heartbeat("n1", sequence))
            try:
                event = await asyncio.wait_for(both.inbox["n2"].events.get(), 0.05)
            except TimeoutError:
                continue
            if isinstance(event, HeartbeatReceived) and event.heartbeat.sequence == sequence:
                return


def test_heartbeats_over_ipv6() -> None:
    async def after(both: Pair) -> None:
        await deliver(both, 1)

    machines("v6", after)


def test_a_link_that_goes_down_and_up_is_survived() -> None:
    async def after(both: Pair) -> None:
        await deliver(both, 1)
        ip("link set ring down")
        both.node["n1"].send("n2", heartbeat("n1", 2))
        assert both.node["n1"].counters()["unsent.n2.0.ENETUNREACH"] == 1
        ip("link set ring up")
        await deliver(both, 3)

    machines("v4", after)


def test_an_address_that_is_removed_and_comes_back_is_used_again() -> None:
    async def after(both: Pair) -> None:
        await deliver(both, 1)
        ip("address flush dev ring")
        both.node["n1"].send("n2", heartbeat("n1", 2))
        assert any(key.startswith("unsent.n2.0.E") for key in both.node["n1"].counters())
        ip("address add 10.1.0.1/24 dev ring")
        await deliver(both, 3)

    machines("v4", after)


def test_address_that_appears_later_is_bound_then() -> None:
    async def after(both: Pair) -> None:
        both.node["n1"].send("n2", heartbeat("n1", 1))
        assert both.node["n1"].counters() == {"unsent.n2.0.unbound": 1}
        ip("address add 10.1.0.1/24 dev ring")
        await deliver(both, 2)

    machines("v4", after, late=True)


def test_peer_without_a_running_agent_causes_no_error() -> None:
    """The peer answers with ICMP port unreachable, which only a connected socket reports."""

    async def after(both: Pair) -> None:
        await both.node["n2"].close()
        for sequence in range(3):
            both.node["n1"].send("n2", heartbeat("n1", sequence))
        assert both.node["n1"].counters() == {"sent": 3}

    machines("v4", after)
