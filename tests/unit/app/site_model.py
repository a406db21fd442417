"""A model of a cluster with an application, its data and its users, in place of `AppCluster`.

Each write of a user adds one number to the database and the same number to the files, so data of
different times shows as a difference between the two sets.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

from hamgr.admin.operations.execution import OperationError
from hamgr.admin.operations.restore import RestoreDatabase
from hamgr.app import tasks
from hamgr.app.cluster.settings import Baseline
from hamgr.config.apps.table import (
    ADOPTING,
    COPYING,
    REMOVED,
    RESTARTING,
    RETURNING,
    RUNNING,
    StoredRelease,
)
from hamgr.model.database.state import Ballot
from hamgr.model.records import StopOrder

TARGET = 2
"""The time of a requested restore. A write's time is its number."""
QUERIES = (
    *("is_pinned", "are_dropped"),
    *("stage", "has_backups", "announce", "settled_stage", "await_old_server", "order"),
    *("has_primary", "cancel", "version", "serving_nodes", "backup_s", "begin_backup"),
)
"""The actions that cannot fail, because they wait for the local agent or ignore errors."""


class Violation(BaseException):
    """A guarantee is broken. The procedures must not catch this as they would a bug."""


def require(condition: object, text: str) -> None:
    """Raise Violation unless a condition holds."""
    if not condition:
        raise Violation(text)


@dataclass
class Site:
    """The state of the cluster. A version is 1 before an upgrade, and 2 after it."""

    stage: str = RUNNING
    rows: set[int] = field(default_factory=lambda: {1, 2, 3})
    files: set[int] = field(default_factory=lambda: {1, 2, 3})
    acknowledged: set[int] = field(default_factory=lambda: {1, 2, 3})
    schema: int | None = 1
    """The version that the data needs, 0 for unusable data, or None if any version works."""
    software: int = 1
    settings: int = 1
    settings_in_use: int = 1
    origin: int = 1
    has_primary: bool = True
    order: StopOrder | None = None
    is_closed: bool = False
    old_files: set[int] = field(default_factory=set)
    is_old_running: bool = False
    is_database_taken: bool = False
    """Debian's unit cannot run the adopted database."""
    has_replicas: bool = False
    replaced_files: set[int] | None = None
    installed: set[str] = field(default_factory=set)
    has_stale_password: bool = False
    migrations: int = 0
    is_pinned: bool = False
    is_independent: bool = False
    """The database commits without the other nodes."""
    copies: str = "shared"
    """What the other nodes have: "none", or "partial", "complete", "kept" or "shared" copies."""
    voters: int = 3
    late_write: Callable[[], object] | None = None
    """A write of the configuration whose caller has got an error, but which can still arrive."""

    @property
    def is_new_served(self) -> bool:
        """Whether users reach the servers that hamgr runs."""
        return self.stage == RUNNING and self.has_primary and not (self.order or self.is_closed)

    @property
    def is_served(self) -> bool:
        """Whether users reach any installation."""
        return self.is_new_served or self.is_old_running

    def work(self) -> None:
        """Have a user check the data and add to it, if anybody is served."""
        require(not (self.is_new_served and self.is_old_running), "two installations serve")
        if self.is_served:
            require(not self.has_stale_password, "the servers cannot log in to the database")
            files = self.old_files if self.is_old_running else self.files
            require(files == self.rows, "the files do not match the database")
            require(self.schema in (None, self.software), "the software does not match the data")
            number = len(self.acknowledged) + 1
            for each in (self.rows, files, self.acknowledged):
                each.add(number)

    def backup(self, target: float | None) -> set[int]:
        """Return the writes up to a time."""
        return {each for each in self.acknowledged if target is None or each <= target}


@dataclass
class _Part:
    site: Site


