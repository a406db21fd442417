"""Keeps this node from running an application until it has the revision's releases (rule 35.11)."""

import asyncio
import math
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from hamgr.adapters.process.modules import run_program
from hamgr.agent.tasks import spawn
from hamgr.config.apps.application import Application
from hamgr.config.apps.software import (
    NodeSoftware,
    lock_file,
    memory_file,
    read_software,
    software_file,
)
from hamgr.config.apps.stored import release_numbers
from hamgr.model.events import RecordRead
from hamgr.model.records import ConfigRecord, Request
from hamgr.model.types import GroupName, NodeName
from hamgr.ports import AppReport

POLL_S = 0.2
RETRY_S = 30.0
_IN_UNIT = ("/usr/bin/systemd-run", "--quiet", "--wait", "--collect", "--property=UMask=0077")
_PROGRAM = (sys.executable, "-I", "-m", "hamgr.app.node.software")
_REASON = "its software is being changed for `hamgr app upgrade`"


@dataclass
class _LocalApp:
    app: Application
    software: NodeSoftware | None = None
    is_outdated: bool = False
    is_switching: bool = False
    failed_for: list[str] | None = None
    """The releases for which the last attempt has failed."""
    retry_at: float = 0.0

    def amended(self, report: AppReport) -> AppReport:
        has_failed = self.is_outdated and self.failed_for == self.app.releases
        if has_failed and self.software and self.software.failure:
            problems = (self.software.failure, *report.problems)
            report = replace(report, has_failed=True, problems=problems)
        return replace(report, is_outdated=self.is_outdated)


class SoftwareGuard:
    """Excludes this node from the groups of an outdated application, and has it brought up to date.

    It polls only during an operation, and while an application is outdated.
    """

    def __init__(
        self,
        node: NodeName,
        apps: Iterable[Application],
        operation: Callable[[], Request | None],
        on_change: Callable[[], None],
    ) -> None:
        """`on_change` is called when `excluded` has changed. This reads the disk."""
        self._node = node
        self._operation = operation
        self._on_change = on_change
        self._apps = {
            app.name: _LocalApp(app, read_software(software_file(app)))
            for app in apps
            if node in app.nodes
        }
        self._announced: dict[str, list[str]] | None = None
        """The releases in the latest revision, which this node may not have adopted."""
        self._task: asyncio.Task[None] | None = None
        self.excluded: dict[GroupName, str] = {}

    def commit(self, apps: Iterable[Application]) -> None:
        """Follow the revision that is now in use."""
        own = {app.name: app for app in apps if self._node in app.nodes}
        self._apps = {name: self._apps.get(name) or _LocalApp(app) for name, app in own.items()}
        for name, local in self._apps.items():
            local.app = own[name]
        self._wake()

    def observe(self, event: RecordRead) -> None:
        """Note a record before the engine does, so that no outdated server starts."""
        if isinstance(event.record, ConfigRecord):
            self._announced = release_numbers(event.record.document)
        if isinstance(event.record, ConfigRecord | Request):
            self._wake()

    def amended(self, reports: dict[str, AppReport]) -> dict[str, AppReport]:
        """Return the reports of this node's applications with the state of their software."""
        return {name: self._apps[name].amended(report) for name, report in reports.items()}

    def _wake(self) -> None:
        self._update()
        if self._apps and (self._task is None or self._task.done()):
            self._task = spawn(self._follow())

    async def _follow(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            self._update()
            if not (self._operation() or any(each.is_outdated for each in self._apps.values())):
                return

    def _update(self) -> None:
        request = self._operation()
        excluded = dict[GroupName, str]()
        operation = request.operation if request else None
        for name, local in self._apps.items():
            app = local.app
            wanted = local.app.releases
            software = local.software = read_software(memory_file(app)) or local.software
            is_adopted = self._announced is None or self._announced.get(name, []) == wanted
            is_unready = local.is_switching or bool(software and not software.is_ready)
            differs = ([*software.releases] if software else []) != wanted
            local.is_outdated = is_unready or differs or not is_adopted
            is_spared = operation and f"{name}/{self._node}" in operation.checkpoint.spared
            if not local.is_outdated or (is_spared and not is_unready):
                continue
            excluded |= dict.fromkeys(app.process_groups, _REASON)
            is_due = local.failed_for != wanted or time.monotonic() >= local.retry_at
            if is_adopted and is_due and not local.is_switching:
                local.is_switching = True
                spawn(self._switch(local))
        if excluded != self.excluded:
            self.excluded = excluded
            self._on_change()

    async def _switch(self, local: _LocalApp) -> None:
        """Run the program in a unit, which has no restrictions, and outlives the agent."""
        app = local.app
        locked = ("/usr/bin/flock", "--close", str(lock_file(app)), *_PROGRAM, app.name)
        command = (*_IN_UNIT, f"--unit={app.software_unit}", *locked)
        result = await run_program(command, timeout_s=math.inf)
        local.failed_for = None if result.ok else app.releases
        local.is_switching = False
        local.retry_at = time.monotonic() + RETRY_S
        self._wake()
