"""A start or shutdown is ended if it hangs, and only then (rule M26)."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from hamgr.adapters.process import progress
from hamgr.databases.bootstrap.membership import (
    Action,
    BootstrapObservation,
    BootstrapReport,
    BootstrapStep,
    SelfElectingMember,
)
from hamgr.databases.mariadb.driver import MariadbDriver
from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.databases.mysql.server import MysqlServer
from hamgr.databases.self_electing import server as servers
from hamgr.databases.self_electing import worker
from hamgr.drivers.base import ActionResult
from hamgr.drivers.settings import ServiceConfig
from hamgr.model.effects import RunService
from hamgr.model.timing import Timing
from hamgr.model.types import SECOND, ServiceAction
from tests.support.drivers import driver_context

pytestmark = pytest.mark.quick

SLOW_SHUTDOWN = """
import signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print(flush=True)
signal.sigwait([signal.SIGTERM])
time.sleep(1)
"""


@pytest.fixture
def process():
    argv = [sys.executable, "-S", "-c", SLOW_SHUTDOWN]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        yield process
        process.kill()


@pytest.fixture
def server(process, tmp_path, monkeypatch):
    monkeypatch.setattr(progress, "SAMPLE_S", 0.02)
    monkeypatch.setattr(servers, "STOP_S", 0.2)
    monkeypatch.setattr(servers, "START_S", 0.2)
    (tmp_path / "cgroup.procs").write_text(str(process.pid))
    configure = Mock(cgroup=str(tmp_path), settings={}, timing=Timing(), is_starting=False)
    server = MysqlServer(configure, AsyncMock())
    server.pid = lambda: process.pid if process.poll() is None else 0
    return server


def write_to_disk(monkeypatch):
    amounts = iter(range(0, 1 << 60, progress.PROGRESS_BYTES))
    monkeypatch.setattr(progress, "_disk_bytes", lambda pid: next(amounts))


def test_shutdown_that_makes_progress_is_not_killed(server, process, monkeypatch):
    write_to_disk(monkeypatch)
    asyncio.run(server.stop())
    assert process.wait() == 0
    assert server.stop_progress


def test_shutdown_that_hangs_is_killed(server, process):
    process.send_signal(signal.SIGSTOP)
    asyncio.run(server.stop())
    assert process.wait() == -signal.SIGKILL


def test_data_is_set_aside_only_after_an_interrupted_start_has_ended(server, process):
    running_pid = server.pid
    server.pid = lambda: 0

    async def start_late():
        server.pid = running_pid

    server._unit.wait_for_start = start_late
    exit_statuses = []
    server.set_aside = lambda: exit_statuses.append(process.poll())
    assert not asyncio.run(worker._perform(server, BootstrapStep(Action.SET_ASIDE)))
    assert exit_statuses and None not in exit_statuses


@pytest.mark.parametrize("has_progress", [False, True])
def test_start_is_killed_only_if_it_hangs(server, has_progress, monkeypatch):
    async def scenario():
        await server.launch([])
        for _ in range(20):
            await asyncio.sleep(0.03)
            if server.kill_if_start_hangs():
                return await server.exit_error()
        return ""

    if has_progress:
        write_to_disk(monkeypatch)
    assert bool(asyncio.run(scenario())) is not has_progress


@pytest.mark.parametrize("is_starting", [True, False])
def test_new_worker_kills_only_a_start_that_its_predecessor_has_reported(
    server, is_starting, tmp_path
):
    async def configuration():
        driver = MariadbDriver(driver_context(lambda event: None))
        service = ServiceConfig(group="g", name="db", driver="", settings=MariadbSettings())
        driver.configure([service])
        status = Mock(is_starting=is_starting, summary=Mock(members=()), score=-1, primary_term=0)
        driver._on_status(service.key, status)
        driver._on_lost(service.key, "the worker was killed")
        return driver._configuration(service, may_pause=False)

    configure = replace(asyncio.run(configuration()), cgroup=str(tmp_path), settings={})
    successor = MysqlServer(configure, AsyncMock())
    successor.start_progress = Mock(stalled_s=lambda: 1e9)
    assert bool(successor.kill_if_start_hangs()) is is_starting


def test_server_that_hamgr_has_not_started_is_never_killed(server, process):
    server.start_progress = Mock(stalled_s=lambda: 1e9)
    assert not server.kill_if_start_hangs()
    assert Path(f"/proc/{process.pid}").exists()


@pytest.mark.parametrize(("steps", "is_forced"), [([0, 1, 2, 3], False), ([0, 1, 1, 1], True)])
def test_agent_waits_for_a_shutdown_only_while_it_advances(steps, is_forced, monkeypatch):
    async def scenario():
        events, rounds = [], iter(steps[1:])
        driver = MariadbDriver(driver_context(events.append))
        service = ServiceConfig(group="g", name="db", driver="", settings=MariadbSettings())

        async def act(*_):
            driver._statuses[service.key] = Mock(stop_progress=(step := next(rounds)))
            return ActionResult(step == 3)

        driver._act, driver._stop_without_worker = act, AsyncMock()
        stop = RunService(
            run=1, group="g", service="db", action=ServiceAction.STOP, epoch=1, timeout=30 * SECOND
        )
        await driver.execute(service, stop)
        assert driver._stop_without_worker.called is is_forced
        assert len(events) == (1 if is_forced else 2) and all(each.is_stop for each in events)

    asyncio.run(scenario())


def test_only_a_member_without_a_donor_waits_for_the_copy_of_another():
    member = SelfElectingMember("n3", ("n1", "n2", "n3"), "run", 0)
    copying = BootstrapObservation(is_copying=True)
    member.receive(BootstrapReport(node="n2", server=copying, action=Action.COPY), 0)
    assert not member.awaited_copies(0)
    member.report = BootstrapReport(node="n3", action=Action.COPY)
    assert member.awaited_copies(0) == ["n2"]
    member.decide(0)
    assert "n2" in member.report.problem
    member.observe(copying)
    assert not member.awaited_copies(0)


def test_dying_server_is_not_taken_for_one_that_hamgr_did_not_start(process, tmp_path):
    server = Mock(pid=lambda: process.pid, config=Mock(cgroup=tmp_path))
    assert servers.SelfElectingServer.outside_pid(server) == process.pid
    process.kill()
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    assert servers.SelfElectingServer.outside_pid(server) == 0
