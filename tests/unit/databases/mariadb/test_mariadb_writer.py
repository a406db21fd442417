"""Simulates the agreement on MariaDB's writer, with members that apply late (rule M19)."""

import random
import re
from contextlib import nullcontext, suppress
from unittest.mock import MagicMock, Mock, patch

import pymysql
import pytest
from pymysql.constants import ER

from hamgr.databases.bootstrap.membership import BootstrapObservation, ServerPhase
from hamgr.databases.mariadb import state, writer
from hamgr.databases.mariadb.session import MariadbSession, MariadbStatementError
from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.databases.mariadb.state import Claim, GaleraState
from hamgr.databases.runtime.system import ServerError

pytestmark = pytest.mark.quick


class Galera:
    """Orders the versions of the row, and is the members' clock."""

    def __init__(self, seed):
        self.random, self.now, self.rows = random.Random(seed), 0.0, [Claim(1)]
        self.servers = {name: Server(self, name) for name in "abc"}
        self.listed = None
        """The members that the servers list, if that is wrong."""
        self.without_worker, self.busy, self.writers = set(), set(), set()

    def monotonic(self):
        return self.now

    def sleep(self, _seconds):
        self.now += 1

    def act(self, name, action):
        if name in self.servers.keys() - self.busy - self.without_worker:
            self.busy.add(name)
            with suppress(ServerError):
                getattr(self.servers[name].role, action)()
            self.busy.remove(name)

    def report(self, name):
        if name in self.servers.keys() - self.without_worker:
            seen = BootstrapObservation(
                phase=ServerPhase.REPLICA, is_writable=self.servers[name].is_writable
            )
            for server in self.servers.values():
                server.role.reported(name, seen)

    def step(self):
        self.report(self.random.choice("abc"))
        self.act(self.random.choice("abc"), self.random.choice(["take", *["correct"] * 4]))


class Server:
    """One member's sessions. Other members act between its statements."""

    def __init__(self, galera, name):
        self.galera, self.name, self.applied, self.is_writable = galera, name, 0, False
        with patch.object(writer, "MariadbSession", return_value=self):
            self.role = writer.WriterRole(MariadbSettings(), name, Mock())
        self.role.is_reporting = lambda node: node not in galera.without_worker

    def _pass_time(self):
        self.galera.step()
        self.applied = self.galera.random.randrange(self.applied, len(self.galera.rows))
        return self.galera.rows[self.applied]

    def read(self):
        claim, names = self._pass_time(), {name: name for name in self.galera.servers}
        fields = {"is_writable": self.is_writable, "votes": len(names)}
        fields["component"] = self.galera.listed or names
        return GaleraState(member=self.name, is_ready=True, claim=claim, **fields)

    def query(self, statement, *values):
        row, galera = self._pass_time(), self.galera
        if "read_only" in statement:
            self.is_writable = statement.endswith("OFF")
            writable = {name for name, each in galera.servers.items() if each.is_writable}
            assert len(writable) <= 1
            galera.writers |= writable
        elif "provider_options" in statement:
            galera.servers.pop(values[0].removeprefix("evs.evict="), None)
        elif statement.startswith("UPDATE"):
            self._update(row, statement % tuple(map(repr, values)))
        return []

    def threads(self):
        self._pass_time()
        return []

    def _update(self, row, statement):
        self.matched = statement.endswith(f"term = {row.term}")
        if self.matched:
            if self.applied < len(self.galera.rows) - 1:
                raise MariadbStatementError(ER.LOCK_DEADLOCK, "the certification has failed")
            changes = dict(re.findall(r"(member|successor) = '(\w*)'", statement))
            self.galera.rows.append(row._replace(term=row.term + ("+ 1" in statement), **changes))
            self.applied += 1


def run(galera, steps):
    simulated = patch.multiple(state, read=Server.read, _PROVIDER_LOCK=nullcontext())
    with patch.object(writer, "time", galera), simulated:
        for _ in range(steps):
            galera.step()
    return galera


def test_replica_ends_blocking_sessions_although_its_temporary_directory_is_full():
    killed, connection = [], MagicMock()
    cursor = connection.cursor().__enter__()
    cursor.fetchall.return_value = [
        (1, b"system user", b"", None, b"Sleep", 4, b"Waiting for table metadata lock", None, 0.0),
        (2, b"mysql", b"localhost", None, b"Query", 0, b"starting", b"SHOW PROCESSLIST", 0.0),
        (3, b"crm", b"10.0.0.1:4711", b"crm", b"Query", None, None, b"DO _binary'\xff'", 0.0),
    ]

    def execute(statement, values):
        if "information_schema.processlist" in statement:
            raise pymysql.OperationalError(ER.DISK_FULL, "Disk got full")
        killed.extend(values if statement.startswith("KILL") else ())

    cursor.execute = execute
    with patch.object(MariadbSession, "_connect", return_value=connection):
        writer.WriterRole(MariadbSettings(), "a", Mock()).unblock_applier()
    assert killed == [3]


def test_role_moves_and_two_members_are_never_writable():
    for seed in range(5):
        galera = run(Galera(seed), 100)
        assert galera.writers == galera.servers.keys() == {*"abc"}


def test_mutant_that_does_not_ask_the_writer_is_detected():
    with patch.object(GaleraState, "is_other", return_value=False), pytest.raises(AssertionError):
        run(Galera(0), 100)


def test_member_that_does_not_know_the_component_does_not_claim():
    galera = Galera(0)
    galera.rows, galera.listed = [Claim(1, "a")], {"earlier": "c"}
    galera.servers["a"].is_writable, galera.without_worker = True, {"a"}
    assert not run(galera, 20).writers
    with patch.object(GaleraState, "is_unlisted", False), pytest.raises(AssertionError):
        run(galera, 20)


@pytest.mark.parametrize("row", [Claim(), Claim(1, "earlier"), Claim(1, "b"), Claim(1, "", "b")])
@pytest.mark.parametrize("worker", ["running", "silent", "never heard"])
def test_row_from_a_dump_makes_no_second_writer(row, worker):
    def simulate():
        for seed in range(10):
            galera = Galera(seed)
            galera.rows, galera.servers["a"].is_writable = [row], True
            for name in "bc" if worker == "never heard" else "abc":
                galera.report(name)
            galera.without_worker = set() if worker == "running" else {"a"}
            assert any(run(galera, 1).writers - {"a"} for _ in range(200))

    simulate()
    mutant = patch.object(writer.WriterRole, "_reported_writers", return_value=[])
    with mutant, pytest.raises(AssertionError):
        simulate()


@pytest.mark.parametrize(("members", "remaining"), [("abc", "bc"), ("ab", "ab")])
def test_writer_without_a_worker_is_evicted_if_a_majority_stays(members, remaining):
    galera = Galera(0)
    galera.servers = {name: galera.servers[name] for name in members}
    galera.rows, galera.without_worker = [Claim(1, "a")], {"a"}
    galera.servers["a"].is_writable = True
    assert "".join(run(galera, 100).servers) == remaining
    assert bool(galera.writers) == ("a" not in remaining)
