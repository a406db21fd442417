"""Runs a procedure with the real worker against `site_model`, with faults at chosen moments."""

import copy
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import msgspec

from hamgr.admin.operations import worker
from hamgr.admin.operations.execution import OperationAttempt, OperationError
from hamgr.app.adopt import AdoptApp
from hamgr.app.cluster.actions import AppCluster
from hamgr.app.configure import ConfigureApp
from hamgr.app.growth import GrowCluster, ReturnToOne
from hamgr.app.install import InstallApp
from hamgr.app.recover import RecoverApp
from hamgr.app.restore import RestoreApp
from hamgr.app.rotate import RotateSecrets
from hamgr.app.upgrade import DowngradeApp, UpgradeApp
from hamgr.config.apps.table import REMOVED, RUNNING, StoredRelease
from hamgr.model.operation import Checkpoint, OperationState
from hamgr.model.records import Request, StopOrder
from hamgr.procedures import PROCEDURES
from tests.unit.app.site_model import PARTS, QUERIES, TARGET, Site, require

RELEASE = StoredRelease(install="new", revert="old")
EMPTY = {"stage": REMOVED, "rows": set(), "files": set(), "schema": 0}
ADOPTED = Site(stage=REMOVED, files=set(), old_files={1, 2, 3}, is_old_running=True)
SCENARIOS = {
    "install": (InstallApp("crm", enables_alerts=True), Site(**EMPTY, acknowledged=set())),
    "adopt": (AdoptApp("crm"), ADOPTED),
    "recover": (RecoverApp("crm", follows_break_in=True, revokes_passwords=True), Site(**EMPTY)),
    "configure": (ConfigureApp("crm", "new", 1, 1), Site()),
    "rotate": (RotateSecrets("crm"), Site()),
    "restore": (RestoreApp("crm", TARGET), Site()),
    "restore when stopped": (RestoreApp("crm", TARGET), Site(order=StopOrder())),
    "restore without a primary": (RestoreApp("crm", TARGET), Site(has_primary=False)),
    "grow": (GrowCluster(), Site(is_pinned=True, copies="none", voters=1)),
    "return": (ReturnToOne(remaining="n1"), Site()),
    "cancel growth": (
        ReturnToOne(remaining="n1"),
        Site(is_pinned=True, copies="partial", voters=1),
    ),
    "upgrade": (UpgradeApp("crm", RELEASE), Site()),
    "rolling upgrade": (UpgradeApp("crm", RELEASE, migrates=False), Site(schema=None)),
    "downgrade": (DowngradeApp("crm", "2", TARGET), Site(schema=2, software=2)),
    "rolling downgrade": (DowngradeApp("crm", "2"), Site(schema=None, software=2)),
}


class Fault(Enum):
    KILL = auto()
    CANCEL = auto()
    ERROR = auto()
    LASTING_ERROR = auto()
    """The action fails each time that its step is tried."""


class Killed(BaseException):
    pass


@dataclass(frozen=True)
class Moment:
    name: str
    can_fail: bool = False
    is_undoing: bool = False


class Attempt(OperationAttempt):
    def __init__(self, trial):
        request = Request(id="r", kind="operation", operation=trial.operation())
        super().__init__(Path(), request)
        self._trial = trial

    def save(self, **changes):
        self.checkpoint = msgspec.structs.replace(self.checkpoint, **changes)
        self._trial.store(self.checkpoint)
        self.cancelled_by = self._trial.cancelled_by

    def poll(self, obstacle, within_s):
        return ""  # Only the first check and the pause before a retry get here.


