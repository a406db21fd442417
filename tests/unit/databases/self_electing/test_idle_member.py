"""An idle member replaces most observations with a cheap test, and notices changes as quickly."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamgr.adapters.runtime import periodic
from hamgr.databases.bootstrap.membership import BootstrapObservation, BootstrapReport, ServerPhase
from hamgr.databases.promotion.model import Policy
from hamgr.databases.runtime import runtime as base_runtime
from hamgr.databases.runtime.system import ServerError
from hamgr.databases.self_electing import worker

pytestmark = pytest.mark.quick

PEER = BootstrapReport(node="n2", server=BootstrapObservation(phase=ServerPhase.PRIMARY))


class Clock:
    now = 0.0

    def monotonic(self):
        return self.now

    def monotonic_ns(self):
        return int(self.now * 1e9)

    def sleep(self, seconds):
        self.now += seconds + 1e-6


@pytest.fixture
def idle(tmp_path, monkeypatch):
    """A replica that has just been observed, and has just received a report."""
    clock = Clock()
    monkeypatch.setattr(worker, "time", clock)
    monkeypatch.setattr(periodic, "time", clock)
    monkeypatch.setattr(periodic, "_ORIGIN", 0.0)
    monkeypatch.setattr(base_runtime, "ReportTransport", Mock())
    policy = Policy(members=("n1", "n2"), voters=())
    configure = Mock(node="n1", policy=policy, state_file=tmp_path / "state")

    async def create():
        return worker.SelfElectingRuntime(configure, Mock())

    runtime = asyncio.run(create())
    runtime._publish = Mock()
    runtime._member.observe(BootstrapObservation(phase=ServerPhase.REPLICA))
    clock.sleep(100 - worker.POLL_S)
    runtime._on_report(PEER, PEER, b"")
    server = Mock(settings=Mock(data_directory=tmp_path), is_unchanged=Mock(return_value=True))

    def polls_until_observation():
        began = clock.now
        runtime._await_change(server)
        return round((clock.now - began) / worker.POLL_S)

    return SimpleNamespace(
        clock=clock, runtime=runtime, server=server, polls=polls_until_observation
    )


def test_unchanged_server_is_tested_at_each_poll_and_observed_once_per_report(idle):
    assert idle.polls() == round(worker.REPORT_S / worker.POLL_S)
    assert idle.server.is_unchanged.call_count == round(worker.REPORT_S / worker.POLL_S) - 1
    idle.runtime._publish.assert_not_called()


def test_change_of_the_server_is_observed_at_the_next_poll(idle):
    idle.server.is_unchanged.side_effect = [True, False]
    assert idle.polls() == 2


def test_change_of_a_peer_is_acted_on_at_once(idle):
    idle.runtime._on_report(replace(PEER, server=BootstrapObservation()), PEER, b"")
    idle.runtime._publish.assert_called_once()
    assert idle.polls() == 1


def test_missing_report_ends_the_idle_state(idle):
    idle.clock.sleep(worker.REPORT_S + worker.POLL_S)
    assert idle.polls() == 1


def test_report_shows_the_progress_of_a_shutdown(idle):
    """A restore waits only for a member whose report does (rule M27)."""
    idle.server.configure_mock(stop_progress=7, pid=lambda: 1, outside_pid=lambda: 0)
    idle.server.observe.side_effect = ServerError("shutdown in progress")
    asyncio.run(idle.runtime._observe(idle.server))
    assert idle.runtime._member.report.server.stop_progress == 7


def test_timeout_of_the_cheap_test_counts_as_silence(idle):
    def hang():
        idle.clock.sleep(worker.QUERY_S)
        raise ServerError("timed out")

    idle.server.is_unchanged = hang
    assert worker._observe(idle.server, idle.polls).is_silent
    idle.server.observe.assert_not_called()
