"""The server's unit, and the stop of a primary whose agent, worker or state disk has failed.

The tests share three installed nodes, on which hamgr has adopted the servers of Debian's unit.
"""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP, Signals

import pytest

from hamgr.databases.promotion.model import CommitMode
from hamgr.drivers.units.processes import members
from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql.writer import Writer, by_former_primaries
from tests.lab import cgroup
from tests.soak.database import STATE_VOLUME, running
from tests.soak.postgresql import Postgresql

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

UNIT = "hamgr-server-crm:db.service"
AGENT, WORKER = "hamgr agent --config ", "PostgresqlHandler"
CONFIGURATION = "/etc/hamgr/hamgr.toml"


class Adopted(Postgresql):
    """Debian's unit runs the servers until hamgr starts."""

    writer: Writer

    def prepare(self, node: Node) -> None:
        super().prepare(node)
        node.run("systemctl start postgresql@$(ls /etc/postgresql)-main")

    def primary(self, mode: CommitMode = CommitMode.SYNCHRONOUS) -> Node:
        """Wait until the database is healthy in a mode, and return its primary."""
        first, line = self.nodes[0], f'replication = "{mode}"'
        if line not in (text := first.read(CONFIGURATION)):
            self.wait_healthy()
            first.write(CONFIGURATION, re.sub(r"(?m)^replication = .*", line, text))
            first.run("hamgr config apply --yes --no-rollback")
        wait_for(
            lambda: [self.member(n).get("state") for n in self.nodes].count("streaming") == 2,
            "two replicas",
        )
        self.wait_healthy()
        self.wait_online()
        self.wait_writing(self.writer)
        return self.holder()

    def wait_writing(self, writer: Writer) -> None:
        since = time.monotonic_ns()
        wait_for(lambda: writer.has_written_since(since), "an acknowledged write")

    def server(self, node: Node) -> int:
        """Return the host's ID of the postmaster."""
        return wait_for(lambda: node.processes(r"^\S*/bin/postgres -D"), "the server")[0]

    @contextmanager
    def replaced(self, old: Node) -> Iterator[None]:
        """After the block, the server on `old` must end, and another node must have all commits."""
        server = self.server(old)
        with self.single_holder():
            yield
            # The limit is shorter than TimeoutStopSec= of the agent.
            wait_for(lambda: not is_alive(server), "the end of the former primary", 100)
            new = self.holder(other_than=old)
            self.wait_writing(self.writer)
        assert self.missing(new, self.writer.commits()) == []


def is_alive(pid: int) -> bool:
    with suppress(OSError):
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())
    return False


def cgroup_of(pid: int) -> Path:
    return cgroup.mount() / Path(f"/proc/{pid}/cgroup").read_text().partition("0::/")[2].strip()


@pytest.fixture(scope="module")
def shared() -> Iterator[Adopted]:
    with running(Adopted) as database:
        yield database


@pytest.fixture
def database(shared: Adopted) -> Iterator[Adopted]:
    shared.writer = shared.write()
    yield shared
    shared.writer.stop()
    print(shared.journals())  # noqa: T201 - shown if the test has failed
    shared.site.heal()


@pytest.mark.affected
def test_server_inherits_nothing_and_only_hamgr_starts_it(database: Adopted) -> None:
    node = database.others(database.primary())[0]
    server = database.server(node)
    assert cgroup_of(server).name == UNIT
    assert "NoNewPrivs:\t0" in Path(f"/proc/{server}/status").read_text()
    for pid in (server, *node.processes(WORKER)):
        limits = Path(f"/proc/{pid}/limits").read_text()
        assert re.search(r"realtime priority +0 +0 ", limits)
        assert re.search(r"locked memory +\d+ +\d+ ", limits)
    assert "ready to accept" in node.journal("-u", UNIT)
    node.run("systemctl daemon-reload; hamgr maintenance on --yes; systemctl restart hamgr")
    try:
        assert is_alive(server)
        assert node.attempt(f"systemctl restart {UNIT}").returncode
        assert not is_alive(server)
    finally:
        wait_for(lambda: not node.attempt("hamgr maintenance off --yes").returncode, "its end")
    database.primary()


