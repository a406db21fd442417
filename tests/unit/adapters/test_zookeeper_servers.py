"""One ZooKeeper server that is slow to resolve or to connect blocks no other."""

import socket
import threading
import time
from collections.abc import Callable

import pytest

from hamgr.adapters.zookeeper.servers import Address, DialRound, ServerList

pytestmark = pytest.mark.quick


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_hanging_lookup_delays_no_name_and_a_failed_one_keeps_its_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    release, known = threading.Event(), {"good": "192.0.2.1"}

    def lookup(name: str, *_: object, **__: object) -> list[tuple[object, ...]]:
        if name == "slow":
            release.wait()
        if name not in known:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [(0, 0, 0, "", (known[name], 0))]

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    servers = ServerList(["slow:1", "good:2", "192.0.2.3:3"])
    expected = {Address("good", "192.0.2.1", 2), Address("192.0.2.3", "192.0.2.3", 3)}
    try:
        servers.refresh()
        wait_until(lambda: set(servers.addresses()) == expected)
        known.clear()
        servers.refresh()
        wait_until(lambda: servers.failures().get("good") == "unknown")
        assert set(servers.addresses()) == expected and servers.awaits_lookup
    finally:
        servers.close()
        release.set()


def test_round_yields_the_server_that_answers_and_closes_late_connections() -> None:
    release, opened = threading.Event(), list[socket.socket]()

    def dial(address: Address) -> socket.socket:
        if address.port != 7:
            release.wait()
        opened.append(sock := socket.socket())
        return sock

    attempts = DialRound(ServerList([f"192.0.2.1:{port}" for port in range(1, 20)]), dial)
    address, connection = next(iter(attempts))
    attempts.close()
    release.set()
    with connection.result() as used:
        assert address.port == 7
        wait_until(lambda: all(sock is used or sock.fileno() < 0 for sock in opened))
        assert used.fileno() >= 0
