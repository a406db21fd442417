"""Attacks on the UDP port of PostgreSQL's workers, on installed nodes."""

import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import pytest
from msgspec import msgpack

from hamgr.adapters.datagram.channel import Topic
from hamgr.databases.promotion.model import PromotionReport
from hamgr.databases.runtime.transport import Envelope
from hamgr.model.codec import WORKER_MESSAGES
from hamgr.model.freshness import Packet
from tests.integration.install.cluster import problem_codes, status
from tests.integration.install.nodes import CLIENT_ADDRESS, TIMEOUT_S, Node, wait_for
from tests.integration.postgresql.writer import Writer, by_former_primaries
from tests.lab import netns
from tests.lab.spec import LabError
from tests.soak.database import GROUP, SERVICE, running
from tests.soak.postgresql import Postgresql

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]
PORT = 5432
_ETH_P_IP, _IP_AND_UDP_HEADERS, _HAMGR_HEADER = 0x0800, 28, 33
OCCUPY = f"""
import socket, time
sock = socket.socket(type=socket.SOCK_DGRAM)
while True:
    try:
        sock.bind(("", {PORT}))
    except OSError:
        open("/tmp/occupying", "w").close()
    time.sleep(0.01)
"""


@pytest.fixture(scope="module")
def installed() -> Iterator[Postgresql]:
    with running(Postgresql) as database:
        wait_replicating(database)
        yield database


@pytest.fixture
def database(installed: Postgresql) -> Iterator[Postgresql]:
    """The healthy cluster. It must become healthy again when the attack has ended."""
    yield installed
    print(installed.journals())  # noqa: T201 - pytest shows this only for a failed test
    installed.site.heal()
    wait_replicating(installed)


@pytest.fixture
def writer(database: Postgresql) -> Iterator[Writer]:
    """A client of the VIP, which must lose no commit."""
    writer = database.write()
    wait_for(writer.commits, "the first commit")
    yield writer
    writer.stop()
    assert not database.missing(database.holder(), writer.commits())
    assert not by_former_primaries(writer.commits())


def wait_replicating(database: Postgresql) -> None:
    database.wait_healthy()
    wait_for(
        lambda: all(database.member(node).get("in_sync_set") for node in database.nodes),
        "a complete sync set",
    )


@contextmanager
def failover(writer: Writer) -> Iterator[None]:
    """Wait after the block until a new primary acknowledges the client's commits."""
    timeline = writer.commits()[-1].timeline
    yield
    wait_for(lambda: writer.commits()[-1].timeline > timeline, "a commit on a new primary")


def is_primary(database: Postgresql, node: Node) -> bool:
    with suppress(LabError):
        return database.sql(node, "SELECT pg_is_in_recovery()") == ["f"]
    return False


def summary(database: Postgresql, node: Node) -> dict:
    return wait_for(lambda: database.agent_status(node), "a status")["databases"][GROUP][SERVICE]


def capture_exclusion(primary: Node, replica: Node) -> bytes:
    """Return the next datagram in which the primary reports a sync set without the replica."""
    protocol, deadline = socket.htons(_ETH_P_IP), time.monotonic() + TIMEOUT_S
    with netns.open_socket(replica.namespace, socket.AF_PACKET, socket.SOCK_DGRAM, protocol) as tap:
        tap.settimeout(TIMEOUT_S)
        while time.monotonic() < deadline:
            datagram = tap.recv(65535)[_IP_AND_UDP_HEADERS:]
            if not datagram.startswith(WORKER_MESSAGES.magic):
                continue
            message = msgpack.decode(datagram[_HAMGR_HEADER:], type=Packet).message
            if message and message[0] == Topic.REPORT:
                report = msgpack.decode(message[1:], type=Envelope[PromotionReport]).report
                is_excluded = report.sync_set and replica.name not in report.sync_set.members
                if (report.node, report.state) == (primary.name, "primary") and is_excluded:
                    return datagram
    raise TimeoutError(f"{replica} has not left the sync set")


@contextmanager
def replaying(switch: str, source: str, datagrams: list[tuple[Node, bytes]]) -> Iterator[None]:
    """Send the datagrams four times per second from a non-member, with any source address."""
    done = threading.Event()

    def replay() -> None:
        while not done.wait(0.25):
            for receiver, datagram in datagrams:
                sender.sendto(datagram, (receiver.address, PORT))

    with netns.open_socket(switch, socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
        sender.bind((source, 0))
        thread = threading.Thread(target=replay)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()


def test_occupied_port_does_not_keep_a_former_primary_running(database: Postgresql, writer: Writer):
    old = database.holder()
    assert is_primary(database, old)
    old.write("/usr/local/lib/occupy.py", OCCUPY)
    old.run("systemd-run --unit=occupy --uid=nobody python3 -IS /usr/local/lib/occupy.py")
    try:
        old.run("until test -e /tmp/occupying; do sleep 0.1; done")
        with failover(writer):
            old.run("kill -KILL $(systemctl show --value -p MainPID hamgr)")
        wait_for(lambda: not is_primary(database, old), "the stop of the former primary")
        new = database.holder(other_than=old)
        wait_for(lambda: "report_port_unavailable" in problem_codes(new), "a report of the cause")
        assert f"UDP port {PORT}" in old.attempt("hamgr doctor").stdout
        forced = old.attempt(f"hamgr database accept-loss crm {old} --yes")
        assert "reports" in forced.stderr
    finally:
        old.run("systemctl stop occupy")


def test_replayed_reports_do_not_prevent_a_failover(database: Postgresql, writer: Writer):
    old = database.holder()
    replicas = database.others(old)
    with ExitStack() as stack:
        for node in replicas:
            receiver = node.processes("^postgres: .*walreceiver")
            node.signal(receiver, signal.SIGSTOP)
            stack.callback(node.signal, receiver, signal.SIGCONT)
        captured = [(node, capture_exclusion(old, node)) for node in replicas]
        # Sequence numbers cannot order the datagrams of two processes.
        old.run("hamgr maintenance on --yes; systemctl restart hamgr")
        wait_for(lambda: not old.attempt("hamgr maintenance off").returncode, "the new agent")
        captured += [(node, capture_exclusion(old, node)) for node in replicas]
    switch = database.site.switch
    with replaying(switch, CLIENT_ADDRESS, captured), replaying(switch, old.address, captured):
        wait_replicating(database)
        with failover(writer):
            old.power_off()
        new = database.holder(other_than=old)
        wait_for(
            lambda: summary(database, new)["members"][old.number - 1]["state"] is None,
            "the former primary to be shown as unreachable",
        )
        assert {"source", f"stale.{old}"} <= summary(database, new)["traffic"]["dropped"].keys()
        assert any(f"{GROUP}/{SERVICE}" in note for note in status(new)["notes"])


@pytest.mark.parametrize("lost", ["inbound", "outbound"])
def test_one_way_partition_of_the_primary(database: Postgresql, writer: Writer, lost: str):
    old = database.holder()
    pairs = [(old.name, node.name) for node in database.others(old)]
    with failover(writer):
        database.site.block(pair if lost == "outbound" else pair[::-1] for pair in pairs)
    wait_for(lambda: not is_primary(database, old), "the stop of the former primary")