@pytest.mark.affected("PostgreSQL")
def test_primary_stops_although_its_worker_cannot_start(database: Adopted) -> None:
    old = database.primary()
    found = old.run("find /usr/lib -path '*/hamgr/databases/postgresql/worker.py'").split()
    assert found
    try:
        with database.replaced(old):
            old.run("; ".join(f"mv {file} {file}.away" for file in found))
            old.signal(old.processes(AGENT), SIGKILL)
    finally:
        old.run("; ".join(f"mv {file}.away {file}" for file in found))
        old.run("systemctl restart hamgr")


def test_primary_stops_although_its_worker_waits_for_the_state_disk(database: Adopted) -> None:
    old = database.primary()
    replica = database.others(old)[0]
    [worker] = old.processes(WORKER)
    with database.replaced(old):
        old.disks[STATE_VOLUME].hang()
        # The primary must store a smaller sync set.
        receiver = replica.processes("walreceiver")
        replica.signal(receiver, SIGSTOP)
        try:
            wait_for(lambda: waits_for_disk(f"{worker}/task/{worker}"), "a write of the worker")
        finally:
            replica.signal(receiver, SIGCONT)


def test_primary_stops_although_the_killed_agent_waits_for_the_state_disk(
    database: Adopted,
) -> None:
    old = database.primary()
    [agent] = old.processes(AGENT)
    with database.replaced(old):
        old.disks[STATE_VOLUME].hang()
        old.run(f"hamgr attribute {old} written {time.time_ns()}")
        wait_for(lambda: waits_for_disk(f"{agent}/task/*"), "a write of the agent")
        assert database.member(old)["state"] == "primary"
        old.signal([agent], SIGKILL)


def waits_for_disk(threads: str) -> bool:
    """Return whether a thread that matches a pattern below /proc stays in uninterruptible sleep."""
    for _ in range(5):
        time.sleep(0.1)
        if not any(") D " in file.read_text() for file in Path("/proc").glob(f"{threads}/stat")):
            return False
    return True


def test_primary_outlives_the_handover_at_a_shutdown(database: Adopted) -> None:
    old, since = database.primary(), f"--since=@{time.time():.6f}"
    with database.replaced(old):
        old.reboot()
    log = old.journal(since)
    assert "stopping the server cleanly" in log.partition(f"Stopping {UNIT}")[0]
    assert "without its worker" not in log


@pytest.mark.parametrize(
    "fault", [SIGKILL, pytest.param(SIGSTOP, marks=pytest.mark.affected)], ids=["killed", "frozen"]
)
def test_deadman_kills_an_asynchronous_primary_without_systemd(
    database: Adopted, fault: Signals
) -> None:
    old = database.primary(CommitMode.ASYNCHRONOUS)
    direct = database.write(old.address, per_second=50)
    database.wait_writing(direct)
    unit = cgroup_of(database.server(old))
    helpers = [*members(str(unit.parents[1] / "init.scope")), *old.processes(WORKER)]
    assert len(helpers) >= 2
    agent = old.processes(AGENT)
    try:
        old.signal(helpers, SIGSTOP)
        old.signal(agent, fault)
        # The successor waits for `stop_within`, and for nothing else.
        wait_for(
            lambda: any(
                database.member(node).get("state") in ("promoting", "primary")
                for node in database.others(old)
            ),
            "a promotion",
        )
        assert not members(str(unit))
        database.wait_writing(database.writer)
    finally:
        direct.stop()
        old.signal([*helpers, *agent], SIGCONT)
    assert by_former_primaries([*direct.commits(), *database.writer.commits()]) == []