class Setup(_Part):
    """See `SetupActions`."""

    def stage(self) -> str:
        return self.site.stage

    def has_backups(self) -> bool:
        return True

    def enter_stage(self, stage: str) -> None:
        if stage == RESTARTING != self.site.stage:
            self.site.is_old_running = False  # Its units can fail while the database restarts.
            self.site.is_database_taken = True
        if stage == COPYING:
            self.site.has_replicas = True
            self.site.is_old_running = True
        if stage == RETURNING != self.site.stage:
            require(not self.site.has_replicas, "Debian gets a database that has replicas")
            self.site.is_old_running = False
        require(stage != REMOVED or not self.site.is_database_taken, "nobody runs the database")
        self.site.stage = stage

    def await_adopted_database(self) -> None:
        if not self.site.has_primary:
            raise OperationError("the database does not start")

    def await_returned_database(self) -> None:
        require(self.site.stage == RETURNING, "two servers use one data directory")
        self.site.is_database_taken = False
        self.site.is_old_running = True

    def revert_local_code(self, target: float) -> None:
        pass

    def end_database_sessions(self) -> None:
        require(not self.site.has_stale_password, "the former password opens new sessions")

    def await_ended_sessions(self) -> None:
        pass

    def rotate_secrets(self) -> None:
        self.site.has_stale_password = True

    def settled_stage(self) -> str:
        self.site.late_write = None
        return self.site.stage

    def tried_nodes(self) -> tuple[str, ...]:
        return ("n2",)

    def missing_modules(self) -> list[str]:
        return []

    def require_old_version(self) -> None: ...
    def announce(self, *, in_use: Collection[str], is_brief: bool = False) -> None: ...
    def test_stage(self, stage: str) -> None: ...
    def enable_alerts(self) -> None: ...
    def await_groups(self, *suffixes: str) -> None: ...
    def await_old_server(self) -> None: ...
    def await_healthy_servers(self) -> None: ...
    def end_trial_of_single_server(self) -> None: ...
    def await_replicas(self) -> None: ...
    def await_no_problem(self) -> None: ...
    def require_same_shipped_files(self) -> None: ...


class Downtime(_Part):
    """See `hamgr.app.cluster.downtime`."""

    def order(self) -> StopOrder | None:
        return self.site.order

    def begin(self, operation: str, planned_s: float = 0, *, keeps_backups: bool = False) -> None:
        self.site.is_closed = True
        self.site.order = StopOrder(until=operation)

    def start_services(self) -> None: ...

    def start_servers(self) -> None:
        self.site.order = None

    def end(self) -> None:
        self.abandon(None)

    def abandon(self, former: StopOrder | None) -> None:
        self.site.is_closed = False
        self.site.order = former


class Database(_Part):
    """See `DatabaseActions`."""

    def has_primary(self) -> bool:
        return self.site.has_primary

    def acting_node(self) -> str:
        return "n1"

    def next_second(self) -> int:
        return len(self.site.acknowledged)

    def choose(
        self, target: float | None, backup: str, *, is_old_site_down: bool
    ) -> RestoreDatabase:
        origin = self.site.origin
        return RestoreDatabase("crm-db", "db", "n1", str(origin), target, Ballot(origin, 1))

    def install(self, order: RestoreDatabase) -> str:
        site = self.site
        if order.task not in site.installed:
            require(site.order or site.stage != RUNNING, "the servers run during a restore")
            site.installed.add(order.task)
            site.rows = site.backup(order.target)
            site.schema = 1
            site.origin += 1
            site.has_primary = True
        return ""

    def cancel(self, order: RestoreDatabase) -> Ballot | None:
        return Ballot(self.site.origin, 1)

    def has_taken_effect(self, order: RestoreDatabase) -> bool:
        return order.task in self.site.installed

    def await_archive(self, target: float | None) -> None: ...
    def keep_staging(self, order: RestoreDatabase) -> None: ...
    def keep_staged(self, order: RestoreDatabase) -> None: ...
    def restore_beside(self, order: RestoreDatabase) -> None: ...
    def require_replaced(self, order: RestoreDatabase) -> None: ...


class Releases(_Part):
    """See `ReleaseChange`."""

    def serving_nodes(self) -> list[str]:
        return ["n1", "n2"]

    def version(self) -> str:
        return str(self.site.software)

    def next_number(self) -> str:
        return "2"

    def add(self, number: str, release: StoredRelease) -> None:
        self.site.software = int(number)

    def withdraw(self, number: str) -> None:
        self.site.late_write = None
        if number == "2":
            self.site.software = 1

    def roll_out(self, number: str, release: StoredRelease, nodes: Sequence[str]) -> None:
        self.add(number, release)

    def roll_back(self, number: str, nodes: Sequence[str]) -> None:
        self.withdraw(number)

    def require_no_stray(self) -> None: ...
    def await_one_version(self) -> None: ...
    def follow_rehearsal(self) -> None: ...
    def end_rehearsal(self) -> None: ...
    def vacate_primary(self) -> None: ...
    def await_software(self) -> None: ...
    def await_servers(self, nodes: Sequence[str]) -> None: ...


