"""The estimate of a long step's remaining time, and its display."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamgr.admin.operations import tracking
from hamgr.admin.operations.groups import StartCluster
from hamgr.cli import operation, screen
from hamgr.cli.operation_progress import LINES_PER_STEP, display
from hamgr.client import agent
from hamgr.databases.postgresql.pgbackrest.repository import percentage
from hamgr.engine.inspect import snapshot
from hamgr.model.operation import OperationState, StepProgress
from hamgr.model.records import Request
from hamgr.model.types import RequestKind
from hamgr.progress import ProgressEstimator
from tests.unit.engine.cluster import SPEC, Cluster, settled

pytestmark = pytest.mark.quick

RUNNING = tracking.OperationReport(id="1", title="t", state=OperationState.RUNNING, log=("copy",))


def copied(done):
    progress = StepProgress(done=done, total=1000, unit="files", remaining_s=190)
    return replace(RUNNING, reason=f"at {done}", progress=progress)


@pytest.mark.parametrize(
    ("done_at", "remaining_s"),
    [
        pytest.param({0: 0, 1: 100}, None, id="too early"),
        pytest.param({0: 500, 10: 600}, 40, id="resumed"),
        pytest.param({0: 0, 10: 800, 110: 900}, 100, id="slower"),
        pytest.param({0: 0, 10: 800, 110: 800}, None, id="stalled"),
        pytest.param({0: 0, 10: 800, 20: 0, 30: 100}, 90, id="begun again"),
        pytest.param({0: 0, 10: 1200}, None, id="larger than expected"),
    ],
)
def test_remaining_time_follows_the_recent_rate(done_at, remaining_s):
    estimator = ProgressEstimator("bytes", iter(done_at).__next__)
    estimates = [estimator.update(done, 1000) for done in done_at.values()]
    assert estimates[-1].remaining_s == remaining_s


def test_few_bytes_of_a_preparation_give_no_estimate():
    estimator = ProgressEstimator("bytes", iter((0, 10, 20)).__next__)
    estimates = [estimator.update(done, 10**9).remaining_s for done in (0, 100, 10**8)]
    assert estimates == [None, None, 180]


def test_percentage_of_pgbackrest_becomes_an_amount():
    seen = []
    on_line = percentage("restoring", lambda text, measured=None: seen.append(measured), 1000)
    on_line("P01 DETAIL: restore file /d/base/1/1255 (768KB, 12.50%) checksum 0a")
    assert seen == [StepProgress(done=125, total=1000, unit="bytes")]


def test_plain_output_is_bounded_for_each_step(capsys):
    with display("t", quiet=False) as show:
        for done in range(1000):
            show(copied(done))
        assert len(capsys.readouterr().out.splitlines()) == 1 + 10
        for count in range(1000):
            show(replace(RUNNING, log=("copy", "replay"), reason=str(count)))
        assert len(capsys.readouterr().out.splitlines()) == 1 + LINES_PER_STEP


def test_terminal_shows_a_bar(capsys, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(screen, "is_terminal", lambda: True)
    with display("t", quiet=False) as show:
        show(copied(250))
    output = capsys.readouterr().out
    assert all(part in output for part in ("copy", "1000", "25%", "3m10s", "━" * 10))


def test_command_continues_only_after_success(capsys, monkeypatch):
    done = replace(RUNNING, state=OperationState.DONE, reason="the result")
    results = iter([done, replace(done, state=OperationState.FAILED)])
    monkeypatch.setattr(operation, "_await_leader", lambda *_, **__: None)
    monkeypatch.setattr(tracking, "begin", lambda *_: next(results))
    assert operation.complete_operation(StartCluster(), timeout=9, run_dir=Path()) == done
    assert done.reason not in "".join(capsys.readouterr())
    with pytest.raises(SystemExit, match="1"):
        operation.complete_operation(StartCluster(), timeout=9, run_dir=Path())
    assert done.reason in capsys.readouterr().err


def test_repeated_command_follows_an_operation_that_a_new_agent_has_yet_to_read(monkeypatch):
    cluster = settled(Cluster(SPEC))
    content = StartCluster().as_operation(9)
    earlier = Request(id="1", kind=RequestKind.OPERATION, operation=content)
    joined = replace(snapshot(cluster.engines["n1"], cluster.now), requests=(earlier,))
    starting = replace(joined, requests=(), incarnation=joined.incarnation + 1)
    views = iter([starting])
    monkeypatch.setattr(agent, "status", lambda _: Mock(snapshot=next(views, joined)))
    follow = Mock(return_value=[replace(RUNNING, state=OperationState.DONE)])
    monkeypatch.setattr(tracking, "follow", follow)
    operation.await_earlier(StartCluster(), Path())
    follow.assert_called_once_with(Path(), tracking.report(earlier))