class Trial:
    """One operation, with faults at the moments that have these numbers."""

    def __init__(self, scenario, faults):
        self.procedure, self.before = SCENARIOS[scenario]
        self.site = copy.deepcopy(self.before)
        self.site.files = set(self.site.files)
        self.moments = []
        self.cancelled_by = ""
        self._faults = faults
        self._lasting = set()
        self._checkpoint = Checkpoint(state=OperationState.RUNNING)
        self.cluster = AppCluster(label="", **{n: self._part(kind) for n, kind in PARTS.items()})

    def operation(self):
        stored = msgspec.json.decode(msgspec.json.encode(self._checkpoint), type=Checkpoint)
        operation = self.procedure.as_operation(1)
        return msgspec.structs.replace(operation, checkpoint=stored, cancelled_by=self.cancelled_by)

    def store(self, checkpoint):
        if checkpoint != self._checkpoint:
            self._reach(Moment("before a checkpoint"))
            self._checkpoint = checkpoint
            self._reach(Moment("after a checkpoint"))

    def run(self):
        """Run workers until one has a result, and check that."""
        while True:
            try:
                self.state, text = worker._outcome(Attempt(self), self.operation(), PROCEDURES)
                break
            except Killed:
                continue
        assert "internal error" not in text
        self.site.is_closed = False  # The maintenance page ends with the operation.
        if self.site.late_write:
            self.site.late_write()
        self.site.work()
        self._check()
        return self

    def _check(self):
        site, before, procedure = self.site, self.before, self.procedure
        position = self._checkpoint.data.get("position", {})
        is_committed = position.get("commit") == "made"
        is_done = self.state is OperationState.DONE
        if self._lasting and not is_done and position["commit"] != "not_made":
            # An action after the commit never works. `Site.work` has seen no mixture.
            return
        require(is_done or not is_committed, "a committed procedure has not finished")
        goals = {GrowCluster: (False, "shared", 3), ReturnToOne: (True, "none", 1)}
        former = (before.is_pinned, before.copies, before.voters)
        size = goals.get(type(procedure), former) if is_done else former
        require((site.is_pinned, site.copies, site.voters) == size, "the nodes are half changed")
        settings = 2 if is_done and isinstance(procedure, ConfigureApp) else 1
        require(site.settings == site.settings_in_use == settings, "the settings are half changed")
        restores = isinstance(procedure, RestoreApp) or getattr(procedure, "restore_point", 0)
        if is_done:
            software = 2 if isinstance(procedure, UpgradeApp) else 1
            require(site.is_new_served and site.software == software, "the state is not new")
        else:
            require(site.is_served == before.is_served, "users are not served as before")
            require(site.order == before.order, "the stop order has changed")
            require(site.software == before.software, "the software has changed")
            require((site.stage == RUNNING) == (before.stage == RUNNING), "the stage has changed")
        if is_done and restores:
            require(site.backup(TARGET) == site.rows & before.rows, "the data is not restored")
        elif is_done or before.rows:
            files = site.old_files if site.is_old_running else site.files
            require(site.acknowledged <= site.rows & files, "acknowledged data is lost")

    def _part(self, kind):
        model = kind(self.site)
        actions = {}
        for name in (each for each in vars(kind) if not each.startswith("_")):
            actions[name] = partial(self._act, getattr(model, name))
            actions[name].__name__ = name
        return SimpleNamespace(**actions)

    def _act(self, action, *arguments, **keywords):
        name = action.__name__
        label = f"{name} {type(arguments[0]).__name__}" if name == "call" else name
        try:
            self._reach(Moment(f"before {label}", can_fail=name not in QUERIES))
        except OperationError:
            if name in ("enter_stage", "add", "store"):
                self.site.late_write = partial(action, *arguments)
            raise
        result = action(*arguments, **keywords)
        if name in ("enter_stage", "add", "store"):
            self.site.late_write = None
        self._reach(Moment(f"after {label}", can_fail=name not in QUERIES))
        return result

    def _reach(self, moment):
        moment = replace(moment, is_undoing=bool(self._checkpoint.failure))
        fault = self._faults.get(len(self.moments))
        self.moments.append(moment)
        self.site.work()
        if fault is Fault.KILL:
            raise Killed
        if fault is Fault.CANCEL:
            self.cancelled_by = "me"
        if fault is Fault.LASTING_ERROR:
            self._lasting.add(moment)
        if fault is Fault.ERROR or moment in self._lasting:
            raise OperationError("a fault")