class Settings(_Part):
    """See `SettingsChange`."""

    def baseline(self, revision: int, *, is_undo: bool) -> Baseline:
        return Baseline(running=("n1",))

    def store(self, wanted: str) -> None:
        self.site.settings = 2

    def watch(self, before: Baseline) -> None: ...

    def withdraw(self, revision: int) -> None:
        self.site.late_write = None
        self.site.settings = revision

    def restart(self, before: Baseline) -> None:
        self.site.settings_in_use = self.site.settings

    def recover(self, before: Baseline) -> None:
        self.restart(before)


class Nodes(_Part):
    """See `NodeCalls`."""

    def call(self, task: tasks.NodeTask[Any], meanwhile: object = None) -> object:
        if not self.site.has_primary or self.site.stage == RETURNING:
            raise OperationError("no node runs the job")
        return getattr(self, f"_{type(task).__name__}")(task)

    def back_up_after(self, point: int) -> str:
        return "snapshot"

    def backup_s(self) -> float:
        return 1

    def end_tasks(self) -> None: ...
    def begin_backup(self, *, allows_empty: bool = True) -> None: ...

    def _InitializeData(self, task: object) -> bool:
        self.site.schema = 1
        return True

    def _ResumeOldInstallation(self, task: object) -> None:
        require(self.site.stage in ADOPTING, "the old installation starts outside an adoption")
        self.site.is_old_running = True

    def _CopyOldFiles(self, task: object) -> None:
        self.site.files = set(self.site.old_files)

    def _CompareAnswers(self, task: object) -> list[str]:
        return []

    def _StopOldInstallation(self, task: object) -> None:
        self.site.is_old_running = False
        self._CopyOldFiles(task)

    def _ReplaceFiles(self, task: tasks.ReplaceFiles) -> str:
        if self.site.replaced_files is None:
            self.site.replaced_files = self.site.files
            self.site.files = self.site.backup(task.files.target)
        return ""

    def _ReturnFiles(self, task: object) -> None:
        if self.site.replaced_files is not None:
            self.site.files = self.site.replaced_files
            self.site.replaced_files = None

    def _RehearseUpgrade(self, task: object) -> int:
        return 5

    def _MigrateData(self, task: object) -> None:
        # `NodeCalls` gives a second call the result of the first; test_upgrade.py checks that.
        if not self.site.migrations:
            self.site.migrations = 1
            self.site.schema = 2
            self.site.rows.add(0)
            self.site.files.add(0)

    def _without_effect(self, task: object) -> None: ...

    _BackUpFiles = _CreateRepository = _AddLogin = _CompareVersion = _without_effect
    _RevokeAccess = _RevokePasswords = _StageFiles = _DiscardStagedFiles = _without_effect

    def _SetPassword(self, request: object) -> None:
        self.site.has_stale_password = False


@dataclass
class Members:
    """See `MemberActions`."""

    site: Site

    def test_growth(self, witness: str, vip: str) -> None: ...

    def verify(self) -> None: ...

    def gather(self, node: str) -> None: ...

    def await_independence(self) -> None:
        self.site.is_independent = self.site.is_pinned

    def add_members(self, witness: str) -> None:
        require(self.site.is_independent, "a new member can stop the database")
        self._advance("none", "partial")

    def await_copies(self) -> None:
        self._advance("partial", "complete")

    def abandon_copies(self) -> None:
        self._advance("partial", "none")
        self._advance("complete", "none")

    def keep_copies(self) -> None:
        self._advance("complete", "kept")

    def give_votes(self) -> None:
        require(self.site.copies in ("kept", "shared"), "nodes without the data vote")
        self.site.voters = 3

    def share_files(self) -> None:
        self._advance("kept", "shared")

    def open_nodes(self, vip: str) -> None:
        self.pin("")

    def is_pinned(self) -> bool:
        return self.site.is_pinned

    def pin(self, node: str) -> None:
        site = self.site
        require(node or (site.copies, site.voters) == ("shared", 3), "an unready node may serve")
        site.is_pinned = bool(node)
        site.is_independent &= site.is_pinned

    def drop_members(self) -> None:
        require(self.site.is_independent, "the database loses members that it needs")
        self.site.copies = "none"

    def are_dropped(self) -> bool:
        return self.site.copies == "none"

    def take_votes(self) -> None:
        self.site.voters = 1

    def _advance(self, before: str, after: str) -> None:
        if self.site.copies == before:
            self.site.copies = after


PARTS = {
    "members": Members,
    "setup": Setup,
    "downtime": Downtime,
    "database": Database,
    "releases": Releases,
    "settings": Settings,
    "nodes": Nodes,
}
