"""Nobody waits for an evicted node, and a false eviction does no harm."""

import asyncio
import fcntl
import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import pytest

from hamgr.drivers.context import poll_topology
from hamgr.drivers.replicated_directory import eviction, marking, mount_hosts
from hamgr.drivers.replicated_directory import volume as volumes
from tests.integration.files.loopback import LoopbackNode, running_volume
from tests.integration.install.nodes import wait_for
from tests.soak.background import repeating

pytestmark = pytest.mark.nightly

Nodes = list[LoopbackNode]
WITHIN_S = 30


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    """A volume whose timeouts exceed WITHIN_S, so that only the watcher can end a wait in time."""
    translator = volumes._translator

    def patient(name: str, kind: str, options: dict[str, object], *below: str) -> str:
        timeouts = {"ping-timeout", "transport.tcp-user-timeout", "transport.socket.keepalive-time"}
        longer = dict.fromkeys(timeouts & options.keys(), 2 * WITHIN_S)
        return translator(name, kind, options | longer, *below)

    monkeypatch.setattr(volumes, "_translator", patient)
    with running_volume() as running:
        yield running


@contextmanager
def evicted(victim: LoopbackNode, *observers: LoopbackNode) -> Iterator[None]:
    """Run the watchers of the observers, whose mounts have last reported all copies."""
    done = threading.Event()

    async def watch(node: LoopbackNode) -> None:
        watcher = eviction.EvictionWatcher(
            volume=lambda: node.volume,
            evicted=lambda: [victim.name],
            reached=lambda: node.volume.hosts,
            changed=poll_topology,
        )
        task = asyncio.create_task(watcher.run())
        await asyncio.to_thread(done.wait)
        task.cancel()

    def run(node: LoopbackNode) -> None:
        with node.entered():
            asyncio.run(watch(node))

    with ThreadPoolExecutor() as pool:
        results = pool.map(run, observers)
        try:
            yield
        finally:
            done.set()
        list(results)


def connections(node: LoopbackNode) -> set[str]:
    """Return the kernel's IDs of the sockets between GlusterFS's processes."""
    listing = node.run("ss -Htne state established '( sport < :1024 or dport < :1024 )'")
    return {word for word in listing.split() if word.startswith("sk:")}


@pytest.mark.parametrize("is_frozen", [pytest.param(False, marks=pytest.mark.affected), True])
def test_nobody_waits_for_the_copy_or_the_locks(nodes: Nodes, is_frozen: bool) -> None:
    victim, n2, n3 = nodes
    session = os.open(victim.mount / "session", os.O_CREAT | os.O_WRONLY)
    fcntl.flock(session, fcntl.LOCK_EX)
    os.write(session, b"first")
    if is_frozen:
        victim.processes["brick"].send_signal(signal.SIGSTOP)
    else:
        victim.silence()
    began = time.monotonic()
    with evicted(victim, n2, n3):
        with (n2.mount / "session").open("a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(" second")
        assert (n3.mount / "session").read_text() == "first second"
        victim.kill("mount")
        with suppress(OSError):
            os.close(session)
        # The mounts try to connect again every three seconds.
        for number in range(20):
            (n2.mount / str(number)).write_text("new")
            time.sleep(0.2)
        n3.stop("mount")
        n3.start("mount")
        assert (n3.mount / "0").read_text() == "new"
    assert time.monotonic() - began < WITHIN_S


def test_working_or_needed_copy_keeps_its_connections(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    n1, n2, n3 = nodes
    before = connections(n1)
    with monkeypatch.context() as patch:
        patch.setattr(eviction, "FIRST_ANSWER_S", eviction.ANSWER_S)
        with evicted(n3, n1):
            time.sleep(0.5)
    assert connections(n1) == before

    n2.kill("brick")
    wait_for(lambda: connections(n1) < before, "the end of the connection")
    before = connections(n1)
    n3.silence()
    with evicted(n3, n1):
        time.sleep(1)
    n3.reconnect()
    assert connections(n1) == before
    (n1.mount / "file").write_text("written")


def test_false_evictions_lose_no_write(nodes: Nodes) -> None:
    """The watcher's precautions are bypassed, and at first only one node acts."""
    n1, n2, n3 = nodes
    acknowledged: list[str] = []
    numbers = count()

    def write(node: LoopbackNode) -> None:
        name = f"{next(numbers):08d}"
        with suppress(OSError):
            (node.mount / name).write_text(name)
            acknowledged.append(name)

    def wait_written() -> None:
        wanted = len(acknowledged) + 5
        wait_for(lambda: len(acknowledged) >= wanted, "further writes")

    with repeating(lambda: write(n1), 0.1), repeating(lambda: write(n3), 0.1):
        for observer in (n1, n2):
            wait_written()
            with observer.entered() as volume:
                eviction._disconnect(volume, n3.name)
        wait_written()
    expected = {name: name.encode() for name in acknowledged}
    for node in nodes:
        node.wait_connected()
        node.start("heal")
    wait_for(lambda: not any(node.backlog() for node in nodes), "the healing")
    for node in nodes:
        assert expected.items() <= node.contents().items()


def test_mount_without_a_quorum_still_knows_its_hosts(nodes: Nodes) -> None:
    n1, n2, n3 = nodes
    (n1.mount / "file").write_text("kept")
    mount_hosts.known_hosts(n1.volume, tuple(sorted(n1.reached())))
    n2.kill()
    n3.kill()
    wait_for(lambda: not n1.reached(), "the mount to refuse its state")
    assert mount_hosts.known_hosts(n1.volume, ()) == n1.volume.hosts
    for node in (n2, n3):
        node.run(f"rm -r {node.brick}/file {node.brick}/.glusterfs/*")
        with n1.entered() as volume:
            marking.mark_empty(volume, node.name)
    for node in (n2, n3):
        node.start("brick")
    n1.start("heal")
    n1.wait_connected()
    wait_for(lambda: n2.contents() == n3.contents() == {"file": b"kept"}, "the healing")
    assert (n1.mount / "file").read_text() == "kept"
