"""Adds the revisions, jobs and database members of an application to the real engines."""

import time
from datetime import UTC, datetime
from types import SimpleNamespace

from msgspec import convert, json, to_builtins
from msgspec.structs import replace

from hamgr.admin.operations import execution
from hamgr.app import tasks
from hamgr.app.cluster import calls, releases, setup
from hamgr.client import agent
from hamgr.control import ChangeStatus
from hamgr.model.database.backups import Task, TaskKind, TaskResult, TaskState
from hamgr.model.database.state import Ballot, State
from hamgr.model.database.summary import MemberSummary, Summary
from hamgr.model.errors import Finding
from hamgr.model.jobs import JobReply, Run, RunState, Trigger
from hamgr.model.operation import TaskReport
from hamgr.model.probes import Expectations, ExpectedApplication
from hamgr.model.records import ConfigRecord
from hamgr.ports import AppReport
from tests.unit.config.applications import TABLE, stored_text

GROUPS = ("crm-db", "crm-data", "crm-app", "crm-backup")
APP = ExpectedApplication(
    name="crm",
    url="",
    is_installed=True,
    groups=GROUPS,
    parts={"database": ("crm-db",)},
    backup_group="crm-backup",
)
TABLES = TABLE + 'backup = { repository = "/srv/backup", encryption_key_file = "/etc/key" }\n'
RESULTS = {
    tasks.CompareAnswers: [],
    tasks.InitializeData: True,
    tasks.ReplaceFiles: "",
    tasks.RehearseUpgrade: 5,
    tasks.BackUpFiles: "snapshot",
}


class OperatedSite:
    """Answers the worker's commands. `failing` has the names of tasks and of other work."""

    version = "1"

    def __init__(self, start, monkeypatch, services="s:unit", **settings):
        self.cluster = start(
            groups=",".join(GROUPS),
            services=services,
            clone="crm-app",
            reuses_boot=True,
            **settings,
        )
        self.record = ConfigRecord(revision=1, document=stored_text(TABLES))
        self.primary, self.replicas, self.details = "n1", (), {}
        self.failing, self.restores = "", set()
        self.requests, self.runs, self.reports = [], [], {}
        self.cluster.amend_status = self._amend
        monkeypatch.setattr(agent, "run", self.command)
        monkeypatch.setattr(agent, "configuration", self._configuration)
        for module in (releases, setup):
            monkeypatch.setattr(module, "check_server", lambda *_: self.health_error())
        monkeypatch.setattr("hamgr.app.steps.RETRY_S", 0)
        monkeypatch.setattr(releases, "CHECK_S", 1)
        clock = SimpleNamespace(**vars(execution.time), time=time.time)
        for module in (releases, calls):
            monkeypatch.setattr(module, "time", clock)

    @property
    def checkpoint(self):
        requests = (each for path, (each, _) in self.cluster.tree.items() if "requests/" in path)
        running = (each.operation for each in requests if each.state == "open" and each.operation)
        return next((each.checkpoint for each in running), None)

    @property
    def is_served(self):
        is_closed = self.checkpoint and self.checkpoint.closed
        return not is_closed and any(group == "crm-app" for _, group, _ in self.cluster.running())

    def sent(self, kind):
        return [each for each in self.requests if isinstance(each, kind)]

    def fails(self, name):
        return name in self.failing.split()

    def health_error(self):
        return "sick" if self.fails("health") else ""

    def verify(self):
        """Assert what must hold at each command."""

    def execute(self, request):
        """Apply the effect of a task, which even a failing one has."""

    def command(self, run_dir, command, *rest):
        self.verify()
        match command["do"]:
            case "apply":
                self.record = command["config"]
                return None
            case "job":
                return to_builtins(self.job(command["request"]))
            case "database":
                state = self._member(json.decode(command["operation"], type=Task), command["node"])
                origin = Ballot(len(self.restores) + 1, 1)
                return json.encode(replace(state, origin=origin)).decode()
        return self.cluster.command(run_dir, json_checkpoint(command), *rest)

    def job(self, call):
        if call.action == "cancel":
            return JobReply(refusal="the job is not running")
        if call.action == "query":
            return JobReply(run=self.runs[call.run])
        run = Run(id=len(self.runs), node=self.primary, trigger=Trigger.REQUEST)
        has_failed = tasks.ORDER_OPTION in call.arguments and self._run_order(call).error
        self.runs.append(replace(run, state=RunState.FAILED if has_failed else RunState.SUCCEEDED))
        return JobReply(run=run)

    def _configuration(self, run_dir):
        return SimpleNamespace(applied=self.record, own=self.record, refused="")

    def _run_order(self, call):
        order = self.checkpoint.task
        assert call.arguments == (tasks.ORDER_OPTION, order.id)
        kind = getattr(tasks, order.request["type"])
        self.requests.append(convert(order.request, kind))
        self.execute(self.requests[-1])
        error = Finding("the disk is full", "make room") if self.fails(kind.__name__) else None
        report = TaskReport(id=order.id, is_finished=True, result=RESULTS.get(kind), error=error)
        self.reports[self.primary] = report
        return report

    def _member(self, task, node):
        if task.kind is TaskKind.CHECK:
            return TaskState(result=TaskResult())
        if task.kind is not TaskKind.RESTORE:
            return TaskState(error="unknown")
        if task.is_held:
            return TaskState(error="damaged") if self.fails("held") else TaskState(is_staged=True)
        if self.fails("failover"):
            self.primary = "n2"
        if self.fails("install") or node != self.primary:
            return TaskState(error="not installed")
        self.restores.add(task.id)
        return TaskState(result=TaskResult())

    def _amend(self, status):
        primary = MemberSummary(node=self.primary, state=State.PRIMARY, details=self.details)
        change = ChangeStatus(
            proposal=self.record.proposal.id if self.record.proposal else "",
            test_error="a port is in use" if self.fails("proposal") else "",
        )
        return replace(
            status,
            process=replace(status.process, config_digest=self.record.digest, config_change=change),
            apps={"crm": AppReport(version=self.version, task=self.reports.get(status.node))},
            databases={"crm-db": {"db": Summary(members=(primary, *self.replicas))}},
            expected=Expectations(backups=(("crm-db", "db"),), applications=(APP,)),
            wall_clock=datetime.now(UTC).isoformat(),
        )


def json_checkpoint(command):
    """Return a command whose checkpoint, if any, has passed through JSON as on the socket."""
    if (sent := command.get("checkpoint")) is None:
        return command
    return command | {"checkpoint": json.decode(json.encode(sent), type=type(sent))}
