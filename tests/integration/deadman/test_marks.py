"""The search for marked processes (rule 14.8), with real processes and simulated control groups."""

import asyncio
import os
import signal
import socket
import subprocess
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr import deadman
from hamgr.adapters.process import capabilities, marks
from tests.support.netns import EVENT_TIMEOUT_S

pytestmark = pytest.mark.ci


class Session:
    """A session whose list of processes is an ordinary file."""

    def __init__(self, root: Path) -> None:
        self.file = root / "user.slice/user-0.slice/session-1.scope/cgroup.procs"
        self.file.parent.mkdir(parents=True)
        (root / "init.scope").mkdir()
        self.paths, self.marks = [f"{root}/system.slice/app.service"], f"{root}/marks"
        self.processes: list[subprocess.Popen[bytes]] = []

    def add(self, name: str = "app.service") -> subprocess.Popen[bytes]:
        self.processes.append(process := subprocess.Popen(["sleep", "600"]))
        Path(f"/proc/{process.pid}/timerslack_ns").write_text(str(marks.assign(name, self.marks)))
        self.file.write_text("".join(f"{each.pid}\n" for each in self.processes))
        return process


@pytest.fixture
def session(tmp_path):
    made = Session(tmp_path)
    yield made
    for process in made.processes:
        process.kill()
        process.wait()


def test_marks_are_distinct_and_last(tmp_path):
    names = [f"{number}.service" for number in range(1000)]
    assigned = [marks.assign(name, str(tmp_path)) for name in names]
    assert len({*assigned} - {0, 50_000}) == len(names)
    assert [marks.assign(name, str(tmp_path)) for name in reversed(names)] == assigned[::-1]


def test_agent_that_cannot_read_marks_assigns_none(tmp_path, monkeypatch):
    monkeypatch.setattr(capabilities, "bounding_set", lambda: 0)
    assert not marks.assign("app.service", str(tmp_path))


def test_child_that_is_forked_during_the_search_is_killed(session):
    other, parent = session.add("other.service"), session.add()
    search = deadman.signal_marked(session.paths, signal.SIGKILL, session.marks)
    next(search)
    child = session.add()
    assert {*search} - {0} == {parent.pid, child.pid}
    assert parent.wait(EVENT_TIMEOUT_S) == child.wait(EVENT_TIMEOUT_S) == -signal.SIGKILL
    assert other.poll() is None


def test_search_ends_although_a_user_keeps_marking_processes(session):
    session.add()
    for pid in deadman.signal_marked(session.paths, signal.SIGKILL, session.marks):
        if pid:
            session.add()
        assert len(session.processes) < 100


def test_kill_waits_for_the_exit_but_not_forever(session):
    """The process stays listed, like one that waits for a user's file system."""
    session.add()
    began = time.monotonic()
    asyncio.run(asyncio.wait_for(marks.kill(session.paths, session.marks), EVENT_TIMEOUT_S))
    assert time.monotonic() - began >= marks.EXIT_S


def test_search_lets_the_event_loop_run(session):
    async def main() -> None:
        search = asyncio.create_task(marks.find(session.paths, session.marks))
        await asyncio.sleep(0)
        assert not search.done()
        assert await search

    session.add()
    asyncio.run(main())


class StoppedError(Exception):
    """Ends a deadman that runs in the test's process."""


@pytest.fixture
def guard(tmp_path):
    """A deadman whose lease has expired. Group "a" is overdue, and "b" will be in 0.2 seconds."""
    link, agent = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    link.setblocking(False)
    page = memoryview(bytearray(deadman.PAGE)).cast("q")
    for slot, (name, after) in enumerate((("a", 0), ("b", 200_000_000))):
        names = f"{name}\0{name}".encode()
        agent.send(deadman.LOAD_HEAD.pack(deadman.LOAD, slot, after, len(names)) + names)
        page[deadman.ARMED + slot] = 1
    mount, wakeup = os.open(tmp_path, os.O_RDONLY), signal.set_wakeup_fd(-1)
    with link, agent:
        yield deadman.Deadman(link, page, Mock(withdraw=Mock(return_value=set())), mount), page
    signal.set_wakeup_fd(wakeup)
    os.close(mount)


def test_endless_search_does_not_delay_the_kill_of_another_group(guard, tmp_path, monkeypatch):
    def search(*_):
        give_up_at = time.monotonic() + EVENT_TIMEOUT_S
        while not control.read_text():
            assert time.monotonic() < give_up_at
            assert not page[deadman.ACTING], "the agent could not disarm a group"
            yield 0
        raise StoppedError

    process, page = guard
    (control := tmp_path / "b/cgroup.kill").parent.mkdir()
    control.touch()
    monkeypatch.setattr(deadman, "signal_marked", search)
    with pytest.raises(StoppedError):
        process.run()


def test_new_lease_ends_the_search(guard, monkeypatch):
    def search(*_):
        page[deadman.DEADLINE] = time.monotonic_ns() + 10**12
        time.sleep(2 * deadman.SEARCH_STEP_NS / 1e9)
        yield 0
        raise AssertionError("the search would kill the processes of a new start")

    def sleep(_):
        if page[deadman.DEADLINE]:
            raise StoppedError

    process, page = guard
    monkeypatch.setattr(deadman, "signal_marked", search)
    monkeypatch.setattr(process, "_sleep", sleep)
    with pytest.raises(StoppedError):
        process.run()
