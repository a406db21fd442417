"""Runs the worker of an operation against real engines, in virtual time."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from hamgr.admin.operations import clone_restart, drill_cleanup, execution, tracking, worker
from hamgr.admin.operations.procedure import Procedure
from hamgr.client import agent
from hamgr.control import AgentStatus, ProcessStatus
from hamgr.engine.inspect import leader_term, snapshot
from hamgr.model.records import Request
from hamgr.model.types import MILLISECOND, SECOND, Role
from hamgr.procedures import PROCEDURES
from tests.unit.engine.cluster import Cluster, copied, settled
from tests.unit.engine.script_runner import _spec


class WorkerKilledError(BaseException):
    """Ends the worker at an arbitrary point. Like a signal, it passes the worker's handlers."""


class Operated(Cluster):
    """Takes the place of the agents."""

    timeout_s = 20
    saved = 0
    """The number of checkpoints."""
    on_save: Callable[[], object] = staticmethod(lambda: None)
    """Runs before a checkpoint is stored. A true result kills the worker instead."""
    amend_status: Callable[[AgentStatus], AgentStatus] = staticmethod(lambda status: status)
    """Adds what an agent knows beyond its engine."""

    def leader(self) -> str:
        for _ in range(100):
            for node, engine in self.engines.items():
                if leader_term(engine):
                    return node
            self.advance(100 * MILLISECOND)
        raise AssertionError("there is no leader")

    def request(self, name: str) -> Any:
        return self.tree[f"requests/{name}"][0]

    def ask(self, kind: str, **fields: Any) -> str:
        name = f"r{self.now}"
        self.submit(Request(id=name, kind=kind, by="me", **fields))
        self.advance(10 * MILLISECOND)
        return name

    def operate(self, procedure: Procedure) -> tracking.OperationReport:
        name = self.ask("operation", operation=procedure.as_operation(self.timeout_s))
        while self.request(name).state == "open":
            try:
                worker.execute(Path(), name, PROCEDURES)
            except WorkerKilledError:
                self.log("", "WORKER killed")
            self.advance(100 * MILLISECOND)
        report = tracking.report(self.request(name))
        # A list of steps turns a bug or a failed assertion into a failure, which a test may expect.
        assert "internal error" not in report.reason, report.reason
        return report

    def running(self) -> dict[tuple[str, str, str], Role]:
        return {key: role for key, role in self.roles.items() if role is not Role.STOPPED}

    def nodes_logging(self, text: str) -> list[str]:
        return [line.split()[1] for line in self.lines if text in line]

    def status(self, run_dir: Path, peers: bool = False) -> AgentStatus:
        def own(node: str) -> AgentStatus:
            process = ProcessStatus(pid=1, version="", started_ago_s=1, phase="running")
            view = snapshot(self.engines[node], self.now)
            status = AgentStatus(
                process=process, node=node, spec=self.spec, rings={}, snapshot=view
            )
            return self.amend_status(status)

        local = self.leader()
        others = {n: msgspec.json.encode(own(n)).decode() for n in self.engines if n != local}
        return msgspec.structs.replace(own(local), peer_statuses=others)

    def command(self, run_dir: Path, command: dict[str, Any], *_: object) -> str | None:
        if command["do"] == "request":
            assert f"requests/{command['request'].id}" not in self.tree
            self.submit(command["request"])
            return None
        name = command["operation"]
        if command["checkpoint"] != self.request(name).operation.checkpoint:
            self.saved += 1
            if self.on_save():
                raise WorkerKilledError
            path = f"requests/{name}"
            changed = self.request(name).with_checkpoint(command["checkpoint"])
            self.tree[path] = changed, self.tree[path][1] + 1
            self.publish(path)
            self.advance(5 * MILLISECOND)
        return str(self.request(name).operation.cancelled_by)


_BOOTED: dict[str, Operated] = {}


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Operated]:
    """Return a function that takes the settings of the scenario scripts' command `cluster`."""

    def create(*, reuses_boot: bool = False, **settings: str) -> Operated:
        spec = _spec(**settings)
        if reuses_boot and repr(spec) not in _BOOTED:
            _BOOTED[repr(spec)] = settled(Operated(spec))
        cluster = copied(_BOOTED[repr(spec)]) if reuses_boot else settled(Operated(spec))
        cluster.lines.clear()
        clock = SimpleNamespace(
            monotonic=lambda: cluster.now / SECOND, sleep=lambda s: cluster.advance(int(s * SECOND))
        )
        for module in (execution, clone_restart, drill_cleanup, tracking):
            monkeypatch.setattr(module, "time", clock)
        monkeypatch.setattr(agent, "status", cluster.status)
        monkeypatch.setattr(agent, "run", cluster.command)
        return cluster

    return create
